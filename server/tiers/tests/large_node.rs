//! Times cache operations at a tenth of the scale of a node with 512 GiB of memory, 8 TB of disk and ten million
//! chunks. The chunks have no values.
//! docs/reference/limits.md has the command and the results.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{ObjectId, Part, Slot, Version};
use flightcache_tiers::disk::{DiskCache, DiskConfig, RecordKey, RecordPart, WriteReason};
use flightcache_tiers::memory::{Cache, CacheKey, Memory};

const CHUNKS: u32 = 1_000_000;
const ROW_GROUPS: u32 = 16;
const COLUMNS: u32 = 20;
const CAPACITY_BYTES: u64 = (512 << 30) / 10;
const CHUNK_BYTES: u64 = CAPACITY_BYTES / CHUNKS as u64;
/// Number of chunks per segment, chosen so that ten million chunks fill 131,072 segments.
const CHUNKS_PER_SEGMENT: usize = 76;

/// A cache key that is hashed and partitioned in the same way as the engine's key.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key(Arc<ObjectId>, u32, u32);

impl CacheKey for Key {
    fn partition_hash(&self) -> u64 {
        u64::from(Slot::of(&self.0.url, Part::Footer).get()) + u64::from(self.1)
    }
}

fn keys() -> impl Iterator<Item = Key> {
    (0_u32..).flat_map(|number| {
        let url = format!("s3://lake/table/part-{number:08}-c000.snappy.parquet").into();
        let object = Arc::new(ObjectId { url, version: Version::ETag(format!("{number:032x}").into()), footer: number.into() });
        (0..ROW_GROUPS * COLUMNS).map(move |at| Key(Arc::clone(&object), at / COLUMNS, at % COLUMNS))
    })
}

fn memory() -> Arc<Memory> {
    Memory::new(CAPACITY_BYTES, 1 << 30, Duration::ZERO, 0.8)
}

async fn timed<T>(what: &str, work: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let result = work.await;
    println!("{what}: {:.1?}", started.elapsed());
    result
}

#[tokio::test]
#[ignore = "a measurement"]
async fn memory_of_a_large_node() {
    let memory = memory();
    for partitions in [memory.partitions(1, 16), 512] {
        println!("{partitions} partitions");
        let cache = Cache::<Key, (), ()>::new(&memory, partitions);
        let mut keys = keys();
        let mut slowest = Duration::ZERO;
        for key in keys.by_ref().take(CHUNKS as usize) {
            let started = Instant::now();
            cache.put(&key, 0, (), CHUNK_BYTES);
            slowest = slowest.max(started.elapsed());
        }
        println!("the slowest insertion: {slowest:.1?}");
        timed("100,000 evictions", async {
            keys.by_ref().take(100_000).for_each(|key| drop(cache.put(&key, 0, (), CHUNK_BYTES)));
        })
        .await;
        let mut bytes = 0;
        timed("a sum", async { cache.for_each_resident(|_, entry| bytes += entry.weight_bytes()) }).await;
        assert!(bytes > CAPACITY_BYTES - CHUNK_BYTES);
        let mut uses = HashMap::<_, HashMap<_, u64>>::new();
        let count = |key: &Key, _: &_| *uses.entry(Arc::clone(&key.0)).or_default().entry(key.2).or_default() += 1;
        timed("uses by column", async { cache.for_each_resident(count) }).await;
        let hottest = timed("the hottest first", async { cache.hottest_first() }).await;
        let urls = HashSet::from([&*hottest[0].0.url]);
        let matches = |key: &Key| urls.contains(&*key.0.url);
        let hashes = (0..ROW_GROUPS).map(|row_group| Key(Arc::clone(&hottest[0].0), row_group, 0).partition_hash());
        assert!(timed("invalidating an object", async { cache.remove_among(hashes, matches) }).await.0 > 0);
        assert_eq!(timed("invalidating a prefix", async { cache.remove_if(matches) }).await.0, 0);
    }
}

#[tokio::test]
#[ignore = "a measurement"]
async fn disk_of_a_large_node() {
    let directory = tempfile::tempdir().unwrap();
    let config = DiskConfig { directories: vec![directory.path().to_owned()], capacity_bytes: 1 << 40, ..DiskConfig::default() };
    let open = |memory| DiskCache::open(&config, &memory, &Arc::new(Metrics::new().unwrap())).unwrap();
    let record = |Key(object, row_group, column)| RecordKey { object, part: RecordPart::Chunk { row_group, column } };
    let disk = open(memory());
    for (at, key) in keys().take(CHUNKS as usize).map(record).enumerate() {
        assert!(disk.write(&key, 0, WriteReason::Reused, |_| true, || Ok(Vec::new())));
        if at % CHUNKS_PER_SEGMENT == 0 {
            disk.flush().await;
        }
    }
    disk.close().await;
    let memory = memory();
    let disk = timed("opening", async { open(Arc::clone(&memory)) }).await;
    timed("loading the index", disk.restored()).await;
    println!("the index: {} bytes", memory.usage().resident);
    assert_eq!(timed("counting records", async { disk.usage() }).await.records, u64::from(CHUNKS));
    let found = async { keys().take(CHUNKS as usize).filter(|key| disk.has_or_expects(&record(key.clone()))).count() };
    assert_eq!(timed("finding each chunk", found).await, CHUNKS as usize);
    let first = keys().next().unwrap().0;
    timed("invalidating an object", disk.forget(Some(&[&first.url]), &|object| *object == *first, || ())).await.1.unwrap();
}
