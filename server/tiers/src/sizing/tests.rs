use super::*;

const MIB: u64 = 1 << 20;

fn memory(capacity_bytes: u64) -> Arc<Memory> {
    Memory::new(capacity_bytes, u64::MAX, Duration::ZERO, 0.8)
}

fn chunk(key: u64, bytes: u64) -> ChunkUse {
    ChunkUse {
        hash: xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes()),
        store_bytes: bytes,
        loaded_bytes: bytes,
        encoded_bytes: bytes,
    }
}

/// Returns uses of chunks of 4 to 256 KiB, skewed so that a few chunks are popular.
fn skewed(uses: u64) -> impl Iterator<Item = ChunkUse> {
    (0..uses).map(|at| {
        let random = chunk(at, 0).hash as f64 / u64::MAX as f64;
        let key = (random.powi(3) * 20_000.0) as u64;
        chunk(key, 4 << 10 << (key % 7))
    })
}

#[tokio::test(start_paused = true)]
async fn a_sample_predicts_whole_caches_even_if_the_models_rest() {
    let uses = || (0..).zip(skewed(160_000));
    let asked_bytes: u64 = uses().map(|(_, used)| used.store_bytes).sum();
    let missed = |capacity_bytes: u64| {
        let cache: MemoryModel = Cache::new(&memory(capacity_bytes), 1);
        uses()
            .filter(|(request, used)| find_or_load(&cache, *request, *used).is_none())
            .map(|(_, used)| used.store_bytes)
            .sum::<u64>()
    };
    let sizing = Sizing::new(&memory(256 * MIB), 0);
    for (request, used) in uses().filter(|(_, used)| used.is_sampled(256 * MIB)) {
        sizing.record(request, &[used], 0);
    }
    let state = sizing.state.lock();
    assert!(state.taken_bytes < state.offered_bytes && state.memories[5].len() <= 8 * UNITS as usize);
    drop(state);
    let real = missed(256 * MIB) as f64;
    for at in [0, 1, 3] {
        let error = real + sizing.extra_misses().memory[at] - missed((256.0 * SCALES[at]) as u64 * MIB) as f64;
        assert!(error.abs() < 0.05 * asked_bytes as f64, "{}: {}", SCALES[at], error / asked_bytes as f64);
    }
}

#[tokio::test]
async fn a_loop_misses_what_neither_tier_holds() {
    let sizing = Sizing::new(&memory(8 * MIB), 256 * MIB);
    let rounds = |rounds: std::ops::Range<u64>| {
        rounds.for_each(|round| (0..400).for_each(|key| sizing.record(round, &[chunk(key, MIB)], 0)));
        sizing.extra_misses().disk
    };
    let (before, after) = (rounds(0..3), rounds(3..4));
    // The expected savings allow for overhead: a disk cache fills only 30 of its 32 segment files with data.
    for (at, fewer) in [(1, -120.0), (2, 0.0), (3, 160.0), (5, 160.0)] {
        assert!(((before[at] - after[at]) / MIB as f64 - fewer).abs() <= 12.0, "{at}: {before:?} {after:?}");
    }
}

#[test]
fn a_disk_keeps_one_part_of_a_loop_and_adopts_another() {
    for keys in [352, 480, 960] {
        let mut disk = DiskModel::new(320, 1);
        let mut round = |first: u64| {
            let hits = (first..first + keys).map(|key| chunk(key, 1).hash).filter(|&key| {
                let is_hit = disk.read(key);
                if !is_hit && disk.admits(key, 1, disk.has_room()) {
                    disk.write(key, 1, |_| false);
                }
                is_hit
            });
            (hits.count(), disk.written_bytes())
        };
        let [_, second, third] = [0; 3].map(&mut round);
        assert!(second.0 >= 300 && third == second, "{keys}: {second:?} {third:?}");
        let [.., (hits, _)] = [10_000; 3].map(&mut round);
        assert!(hits >= 272, "{keys}: {hits}");
    }
}
