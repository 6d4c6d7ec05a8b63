//! The disk cache: data read before a restart is not read from the store again, unless it changed or was invalidated.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytesize::ByteSize;
use flightcache::{ErrorKind, ScanRequest};
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_object::Freshness;
use flightcache_server::Settings;
use flightcache_tiers::disk::{DiskCache, DiskConfig};
use flightcache_tiers::memory::Memory;
use futures::TryStreamExt as _;
use object_store::GetRange;

use crate::store::{Fate, TestStore};
use crate::support::{Cache, file, settings, until, values};

const URL: &str = "s3://lake/t.parquet";
const ROWS: i64 = 200_000;

async fn start(disk: &Path, freshness: Freshness, capacity: ByteSize, store: &Arc<TestStore>) -> Cache {
    let disk_capacity = ByteSize::mib(128);
    let settings = Settings { freshness, capacity, disk: vec![disk.to_owned()], disk_capacity, ..settings() };
    Cache::with(settings, Arc::clone(store)).await
}

/// Waits until the disk's index has `records` records.
///
/// A server restores the index in the background, and reads from the store in the meantime.
async fn restored(cache: &Cache, records: u64) {
    until("the disk's index is restored", || cache.server.engine().stats().disk_records == records).await;
}

/// Reads all columns, and asserts that `c0` holds the `ROWS` values that begin at `first`.
async fn read(cache: &Cache, first: i64) {
    let batches = cache.client.scan("s3://lake/").send().await.unwrap().collect().await.unwrap();
    let mut values = values(&batches);
    values.sort_unstable();
    assert!(values.into_iter().eq(first..first + ROWS));
}

/// Returns a store with one object, and the disk of a server that has read the object and stopped.
async fn filled_disk(freshness: Freshness) -> (Arc<TestStore>, tempfile::TempDir) {
    let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
    store.put("t.parquet", file(0, ROWS, 50_000, 2)).await;
    let before = Box::pin(start(disk.path(), freshness, ByteSize::mib(64), &store)).await;
    read(&before, 0).await;
    before.stop().await;
    (store, disk)
}

/// Loads the whole object into the cache without decoding it.
async fn warm(cache: &Cache) {
    let done: Vec<_> = cache.client.warm(&ScanRequest::new(URL)).await.unwrap().try_collect().await.unwrap();
    assert!(!done.is_empty());
}

/// Returns the number of records that a server would restore from the directory `disk`.
async fn records_on(disk: &Path) -> u64 {
    let memory = Memory::new(16 << 20, 0, Duration::ZERO, 0.8);
    let config = DiskConfig { directories: vec![disk.to_owned()], capacity_bytes: 128 << 20, ..DiskConfig::default() };
    let disk = DiskCache::open(&config, &memory, &Arc::new(Metrics::new().unwrap())).unwrap();
    disk.restored().await;
    disk.usage().records
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_the_store_is_asked_for_no_data() {
    let store = TestStore::holding(file(0, ROWS, 50_000, 6)).await;
    for freshness in [Freshness::Immutable, Freshness::Always] {
        let disk = tempfile::tempdir().unwrap();
        let before = start(disk.path(), freshness, ByteSize::mib(64), &store).await;
        read(&before, 0).await;
        read(&before, 0).await;
        before.stop().await;

        // The restarted server has memory for only a fraction of the object.
        let after = start(disk.path(), freshness, ByteSize::mib(1), &store).await;
        restored(&after, 1 + 4 * 6).await;
        store.take_reads();
        for _ in 0..3 {
            read(&after, 0).await;
        }
        let (stats, reads) = (after.settled().await, store.take_reads().len());
        assert_eq!(stats.store_bytes, 0, "{freshness}");
        assert!(stats.chunks_from_disk >= 24 && stats.disk_records >= 25, "{stats:?}");
        // With the freshness setting `always`, planning a scan asks the store whether the object has changed.
        assert_eq!(reads == 0, freshness == Freshness::Immutable, "{reads} reads");
        after.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_overwritten_meanwhile_is_read_anew() {
    let (store, disk) = filled_disk(Freshness::Always).await;

    store.put("t.parquet", file(7, ROWS, 50_000, 2)).await;
    let after = start(disk.path(), Freshness::Always, ByteSize::mib(64), &store).await;
    restored(&after, 1 + 4 * 2).await;
    read(&after, 7).await;
    // An overwrite is also detected while the server runs.
    store.put("t.parquet", file(9, ROWS, 50_000, 2)).await;
    read(&after, 9).await;
    after.stop().await;

    let again = start(disk.path(), Freshness::Always, ByteSize::mib(64), &store).await;
    restored(&again, 1 + 4 * 2).await;
    read(&again, 9).await;
    assert_eq!(again.settled().await.store_bytes, 0);
    again.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_deleted_meanwhile_is_not_found() {
    let (store, disk) = filled_disk(Freshness::Always).await;

    store.script(|_, _| Fate::Delete);
    let after = start(disk.path(), Freshness::Always, ByteSize::mib(64), &store).await;
    let error = after.values(URL, "c0").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotFound, "{error}");
    after.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_loaded_while_it_is_evicted_stays_neither_in_memory_nor_on_disk() {
    let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
    // The file has only one row group, because a row group whose load starts after the eviction may be cached.
    store.put("t.parquet", file(0, ROWS, ROWS as usize, 2)).await;
    let cache = start(disk.path(), Freshness::Immutable, ByteSize::mib(64), &store).await;
    let is_data = |range: Option<&GetRange>| matches!(range, Some(GetRange::Bounded(_)));
    store.script(move |options, _| if is_data(options.range.as_ref()) { Fate::Hold } else { Fate::Serve });
    let client = cache.client.clone();
    let reading = tokio::spawn(async move { client.scan(URL).columns(["c0"]).send().await?.collect().await });
    until("its data is asked for", || store.take_reads().iter().any(|range| is_data(range.as_ref()))).await;
    cache.client.evict(URL).await.unwrap();
    store.held.add_permits(1);
    assert!(values(&reading.await.unwrap().unwrap()).into_iter().eq(0..ROWS), "who waits for it gets it");
    assert_eq!(cache.settled().await.resident_chunks, 0);
    cache.stop().await;
    assert_eq!(records_on(disk.path()).await, 0);
}

#[test]
fn what_is_encoded_after_it_left_memory_is_written_to_disk() {
    // The runtime has one blocking thread for all encoding, and the test keeps that thread busy.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
        // The file has one chunk of 400 KB. Its numbers count up, so the chunk is small once encoded.
        store.put("t.parquet", file(0, 50_000, 50_000, 1)).await;
        let before = start(disk.path(), Freshness::Immutable, ByteSize::mib(64), &store).await;
        warm(&before).await;
        before.settled().await;
        let (release, busy) = mpsc::channel::<()>();
        let blocked = tokio::task::spawn_blocking(move || busy.recv());
        // The second request triggers the encoding of the chunk.
        warm(&before).await;
        let stats = || before.server.engine().stats();
        until("it is being encoded", || stats().in_flight_bytes > 0).await;
        before.client.set_capacity(0).await.unwrap();
        assert_eq!((stats().resident_chunks, stats().chunks_encoded), (0, 0));
        drop(release);
        blocked.await.unwrap().unwrap_err();
        before.encoded(1).await;
        before.stop().await;

        let after = start(disk.path(), Freshness::Immutable, ByteSize::mib(64), &store).await;
        until("the footer and the chunk are known", || after.server.engine().stats().disk_records == 2).await;
        warm(&after).await;
        let stats = after.settled().await;
        assert!(stats.store_bytes == 0 && stats.disk_read_bytes < 200_000, "{stats:?}");
        after.stop().await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_write_limit_held_up_is_written_at_the_end_the_hottest_first() {
    let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
    let urls = ["s3://lake/a.parquet", "s3://lake/b.parquet", "s3://lake/c.parquet"];
    for key in ["a.parquet", "b.parquet", "c.parquet"] {
        store.put(key, file(0, 10_000, 10_000, 1)).await;
    }
    // The footers exhaust the write limit, but are written regardless.
    let limited = Settings { disk: vec![disk.path().to_owned()], disk_write_limit: "1B".parse().unwrap(), ..settings() };
    let before = Cache::with(limited.clone(), Arc::clone(&store)).await;
    let [a, b, c] = urls;
    for url in [a, b, a, c] {
        before.values(url, "c0").await.unwrap();
    }
    before.encoded(1).await;
    before.stop().await;

    // A disk segment's index lists object URLs in write order. Column chunks were written after the footers, so the last
    // occurrence of a URL shows when its chunk was written.
    let files = std::fs::read_dir(disk.path().join("flightcache")).unwrap().map(|file| file.unwrap().path());
    let mut segments: Vec<_> = files.filter(|path| path.extension().is_some_and(|extension| extension == "segment")).collect();
    segments.sort();
    let written: Vec<u8> = segments.iter().flat_map(|path| std::fs::read(path).unwrap()).collect();
    let last = |url: &str| written.windows(url.len()).rposition(|window| window == url.as_bytes()).unwrap();
    assert!(last(a) < last(c) && last(c) < last(b), "used twice, used last, used before that");

    let after = Cache::with(limited, Arc::clone(&store)).await;
    until("all is known", || after.server.engine().stats().disk_records == 6).await;
    store.take_reads();
    for url in urls {
        after.values(url, "c0").await.unwrap();
    }
    assert_eq!(store.take_reads(), []);
    after.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_write_limit_holds_up_is_written_when_it_is_used_later() {
    let (store, disk) = (Arc::new(TestStore::new()), tempfile::tempdir().unwrap());
    store.put("large.parquet", file(0, 700_000, 700_000, 1)).await;
    store.put("t.parquet", file(0, 50_000, 50_000, 1)).await;
    // The limit allows a burst of 5 MB, which the chunk of `large.parquet` exhausts.
    let (disk, disk_write_limit) = (vec![disk.path().to_owned()], "500kB".parse().unwrap());
    let cache = Cache::with(Settings { disk, disk_write_limit, ..settings() }, store).await;
    cache.values("s3://lake/large.parquet", "c0").await.unwrap();
    let written = || cache.server.engine().stats().disk_written_bytes;
    until("the large chunk is written", || written() > 5_000_000).await;
    let before = written();
    let later = async {
        while written() == before {
            cache.values(URL, "c0").await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_mins(1), later).await.expect("it is written as well");
    cache.stop().await;
}
