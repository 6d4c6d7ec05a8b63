//! Tests that an aggregation keeps its meaning when written and read back, and that corrupt input causes no panic.

use std::sync::Arc;

use arrow::array::{ArrayRef, Decimal128Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::Schema;
use arrow::util::pretty::pretty_format_batches;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::col;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::{ExecutionPlan, collect};
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_dialect::walk::for_each_physical;
use flightcache_proto::ErrorKind;
use flightcache_proto::action::SourcesInfo;
use flightcache_proto::aggregation::{Aggregation, VERSION};

use super::{PushedAggregate, read};
use crate::expressions::checked;
use crate::metadata::snapshot::TableSnapshot;

/// Returns a table whose server supports aggregations up to `aggregation_version`.
fn table(aggregation_version: u32) -> TableSnapshot {
    TableSnapshot::of_columns("t", batch().schema(), &SourcesInfo { aggregation_version, ..SourcesInfo::default() })
}

fn batch() -> RecordBatch {
    let columns: [(&str, ArrayRef); 3] = [
        ("key", Arc::new((0..90).map(|row| (row % 7 != 0).then(|| format!("k{}", row % 3))).collect::<StringArray>())),
        ("n", Arc::new((0..90).map(|row| (row % 4 != 0).then_some(row)).collect::<Int64Array>())),
        (
            "price",
            Arc::new(
                (0..90)
                    .map(|row| (row % 5 != 0).then_some(row * 25))
                    .collect::<Decimal128Array>()
                    .with_precision_and_scale(12, 2)
                    .unwrap(),
            ),
        ),
    ];
    RecordBatch::try_from_iter(columns).unwrap()
}

/// Plans a statement over the table and returns its partial aggregate.
async fn partial(select: &str) -> AggregateExec {
    partial_in(SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1)), select).await
}

async fn partial_in(context: SessionContext, select: &str) -> AggregateExec {
    context.register_batch("t", batch()).unwrap();
    let plan = context.sql(&format!("SELECT {select}")).await.unwrap().create_physical_plan().await.unwrap();
    let mut lowest = None;
    for_each_physical(&plan, |node| lowest = node.downcast_ref::<AggregateExec>().cloned().or(lowest.take()));
    let exec = lowest.unwrap_or_else(|| panic!("{select}"));
    let (aggregates, filters) = (exec.aggr_expr().to_vec(), exec.filter_expr().to_vec());
    let (groups, rows) = (exec.group_expr().clone(), Arc::clone(exec.input()));
    AggregateExec::try_new(AggregateMode::Partial, groups, aggregates, filters, rows, exec.input_schema()).unwrap()
}

fn scan() -> Arc<dyn ExecutionPlan> {
    MemorySourceConfig::try_new_exec(&[vec![batch()]], batch().schema(), None).unwrap()
}

/// Returns the table column for each input column of the aggregate.
fn inputs(exec: &AggregateExec) -> Vec<Arc<dyn PhysicalExpr>> {
    exec.input_schema().fields().iter().map(|field| col(field.name(), &batch().schema()).unwrap()).collect()
}

async fn states(exec: impl ExecutionPlan + 'static) -> String {
    let states = collect(Arc::new(exec), SessionContext::new().task_ctx()).await.unwrap();
    let text = pretty_format_batches(&states).unwrap().to_string();
    // Skip the header, because an aggregation does not carry column names.
    let mut lines: Vec<_> =
        text.lines().filter(|line| !line.starts_with('+')).skip(1).map(|line| line.replace(' ', "")).collect();
    lines.sort_unstable();
    lines.join("\n")
}

const SELECTS: [&str; 6] = [
    "key, count(*), sum(n), avg(price), min(price), max(key) FROM t GROUP BY key",
    "sum(price * (1 - 0.05)), sum(n * n - 1), stddev_pop(n), bool_or(n > 88), bit_xor(n) FROM t",
    "count(*) FILTER (WHERE key LIKE '%1'), sum(n) FILTER (WHERE price > 3.5) FROM t",
    "upper(key), n % 3, count(price) FROM t GROUP BY upper(key), n % 3",
    "key FROM t GROUP BY key",
    "key, approx_percentile_cont(n, 0.9, 50), corr(n + 1, price), max(to_timestamp(n)) FROM t GROUP BY key",
];

#[tokio::test]
async fn states_are_those_of_the_plan() {
    for select in SELECTS {
        let exec = partial(select).await;
        let pushed = PushedAggregate::new(&inputs(&exec), &exec, &table(VERSION)).unwrap_or_else(|| panic!("{select}"));
        let aggregation = Aggregation::parse(&pushed.aggregation).unwrap();
        let arrived = read(&aggregation, scan(), &|expr, _| Ok(expr)).unwrap();
        assert_eq!(states(arrived).await, states(exec).await, "{select}");
    }
}

#[tokio::test]
async fn a_flipped_bit_is_refused_or_gives_the_states_that_the_aggregation_declares() {
    let types = |schema: &Schema| schema.fields().iter().map(|field| field.data_type().clone()).collect::<Vec<_>>();
    let mut outcomes = [0, 0];
    for select in SELECTS {
        let exec = partial(select).await;
        let good = PushedAggregate::new(&inputs(&exec), &exec, &table(VERSION)).unwrap().aggregation;
        for (at, bit) in (0..good.len()).flat_map(|at| [(at, 1), (at, 0x80)]) {
            let mut bad = good.clone();
            bad[at] ^= bit;
            let arrived = Aggregation::parse(&bad).and_then(|parsed| Ok((read(&parsed, scan(), &|expr, _| Ok(expr))?, parsed)));
            outcomes[usize::from(arrived.is_ok())] += 1;
            match arrived {
                Err(error) => {
                    assert!(matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Unsupported), "{select}: {error}");
                }
                Ok((exec, parsed)) => {
                    assert_eq!(
                        types(&exec.schema()),
                        types(&flightcache_frontend::schema::read(&parsed.state).unwrap()),
                        "{select}, byte {at}"
                    );
                    // Corrupt bytes may decode to a different, valid expression. Executing it may fail, but must not panic.
                    if at % 8 == 0 {
                        drop(collect(Arc::new(exec), Arc::default()).await);
                    }
                }
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > 100), "refused and read: {outcomes:?}");
}

#[tokio::test]
async fn what_is_not_alike_is_not_said() {
    for select in [
        "avg(DISTINCT n), count(DISTINCT price) FROM t",
        "approx_percentile_cont(n, 0.5, 1000000000000) FROM t",
        "array_agg(n) FROM t",
        "sum(n) FILTER (WHERE regexp_like(key, 'k[1-2]')) FROM t",
        "key, count(*) FROM t GROUP BY CUBE(key, n)",
        "median(n) FROM t",
    ] {
        let exec = partial(select).await;
        assert!(PushedAggregate::new(&inputs(&exec), &exec, &table(VERSION)).is_none(), "{select}");
    }
}

#[tokio::test]
async fn checked_aggregates_have_the_same_states_at_each_version_that_has_them() {
    let mut state = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1)).state();
    checked::register(&mut state).unwrap();
    for (select, first) in [
        ("sum(n), sum(price), avg(price), avg(n) FROM t", 1),
        ("key, sum(n % 7 + 1) FROM t GROUP BY key", 1),
        ("key, sum(n * n), max(-n) FROM t GROUP BY key", 4),
        ("sum(price * price * price) FROM t", 4),
        ("key, avg(to_timestamp(n) - to_timestamp(1)) FROM t GROUP BY key", 4),
    ] {
        let exec = partial_in(state.clone().into(), select).await;
        state.catalog_list().catalog("datafusion").unwrap().schema("public").unwrap().deregister_table("t").unwrap();
        for server in 1..=VERSION {
            let pushed = PushedAggregate::new(&inputs(&exec), &exec, &table(server));
            assert_eq!(pushed.is_some(), server >= first, "{select} at version {server}");
            let Some(pushed) = pushed else { continue };
            let aggregation = Aggregation::parse(&pushed.aggregation).unwrap();
            assert!(aggregation.version <= server);
            let arrived = read(&aggregation, scan(), &|expr, _| Ok(expr)).unwrap();
            assert_eq!(states(arrived).await, states(exec.clone()).await, "{select} at version {server}");
        }
    }
}

#[tokio::test]
async fn the_recorded_aggregation_of_version_4_is_read() {
    let mut state = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1)).state();
    checked::register(&mut state).unwrap();
    let exec = partial_in(state.into(), "key, sum(n * n), sum(price * price * price), max(-n) FROM t GROUP BY key").await;
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ci/released/aggregation-4/checked.aggregation");
    let recorded = Aggregation::parse(&std::fs::read(path).unwrap()).unwrap();
    assert_eq!(recorded.version, 4);
    assert_eq!(states(read(&recorded, scan(), &|expr, _| Ok(expr)).unwrap()).await, states(exec).await);
}

#[tokio::test]
async fn a_server_is_asked_for_what_its_version_has() {
    for (select, version) in [
        ("key, sum(n) FROM t GROUP BY key", 1),
        ("count(DISTINCT n), count(DISTINCT key) FROM t", 2),
        ("approx_median(n) FROM t", 2),
        ("count(*) FROM t GROUP BY date_bin(INTERVAL '1 minute', to_timestamp(n))", 2),
        ("approx_distinct(key) FROM t", 3),
    ] {
        let exec = partial(select).await;
        for server in 0..=VERSION {
            let pushed = PushedAggregate::new(&inputs(&exec), &exec, &table(server));
            let stated = pushed.map(|pushed| Aggregation::parse(&pushed.aggregation).unwrap().version);
            assert_eq!(stated, (server >= version).then_some(version), "{select} at version {server}");
        }
    }
}
