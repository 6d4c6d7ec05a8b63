//! Caching of whole statement results: when a result is reused, and when it must not be.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray as _, Float64Array, Int64Array, RecordBatch, TimestampSecondArray};
use flightcache_object::Freshness;
use flightcache_proto::ErrorKind;
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use futures::future::join_all;
use tokio::sync::Semaphore;

use crate::sql::{ask, assert_kind, client, parquet_of, read, text};
use crate::store::{Fate, TestStore};
use crate::support::{Cache, file, settings, until, values};

/// Selects the greatest value of table `a` (0 to 99) that is below the row count of table `b`.
///
/// The result cannot be computed from the cached aggregate states of row groups.
const BELOW_COUNT: &str = "SELECT max(c0) FROM 's3://lake/a/' WHERE c0 < (SELECT count(c1 + 0) FROM 's3://lake/b/')";

async fn lake(settings: Settings, store: TestStore) -> Cache {
    store.put("a/0.parquet", file(0, 100, 25, 2)).await;
    store.put("b/0.parquet", file(0, 10, 25, 2)).await;
    Cache::with(settings, store).await
}

async fn always_fresh() -> Cache {
    lake(Settings { freshness: Freshness::Always, ..settings() }, TestStore::new()).await
}

pub(crate) async fn numbers(cache: &Cache, sql: &str) -> Vec<i64> {
    values(&ask(&mut client(&cache.server), sql).await.unwrap())
}

/// Returns how many statement results were added to the result cache, were served from it, and bypassed it, in that order.
fn counts(cache: &Cache) -> [u64; 3] {
    let metrics = cache.server.engine().metrics();
    [&metrics.results_published, &metrics.results_reused, &metrics.results_bypassed]
        .map(|counter| counter.with_label_values(&["answer"]).get())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_is_reused_until_one_of_its_tables_changes() {
    let cache = always_fresh().await;
    assert_eq!(numbers(&cache, BELOW_COUNT).await, [9]);
    let served_rows = cache.server.engine().metrics().served_rows.get();
    assert_eq!(numbers(&cache, &format!("/* another viewer */ {}", BELOW_COUNT.replace(" FROM", "\n  FROM"))).await, [9]);
    assert_eq!(counts(&cache), [1, 1, 0]);
    assert_eq!(cache.server.engine().metrics().served_rows.get(), served_rows + 1);
    // The subquery's table gains a file, and then one of its files is overwritten. Last, the outer table's file is overwritten.
    for (key, first, rows, expected) in [("b/1.parquet", 0, 5, 14), ("b/0.parquet", 0, 20, 24), ("a/0.parquet", -80, 100, 19)] {
        cache.store.put(key, file(first, rows, 25, 2)).await;
        for _ in 0..2 {
            assert_eq!(numbers(&cache, BELOW_COUNT).await, [expected], "{key}");
        }
    }
    assert_eq!(counts(&cache), [4, 4, 0]);
    cache.client.evict("s3://lake/b/1.parquet").await.unwrap();
    assert_eq!(numbers(&cache, BELOW_COUNT).await, [19]);
    assert_eq!(counts(&cache), [5, 4, 0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_that_are_swapped_have_other_answers() {
    let cache = always_fresh().await;
    let difference = "SELECT (SELECT max(c0) FROM x) - (SELECT max(c0) FROM y)";
    for (x, y, expected) in [("a", "b", 90), ("b", "a", -90), ("a", "b", 90)] {
        for (name, directory) in [("x", x), ("y", y)] {
            let create = format!("CREATE OR REPLACE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION 's3://lake/{directory}/'");
            ask(&mut client(&cache.server), &create).await.unwrap();
        }
        assert_eq!(numbers(&cache, difference).await, [expected]);
    }
    assert_eq!(counts(&cache), [2, 1, 0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_count_with_their_bits_and_time_zones() {
    let cache = always_fresh().await;
    let mut sql = client(&cache.server);
    let statement = "SELECT CAST($1 AS VARCHAR), max(c0) FROM 's3://lake/a/'";
    let mut prepared = sql.prepare(statement.to_owned(), None).await.unwrap();
    let float = |value: f64| Arc::new(Float64Array::from(vec![value])) as ArrayRef;
    let epoch = |zone: &str| Arc::new(TimestampSecondArray::from(vec![0]).with_timezone(zone)) as ArrayRef;
    let cases = [
        (float(0.1), "0.1"),
        (float(0.1_f64.next_up()), "0.10000000000000002"),
        (float(0.0), "0.0"),
        (float(-0.0), "-0.0"),
        (Arc::new(Int64Array::from(vec![0])), "0"),
        (epoch("+01:00"), "1970-01-01 01:00:00+01"),
        (epoch("+02:00"), "1970-01-01 02:00:00+02"),
    ];
    for (value, expected) in cases.iter().chain(&cases) {
        prepared.set_parameters(RecordBatch::try_from_iter([("0", Arc::clone(value))]).unwrap()).unwrap();
        let answer = read(&mut sql, prepared.execute().await.unwrap()).await.unwrap();
        assert_eq!(answer[0].column(0).as_string::<i32>().value(0), *expected);
    }
    assert_eq!(counts(&cache), [7, 7, 0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_zone_of_a_column_counts() {
    let cache = always_fresh().await;
    for (zone, hour) in [("+01:00", 1), ("+05:00", 5)] {
        let epoch = arrow::array::TimestampMillisecondArray::from(vec![0]).with_timezone(zone);
        cache
            .store
            .put("t.parquet", parquet_of(&RecordBatch::try_from_iter([("ts", Arc::new(epoch) as ArrayRef)]).unwrap()))
            .await;
        assert_eq!(numbers(&cache, "SELECT CAST(extract(hour FROM ts) AS BIGINT) FROM 's3://lake/t.parquet'").await, [hour]);
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn some_statements_leave_nothing() {
    let cache = always_fresh().await;
    let mut sql = client(&cache.server);
    for statement in [
        "SELECT max(c0), random() FROM 's3://lake/a/'",
        "SELECT max(c0), now() FROM 's3://lake/a/'",
        "SELECT count(*) FROM information_schema.tables, 's3://lake/b/'",
        "EXPLAIN SELECT max(c0) FROM 's3://lake/a/'",
        "EXPLAIN ANALYZE SELECT max(c0) FROM 's3://lake/a/'",
    ] {
        for _ in 0..2 {
            text(&mut sql, statement).await;
        }
        assert_eq!(counts(&cache), [0, 0, 0], "{statement}");
    }
    let failing = "SELECT 1 / (c0 - 99) FROM 's3://lake/a/'";
    for _ in 0..2 {
        assert_kind(&ask(&mut sql, failing).await.unwrap_err(), ErrorKind::InvalidRequest, failing);
    }
    assert_eq!(counts(&cache), [0, 0, 0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_kept_with_reuse_off_or_without_versions() {
    for (reuse, store) in [(false, TestStore::new()), (true, TestStore::without_versions())] {
        let cache = lake(Settings { reuse, ..settings() }, store).await;
        for _ in 0..2 {
            assert_eq!(numbers(&cache, BELOW_COUNT).await, [9]);
        }
        assert_eq!(counts(&cache), [0, 0, 0]);
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_answer_arrives_whole_and_is_not_kept() {
    let cache = always_fresh().await;
    cache.store.put("long.parquet", file(0, 150_000, 10_000, 1)).await;
    for _ in 0..2 {
        let mut all = numbers(&cache, "SELECT c0 FROM 's3://lake/long.parquet'").await;
        all.sort_unstable();
        assert!(all.into_iter().eq(0..150_000));
    }
    assert_eq!(counts(&cache), [0, 0, 1]);
    cache.stop().await;
}

/// Starts a server that has cached the footer of `held.parquet`, and whose store blocks all further reads.
async fn held_back(settings: Settings) -> Cache {
    let cache = lake(settings, TestStore::new()).await;
    cache.store.put("held.parquet", file(0, 40_000, 2_000, 2)).await;
    assert_eq!(numbers(&cache, "SELECT count(*) FROM 's3://lake/held.parquet'").await, [40_000]);
    cache.store.script(|_, _| Fate::Hold);
    cache
}

const ALL_HELD: &str = "SELECT c0 FROM 's3://lake/held.parquet'";

#[tokio::test(flavor = "multi_thread")]
async fn viewers_compute_an_answer_once_though_the_first_reads_nothing() {
    let cache = held_back(settings()).await;
    let mut first = client(&cache.server);
    let info = first.execute(ALL_HELD.to_owned(), None).await.unwrap();
    // The schema arrives once the statement runs. The result has 20 batches, more than the server queues for one connection.
    let unread = first.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    let viewers = join_all((0..20).map(|_| numbers(&cache, ALL_HELD)));
    let release = async {
        while cache.client.statements().await.unwrap().len() < 21 {}
        cache.store.held.add_permits(Semaphore::MAX_PERMITS / 2);
    };
    let (answers, ()) = tokio::join!(viewers, release);
    assert!(answers.iter().all(|answer| answer.len() == 40_000 && *answer == answers[0]));
    assert_eq!(counts(&cache), [2, 20, 0]);
    assert_eq!(values(&unread.try_collect::<Vec<_>>().await.unwrap()), answers[0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_takes_over_when_the_first_leaves() {
    let cache = held_back(settings()).await;
    let mut first = client(&cache.server);
    let info = first.execute(ALL_HELD.to_owned(), None).await.unwrap();
    let leaving = first.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    let id = cache.client.statements().await.unwrap().remove(0).id;
    let leave = async {
        while cache.client.statements().await.unwrap().len() < 3 {}
        drop(leaving);
        while cache.client.statements().await.unwrap().iter().any(|statement| statement.id == id) {}
        assert_eq!(counts(&cache), [1, 0, 0], "only the count is there");
        cache.store.held.add_permits(Semaphore::MAX_PERMITS / 2);
    };
    let (one, other, ()) = tokio::join!(numbers(&cache, ALL_HELD), numbers(&cache, ALL_HELD), leave);
    assert!(one.len() == 40_000 && one == other);
    assert_eq!(counts(&cache), [2, 1, 0]);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hit_needs_no_turn() {
    let cache = held_back(Settings { sql_statements: 1, memory_wait: Duration::from_mins(1), ..settings() }).await;
    let mut running = client(&cache.server);
    let info = running.execute(ALL_HELD.to_owned(), None).await.unwrap();
    let stream = running.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    assert_eq!(numbers(&cache, "SELECT count(*) FROM 's3://lake/held.parquet'").await, [40_000]);
    assert_eq!(counts(&cache), [1, 1, 0]);
    drop(stream);
    until("the statement has ended", || cache.server.engine().metrics().active_statements.get() == 0).await;
    cache.stop().await;
}
