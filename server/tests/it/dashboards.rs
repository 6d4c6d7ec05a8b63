//! Tests that typical dashboard aggregates are pushed into the scan, in both single-node and distributed execution, and give
//! the same results as plain `DataFusion`.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray, StructArray,
    TimestampMicrosecondArray,
};
use arrow::util::pretty::pretty_format_batches;
use bytes::Bytes;
use bytesize::ByteSize;
use datafusion::datasource::MemTable;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache::Client;
use flightcache_server::{Server, Settings};
use parquet::file::metadata::SortingColumn;

use crate::cluster::{client, node, node_of_version, start};
use crate::peers::ThreeServers;
use crate::printed::first_difference;
use crate::store::TestStore;
use crate::support::{decimals, describe, row_groups, settings, to_parquet, to_parquet_with, until};

const FILE_ROWS: i64 = 4_000;
/// Unix time of the first event in seconds: an hour before summer time begins in Berlin.
const FIRST_SECOND: i64 = 1_774_742_400;

/// Returns one event for each id, two seconds apart. Sums of `latency` have no rounding error.
fn events(ids: Range<i64>) -> RecordBatch {
    let rows = || ids.clone();
    let text = |words: &'static [&'static str], step: i64| -> ArrayRef {
        let word = |id: i64| (id % 13 != 5).then(|| words[(id / step) as usize % words.len()]);
        Arc::new(rows().map(word).collect::<StringArray>())
    };
    let at = TimestampMicrosecondArray::from_iter_values(rows().map(|id| (FIRST_SECOND + 2 * id) * 1_000_000));
    let build: ArrayRef = Arc::new(rows().map(|id| id % 4).collect::<Int64Array>());
    let device = StructArray::try_from(vec![("os", text(&["linux", "mac"], 7)), ("build", build)]).unwrap();
    let columns: [(&str, ArrayRef); 11] = [
        ("at", Arc::new(at.with_timezone("UTC"))),
        ("id", Arc::new(rows().collect::<Int64Array>())),
        ("kind", text(&["view", "click", "buy"], 1)),
        ("shop", Arc::new(rows().map(|id| (id % 17 != 0).then_some((id * 7 % 12) as i32)).collect::<Int32Array>())),
        ("status", Arc::new(rows().map(|id| id / 5 % 3).collect::<Int64Array>())),
        ("visitor", Arc::new(rows().map(|id| id * 31 % 50).collect::<Int64Array>())),
        ("latency", Arc::new(rows().map(|id| (id % 11 != 0).then_some((id * 37 % 400) as f64 / 4.0)).collect::<Float64Array>())),
        ("price", decimals(rows().map(|id| (id % 9 != 0).then_some(id % 700)), 12, 2)),
        ("ok", Arc::new(rows().map(|id| (id % 19 != 0).then_some(id % 6 != 0)).collect::<BooleanArray>())),
        ("items", Arc::new(rows().map(|id| if id * 7 % 12 == 11 { 0 } else { 1 + id % 3 }).collect::<Int64Array>())),
        ("device", Arc::new(device)),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.map(|(name, array)| (name, array, true))).unwrap()
}

/// Returns the table of shops, with the edge cases of a join.
///
/// Shop 3 occurs twice, one shop has no id, shop 40 has no events, and shops 10 and 11 have events but are missing here.
fn shops() -> RecordBatch {
    let ids: Vec<Option<i64>> = (0..10).chain([3, 40]).map(Some).chain([None]).collect();
    let region = |at: usize| (at != 4).then_some(["north", "south", "west"][at % 3]);
    let columns: [(&str, ArrayRef); 3] = [
        ("region", Arc::new((0..ids.len()).map(region).collect::<StringArray>())),
        ("tier", Arc::new((0..ids.len() as i64).map(|at| at % 2).collect::<Int64Array>())),
        ("id", Arc::new(Int64Array::from(ids))),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.map(|(name, array)| (name, array, true))).unwrap()
}

fn parquet(rows: &RecordBatch, is_sorted: bool) -> Bytes {
    let by = is_sorted.then(|| vec![SortingColumn { column_idx: 0, descending: false, nulls_first: false }]);
    to_parquet_with(rows, row_groups(1_000).set_sorting_columns(by))
}

fn tables(settings: Settings) -> Settings {
    let tables = ["events", "sorted", "shops"].map(|name| (name.to_owned(), format!("s3://lake/{name}/")));
    Settings { tables: tables.into(), ..settings }
}

/// The two sides of a comparison: a server's SQL, and plain `DataFusion` over the same rows.
struct Sides {
    ours: Client,
    plain: SessionContext,
}

impl Sides {
    async fn new(server: &Server, store: &TestStore) -> Self {
        let mut state = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1)).state();
        // Register the server's overflow-checked functions, so that averages of decimals have the same scale as on the server.
        flightcache_datafusion::checked::register(&mut state).unwrap();
        let plain = SessionContext::from(state);
        let files = vec![events(0..FILE_ROWS), events(FILE_ROWS..2 * FILE_ROWS)];
        for (name, files) in [("sorted", files[..1].to_vec()), ("events", files), ("shops", vec![shops()])] {
            for (at, rows) in files.iter().enumerate() {
                store.put(&format!("{name}/{at}.parquet"), parquet(rows, name == "sorted")).await;
            }
            plain.register_table(name, Arc::new(MemTable::try_new(files[0].schema(), vec![files]).unwrap())).unwrap();
        }
        Self { ours: client(server).await, plain }
    }

    /// Asserts that both sides give the same result, in order if the statement sorts it, and returns the server's physical plan.
    async fn plan_of_checked(&self, statement: &str) -> String {
        let lines = |batches: &[RecordBatch]| {
            let text = pretty_format_batches(batches).unwrap().to_string();
            let rows = text.lines().filter(|line| line.starts_with('|')).skip(1);
            // Plain `DataFusion` gives `to_timestamp` no zone.
            let mut rows: Vec<_> = rows.map(|line| line.replace(' ', "").replace("Z|", "|")).collect();
            if !statement.contains(" ORDER BY 1") {
                rows.sort_unstable();
            }
            rows.join("\n")
        };
        let ours = |text: String| async { self.ours.sql(text).await?.collect().await };
        let plan = ours(format!("EXPLAIN {statement}")).await.unwrap_or_else(|error| panic!("{statement}: {error}"));
        let plan = pretty_format_batches(&plan).unwrap().to_string();
        let plan = plan.split_once("physical_plan").unwrap().1.to_owned();
        let answer = ours(statement.to_owned()).await.unwrap_or_else(|error| panic!("{statement}: {error}\n{plan}"));
        let expected = self.plain.sql(statement).await.unwrap().collect().await.unwrap();
        assert!(!lines(&expected).is_empty(), "{statement}");
        assert_eq!(first_difference(&expected[0].schema(), &lines(&answer), &lines(&expected)), None, "{statement}\n{plan}");
        plan
    }

    async fn check(&self, statements: &[&str], is_pushed: bool) {
        for statement in statements {
            let plan = self.plan_of_checked(statement).await;
            assert_eq!(plan.contains(", aggregate=["), is_pushed, "{statement}\n{plan}");
        }
    }
}

async fn on_one_node(statements: &[&str], is_pushed: bool) {
    let store = Arc::new(TestStore::new());
    let server = start(&tables(settings()), &store).await;
    Sides::new(&server, &store).await.check(statements, is_pushed).await;
    assert!(server.shutdown().await);
}

const TIME_BUCKETS: [&str; 10] = [
    "SELECT date_bin(INTERVAL '10 minutes', at), kind, count(*) FROM events WHERE at < now() + INTERVAL '100 years' GROUP BY 1, 2",
    "SELECT date_bin('1 hour', at, TIMESTAMP '2026-01-01T00:30:00Z'), avg(latency) FROM events GROUP BY 1 ORDER BY 1",
    "SELECT date_trunc('hour', at), sum(price) FROM events WHERE at >= '2026-03-29T00:20:07Z' GROUP BY 1",
    "SELECT extract(hour FROM at AT TIME ZONE 'Europe/Berlin'), count(*) FROM events GROUP BY 1",
    "SELECT date_trunc('day', to_local_time(at AT TIME ZONE 'America/Noronha')), count(*) FROM events GROUP BY 1",
    "SELECT to_timestamp(floor(extract(epoch FROM at) / 900) * 900), max(latency) FROM events GROUP BY 1",
    "SELECT from_unixtime(to_unixtime(at) / 600 * 600), min(price) FROM events GROUP BY 1",
    "SELECT to_char(date_trunc('hour', at), '%H') || '/' || CAST(status AS TEXT), count(*) FROM events GROUP BY 1",
    "SELECT date_bin(INTERVAL '10 minutes', at), count(*) FROM sorted GROUP BY 1 ORDER BY 1",
    "SELECT date_trunc('hour', at), status, sum(id) FROM sorted GROUP BY 1, 2 ORDER BY 1, 2 LIMIT 5",
];

const EXPRESSIONS: [&str; 11] = [
    "SELECT CASE WHEN latency < 20 THEN 'fast' ELSE coalesce(kind, '?') END, count(*) FROM events GROUP BY 1",
    "SELECT floor(latency / 10) * 10, count(*) FROM events GROUP BY 1",
    "SELECT device.os, device['build'], sum(price) FROM events WHERE device.os = 'mac' OR device.build = 1 GROUP BY 1, 2",
    "SELECT count(*) FILTER (WHERE ok), sum(price) FILTER (WHERE kind = 'buy'), bool_and(ok), bool_or(ok) FROM events",
    "SELECT sum(price * items), sum(price * items * status), avg(price * items) FROM events",
    "SELECT kind, stddev(latency), var_pop(id), covar_pop(latency, id) FROM events GROUP BY 1",
    "WITH e AS (SELECT status + 1 AS s, id * 2 AS i FROM events) SELECT s, sum(i) FROM (SELECT * FROM e WHERE i > 9) GROUP BY s",
    "SELECT source, sum(n) FROM (SELECT 'e' AS source, id AS n FROM events UNION ALL SELECT 's', tier FROM shops) GROUP BY 1",
    "SELECT k, count(*) FROM (SELECT kind AS k FROM events UNION ALL SELECT * FROM (VALUES ('buy'), ('x'))) GROUP BY 1",
    "SELECT status, sum(id) FROM events WHERE regexp_like(CAST(visitor AS TEXT), '[2-4]$') GROUP BY 1",
    "SELECT region, max(tier) FROM shops GROUP BY 1",
];

const DISTINCT_AND_TOP: [&str; 11] = [
    "SELECT DISTINCT kind, status FROM events",
    "SELECT DISTINCT status FROM events LIMIT 100",
    "SELECT DISTINCT visitor FROM events ORDER BY 1 LIMIT 3",
    "SELECT visitor, count(*), sum(id) FROM events GROUP BY 1 ORDER BY 1 DESC LIMIT 3",
    "SELECT max(id), visitor FROM events GROUP BY 2 ORDER BY 1 DESC LIMIT 3",
    "SELECT kind, count(DISTINCT visitor) FROM events GROUP BY 1",
    "SELECT status, count(*), count(DISTINCT shop), count(DISTINCT kind) FILTER (WHERE ok), sum(DISTINCT items) FROM events GROUP BY 1",
    "SELECT count(DISTINCT visitor), count(DISTINCT kind), approx_distinct(id) FROM events WHERE ok",
    "SELECT status, approx_distinct(id), approx_distinct(kind) FROM events GROUP BY 1",
    "SELECT kind, abs(approx_percentile_cont(latency, 0.9) - 90) < 2, abs(approx_median(latency) - 50) < 2 FROM events GROUP BY 1",
    "SELECT round(approx_percentile_cont(0.9) WITHIN GROUP (ORDER BY latency DESC) / 10) FROM events",
];

const BELOW_JOINS: [&str; 20] = [
    "SELECT region, count(*), count(price), sum(price), avg(price), avg(items), min(kind), max(at) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT date_trunc('hour', at), region, avg(latency) FROM shops s JOIN events ON shop = s.id WHERE tier = 1 AND ok GROUP BY 1, 2",
    "SELECT coalesce(region, '?'), count(*), sum(e.id) FILTER (WHERE ok) FROM events e LEFT JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT s.id, count(*), count(e.id), sum(price), avg(latency), min(kind) FROM shops s LEFT JOIN events e ON shop = s.id GROUP BY 1",
    "SELECT region, coalesce(status, 9), count(*), avg(price) FROM events FULL JOIN shops s ON shop = s.id GROUP BY 1, 2",
    "SELECT count(*), avg(items) FROM shops s LEFT JOIN events ON shop = s.id AND status > tier",
    "SELECT a.region, b.tier, sum(price) FROM events JOIN shops a ON shop = a.id JOIN shops b ON status = b.id GROUP BY 1, 2",
    "SELECT status, count(*) FROM events LEFT JOIN shops s ON shop = s.id WHERE coalesce(tier, status) = 1 GROUP BY 1",
    "SELECT status, sum(id) FROM events WHERE shop IN (SELECT id FROM shops WHERE tier = 0) GROUP BY 1",
    "SELECT count(*) FROM events WHERE NOT EXISTS (SELECT 1 FROM shops WHERE shops.id = shop)",
    "SELECT region, approx_distinct(visitor), stddev(latency) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT region, count(DISTINCT status), count(*) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT status, sum(CASE WHEN tier = 1 THEN price END), sum(CASE region WHEN 'west' THEN 1 WHEN 'north' THEN items ELSE 0 END), \
     avg(CASE WHEN tier = 0 AND ok THEN items END), bool_and(ok) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT count(*) FILTER (WHERE tier = 1), avg(price) FILTER (WHERE tier = 7), max(kind) FILTER (WHERE region < 'p'), count(*) \
     FROM events LEFT JOIN shops s ON shop = s.id",
    "SELECT region, count(CASE WHEN tier = 0 THEN e.id END), count(*) FILTER (WHERE status IS NULL) \
     FROM shops s LEFT JOIN events e ON shop = s.id GROUP BY 1",
    "SELECT date_bin(INTERVAL '30 minutes', at), region, count(*) FROM events JOIN shops s ON shop = s.id GROUP BY 1, 2",
    "SELECT extract(hour FROM at AT TIME ZONE 'Europe/Berlin'), tier, count(*) FROM events JOIN shops s ON shop = s.id GROUP BY 1, 2",
    "SELECT to_timestamp(floor(extract(epoch FROM at) / 900) * 900), count(*) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    "SELECT to_unixtime(at) / 900 * 900, max(price) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
    // The events of shop 11, which the join removes, have 0 items. The division must therefore be computed above the join.
    "SELECT region, 6 / items, count(*) FROM events JOIN shops s ON shop = s.id GROUP BY 1, 2",
];

#[tokio::test(flavor = "multi_thread")]
async fn buckets_of_time_reach_the_scan() {
    on_one_node(&TIME_BUCKETS, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expressions_subqueries_and_unions_reach_the_scan() {
    on_one_node(&EXPRESSIONS, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distinct_values_sketches_and_top_groups_reach_the_scan() {
    on_one_node(&DISTINCT_AND_TOP, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregates_move_below_joins() {
    on_one_node(&BELOW_JOINS, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_fail_differ_or_not_reduce_stays_above() {
    let statements = [
        // Rows that the join or the filter removes would divide by zero.
        "SELECT region, sum(6 / items) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
        "SELECT sum(6 / items) FROM events WHERE regexp_like(CAST(shop AS TEXT), '^[0-9]$')",
        "SELECT region, sum(items * tier) FROM events JOIN shops s ON shop = s.id GROUP BY 1",
        // The row of NULLs that the outer join adds for a shop without events contributes to the sum.
        "SELECT s.id, sum(coalesce(items, 5)) FROM shops s LEFT JOIN events ON shop = s.id GROUP BY 1",
        "SELECT region, sum(price) FROM events e JOIN shops s ON e.id = s.id GROUP BY 1",
        "SELECT count(*) FROM events JOIN shops s ON shop = s.id AND random() < 2 + status + tier",
        "SELECT count(*) FROM (SELECT DISTINCT id FROM events LIMIT 3)",
        // With one partition, the partial and the final step of an aggregate are combined into one.
        "SELECT round(approx_percentile_cont(0.9) WITHIN GROUP (ORDER BY latency DESC) / 10) FROM (SELECT * FROM sorted LIMIT 3999)",
        "SELECT at, count(*) FROM sorted GROUP BY 1 ORDER BY 1 LIMIT 3",
    ];
    on_one_node(&statements, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_selective_filters_reach_a_scan_of_states() {
    let store = Arc::new(TestStore::new());
    let server = start(&tables(settings()), &store).await;
    let sides = Sides::new(&server, &store).await;
    let plan = sides.plan_of_checked("SELECT visitor, count(*) FROM events GROUP BY 1 ORDER BY 1 LIMIT 3").await;
    assert!(!plan.contains("DynamicFilter"), "{plan}");
    let plan = sides
        .plan_of_checked("SELECT region, count(*) FROM events JOIN shops s ON visitor = s.id WHERE s.id < 2 GROUP BY 1")
        .await;
    assert!(plan.lines().any(|line| line.contains(", aggregate=[") && line.contains("join_keys=")), "{plan}");
    assert!(server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn times_beyond_nanoseconds_are_not_binned_below_the_join_that_removes_them() {
    let store = Arc::new(TestStore::new());
    let server = start(&tables(settings()), &store).await;
    let sides = Sides::new(&server, &store).await;
    // Shop 99 does not exist, and its time is in the year 9999.
    let at = (0..4_000).map(|row| if row % 2 == 0 { FIRST_SECOND * 1_000_000 } else { 253_402_214_400_000_000 });
    let columns: [(&str, ArrayRef); 2] = [
        ("at", Arc::new(TimestampMicrosecondArray::from_iter_values(at))),
        ("shop", Arc::new((0..4_000).map(|row| row % 2 * 99).collect::<Int64Array>())),
    ];
    let rows = RecordBatch::try_from_iter(columns).unwrap();
    store.put("far.parquet", parquet(&rows, false)).await;
    let statement =
        "SELECT date_bin(INTERVAL '1 hour', at), count(*) FROM 's3://lake/far.parquet' JOIN shops ON shop = id GROUP BY 1";
    let answer = sides.ours.sql(statement).await.unwrap().collect().await.unwrap();
    let answer = pretty_format_batches(&answer).unwrap().to_string();
    assert!(answer.contains("| 2026-03-29T00:00:00 ") && answer.contains("| 2000 "), "{answer}");
    drop(sides);
    assert!(server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn unique_keys_are_grouped_once() {
    let store = Arc::new(TestStore::new());
    let server = start(&tables(settings()), &store).await;
    let ids: ArrayRef = Arc::new((0..70_000).map(|row| row * 7_919 % 70_000).collect::<Int64Array>());
    let rows = RecordBatch::try_from_iter([("id", ids)]).unwrap();
    store.put("unique.parquet", to_parquet(&rows, 70_000)).await;
    for (key, is_pushed) in [("id", false), ("id % 100", true)] {
        let statement = format!("EXPLAIN SELECT {key}, count(*) FROM 's3://lake/unique.parquet' GROUP BY 1");
        let plan = client(&server).await.sql(statement).await.unwrap().collect().await.unwrap();
        let plan = pretty_format_batches(&plan).unwrap().to_string();
        assert_eq!(plan.contains(", aggregate=["), is_pushed, "{plan}");
    }
    assert!(server.shutdown().await);
}

async fn in_stages(name: &str, statements: &[&str]) {
    let three = ThreeServers::start(name, |settings| Settings { sql_one_node: Some(ByteSize::b(1)), ..tables(settings) }).await;
    until("all know each other", || three.servers.iter().all(|server| server.cluster().has_profiles(3))).await;
    let sides = Sides::new(&three.servers[0], &three.store).await;
    for statement in statements {
        let plan = sides.plan_of_checked(statement).await;
        assert!(plan.contains("tasks=3") && plan.contains(", aggregate=["), "{statement}\n{plan}");
    }
    drop(sides);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_scan_states() {
    let statements = [TIME_BUCKETS[1], TIME_BUCKETS[7], EXPRESSIONS[2], EXPRESSIONS[3], DISTINCT_AND_TOP[6], DISTINCT_AND_TOP[8]];
    in_stages("states", &statements).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_scan_states_below_joins() {
    in_stages("eager", &[BELOW_JOINS[0], BELOW_JOINS[1], BELOW_JOINS[2], BELOW_JOINS[3], BELOW_JOINS[6]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_node_of_another_version_only_the_formats_of_the_last_release_are_used() {
    let store = TestStore::holding(crate::support::file(0, 10, 10, 1)).await;
    let server = start(&node("mixed", &[]), &store).await;
    let versions = async || {
        let table = describe(&server, "s3://lake/t.parquet", false).await;
        (table.predicate_version, table.aggregation_version, table.options_version)
    };
    let newest =
        (flightcache_proto::predicate::VERSION, flightcache_proto::aggregation::VERSION, flightcache_proto::relay::VERSION);
    assert_eq!(versions().await, newest);
    let other = node_of_version("99.0.0", "mixed", &[&server]).await;
    until("the other node is known", || server.cluster().has_profiles(2)).await;
    assert_eq!(versions().await, (4, 4, 0));
    other.leave().await;
    until("the other node is gone", || server.cluster().has_profiles(1)).await;
    assert_eq!(versions().await, newest);
}
