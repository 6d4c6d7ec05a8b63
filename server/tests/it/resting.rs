//! Tests of how column chunks are cached: first as raw Parquet, and in the cache's own encoding once a second request uses
//! them.

use bytesize::ByteSize;
use flightcache::ScanRequest;
use flightcache_server::Settings;
use futures::TryStreamExt as _;

use crate::support::{Cache, file, settings, values};

const URL: &str = "s3://lake/t.parquet";
const ROWS: i64 = 200_000;
/// Decoded size of one column, in bytes.
const COLUMN_BYTES: u64 = ROWS as u64 * 8;

async fn start(capacity: ByteSize) -> Cache {
    Cache::serving_with(Settings { capacity, ..settings() }, file(0, ROWS, 50_000, 4)).await
}

async fn read(cache: &Cache, column: &str, filter: Option<&str>) -> Vec<i64> {
    let scan = cache.client.scan(URL).columns([column]);
    let scan = if let Some(filter) = filter { scan.filter(filter) } else { scan };
    values(&scan.send().await.unwrap().collect().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_are_the_same_before_and_after_encoding_and_the_store_is_asked_once() {
    let cache = start(ByteSize::mib(64)).await;
    assert!(read(&cache, "c0", None).await.into_iter().eq(0..ROWS));
    let once = cache.settled().await;
    assert!(once.resident_parquet_bytes >= COLUMN_BYTES, "what is read once stays as it is");
    assert_eq!((once.resident_encoded_bytes, once.resident_arrow_bytes, once.chunks_encoded), (0, 0, 0));
    for encoded in [0, 4] {
        cache.encoded(encoded).await;
        assert!(read(&cache, "c0", None).await.into_iter().eq(0..ROWS));
        assert_eq!(read(&cache, "c0", Some("c0 % 40000 = 7")).await, [7, 40_007, 80_007, 120_007, 160_007]);
        assert_eq!(read(&cache, "c0", Some("c0 = 60000")).await, [60_000]);
        let picked = cache.client.scan(URL).columns(["c0"]).rows([3, 199_999, 3, 100_000]).send().await.unwrap();
        assert_eq!(values(&picked.collect().await.unwrap()), [3, 199_999, 3, 100_000]);
    }
    // One read for the footer, and one for each of the four row groups.
    assert_eq!(cache.store.take_reads().len(), 5);
    let stats = cache.settled().await;
    assert!(stats.resident_encoded_bytes > 0 && stats.resident_parquet_bytes + stats.resident_arrow_bytes == 0, "{stats:?}");
    assert!(stats.resident_encoded_bytes < COLUMN_BYTES / 2, "numbers that count up take little: {stats:?}");
    assert_eq!((stats.resident_chunks, stats.chunks_missed), (4, 4));
    cache.client.evict(URL).await.unwrap();
    assert_eq!(cache.server.engine().stats().resident_bytes, 0);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_barely_fits_stays_whatever_it_unfolds_into() {
    // The capacity has room for the four columns as Parquet, their re-encoded copies and a reader's batches, but not for a
    // fully decoded copy as well.
    let small = Settings { capacity: ByteSize(COLUMN_BYTES * 11), reserve: Some(ByteSize(0)), ..settings() };
    let cache = Cache::serving_with(small, file(0, ROWS, ROWS as usize, 4)).await;
    for _ in 0..3 {
        let batches = cache.client.scan(URL).columns(["c0", "c1", "c2", "c3"]).send().await.unwrap().collect().await.unwrap();
        assert!(values(&batches).into_iter().eq(0..ROWS));
    }
    let stats = cache.settled().await;
    assert_eq!(stats.resident_chunks, 4, "{stats:?}");
    assert!(stats.store_bytes < 5 * COLUMN_BYTES, "a later scan asked the store: {stats:?}");
    assert!(stats.resident_bytes <= stats.capacity_bytes);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_overwritten_is_encoded_anew() {
    let cache = start(ByteSize::mib(64)).await;
    for _ in 0..2 {
        assert_eq!(cache.values(URL, "c0").await.unwrap()[0], 0);
    }
    cache.encoded(4).await;
    cache.store.put("t.parquet", file(5, ROWS, 50_000, 4)).await;
    // An uncached column must be read from the store, which makes the server notice that the object was overwritten.
    assert_eq!(cache.values(URL, "c1").await.unwrap().len() as i64, ROWS);
    for _ in 0..2 {
        assert_eq!(cache.values(URL, "c0").await.unwrap()[0], 5);
    }
    cache.encoded(8).await;
    assert_eq!(cache.values(URL, "c0").await.unwrap()[0], 5);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_warmed_is_read_without_the_store() {
    // The file has 3.2 MB. The memory has no room for decoded arrays in addition.
    let memory = Settings { capacity: ByteSize::mib(4), reserve: Some(ByteSize::mib(1)), ..settings() };
    let cache = Cache::serving_with(memory, file(0, 200_000, 200_000, 2)).await;
    let done: Vec<_> = cache.client.warm(&ScanRequest::new(URL)).await.unwrap().try_collect().await.unwrap();
    let last = done.last().unwrap();
    assert_eq!((last.row_groups_done, last.chunks_missed), (1, 2));
    assert_eq!(cache.settled().await.resident_chunks, 2);
    cache.store.take_reads();
    assert!(cache.values(URL, "c0").await.unwrap().into_iter().eq(0..200_000));
    assert_eq!(cache.store.take_reads(), []);
    cache.stop().await;
}
