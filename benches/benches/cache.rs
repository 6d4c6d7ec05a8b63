//! The Criterion benchmark of the models behind `system.sizing`.

use std::time::Duration;

use criterion::{Criterion, criterion_group, criterion_main};
use flightcache_tiers::memory::Memory;
use flightcache_tiers::sizing::{ChunkUse, Sizing};

/// Benchmarks the models that estimate the hit rate at other cache capacities, with the maximum number of chunk accesses that
/// they accept per period. The distinct 1 MiB chunks add up to four times the memory capacity, and to half of the disk
/// capacity.
fn sizing(criterion: &mut Criterion) {
    let memory = Memory::new(1 << 30, 1 << 20, Duration::from_secs(1), 0.8);
    criterion.bench_function("sizing/50,000 uses", |b| {
        b.iter(|| {
            let sizing = Sizing::new(&memory, 8 << 30);
            for request in 0..50_000_u64 {
                let hash = (request * request % 8_191).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let used = ChunkUse { hash, store_bytes: 1 << 20, loaded_bytes: 1 << 20, encoded_bytes: 1 << 20 };
                sizing.record(request, &[used], 0);
            }
        });
    });
}

criterion_group!(benches, sizing);
criterion_main!(benches);
