//! Native Parquet tables that an optimizer rule reroutes through the cache give the same results as without the rule.

use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use bytes::Bytes;
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::datasource::file_format::parquet::ParquetFormat;
use datafusion::datasource::listing::{ListingOptions, ListingTable, ListingTableConfig, ListingTableUrl};
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{Column, lit};
use datafusion::physical_expr_adapter::{DefaultPhysicalExprAdapterFactory, PhysicalExprAdapter, PhysicalExprAdapterFactory};
use datafusion::physical_plan::{ExecutionPlan, displayable};
use datafusion::prelude::{ParquetReadOptions, SessionConfig, SessionContext};
use flightcache::ErrorKind;
use flightcache::datafusion::with_rules;
use parquet::data_type::{FixedLenByteArrayType, Int64Type, Int96, Int96Type};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use crate::printed::sorted;
use crate::store::shared;
use crate::support::{Cache, to_parquet, values};

fn trips(first: i64, rows: i64) -> Bytes {
    let range = || first..first + rows;
    let columns: [(&str, ArrayRef); 4] = [
        ("id", Arc::new(range().collect::<Int64Array>())),
        ("zone", Arc::new(range().map(|row| (row * 7919 % 263) as i32).collect::<Int32Array>())),
        ("fare", Arc::new(range().map(|row| (row % 11 != 5).then_some((row % 97 + 1) as f64 / 4.0)).collect::<Float64Array>())),
        ("payer", Arc::new(range().map(|row| ["card", "cash", "voucher"][row as usize % 3]).map(Some).collect::<StringArray>())),
    ];
    to_parquet(&RecordBatch::try_from_iter(columns).unwrap(), 1_000)
}

/// Two sessions with native Parquet tables over the same store: one with the reroute rule, and one without it.
struct Sessions {
    cache: Cache,
    ruled: SessionContext,
    plain: SessionContext,
}

impl Sessions {
    async fn open(config: SessionConfig) -> Self {
        let cache = Cache::start().await;
        let state = || SessionStateBuilder::new().with_config(config.clone()).with_default_features();
        let ruled = with_rules(state(), Some(cache.client.reroute().await.unwrap()));
        let sessions = Self {
            ruled: SessionContext::new_with_state(ruled.build()),
            plain: SessionContext::new_with_state(state().build()),
            cache,
        };
        for context in [&sessions.ruled, &sessions.plain] {
            for url in ["s3://lake", "s3://pond"] {
                context.register_object_store(&url::Url::parse(url).unwrap(), shared(&sessions.cache.store));
            }
        }
        sessions
    }

    async fn register(&self, name: &str, url: &str, options: ParquetReadOptions<'_>) {
        for context in [&self.ruled, &self.plain] {
            context.register_parquet(name, url, options.clone()).await.unwrap();
        }
    }

    async fn plan(&self, sql: &str) -> Arc<dyn ExecutionPlan> {
        self.ruled.sql(sql).await.unwrap().create_physical_plan().await.unwrap()
    }

    /// Asserts that a statement has the same result with and without the rule, and returns its printed plan with the rule.
    async fn ask(&self, sql: &str) -> String {
        let plan = self.plan(sql).await;
        let shown = displayable(plan.as_ref()).indent(false).to_string();
        let ruled = datafusion::physical_plan::collect(plan, self.ruled.task_ctx()).await;
        let ruled = ruled.unwrap_or_else(|e| panic!("{sql}: {e}\n{shown}"));
        let plain = self.plain.sql(sql).await.unwrap().collect().await.unwrap();
        assert_eq!(sorted(&ruled), sorted(&plain), "{sql}\n{shown}");
        shown
    }
}

fn config(partitions: usize) -> SessionConfig {
    SessionConfig::new().with_target_partitions(partitions)
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_tables_go_through_the_cache() {
    for pushdown_filters in [false, true] {
        let config = config(2).set_bool("datafusion.execution.parquet.pushdown_filters", pushdown_filters);
        let sessions = Sessions::open(config).await;
        sessions.cache.store.put("t/month=1/a.parquet", trips(0, 5_000)).await;
        sessions.cache.store.put("t/month=2/b.parquet", trips(5_000, 5_500)).await;
        let partition = vec![("month".to_owned(), DataType::Int64)];
        sessions.register("t", "s3://lake/t/", ParquetReadOptions::default().table_partition_cols(partition)).await;
        for sql in [
            "SELECT * FROM t WHERE id BETWEEN 4990 AND 5010",
            "SELECT count(*), sum(fare), min(payer), avg(id) FROM t WHERE zone > 3",
            "SELECT payer, month, count(*), sum(fare) FROM t WHERE zone % 3 = 1 GROUP BY payer, month",
            "SELECT month, id FROM t WHERE month = 2 AND fare > 24 AND regexp_like(payer, 'c[a-b]')",
            "SELECT id + month AS both FROM t WHERE id + month = 7",
            "SELECT id, fare FROM t ORDER BY fare DESC NULLS LAST, id LIMIT 7",
            "SELECT a.id FROM t a JOIN t b ON a.id = b.zone WHERE b.id < 50",
            "SELECT count(*) FROM t WHERE upper(payer) = 'CASH'",
            "SELECT id FROM t WHERE id > 10499",
        ] {
            let shown = sessions.ask(sql).await;
            assert!(shown.contains("file_type=flightcache") && !shown.contains("file_type=parquet"), "{shown}");
        }
        let shown = sessions.ask("SELECT payer, month, count(*), sum(fare) FROM t WHERE id > 77 GROUP BY payer, month").await;
        assert!(shown.contains("aggregate=[count(Int64(1)), sum(t.fare)], gby=[payer, month], predicate=id"), "{shown}");
        sessions.cache.stop().await;
    }
}

/// Returns a file with three rows of `id`, an INT96 `at` with digits below a microsecond, and an INTERVAL `span`.
fn legacy_types() -> Vec<u8> {
    let schema = "message m { required int64 id; required int96 at; required fixed_len_byte_array(12) span (INTERVAL); }";
    let mut writer =
        SerializedFileWriter::new(Vec::new(), Arc::new(parse_message_type(schema).unwrap()), Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<Int64Type>().write_batch(&[1, 2, 3], None, None).unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    // An INT96 timestamp holds the nanoseconds since midnight and the Julian day number, here that of 2024-01-01.
    let times = [1_001, 1_002, 2_003].map(|nanos| Int96::from(vec![nanos, 0, 2_460_311]));
    column.typed::<Int96Type>().write_batch(&times, None, None).unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    let spans = [1_u32, 2, 3].map(|days| [0, days, 500].map(u32::to_le_bytes).concat().into());
    column.typed::<FixedLenByteArrayType>().write_batch(&spans, None, None).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.into_inner().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn int96_and_intervals_have_their_native_types_and_values() {
    for pushdown_filters in [false, true] {
        let sessions =
            Sessions::open(config(2).set_bool("datafusion.execution.parquet.pushdown_filters", pushdown_filters)).await;
        sessions.cache.store.put("t/month=1/a.parquet", legacy_types()).await;
        sessions.cache.store.put("t/month=2/b.parquet", legacy_types()).await;
        let partition = vec![("month".to_owned(), DataType::Int64)];
        sessions.register("t", "s3://lake/t/", ParquetReadOptions::default().table_partition_cols(partition)).await;
        for sql in [
            "SELECT * FROM t",
            "SELECT span, id + month FROM t WHERE id > 1",
            "SELECT id FROM t WHERE at = TIMESTAMP '2024-01-01 00:00:00.000001002'",
            "SELECT month, max(at), count(*) FROM t WHERE id < 3 GROUP BY month",
            "SELECT id, month FROM t ORDER BY at DESC, month LIMIT 3",
        ] {
            sessions.ask(sql).await;
        }
        let first = sessions.ruled.sql("SELECT at FROM t WHERE id = 1").await.unwrap().collect().await.unwrap();
        assert!(sorted(&first).contains("2024-01-01T00:00:00.000001001"), "{}", sorted(&first));
        // The other columns of these files are read through the cache.
        sessions.ask("SELECT id FROM t WHERE id > 1").await;
        assert!(sessions.cache.client.evict("s3://lake/").await.unwrap().chunks > 0);
        sessions.cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_files_are_read_once() {
    let sessions = Sessions::open(config(5).set_usize("datafusion.optimizer.repartition_file_min_size", 1)).await;
    sessions.cache.store.put("t.parquet", trips(0, 9_500)).await;
    sessions.register("t", "s3://lake/t.parquet", ParquetReadOptions::default()).await;
    for sql in ["SELECT id, payer FROM t", "SELECT sum(id), count(fare) FROM t WHERE zone < 100", "SELECT DISTINCT zone FROM t"] {
        let shown = sessions.ask(sql).await;
        assert!(shown.contains("5 groups") && shown.contains("file_type=flightcache"), "{shown}");
    }
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_drifted_are_adapted_as_natively() {
    let sessions = Sessions::open(config(2)).await;
    let words = |words: &[&str]| Arc::new(words.iter().copied().map(Some).collect::<StringArray>()) as ArrayRef;
    let narrow = |range: std::ops::Range<i32>| Arc::new(range.collect::<Int32Array>()) as ArrayRef;
    let wide = |range: std::ops::Range<i64>| Arc::new(range.collect::<Int64Array>()) as ArrayRef;
    for (key, columns) in [
        ("d/1.parquet", vec![("id", narrow(0..3)), ("name", words(&["a", "b", "c"]))]),
        ("d/2.parquet", vec![("name", words(&["d", "e"])), ("more", wide(0..2)), ("id", wide(3..5))]),
        ("d/k=7/3.parquet", vec![("id", wide(5..6))]),
    ] {
        let columns = columns.into_iter().map(|(name, column)| (name, column, true));
        sessions.cache.store.put(key, to_parquet(&RecordBatch::try_from_iter_with_nullable(columns).unwrap(), 1_000)).await;
    }
    // The column `k` is an ordinary column, not a partition column. It must not get the value 7 from the directory name `k=7`.
    let fields = [("id", DataType::Int64), ("name", DataType::Utf8View), ("more", DataType::Float64), ("k", DataType::Int64)];
    let schema = Schema::new(fields.map(|(name, data_type)| Field::new(name, data_type, true)).to_vec());
    sessions.register("d", "s3://lake/d/", ParquetReadOptions::default().schema(&schema)).await;
    for sql in [
        "SELECT id, name, more, k FROM d",
        "SELECT id FROM d WHERE name IS NULL",
        "SELECT id + 1 FROM d WHERE id > 1 AND (more IS NULL OR more < 1)",
        "SELECT sum(id), count(name), max(more), count(k) FROM d",
        "SELECT k, count(*) FROM d GROUP BY k",
        "SELECT name, sum(more) FROM d WHERE id < 5 GROUP BY name",
        "SELECT id FROM d WHERE k = 7",
    ] {
        let shown = sessions.ask(sql).await;
        assert!(shown.contains("file_type=flightcache"), "{shown}");
    }
    sessions.cache.stop().await;
}

/// An expression adapter that substitutes 7 for the column `more` in files that lack the column.
#[derive(Debug)]
struct Sevens {
    rest: Arc<dyn PhysicalExprAdapter>,
    file: SchemaRef,
}

#[derive(Debug)]
struct SevensFactory;

impl PhysicalExprAdapterFactory for SevensFactory {
    fn create(&self, table: SchemaRef, file: SchemaRef) -> Result<Arc<dyn PhysicalExprAdapter>> {
        let rest = DefaultPhysicalExprAdapterFactory.create(table, Arc::clone(&file))?;
        Ok(Arc::new(Sevens { rest, file }))
    }
}

impl PhysicalExprAdapter for Sevens {
    fn rewrite(&self, expr: Arc<dyn PhysicalExpr>) -> Result<Arc<dyn PhysicalExpr>> {
        let sevens = |expr: Arc<dyn PhysicalExpr>| {
            let is_missing = |column: &Column| column.name() == "more" && self.file.column_with_name(column.name()).is_none();
            let is_missing = expr.downcast_ref::<Column>().is_some_and(is_missing);
            Ok(if is_missing { Transformed::yes(lit(7_i64)) } else { Transformed::no(expr) })
        };
        self.rest.rewrite(expr.transform(sevens).data()?)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn adapters_of_a_table_are_asked_as_natively() {
    let config = config(2).set_bool("datafusion.execution.parquet.pushdown_filters", true);
    // Disable statistics. If they show that a column is all NULL, `DataFusion`'s Parquet scan substitutes NULL before the
    // expression adapter can act.
    let sessions = Sessions::open(config.set_bool("datafusion.execution.collect_statistics", false)).await;
    let wide = |range: std::ops::Range<i64>| Arc::new(range.collect::<Int64Array>()) as ArrayRef;
    for (key, columns) in
        [("d/1.parquet", vec![("id", wide(0..3)), ("more", wide(0..3))]), ("d/2.parquet", vec![("id", wide(3..5))])]
    {
        sessions.cache.store.put(key, to_parquet(&RecordBatch::try_from_iter(columns).unwrap(), 1_000)).await;
    }
    let schema = Arc::new(Schema::new(["id", "more"].map(|name| Field::new(name, DataType::Int64, true)).to_vec()));
    for context in [&sessions.ruled, &sessions.plain] {
        let options = ListingOptions::new(Arc::new(ParquetFormat::default())).with_file_extension(".parquet");
        let table = ListingTableConfig::new(ListingTableUrl::parse("s3://lake/d/").unwrap())
            .with_listing_options(options)
            .with_schema(Arc::clone(&schema))
            .with_expr_adapter_factory(Arc::new(SevensFactory));
        context.register_table("d", Arc::new(ListingTable::try_new(table).unwrap())).unwrap();
    }
    for (sql, answer) in [
        ("SELECT sum(more) AS c FROM d", "17"),
        ("SELECT sum(id) AS c FROM d WHERE more = 7", "7"),
        ("SELECT max(id) AS c FROM d WHERE more < 7", "2"),
        ("SELECT count(*) AS c FROM (SELECT more, count(*) FROM d GROUP BY more)", "4"),
    ] {
        let shown = sessions.ask(sql).await;
        assert!(shown.contains("file_type=flightcache"), "{shown}");
        let batches = sessions.ruled.sql(sql).await.unwrap().collect().await.unwrap();
        assert!(sorted(&batches).contains(&format!("| {answer} ")), "{sql}: {}\n{shown}", sorted(&batches));
    }
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_version_is_read_or_none() {
    let sessions = Sessions::open(config(2)).await;
    sessions.cache.store.put("t.parquet", trips(0, 3_000)).await;
    sessions.register("t", "s3://lake/t.parquet", ParquetReadOptions::default()).await;
    sessions.ask("SELECT sum(id), max(fare) FROM t").await;
    // Plan the statement, and then overwrite the object with a file of the same size.
    let plan = sessions.plan("SELECT sum(id) FROM t WHERE zone > 0").await;
    sessions.cache.store.put("t.parquet", trips(1_000, 3_000)).await;
    sessions.cache.client.evict("s3://lake/").await.unwrap();
    let error = datafusion::physical_plan::collect(plan, sessions.ruled.task_ctx()).await.unwrap_err();
    let datafusion::common::DataFusionError::External(source) = error.find_root() else { panic!("{error}") };
    assert_eq!(source.downcast_ref::<flightcache::Error>().map(|error| error.kind), Some(ErrorKind::Changed), "{error}");
    // A new plan reads the current version, even if the server has cached an older version.
    sessions.ask("SELECT sum(id), max(fare) FROM t").await;
    sessions.cache.store.put("t.parquet", trips(7_000, 2_000)).await;
    sessions.ask("SELECT sum(id), max(fare) FROM t WHERE zone > 0").await;
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_not_understood_stays_native() {
    let sessions = Sessions::open(config(2)).await;
    sessions.cache.store.put("t.parquet", trips(0, 3_000)).await;
    sessions.cache.store.put("a[1].parquet", trips(0, 100)).await;
    sessions.register("t", "s3://lake/t.parquet", ParquetReadOptions::default()).await;
    sessions.register("elsewhere", "s3://pond/t.parquet", ParquetReadOptions::default()).await;
    let coerced = config(2).set_str("datafusion.execution.parquet.coerce_int96", "us");
    for (sql, is_native) in [
        ("SELECT sum(id) FROM t", false),
        ("SELECT sum(id) FROM elsewhere", true),
        ("SELECT count(*) FROM t WHERE zone = 3 AND id IN (SELECT zone FROM elsewhere)", false),
    ] {
        let shown = sessions.ask(sql).await;
        assert_eq!(!shown.contains("file_type=flightcache"), is_native, "{shown}");
    }
    let other = Sessions::open(coerced).await;
    other.cache.store.put("t.parquet", trips(0, 300)).await;
    other.register("t", "s3://lake/t.parquet", ParquetReadOptions::default()).await;
    let shown = other.ask("SELECT sum(id) FROM t").await;
    assert!(shown.contains("file_type=parquet"), "{shown}");
    other.cache.stop().await;
    sessions.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rerouted_and_cached_tables_run_again_and_send_the_values_of_subqueries() {
    let sessions = Sessions::open(config(2)).await;
    for part in 0..3 {
        sessions.cache.store.put(&format!("t/{part}.parquet"), trips(part * 3_000, 3_000)).await;
    }
    sessions.register("rerouted", "s3://lake/t/", ParquetReadOptions::default()).await;
    for context in [&sessions.ruled, &sessions.plain] {
        context.register_table("cached", sessions.cache.client.table("s3://lake/t/").await.unwrap()).unwrap();
    }
    for (context, t) in [(&sessions.ruled, "rerouted"), (&sessions.ruled, "cached"), (&sessions.plain, "cached")] {
        let plan = async |sql: String| context.sql(&sql).await.unwrap().create_physical_plan().await.unwrap();
        let ids = async |plan: &Arc<dyn ExecutionPlan>| {
            values(&datafusion::physical_plan::collect(Arc::clone(plan), context.task_ctx()).await.unwrap())
        };
        for join in [format!("r JOIN {t} t"), format!("{t} t JOIN r")] {
            let step = format!("SELECT t.id FROM {join} ON t.id = r.id + 2000");
            let chain = format!("WITH RECURSIVE r AS (SELECT id FROM {t} WHERE id = 1 UNION ALL {step}) SELECT id FROM r");
            assert_eq!(ids(&plan(chain).await).await, [1, 2_001, 4_001, 6_001, 8_001], "{t}");
        }
        let mut latest = plan(format!("SELECT * FROM {t} WHERE id = (SELECT max(id) FROM {t}) - 1")).await;
        for _ in 0..2 {
            let before = sessions.cache.settled().await.served_bytes;
            assert_eq!(ids(&latest).await, [8_998], "{t}");
            let bytes = sessions.cache.settled().await.served_bytes - before;
            assert!(bytes < 9_000, "{t}: {bytes} bytes");
            latest = datafusion::physical_plan::execution_plan::reset_plan_states(latest).unwrap();
        }
    }
    sessions.cache.stop().await;
}
