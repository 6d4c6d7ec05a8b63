//! Tests that the server stays within its memory limits.

use bytesize::ByteSize;
use flightcache::{Populate, ScanRequest};
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use futures::future::try_join_all;

use crate::store::TestStore;
use crate::support::{Cache, ManualClock, file, is_range, raw_get, settings, until, values};

fn small(capacity: ByteSize, reserve: ByteSize) -> Settings {
    Settings { capacity, reserve: Some(reserve), ..settings() }
}

#[tokio::test(flavor = "multi_thread")]
async fn accounted_bytes_stay_bounded_under_churn() {
    // The 20 objects have 3.2 MB each when decoded, and a tenth of the total fits in the cache.
    let cache = Cache::with(small(ByteSize::mib(6), ByteSize::mib(24)), TestStore::new()).await;
    for i in 0..20 {
        cache.store.put(&format!("t{i}.parquet"), file(i * 1_000_000, 100_000, 25_000, 4)).await;
    }
    let engine = cache.server.engine().clone();
    let watch = tokio::spawn(async move {
        let mut highest = (0, 0);
        loop {
            let stats = engine.stats();
            highest.0 = highest.0.max(stats.resident_bytes);
            highest.1 = highest.1.max(stats.resident_bytes + stats.in_flight_bytes + stats.streaming_bytes);
            // Allow the total to exceed the memory limit slightly. A reader's memory is counted first, and entries are evicted
            // to make room for it a moment later.
            assert!(highest.0 <= 6 << 20 && highest.1 <= 34 << 20, "{highest:?}");
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    });
    for round in 0..3 {
        let scans = (0..20).map(|i| {
            let cache = &cache;
            async move {
                let i = (i * 7 + round) % 20;
                let column = cache.values(&format!("s3://lake/t{i}.parquet"), "c0").await?;
                assert!(is_range(&column, i * 1_000_000..i * 1_000_000 + 100_000));
                let whole = cache.client.scan(format!("s3://lake/t{i}.parquet")).send().await?.collect().await?;
                assert_eq!(whole.iter().map(arrow::array::RecordBatch::num_rows).sum::<usize>(), 100_000);
                Ok::<_, flightcache::Error>(())
            }
        });
        try_join_all(scans).await.unwrap();
    }
    assert!(!watch.is_finished(), "a bound was exceeded");
    watch.abort();
    assert!(cache.server.engine().stats().evictions > 0);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_takes_little_more_than_its_compressed_bytes() {
    // The file has 3.2 MB. The first capacity barely holds it, and the second is ample.
    for capacity in [ByteSize::kb(3_500), ByteSize::mib(64)] {
        let cache = Cache::serving_with(small(capacity, ByteSize(0)), file(0, 200_000, 200_000, 2)).await;
        cache.client.info("s3://lake/t.parquet").await.unwrap();
        cache.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
        let warming = async {
            let progress = cache.client.warm(&ScanRequest::new("s3://lake/t.parquet")).await.unwrap();
            progress.try_collect::<Vec<_>>().await.unwrap()
        };
        let watching = async {
            let in_flight = || cache.server.engine().stats().in_flight_bytes;
            until("it loads", || in_flight() > 0).await;
            // A load reserves all the memory that it may need before it reads.
            let reserved = in_flight();
            cache.store.gate.add_permits(1_000);
            reserved
        };
        let (_, reserved) = tokio::join!(warming, watching);
        assert!((3_200_000..3_300_000).contains(&reserved), "{reserved}");
        assert_eq!(cache.settled().await.resident_chunks, 2, "it stays");
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_group_larger_than_memory_streams_through() {
    // The row group has two columns, of 1.6 MB in total. The cache can keep only one column. Reading both also needs the extra
    // memory that is reserved for reads in flight.
    let cache = Cache::serving_with(small(ByteSize::mib(1), ByteSize::mib(1)), file(0, 100_000, 100_000, 2)).await;
    assert!(is_range(&cache.values("s3://lake/t.parquet", "c0").await.unwrap(), 0..100_000));
    let some = cache.client.scan("s3://lake/t.parquet").filter("c0 % 1000 = 7").columns(["c0"]).send().await.unwrap();
    assert!(values(&some.collect().await.unwrap()).into_iter().eq((0..100).map(|i| i * 1_000 + 7)));
    let rows = cache.client.scan("s3://lake/t.parquet").rows([99_999, 0, 8_192]).send().await.unwrap();
    assert_eq!(values(&rows.collect().await.unwrap()), [99_999, 0, 8_192]);
    let whole = cache.client.scan("s3://lake/t.parquet").send().await.unwrap().collect().await.unwrap();
    assert!(is_range(&values(&whole), 0..100_000));
    let stats = cache.settled().await;
    assert!(stats.resident_bytes <= stats.capacity_bytes);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn row_groups_wait_for_memory_in_the_order_of_their_scan() {
    // A row group takes 3.2 MB of the 5.2 MB of memory, so only one row group fits at a time.
    let settings = Settings { memory_wait: std::time::Duration::from_hours(1), ..small(ByteSize::mib(2), ByteSize::mib(3)) };
    let cache = Cache::serving_with(settings, file(0, 1_000_000, 100_000, 4)).await;
    let scan = cache.client.scan("s3://lake/t.parquet").filter("c0 >= 0 AND c0 % 2 = 0").columns(["c1", "c2", "c3", "c0"]);
    assert_eq!(values(&scan.send().await.unwrap().collect().await.unwrap()).len(), 500_000);
    cache.stop().await;
}

/// Returns how many MiB of a 61 MiB file the server reads from the store before it blocks on a reader that takes one batch.
async fn mib_read_for_a_stalled_reader(settings: Settings) -> u64 {
    let mut clock = ManualClock::stop();
    let cache = Cache::serving_with(settings, file(0, 4_000_000, 100_000, 2)).await;
    let mut stream = cache.client.scan("s3://lake/t.parquet").send().await.unwrap();
    assert!(stream.try_next().await.unwrap().is_some());
    let read = || cache.server.engine().stats().store_bytes;
    let stalled_at = clock.until_idle(read).await;
    clock.resume();
    // Check that only the reader held the scan back: the server reads more once the reader continues.
    while read() == stalled_at {
        assert!(stream.try_next().await.unwrap().is_some(), "all {stalled_at} bytes were read for a reader that stalls");
    }
    drop(stream);
    cache.settled().await;
    cache.stop().await;
    stalled_at >> 20
}

#[tokio::test]
async fn a_stalled_reader_holds_little_and_lets_go() {
    // The server fills the stream's flow control window of 16 MiB. The bound also allows for data buffered in the server and in
    // the client's channel.
    let read = mib_read_for_a_stalled_reader(small(ByteSize::mib(8), ByteSize::mib(16))).await;
    assert!((16..52).contains(&read), "{read} MiB");
}

#[tokio::test]
async fn a_stalled_reader_stops_its_scan_though_memory_is_free() {
    let ample = Settings { read_ahead: ByteSize::mib(2), ..small(ByteSize::mib(256), ByteSize::mib(256)) };
    let read = mib_read_for_a_stalled_reader(ample).await;
    assert!((16..36).contains(&read), "{read} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_may_not_populate_leave_nothing_and_use_what_is_there() {
    let cache = Cache::serving(file(0, 10_000, 10_000, 2)).await;
    let scan = || cache.client.scan("s3://lake/t.parquet").columns(["c0"]).populate(Populate::Never);
    scan().send().await.unwrap().collect().await.unwrap();
    assert_eq!(cache.server.engine().stats().resident_chunks, 0);
    cache.values("s3://lake/t.parquet", "c0").await.unwrap();
    cache.store.take_reads();
    scan().send().await.unwrap().collect().await.unwrap();
    assert_eq!(cache.store.take_reads(), []);
    cache.client.set_capacity(0).await.unwrap();
    assert_eq!(cache.server.engine().stats().resident_bytes, 0);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_larger_than_memory_spares_what_two_requests_used() {
    let cache = Cache::with(small(ByteSize::mib(2), ByteSize::mib(24)), TestStore::new()).await;
    cache.store.put("hot.parquet", file(0, 10_000, 10_000, 2)).await;
    for _ in 0..2 {
        cache.values("s3://lake/hot.parquet", "c0").await.unwrap();
    }
    // 6.4 MB decoded, in row groups of 0.4 MB.
    cache.store.put("cold.parquet", file(0, 400_000, 25_000, 2)).await;
    cache.client.scan("s3://lake/cold.parquet").send().await.unwrap().collect().await.unwrap();
    assert!(cache.server.engine().stats().evictions > 0);
    cache.store.take_reads();
    cache.values("s3://lake/hot.parquet", "c0").await.unwrap();
    assert_eq!(cache.store.take_reads(), []);
    cache.stop().await;
}

#[test]
fn scans_that_nobody_reads_keep_no_thread_from_others() {
    // There are only as many blocking threads as stalled scans.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).max_blocking_threads(2).enable_all().build();
    let scanning = async {
        // The row group takes 28 MB, so the server's memory has room for two copies.
        let cache = Cache::with(small(ByteSize::mib(1), ByteSize::mib(57)), TestStore::new()).await;
        cache.store.put("large.parquet", file(0, 3_500_000, 3_500_000, 1)).await;
        cache.store.put("t.parquet", file(0, 1_000, 1_000, 1)).await;
        let mut stalled = Vec::new();
        for _ in 0..2 {
            let client = flightcache::Client::connect(&format!("grpc://{}", cache.server.flight_addr())).await.unwrap();
            let mut stream = client.scan("s3://lake/large.parquet").send().await.unwrap();
            let first = stream.try_next().await.unwrap().unwrap().num_rows();
            stalled.push((first, stream));
        }
        assert!(is_range(&cache.values("s3://lake/t.parquet", "c0").await.unwrap(), 0..1_000));
        for (first, stream) in stalled {
            let rows: usize = stream.collect().await.unwrap().iter().map(arrow::array::RecordBatch::num_rows).sum();
            assert_eq!(first + rows, 3_500_000);
        }
        cache.stop().await;
    };
    let runtime = runtime.unwrap();
    let ended = runtime.block_on(async { tokio::time::timeout(std::time::Duration::from_mins(1), scanning).await });
    runtime.shutdown_background();
    ended.expect("all of them are answered");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_holds_few_row_groups_of_what_is_evicted() {
    // 40 row groups of 800 KB, all resident.
    let cache = Cache::serving_with(Settings { read_ahead: ByteSize::mib(1), ..settings() }, file(0, 2_000_000, 50_000, 2)).await;
    cache.client.scan("s3://lake/t.parquet").send().await.unwrap().collect().await.unwrap();
    assert!(cache.settled().await.resident_bytes > 32_000_000);
    let mut stream = raw_get(&cache.server, r#"{"url": "s3://lake/t.parquet"}"#, &[]).await.unwrap();
    for _ in 0..2 {
        assert!(stream.message().await.unwrap().is_some());
    }
    cache.client.evict("s3://lake/t.parquet").await.unwrap();
    // At most five row groups are held: two in messages, one that is being split into messages, and two that are ready.
    let streaming = || cache.server.engine().stats().streaming_bytes;
    until("what is held is counted", || streaming() > 0).await;
    assert!(streaming() <= 5 * 810_000, "{}", streaming());
    while stream.message().await.unwrap().is_some() {}
    cache.settled().await;
    cache.stop().await;
}
