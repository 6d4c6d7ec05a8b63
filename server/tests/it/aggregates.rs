//! Aggregate pushdown: the server sends aggregate states instead of rows, and the results equal those of reading the files.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Date32Array, DictionaryArray, Float64Array, Int64Array, RecordBatch, StringArray, StringViewArray,
    TimestampMicrosecondArray, UInt8Array,
};
use arrow::datatypes::Int32Type;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::prelude::{ParquetReadOptions, SessionConfig, SessionContext};
use flightcache::{ErrorKind, ScanRequest};
use flightcache_datafusion::rules::{with_rules, without_aggregate_dynamic_filters};
use flightcache_proto::aggregation::{Aggregate, Aggregation, VERSION};
use flightcache_proto::predicate::{Binary, Call, Expression, Kind, Operator};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;

use crate::printed::{figure, first_difference, shown, sorted};
use crate::support::{Cache, decimals, to_parquet};

const ROWS: i64 = 1_500;

/// Returns `ROWS` rows of many types, with NULLs in most columns.
///
/// The floats include NaN, infinity and zeros of both signs, and are chosen so that their sums have no rounding error.
fn rows(first: i64) -> RecordBatch {
    let range = || first..first + ROWS;
    let null = |row: i64| row % 7 == 3;
    let maybe = |row: i64, value: i64| (!null(row)).then_some(value);
    let words = ["alpha", "beta", "", "Gamma", "a word longer than a view"];
    let word = |row: i64| (!null(row)).then(|| words[(row % 5) as usize]);
    let floats = [1.5, -2.0, f64::NAN, f64::INFINITY, 0.0, -0.0, 3.25];
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("id", Arc::new(range().collect::<Int64Array>())),
        ("small", Arc::new(range().map(|row| maybe(row, row * 31 % 20 - 10)).collect::<Int64Array>())),
        ("tiny", Arc::new(range().map(|row| maybe(row, row).map(|row| (row % 200) as u8)).collect::<UInt8Array>())),
        ("f", Arc::new(range().map(|row| maybe(row, row).map(|row| floats[(row % 7) as usize])).collect::<Float64Array>())),
        ("fare", Arc::new(range().map(|row| maybe(row, row).map(|row| (row % 97) as f64 / 4.0)).collect::<Float64Array>())),
        ("word", Arc::new(range().map(word).collect::<StringArray>())),
        ("v", Arc::new(range().map(word).collect::<StringViewArray>())),
        ("text", Arc::new(range().map(|row| Some(format!("row {row}"))).collect::<StringArray>())),
        ("dict", Arc::new(range().map(word).collect::<DictionaryArray<Int32Type>>())),
        ("flag", Arc::new(range().map(|row| maybe(row, row).map(|row| row % 3 == 0)).collect::<BooleanArray>())),
        ("price", decimals(range().map(|row| maybe(row, row)), 12, 2)),
        ("day", Arc::new(range().map(|row| Some(19_700 + row as i32 % 40)).collect::<Date32Array>())),
        (
            "at",
            Arc::new(
                range().map(|row| maybe(row, row * 60_000_000)).collect::<TimestampMicrosecondArray>().with_timezone("+02:00"),
            ),
        ),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.into_iter().map(|(name, array)| (name, array, name != "id"))).unwrap()
}

/// Three `DataFusion` sessions that read the same table: through the cache with aggregate pushdown, through the cache without
/// pushdown, and directly from the files.
struct Sessions {
    cache: Cache,
    ruled: SessionContext,
    ours: SessionContext,
    plain: SessionContext,
    _files: tempfile::TempDir,
}

fn with_rule(config: SessionConfig) -> SessionContext {
    let state = SessionStateBuilder::new().with_config(config).with_default_features();
    SessionContext::new_with_state(with_rules(state, None).build())
}

impl Sessions {
    async fn open(objects: &[RecordBatch], partitions: usize) -> Self {
        let cache = Cache::start().await;
        let files = tempfile::tempdir().unwrap();
        for (at, rows) in objects.iter().enumerate() {
            cache.put_with_copy(files.path(), &format!("t/{at}.parquet"), to_parquet(rows, 500)).await;
        }
        let config = || SessionConfig::new().with_target_partitions(partitions);
        // Parquet statistics of floats omit NaN, and a native scan would trust them, so the reference session ignores statistics.
        let unbelieving = config().with_collect_statistics(false).set_bool("datafusion.execution.parquet.pruning", false);
        let ruled = with_rule(config());
        let ours = SessionContext::new_with_config(config());
        let plain = SessionContext::new_with_config(without_aggregate_dynamic_filters(unbelieving));
        for context in [&ruled, &ours] {
            context.register_table("t", cache.client.table("s3://lake/t/").await.unwrap()).unwrap();
        }
        let path = format!("{}/t/", files.path().display());
        plain.register_parquet("t", path, ParquetReadOptions::default()).await.unwrap();
        Self { cache, ruled, ours, plain, _files: files }
    }

    /// Runs a statement in all three sessions, and asserts that the results agree.
    ///
    /// Returns the plan and the result of the session with pushdown. The result is `None` if the statement fails.
    async fn ask(&self, sql: &str) -> (Arc<dyn ExecutionPlan>, Option<String>) {
        let plan = self.ruled.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
        let ruled = datafusion::physical_plan::collect(Arc::clone(&plan), self.ruled.task_ctx()).await;
        let ruled = ruled.map(|batches| sorted(&batches)).map_err(|e| e.to_string());
        for (name, context) in [("without the rule", &self.ours), ("files", &self.plain)] {
            let answer = context.sql(sql).await.unwrap().collect().await.map(|batches| sorted(&batches));
            let difference = match (&ruled, &answer) {
                (Ok(ruled), Ok(answer)) => first_difference(&plan.schema(), ruled, answer),
                (Err(_), Err(_)) => None,
                _ => Some(format!("{ruled:?} {answer:?}")),
            };
            assert_eq!(difference, None, "{sql}, {name}\n{}", shown(&plan));
        }
        (plan, ruled.ok())
    }
}

fn is_pushed(plan: &Arc<dyn ExecutionPlan>) -> bool {
    shown(plan).contains(", aggregate=[")
}

#[tokio::test(flavor = "multi_thread")]
async fn states_cross_instead_of_rows() {
    let sessions = Sessions::open(&[rows(0), rows(ROWS), rows(2 * ROWS)], 2).await;
    let (plan, _) = sessions
        .ask(
            "SELECT word, flag, sum(small), sum(price * (1 - CAST(0.05 AS DECIMAL(12, 2)))), sum(price * (1 - CAST(0.05 AS DECIMAL(12, 2))) * (1 + CAST(0.07 AS DECIMAL(12, 2)))), avg(price), count(*) \
             FROM t WHERE day <= DATE '2024-01-10' GROUP BY word, flag",
        )
        .await;
    let text = shown(&plan);
    assert!(is_pushed(&plan) && !text.contains("mode=Partial"), "{text}");
    assert!(text.contains("gby=[word, flag]") && text.contains("predicate=day"), "{text}");
    // Each of the 3 objects returns at most one row for each of the 18 groups.
    assert!(figure(&plan, "output_rows") <= 3 * 18, "{}", figure(&plan, "output_rows"));
    assert!(figure(&plan, "bytes_received") < 16_000, "{}", figure(&plan, "bytes_received"));
    let (plan, _) = sessions.ask("SELECT sum(price * small) FROM t WHERE fare > 3 AND small < 5").await;
    assert_eq!(figure(&plan, "output_rows"), 3, "{}", shown(&plan));
    // One request covers all row groups of an object, and its result is not repartitioned.
    assert!(!shown(&plan).contains("RoundRobin"), "{}", shown(&plan));
    let shown = sessions.ruled.sql("EXPLAIN SELECT sum(small) FROM t").await.unwrap().collect().await.unwrap();
    assert!(sorted(&shown).contains("aggregate=[sum(t.small)]"), "{}", sorted(&shown));
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_partition_is_merged_here() {
    let sessions = Sessions::open(&[rows(0)], 1).await;
    for sql in ["SELECT word, sum(fare), count(*) FROM t GROUP BY word", "SELECT min(f), max(text), avg(small) FROM t"] {
        let (plan, _) = sessions.ask(sql).await;
        assert!(is_pushed(&plan) && shown(&plan).contains("mode=Final"), "{}", shown(&plan));
    }
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_cache_cannot_do_alike_stays() {
    let sessions = Sessions::open(&[rows(0), rows(ROWS)], 2).await;
    for sql in [
        "SELECT avg(DISTINCT small), count(DISTINCT word) FROM t",
        "SELECT word, array_agg(id ORDER BY id) FROM t GROUP BY word",
        "SELECT first_value(id ORDER BY id) FROM t",
        "SELECT word, flag, count(*) FROM t GROUP BY ROLLUP(word, flag)",
        "SELECT count(*) FROM t WHERE regexp_like(text, '[5-7]$')",
        "SELECT sum(character_length(regexp_replace(text, '1', 'xx'))) FROM t",
        "SELECT median(small) FROM t",
        "SELECT sum(id) FROM (SELECT id FROM t LIMIT 10000)",
    ] {
        let (plan, _) = sessions.ask(sql).await;
        assert!(!is_pushed(&plan), "{}", shown(&plan));
    }
    // These are pushed down: distinct values of a column become groups, and a `FILTER` clause is an ordinary expression.
    for sql in [
        "SELECT count(DISTINCT small) FROM t",
        "SELECT count(DISTINCT small), count(DISTINCT word) FROM t",
        "SELECT sum(fare) FILTER (WHERE flag), count(*) FILTER (WHERE word = 'beta') FROM t",
        "SELECT word, max(id) AS m FROM t GROUP BY word ORDER BY m DESC LIMIT 2",
        "SELECT DISTINCT word, flag FROM t",
        "SELECT count(*) FROM t WHERE flag",
        "SELECT word FROM t WHERE word = 'beta' GROUP BY word",
        "SELECT min(f), max(f) FROM t WHERE small > 3",
    ] {
        let (plan, _) = sessions.ask(sql).await;
        assert!(is_pushed(&plan), "{}", shown(&plan));
    }
    // An aggregate is also pushed down when a join filters its groups.
    let (plan, _) = sessions
        .ask("SELECT a.word, a.n FROM (SELECT word, count(*) AS n FROM t GROUP BY word) a JOIN (VALUES ('beta')) b(w) ON a.word = b.w")
        .await;
    assert!(is_pushed(&plan), "{}", shown(&plan));
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_and_too_much_are_as_they_are_elsewhere() {
    let sessions = Sessions::open(&[rows(0), rows(0).slice(0, 0)], 2).await;
    for sql in [
        "SELECT count(*), sum(id), min(word), avg(price), stddev(fare), bool_and(flag) FROM t WHERE id < 0",
        "SELECT word, count(*) FROM t WHERE id < 0 GROUP BY word",
        "SELECT sum(CAST(9223372036854775807 AS BIGINT) + tiny) FROM t",
        "SELECT sum(CAST(id AS DECIMAL(38, 0)) * CAST('9999999999999999999999999999999999999' AS DECIMAL(38, 0))) FROM t",
        "SELECT sum(id / (tiny - tiny)) FROM t",
    ] {
        sessions.ask(sql).await;
    }
    let (_, answer) = sessions.ask("SELECT sum(id / (tiny - tiny)) FROM t").await;
    assert_eq!(answer, None);
    sessions.cache.stop().await;
}

/// A dynamic filter derived from `min` must not skip rows that `max` needs. Here the first object has the minimum, and the last
/// object has the maximum.
#[tokio::test(flavor = "multi_thread")]
async fn one_extreme_hides_no_rows_from_another() {
    // Give each partition more than one batch of rows. The aggregate then receives its first batch before the scan opens the
    // last object.
    let mut objects: Vec<_> = (0..20).map(|at| rows(at * ROWS)).collect();
    // Objects are read in the order of their names, so `9.parquet` is the last.
    objects.swap(9, 19);
    let sessions = Sessions::open(&objects, 2).await;
    let mut server = crate::sql::client(&sessions.cache.server);
    // The first case aggregates an expression instead of a column. In the second case, the aggregate is NULL until the last
    // row.
    for maximum in ["max(id + 1) - 1", "max(id) FILTER (WHERE id > 29998)"] {
        // The regular expression prevents the aggregate from being pushed down into the scan.
        let sql =
            |table: &str| format!("SELECT min(id) AS a, {maximum} AS b FROM {table} WHERE regexp_like(upper(text), '[0-9]$')");
        let expected = "| a | b     |\n| 0 | 29999 |";
        let (plan, answer) = sessions.ask(&sql("t")).await;
        assert_eq!(answer.unwrap(), expected);
        assert!(!is_pushed(&plan) && !shown(&plan).contains("DynamicFilter"), "{}", shown(&plan));
        let sql = sql("'s3://lake/t/'");
        assert_eq!(sorted(&crate::sql::ask(&mut server, &sql).await.unwrap()), expected);
        let plan = sorted(&crate::sql::ask(&mut server, &format!("EXPLAIN {sql}")).await.unwrap());
        assert!(!plan.contains("DynamicFilter"), "{plan}");
    }
    drop(server);
    sessions.cache.stop().await;
}

/// When the server cannot hold all groups, it sends partial states in several pieces, and the client merges them.
#[tokio::test(flavor = "multi_thread")]
async fn groups_without_number_are_merged_by_who_asked() {
    let long = |row: i64| format!("{row:>400}");
    let rows = |first: i64| {
        let keys: ArrayRef = Arc::new((first..first + 60_000).map(|row| Some(long(row / 2))).collect::<StringArray>());
        let values: ArrayRef = Arc::new((first..first + 60_000).collect::<Int64Array>());
        RecordBatch::try_from_iter([("key", keys), ("value", values)]).unwrap()
    };
    let sessions = Sessions::open(&[rows(0), rows(60_000)], 2).await;
    let sql = "SELECT count(*), sum(n), sum(s), min(key) FROM (SELECT key, count(*) AS n, sum(value) AS s FROM t GROUP BY key)";
    let (plan, answer) = sessions.ask(sql).await;
    assert!(is_pushed(&plan) && answer.unwrap().contains("60000"), "{}", shown(&plan));
    assert!(figure(&plan, "output_rows") >= 60_000);
    sessions.cache.stop().await;
}

fn statements() -> impl Strategy<Value = String> {
    let aggregate = prop::sample::select(vec![
        "count(*)",
        "count(word)",
        "count(f + small)",
        "sum(small)",
        "sum(tiny)",
        "sum(f)",
        "sum(fare)",
        "sum(price)",
        "sum(price * (1 - CAST(0.05 AS DECIMAL(12, 2))))",
        "sum(small * 2 + tiny)",
        "sum(-fare)",
        "sum(CASE WHEN flag THEN price END)",
        "sum(small) FILTER (WHERE flag OR word = 'beta')",
        "count(*) FILTER (WHERE f > 1)",
        "avg(small)",
        "avg(fare)",
        "avg(price)",
        "avg(tiny)",
        "min(word)",
        "max(v)",
        "max(dict)",
        "min(text)",
        "max(upper(dict))",
        "min(price)",
        "max(day)",
        "min(at)",
        "max(at)",
        "min(flag)",
        "max(coalesce(small, 100))",
        "bit_and(small)",
        "bit_or(tiny)",
        "bit_xor(small)",
        "bool_and(flag)",
        "bool_or(small > 8)",
        "stddev(id)",
        "stddev_pop(small)",
        "var(fare)",
        "var_pop(tiny)",
        "count(DISTINCT word)",
        "count(DISTINCT dict)",
        "count(DISTINCT tiny) FILTER (WHERE flag)",
        "count(DISTINCT at)",
        "sum(DISTINCT small)",
        "approx_distinct(id)",
        "approx_distinct(tiny)",
        "median(small)",
        "first_value(text ORDER BY id)",
        "count(date_part('hour', at))",
        "max(arrow_cast(at, 'Timestamp(Microsecond, Some(\"America/New_York\"))'))",
    ]);
    let group = prop::sample::select(vec![
        "word",
        "v",
        "dict",
        "flag",
        "day",
        "at",
        "price",
        "tiny",
        "small",
        "id % 7",
        "date_trunc('hour', at)",
        "date_bin(INTERVAL '5 hours', at)",
        "to_char(day, '%m')",
        "upper(dict)",
        "word || v",
        "CASE WHEN fare > 10 THEN 'much' ELSE word END",
        "fare",
        "NULL",
    ]);
    let filter = prop::sample::select(vec![
        "true",
        "false",
        "flag",
        "small > 3",
        "id BETWEEN 700 AND 2200",
        "word LIKE '%a' OR dict = 'beta'",
        "f IS NULL",
        "isnan(f)",
        "at >= TIMESTAMP '1970-01-01T10:00:00Z' AND price < 25.5",
        "regexp_like(text, '1[2-4]')",
        "regexp_like(CAST(small AS TEXT), '[2-4]')",
        "day IN (DATE '2023-12-12', DATE '2024-01-01')",
    ]);
    let groups = prop::collection::vec(group, 0..3);
    (prop::collection::vec(aggregate, 0..5), groups, filter).prop_map(|(aggregates, groups, filter)| {
        let aggregates = if aggregates.is_empty() && groups.is_empty() { vec!["count(*)"] } else { aggregates };
        let columns: Vec<String> =
            groups.iter().chain(&aggregates).enumerate().map(|(at, column)| format!("{column} AS c{at}")).collect();
        let groups: Vec<String> = (1..=groups.len()).map(|at| at.to_string()).collect();
        let groups = if groups.is_empty() { String::new() } else { format!(" GROUP BY {}", groups.join(", ")) };
        format!("SELECT {} FROM t WHERE {filter}{groups}", columns.join(", "))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregates_are_what_datafusion_makes_of_the_files() {
    compare_aggregates(20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`ci/test slow` runs it"]
async fn many_aggregates_are_what_datafusion_makes_of_the_files() {
    compare_aggregates(100).await;
}

/// Compares `count` random statements for each of three layouts: one, two and three objects and partitions.
async fn compare_aggregates(count: usize) {
    let mut runner = crate::support::runner();
    let statements = statements();
    let mut pushed = 0;
    for partitions in 1..=3 {
        let objects: Vec<_> = (0..partitions as i64).map(|at| rows(at * ROWS)).collect();
        let sessions = Sessions::open(&objects, partitions).await;
        for _ in 0..count {
            let sql = statements.new_tree(&mut runner).unwrap().current();
            let (plan, _) = sessions.ask(&sql).await;
            pushed += usize::from(is_pushed(&plan));
        }
        sessions.cache.stop().await;
    }
    assert!(pushed > count * 6 / 5, "most can be pushed: {pushed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_server_does_not_know_it_refuses() {
    let cache = Cache::serving(to_parquet(&rows(0), 500)).await;
    let column = |name: &str| Expression::new(Kind::Column(name.into()));
    let count = |function: &str, version| {
        let aggregates = vec![Aggregate { function: function.into(), arguments: vec![column("0")], ..Aggregate::default() }];
        Aggregation { version, inputs: vec![column("id")], aggregates, ..Aggregation::default() }
    };
    let ask = |aggregation: Aggregation| ScanRequest {
        columns: Some(vec!["id".into()]),
        aggregation: Some(aggregation.to_bytes()),
        ..ScanRequest::new("s3://lake/t.parquet")
    };
    for (request, kind, message) in [
        (ask(count("count", VERSION + 1)), ErrorKind::InvalidRequest, "version"),
        (ask(count("array_agg", VERSION)), ErrorKind::InvalidRequest, "array_agg"),
        (ask(Aggregation { inputs: vec![column("small")], ..count("count", VERSION) }), ErrorKind::InvalidRequest, "small"),
        (ask(Aggregation { groups: vec![column("7")], ..count("count", VERSION) }), ErrorKind::InvalidRequest, "7"),
        (ask(count("count", VERSION)), ErrorKind::InvalidRequest, "state"),
        (ScanRequest { limit: Some(3), ..ask(valid()) }, ErrorKind::InvalidRequest, "limits"),
        (ask(Aggregation { inputs: vec![Expression::default()], ..valid() }), ErrorKind::InvalidRequest, "kind"),
        (ask(Aggregation { aggregates: Vec::new(), ..valid() }), ErrorKind::Unsupported, "states"),
    ] {
        let error = cache.do_get(serde_json::to_vec(&request).unwrap()).await.unwrap_err();
        let arrow_flight::error::FlightError::Tonic(status) = error else { panic!("{error}") };
        assert!(status.message().contains(message), "{status}");
        assert_eq!(status.code() as i32, kind.grpc_code(), "{status}");
    }
    // An expression that would expand a batch to gigabytes is refused.
    let square =
        Binary { operator: Operator::Multiply.into(), left: Some(Box::new(column("id"))), right: Some(Box::new(column("id"))) };
    let square = Expression::new(Kind::Binary(Box::new(square)));
    let text = Call { function: "repeat".into(), arguments: vec![column("text"), square] };
    let large = Aggregation { inputs: vec![Expression::new(Kind::Call(text))], ..valid() };
    let request = ScanRequest { columns: Some(vec!["id".into(), "text".into()]), ..ask(large) };
    let error = cache.do_get(serde_json::to_vec(&request).unwrap()).await.unwrap_err().to_string();
    assert!(error.contains("size overflow") || error.contains("needs more memory"), "{error}");
    // A valid aggregation returns its states as ordinary record batches.
    let states = cache.do_get(serde_json::to_vec(&ask(valid())).unwrap()).await.unwrap();
    assert_eq!(crate::support::values(&states), [ROWS]);
    cache.stop().await;
}

/// Returns a valid aggregation, `count(id)`.
fn valid() -> Aggregation {
    let column = |name: &str| Expression::new(Kind::Column(name.into()));
    let state = arrow::datatypes::Schema::new(vec![arrow::datatypes::Field::new("n", arrow::datatypes::DataType::Int64, true)]);
    Aggregation {
        version: VERSION,
        inputs: vec![column("id")],
        aggregates: vec![Aggregate { function: "count".into(), arguments: vec![column("0")], ..Aggregate::default() }],
        state: flightcache_datafusion::schema::write(&state),
        ..Aggregation::default()
    }
}
