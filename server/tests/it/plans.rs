//! Cached scan plans: a plan is reused exactly as long as its inputs are unchanged.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use bytes::Bytes;
use flightcache::ScanRequest;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::plan::{Purpose, ScanPlan};
use flightcache_object::Freshness;
use flightcache_proto::Ticket;
use flightcache_server::Settings;
use futures::FutureExt as _;
use parquet::file::properties::WriterProperties;

use crate::store::{Fate, TestStore};
use crate::support::{Cache, describe, file, settings, to_parquet_with, until, values};

const URL: &str = "s3://lake/t.parquet";

async fn start() -> Cache {
    Cache::serving_with(Settings { freshness: Freshness::Always, ..settings() }, file(0, 40_000, 10_000, 2)).await
}

async fn plan(cache: &Cache, request: &ScanRequest) -> Arc<ScanPlan> {
    cache
        .server
        .engine()
        .planner()
        .plan(Purpose::Read, &Ticket::Scan(request.clone()), &Caller::everybody(), &Arc::new(ScanMeter::default()))
        .await
        .unwrap()
}

fn filtered(filter: &str) -> ScanRequest {
    ScanRequest { filter: Some(filter.into()), ..ScanRequest::new(URL) }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_ticket_has_the_same_plan_until_the_object_is_another() {
    let cache = start().await;
    for request in [ScanRequest::new(URL), filtered("c0 < 15000"), ScanRequest::new("s3://lake/")] {
        let first = plan(&cache, &request).await;
        assert!(Arc::ptr_eq(&first, &plan(&cache, &request).await), "{request:?}");
        cache.store.put("t.parquet", file(0, 30_000, 10_000, 2)).await;
        let second = plan(&cache, &request).await;
        assert!(!Arc::ptr_eq(&first, &second), "{request:?}");
        assert!(second.exact_rows().is_none_or(|rows| rows == 30_000));
        cache.client.evict(URL).await.unwrap();
        assert!(!Arc::ptr_eq(&second, &plan(&cache, &request).await), "{request:?}");
        cache.store.put("t.parquet", file(0, 40_000, 10_000, 2)).await;
    }
    // A new object appears under the prefix.
    let request = ScanRequest::new("s3://lake/");
    assert_eq!(plan(&cache, &request).await.exact_rows(), Some(40_000));
    cache.store.put("u.parquet", file(0, 5, 5, 2)).await;
    assert_eq!(plan(&cache, &request).await.exact_rows(), Some(40_005));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_that_depends_on_the_time_holds_once() {
    let cache = start().await;
    for (filter, is_kept) in
        [("c0 < 5", true), ("c0 < 5 and now() > '2020-01-01'", false), ("current_date() > '2020-01-01'", false)]
    {
        let first = plan(&cache, &filtered(filter)).await;
        assert_eq!(Arc::ptr_eq(&first, &plan(&cache, &filtered(filter)).await), is_kept, "{filter}");
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_plan_tells_what_was_pruned() {
    let cache = start().await;
    let pruned = async || {
        let mut scan = cache.client.scan(URL).filter("c0 < 15000").in_one_request().send().await.unwrap();
        while futures::TryStreamExt::try_next(&mut scan).await.unwrap().is_some() {}
        scan.stats().row_groups_pruned
    };
    assert_eq!((pruned().await, pruned().await), (2, 2));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_is_not_made_where_its_request_arrives() {
    let cache = Cache::serving(file(0, 400, 100, 2)).await;
    let (first, other) = (filtered("c0 < 5"), filtered("c0 < 6"));
    plan(&cache, &first).await;
    assert!(plan(&cache, &first).now_or_never().is_some(), "it is there");
    assert!(plan(&cache, &other).now_or_never().is_none(), "it is made");
    plan(&cache, &other).await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_take_what_their_filters_take() {
    // The capacity has room for many small plans, but not for a plan of 1 MiB.
    let small = Settings { capacity: bytesize::ByteSize::kib(900), freshness: Freshness::Immutable, ..settings() };
    let cache = Cache::serving_with(small, file(0, 400, 100, 2)).await;
    let among = |first: i64, count: i64| {
        let numbers: Vec<String> = (first..first + count).map(|number| number.to_string()).collect();
        filtered(&format!("c0 in ({})", numbers.join(",")))
    };
    let short = plan(&cache, &among(10, 3)).await;
    assert!(Arc::ptr_eq(&short, &plan(&cache, &among(10, 3)).await));
    // These filters have 1,000 literals each.
    // They are within the length limit of filters, but their plans are too large to be cached.
    for first in 10..12 {
        let long = plan(&cache, &among(first, 1_000)).await;
        assert!(!Arc::ptr_eq(&long, &plan(&cache, &among(first, 1_000)).await));
    }
    assert!(Arc::ptr_eq(&short, &plan(&cache, &among(10, 3)).await));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_scan_of_many_objects_opens_few_of_them() {
    let cache = Cache::start().await;
    for at in 0..600 {
        cache.store.put(&format!("many/{at:04}.parquet"), file(at * 10, 10, 10, 2)).await;
    }
    let scan = || cache.client.scan("s3://lake/many/").columns(["c0"]);
    let first = values(&scan().limit(15).send().await.unwrap().collect().await.unwrap());
    assert_eq!(first, (0..15).collect::<Vec<_>>());
    // The bound allows for the footers that are read concurrently, and for the data of two objects.
    let reads = cache.store.take_reads().len();
    assert!(reads <= 64 + 32 + 2 * 8, "{reads} reads");
    // A scan with a filter may match in any object, so it opens all objects.
    let last = values(&scan().filter("c0 >= 5995").limit(15).send().await.unwrap().collect().await.unwrap());
    assert_eq!(last, (5_995..6_000).collect::<Vec<_>>());
    assert_eq!(cache.server.engine().stats().resident_footers, 600);
    // A later scan of the prefix finds everything cached, and sends no read to the store.
    cache.store.take_reads();
    assert_eq!(values(&scan().filter("c0 < 5").send().await.unwrap().collect().await.unwrap()), [0, 1, 2, 3, 4]);
    assert_eq!(cache.store.take_reads(), []);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planning_many_objects_leaves_others_the_thread() {
    let cache = Cache::start().await;
    for at in 0..1_000 {
        cache.store.put(&format!("many/{at}.parquet"), file(at * 10, 10, 10, 2)).await;
    }
    let request = |filter: &str| ScanRequest { filter: Some(filter.to_owned()), ..ScanRequest::new("s3://lake/many/") };
    plan(&cache, &request("c0 < 5")).await;
    // All footers are cached now, so planning is pending only when it yields.
    let (other, mut turns) = (request("c0 < 6"), 0);
    {
        let mut planning = std::pin::pin!(plan(&cache, &other));
        while futures::poll!(planning.as_mut()).is_pending() {
            turns += 1;
            tokio::task::yield_now().await;
        }
    }
    assert!(turns > 4, "{turns}");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_listing_is_under_way_whoever_asks() {
    for freshness in [Freshness::Always, Freshness::Ttl(std::time::Duration::from_millis(1))] {
        let cache = Cache::with(Settings { freshness, ..settings() }, TestStore::new()).await;
        cache.store.put("many/a.parquet", file(0, 10, 10, 1)).await;
        let ask = || cache.values("s3://lake/many/", "c0");
        ask().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        let before = cache.store.listings();
        let asked = futures::future::try_join_all((0..50).map(|_| ask())).await.unwrap();
        assert!(asked.iter().all(|rows| rows.len() == 10));
        assert!(cache.store.most_listings_at_a_time() <= 1);
        assert!(cache.store.listings() > before);
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_versions_leave_memory_when_the_new_one_is_seen() {
    let cache = start().await;
    cache.values(URL, "c0").await.unwrap();
    let chunks = || cache.server.engine().stats().resident_chunks;
    assert_eq!(chunks(), 4);
    cache.store.put("t.parquet", file(5, 40_000, 40_000, 2)).await;
    assert_eq!(cache.values(URL, "c0").await.unwrap()[0], 5);
    until("the old version is gone", || chunks() == 1).await;
    cache.stop().await;
}

/// Returns a file whose Bloom filter takes more than 200 kB.
fn file_with_bloom_filter() -> Bytes {
    let numbers: ArrayRef = Arc::new(Int64Array::from_iter_values(0..200_000));
    let batch = RecordBatch::try_from_iter([("c0", numbers)]).unwrap();
    to_parquet_with(&batch, WriterProperties::builder().set_bloom_filter_fpp(0.001))
}

#[tokio::test(flavor = "multi_thread")]
async fn bloom_filters_of_overwritten_versions_leave_memory_with_them() {
    let cache = start().await;
    cache.store.put("t.parquet", file_with_bloom_filter()).await;
    plan(&cache, &filtered("c0 = 5")).await;
    let resident = || cache.server.engine().stats().resident_bytes;
    assert!(resident() > 200_000, "{}", resident());
    cache.store.put("t.parquet", file(0, 10, 10, 2)).await;
    plan(&cache, &ScanRequest::new(URL)).await;
    until("the old version's filter is gone", || resident() < 100_000).await;
    cache.stop().await;
}

#[tokio::test]
async fn who_waited_for_a_listing_that_failed_does_not_ask_again() {
    let cache = start().await;
    let ticket = Ticket::Scan(ScanRequest::new("s3://lake/none/"));
    let (catalog, caller, meter) = (cache.server.engine().planner(), Caller::everybody(), Arc::new(ScanMeter::default()));
    // The runtime has one thread, so all requests arrive before the first listing runs.
    let asked = futures::future::join_all((0..30).map(|_| catalog.plan(Purpose::Read, &ticket, &caller, &meter))).await;
    assert!(asked.into_iter().all(|answer| answer.is_err_and(|error| error.kind == flightcache::ErrorKind::NotFound)));
    assert!(cache.store.listings() <= 3, "{}", cache.store.listings());
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_confirms_all_of_its_objects() {
    let cache = start().await;
    let ticket = r#"{"url": "s3://lake/", "columns": ["c0"]}"#;
    cache.do_get(ticket).await.unwrap();
    cache.store.take_reads();
    assert_eq!(values(&cache.do_get(ticket).await.unwrap()).len(), 40_000);
    assert_eq!((cache.store.listings(), cache.store.take_reads()), (2, vec![]));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_who_share_an_outdated_listing_plan_again() {
    let cache = Cache::start().await;
    for name in ["a.parquet", "b.parquet"] {
        cache.store.put(name, file(0, 10, 10, 1)).await;
    }
    cache.store.script(|_, read| if read == 0 { Fate::Delete } else { Fate::Serve });
    let request = ScanRequest::new("s3://lake/");
    for plan in futures::future::join_all((0..8).map(|_| plan(&cache, &request))).await {
        assert_eq!(plan.exact_rows(), Some(10));
    }
    assert_eq!(cache.store.most_listings_at_a_time(), 1);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_versions_leave_memory_though_their_footers_were_invalidated() {
    let cache = start().await;
    cache.values(URL, "c0").await.unwrap();
    cache.store.put("t.parquet", file(5, 10, 10, 2)).await;
    describe(&cache.server, URL, true).await;
    until("the old version is gone", || cache.server.engine().stats().resident_chunks == 0).await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_wants_any_few_rows_opens_few_objects() {
    let cache = Cache::start().await;
    for at in 0..400 {
        cache.store.put(&format!("many/{at:04}.parquet"), file(at * 10, 10, 10, if at == 399 { 3 } else { 2 })).await;
    }
    let ask = async |sql: &str| values(&cache.client.sql(sql).await.unwrap().collect().await.unwrap());
    assert_eq!(ask("SELECT * FROM 's3://lake/many/' LIMIT 15").await.len(), 15);
    assert_eq!(ask("select c0, c1 from 's3://lake/many/' limit 705;").await.len(), 705);
    assert!(cache.server.engine().stats().resident_footers < 128);
    // Only the last object has this column.
    assert_eq!(ask("SELECT c0, c2 FROM 's3://lake/many/' LIMIT 15").await.len(), 15);
    assert_eq!(ask("SELECT count(*) FROM 's3://lake/many/' LIMIT 1").await, [4_000]);
    assert_eq!(ask("SELECT c0 FROM 's3://lake/many/' ORDER BY c0 DESC LIMIT 1").await, [3_999]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_changes_no_type_of_a_partition_column() {
    let cache = Cache::start().await;
    for zip in (0..200).map(|zip| format!("{zip:05}")).chain(["unknown".to_owned()]) {
        cache.store.put(&format!("zip={zip}/a.parquet"), file(0, 10, 10, 1)).await;
    }
    let rows = cache.client.sql("SELECT zip FROM 's3://lake/' LIMIT 5").await.unwrap().collect().await.unwrap();
    assert_eq!(rows[0].column(0).data_type(), &arrow::datatypes::DataType::Utf8);
    assert_eq!(cache.server.engine().stats().resident_footers, 64);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_take_no_room_from_chunks() {
    let cache = start().await;
    cache.client.set_capacity(1 << 20).await.unwrap();
    cache.values(URL, "c0").await.unwrap();
    // Together, these plans take twice the capacity.
    for value in 0..200 {
        let request = filtered(&format!("c0 < {value}"));
        assert!(Arc::ptr_eq(&plan(&cache, &request).await, &plan(&cache, &request).await));
    }
    assert_eq!(cache.server.engine().stats().resident_chunks, 4);
    cache.stop().await;
}
