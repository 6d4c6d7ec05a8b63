//! Readers that pause in the middle of a response: other requests still get memory, and a reader that resumes gets the rest.

use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use arrow_flight::decode::FlightRecordBatchStream;
use bytesize::ByteSize;
use flightcache::{ConnectOptions, ErrorKind, Transfer};
use flightcache_server::Settings;
use futures::TryStreamExt as _;

use crate::store::TestStore;
use crate::support::{Cache, file, final_status, is_range, raw_get, settings, until, values};

const ROWS: i64 = 200_000;

fn url(at: i64) -> String {
    format!("s3://lake/{at}.parquet")
}

#[tokio::test(flavor = "multi_thread")]
async fn sixty_four_of_them_keep_nobody_waiting() {
    // The objects have 3.2 MB each, and 205 MB together.
    let small = Settings { capacity: ByteSize::mib(16), reserve: Some(ByteSize::mib(16)), ..settings() };
    let cache = Cache::with(small, TestStore::new()).await;
    for at in 0..65 {
        cache.store.put(&format!("{at}.parquet"), file(at, ROWS, 100_000, 2)).await;
    }
    let mut paused = Vec::new();
    for at in 0..64 {
        let transfer = if at % 2 == 0 { Transfer::Chunks } else { Transfer::Arrow };
        let mut stream = cache.client.scan(url(at)).in_one_request().transfer(transfer).send().await.unwrap();
        let first = stream.try_next().await.unwrap().unwrap();
        paused.push((at, first, stream));
    }
    let others = async {
        for _ in 0..3 {
            assert!(is_range(&cache.values(&url(64), "c0").await.unwrap(), 64..ROWS + 64));
            cache.client.evict(&url(64)).await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_mins(1), others).await.expect("others are served meanwhile");
    for (at, first, stream) in paused {
        let rest = stream.collect().await.unwrap();
        let all: Vec<RecordBatch> = std::iter::once(first).chain(rest).collect();
        assert!(is_range(&values(&all), at..ROWS + at), "{at}");
    }
    cache.settled().await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_loses_partly_encoded_row_groups_reads_the_right_rows() {
    let small = Settings { capacity: ByteSize::mib(128), reserve: Some(ByteSize::mib(12)), ..settings() };
    let cache = Cache::with(small, TestStore::new()).await;
    // The file has seven row groups of 6.4 MB, of which the client buffers at most four.
    cache.store.put("0.parquet", file(0, 560_000, 80_000, 10)).await;
    cache.store.put("1.parquet", file(1, 1_000_000, 1_000_000, 1)).await;
    for _ in 0..2 {
        cache.client.scan(url(0)).columns(["c0", "c3", "c7"]).send().await.unwrap().collect().await.unwrap();
    }
    cache.encoded(3 * 7).await;
    let location = format!("grpc://{}", cache.server.flight_addr());
    let client = ConnectOptions::default().unread_bytes(64 << 10).connect(&location).await.unwrap();
    let mut stream = client.scan(url(0)).in_one_request().transfer(Transfer::Chunks).send().await.unwrap();
    let first = stream.try_next().await.unwrap().unwrap();
    // The new limit must leave room for one row group, because a load may start at any time. But it is too small for a row
    // group plus the 8 MB that the other reader holds.
    cache.client.set_capacity(1 << 20).await.unwrap();
    assert!(is_range(&cache.values(&url(1), "c0").await.unwrap(), 1..1_000_001));
    cache.client.set_capacity(128 << 20).await.unwrap();
    let schema = stream.schema();
    let rest: Vec<RecordBatch> = (&mut stream).try_collect().await.unwrap();
    assert_eq!(stream.stats().rows, 560_000);
    let rows = concat_batches(&schema, std::iter::once(&first).chain(&rest)).unwrap();
    let plain = cache.client.scan(url(0)).transfer(Transfer::Arrow).send().await.unwrap().collect().await.unwrap();
    assert!(is_range(&values(std::slice::from_ref(&rows)), 0..560_000));
    assert_eq!(rows.columns(), concat_batches(&schema, &plain).unwrap().columns());
    cache.settled().await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_pauses_within_single_rows_keeps_nobody_waiting() {
    let memory_wait = Duration::from_secs(10);
    let small = Settings { capacity: ByteSize::mib(4), reserve: Some(ByteSize::mib(8)), memory_wait, ..settings() };
    let cache = Cache::with(small, TestStore::new()).await;
    // The first request returns 6.4 MB of rows, and the second needs a chunk of 8 MB. The memory cannot hold both.
    cache.store.put("0.parquet", file(0, ROWS, 25_000, 4)).await;
    cache.store.put("1.parquet", file(1, 1_000_000, 1_000_000, 1)).await;
    let ticket = serde_json::json!({"url": url(0), "rows": (0..ROWS).collect::<Vec<_>>()}).to_string();
    let frames = raw_get(&cache.server, ticket, &[]).await.unwrap();
    let mut rows = FlightRecordBatchStream::new_from_flight_data(frames.map_err(Into::into));
    let first = rows.try_next().await.unwrap().unwrap();
    assert!(is_range(&cache.values(&url(1), "c0").await.unwrap(), 1..1_000_001));
    let rest: Vec<RecordBatch> = rows.try_collect().await.unwrap();
    assert!(values(&[first]).into_iter().chain(values(&rest)).eq(0..ROWS));
    cache.settled().await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_takes_nothing_for_long_is_ended() {
    let impatient = Settings { reader_timeout: Duration::from_millis(300), ..settings() };
    let cache = Cache::with(impatient, TestStore::new()).await;
    cache.store.put("0.parquet", file(0, 3_000_000, 100_000, 2)).await;
    let mut stream = raw_get(&cache.server, format!("{{\"url\": \"{}\"}}", url(0)), &[]).await.unwrap();
    // Read only two messages. The server starts its timeout for idle readers at the second message, so reading a third message
    // could fail.
    for _ in 0..2 {
        assert!(stream.message().await.unwrap().is_some());
    }
    let metrics = cache.server.engine().metrics();
    until("it is given up", || metrics.active_scans.get() == 0).await;
    let ended = final_status(&mut stream).await;
    assert_eq!(ended.metadata().get("flightcache-error-kind").unwrap(), ErrorKind::Cancelled.as_str());
    assert!(ended.message().contains("took nothing for 300ms"), "{ended}");
    drop(stream);
    cache.settled().await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_resident_is_read_while_loads_wait_for_memory() {
    let small = Settings { capacity: ByteSize::mib(4), reserve: Some(ByteSize(0)), ..settings() };
    let cache = Cache::with(small, TestStore::new()).await;
    cache.store.put("hot.parquet", file(7, 1_000, 1_000, 2)).await;
    cache.store.put("0.parquet", file(0, ROWS, ROWS as usize, 2)).await;
    cache.store.put("1.parquet", file(1, ROWS, ROWS as usize, 2)).await;
    for at in 0..2 {
        cache.client.info(&url(at)).await.unwrap();
        assert!(is_range(&cache.values("s3://lake/hot.parquet", "c0").await.unwrap(), 7..1_007));
    }
    // One load holds all memory, and a second load waits for memory.
    cache.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let load = |at: i64| {
        let scan = cache.client.scan(url(at)).columns(["c0", "c1"]);
        tokio::spawn(async move { scan.send().await.unwrap().collect().await })
    };
    let first = load(0);
    until("it loads", || cache.server.engine().stats().in_flight_bytes > 3_000_000).await;
    let missed = || cache.server.engine().stats().chunks_missed;
    let before = missed();
    let second = load(1);
    until("the second load is asked for", || missed() > before).await;
    for _ in 0..5 {
        let hot = tokio::time::timeout(Duration::from_mins(1), cache.values("s3://lake/hot.parquet", "c0")).await;
        assert!(is_range(&hot.expect("it waits for nothing").unwrap(), 7..1_007));
    }
    cache.store.gate.add_permits(1_000);
    for (at, load) in [(0, first), (1, second)] {
        assert!(is_range(&values(&load.await.unwrap().unwrap()), at..ROWS + at));
    }
    cache.stop().await;
}
