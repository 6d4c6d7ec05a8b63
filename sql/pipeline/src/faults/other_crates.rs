//! Reproduces the library bugs whose workarounds are in other crates: in the scan, in checked arithmetic, or in the server's
//! planning.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::util::display::array_value_to_string;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::TaskContext;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::logical_expr::{Expr, Signature, Volatility};
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::{ExecutionPlan, common, displayable, execute_stream_partitioned};
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion::sql::sqlparser::ast;
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use futures::future::try_join_all;

use crate::growth_tests::{Probe, VISITS};

fn config() -> SessionConfig {
    SessionConfig::new().with_target_partitions(1).set_bool("datafusion.optimizer.join_reordering", false)
}

async fn run(session: &SessionContext, sql: &str) -> Result<Vec<RecordBatch>> {
    session.sql(sql).await?.collect().await
}

/// Asserts that plain `DataFusion` still returns wrong values. Each case has a workaround's name, an expression over `t`, and the
/// wrong value in the first row. `error: X` stands for an error that contains X.
async fn assert_still_wrong(cases: &[(&str, &str, &str)]) {
    let session = SessionContext::new_with_config(config());
    let create = "CREATE TABLE t AS SELECT column1 AS n, 9223372036854775807 AS most, -9223372036854775808 AS least,
        arrow_cast(9223372036854775807, 'Duration(Second)') AS ages, '1234567890123456.78'::DECIMAL(38, 10) AS money,
        '2024-02-29'::DATE AS day, '9999-12-31'::TIMESTAMP(6) AS far, '2024-02-29 12:00:00'::TIMESTAMP(3) AS noon,
        arrow_cast('2024-02-29T12:00:00Z', 'Timestamp(Microsecond, Some(\"+02:00\"))') AS zoned,
        arrow_cast(X'6f1c0d527a3e4b8f9c112d5e8a7b4c90', 'FixedSizeBinary(16)') AS id
        FROM (VALUES (1), (2), (0))";
    run(&session, create).await.unwrap();
    let mut changed = Vec::new();
    for (workaround, expr, wrong) in cases {
        let found = match run(&session, &format!("SELECT {expr} FROM t")).await {
            Ok(batches) => array_value_to_string(batches[0].column(0), 0).unwrap(),
            Err(error) => format!("error: {}", error.strip_backtrace()),
        };
        if !wrong.strip_prefix("error: ").map_or(found == *wrong, |message| found.contains(message)) {
            changed.push(format!("`{expr}` now gives `{found}`. If that is right, delete {workaround}."));
        }
    }
    assert!(changed.is_empty(), "{}", changed.join("\n"));
}

#[tokio::test]
async fn arithmetic_wraps_around() {
    assert_still_wrong(&[
        ("`+` of checked/operation.rs", "most + n", "-9223372036854775808"),
        ("`-` of checked/operation.rs", "least - n", "9223372036854775807"),
        ("`*` of checked/operation.rs", "most * (n + 1)", "-2"),
        ("negation of checked/operation.rs", "-least", "-9223372036854775808"),
        ("`<<` of checked/operation.rs", "most << n", "-2"),
        ("decimals of checked/operation.rs", "(repeat('9', 38)::DECIMAL(38, 0) + n)::DOUBLE", "1e38"),
        ("`sum` of checked/aggregate.rs", "sum(most)", "9223372036854775805"),
        ("`avg` of checked/aggregate.rs", "avg(ages)::BIGINT", "3074457345618258601"),
    ])
    .await;
}

#[tokio::test]
async fn excluded_rows_are_evaluated() {
    assert_still_wrong(&[
        ("checked/guard.rs", "(SELECT count(*) FROM t WHERE abs(n) > 0 AND 10 / n > 1)", "error: Divide by zero"),
        ("`guard` of checked/lazy.rs", "count(*) FILTER (WHERE n <> 0 AND 10 / n > 1)", "error: Divide by zero"),
        ("`CASE true` of checked/lazy.rs", "CASE WHEN n <> 0 THEN 10 / n > 1 ELSE false END", "error: Divide by zero"),
    ])
    .await;
}

#[tokio::test]
async fn constants_change_their_meaning() {
    assert_still_wrong(&[
        ("literals/decimals.rs", "money = 1234567890123456.78", "false"),
        ("literals/instants.rs", "zoned = TIMESTAMP '2024-02-29 12:00:00+00:00'", "false"),
        ("literals/units.rs", "far > day", "error: exceeds the representable"),
        ("`far_timestamp` of literals/units.rs", "noon < TIMESTAMP '9999-12-31'", "error: Overflow converting"),
        ("timestamps of literals/comparisons.rs", "noon = TIMESTAMP '2024-02-29 12:00:00.0004'", "true"),
        ("dates of literals/comparisons.rs", "day = '2024-02-29 12:00:00'", "true"),
        (
            "UUIDs of literals/comparisons.rs",
            "id = '6f1c0d52-7a3e-4b8f-9c11-2d5e8a7b4c90'",
            "error: Cannot infer common argument type",
        ),
    ])
    .await;
}

/// Checks that some `DataFusion` functions still differ from those of other databases. The workarounds are in
/// `sql/functions/src/corrections.rs`.
#[tokio::test]
async fn functions_differ_from_other_databases() {
    assert_still_wrong(&[
        ("`may_have_time` of corrections.rs", "day + INTERVAL '1 hour'", "2024-02-29"),
        ("time/series.rs", "range(day, DATE '2024-03-09', INTERVAL '1 week')", "[2024-02-29]"),
        ("`round_down` of time/arithmetic.rs", "(TIMESTAMP '1969-12-31 23:59:59.5')::TIMESTAMP(0)", "1970-01-01T00:00:00"),
        ("time/zone/labels.rs", "TIMESTAMP '2024-03-31 02:30:00' AT TIME ZONE 'Europe/Paris'", "error: Cannot cast timezone"),
        ("`full_match` of corrections.rs", "'abc' SIMILAR TO 'b'", "true"),
        ("`reverse` of corrections.rs", "reverse([1, 2])", "]2 ,1["),
        ("`character_length` of corrections.rs", "length([1, 2])", "6"),
        ("`array_sort` of corrections.rs", "array_sort([1, NULL])", "[, 1]"),
        ("durations in `part` of corrections.rs", "date_part('hour', noon - TIMESTAMP '2024-02-28')", "36"),
        ("other names in `part` of corrections.rs", "date_part('century', day)", "error: not supported"),
        ("templates in `reading_arguments` of corrections.rs", "to_date('2024-02-29', 'YYYY-MM-DD')", "error: Error parsing"),
        ("hours in `reading_arguments` of corrections.rs", "to_timestamp('2024-02-29 08', '%F %H')", "2024-02-29T00:00:00"),
        (
            "`%f` in `reading_arguments` of corrections.rs",
            "to_timestamp('2024-02-29 08:15:00.5', '%F %T.%f')",
            "2024-02-29T08:15:00.000000005",
        ),
    ])
    .await;
}

#[tokio::test]
async fn each_item_of_a_select_list_is_compared_with_all_before_it() {
    const ITEMS: usize = 200;
    let session = SessionContext::new();
    session.register_udf(Probe(Signature::any(1, Volatility::Volatile)).into());
    let items: Vec<_> = (0..ITEMS).map(|item| format!("probe({item})")).collect();
    VISITS.set(0);
    session.sql(&format!("SELECT {}", items.join(", "))).await.unwrap();
    let names = VISITS.get();
    assert!(
        names >= ITEMS * (ITEMS - 1) / 2,
        "{ITEMS} items are named only {names} times. If the optimizer is linear in the columns too, delete wide_selects/."
    );
}

#[tokio::test]
async fn each_value_of_values_is_an_expression() {
    const ROWS: usize = 10_000;
    let sql = format!("VALUES {}", vec!["(1)"; ROWS].join(", "));
    let plan = SessionContext::new().sql(&sql).await.unwrap().into_unoptimized_plan();
    let bytes = plan.expressions().len() * (size_of::<TokenWithSpan>() + size_of::<ast::Expr>() + size_of::<Expr>()) / ROWS;
    assert!(bytes > 200, "A value takes only {bytes} bytes to plan. Delete statements/src/plan/folded_values.rs.");
}

/// Runs all partitions of a plan, and counts how often they yield to the runtime.
async fn count_yields(plan: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>) -> usize {
    let partitions = execute_stream_partitioned(plan, context).unwrap();
    let mut all = pin!(try_join_all(partitions.into_iter().map(common::collect)));
    let mut polls = 0;
    let counted = poll_fn(|context| {
        polls += 1;
        all.as_mut().poll(context)
    });
    counted.await.unwrap();
    polls - 1
}

/// Checks that `DataFusion`'s joins still rarely yield to the runtime. Each join processes 5,000 batches. A cooperative
/// operator yields every 128 batches, and so would yield 39 times.
#[tokio::test]
async fn joins_do_not_yield() {
    const FEW_YIELDS: usize = 20;
    for (join, condition, workaround) in [
        ("CrossJoinExec", "true", "YIELD_IN_JOINS"),
        ("NestedLoopJoinExec", "a.n + b.n >= 0", "YIELD_IN_JOINS"),
        ("HashJoinExec", "a.k = b.k", "YIELD_IN_JOINS"),
        ("SortMergeJoinExec", "a.k = b.k", "YIELD_IN_JOINS"),
        ("NestedLoopJoinExec", "a.n + b.n < 0", "end_joins_with"),
        ("HashJoinExec", "a.k = b.k AND a.n + b.n < 0", "end_joins_with"),
        ("SortMergeJoinExec", "a.k = b.k AND a.n + b.n < 0", "end_joins_with"),
    ] {
        let mut config = config().with_batch_size(8);
        if join == "SortMergeJoinExec" {
            config = config.with_target_partitions(2).set_bool("datafusion.optimizer.prefer_hash_join", false);
        }
        let session = SessionContext::new_with_config(config);
        run(&session, "CREATE TABLE t AS SELECT value AS n, 0 AS k FROM range(200)").await.unwrap();
        let query = session.sql(&format!("SELECT * FROM t a JOIN t b ON {condition}")).await.unwrap();
        let plan = query.create_physical_plan().await.unwrap();
        assert_eq!(plan.name(), join, "{}", displayable(&*plan).indent(false));
        let yields = count_yields(plan, session.task_ctx()).await;
        assert!(yields < FEW_YIELDS, "{join} yields {yields} times. Take it out of `{workaround}`.");
        if workaround == "YIELD_IN_JOINS" {
            let cooperative = Arc::new(CooperativeExec::new(query.create_physical_plan().await.unwrap()));
            assert!(count_yields(cooperative, session.task_ctx()).await >= FEW_YIELDS, "this test would miss a fix of {join}");
        }
    }
}

#[tokio::test]
async fn a_nested_loop_join_that_spills_needs_one_right_partition() {
    let runtime = RuntimeEnvBuilder::new().with_memory_limit(64, 1.0).build_arc().unwrap();
    let session = SessionContext::new_with_config_rt(config(), runtime);
    let count_rows = async |right: &str| -> Result<usize> {
        let sql = format!("SELECT * FROM range(100) a LEFT JOIN ({right}) b ON a.value + b.value < 0");
        Ok(run(&session, &sql).await?.iter().map(RecordBatch::num_rows).sum())
    };
    assert_eq!(count_rows("SELECT * FROM range(2)").await.unwrap(), 100);
    match count_rows("SELECT * FROM range(2) UNION ALL SELECT * FROM range(3)").await {
        Ok(rows) => assert_ne!(rows, 100, "Delete `COALESCE_NESTED_LOOP_INPUT` of rules/joins.rs."),
        // If `DataFusion` refuses to spill this join and runs out of memory instead, the workaround is still needed.
        Err(error) => assert!(matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)), "{error}"),
    }
}

/// Fails when `datafusion-distributed` is upgraded. Reproducing its known bugs takes a cluster or a race, so a new version must
/// be checked by hand.
#[test]
fn datafusion_distributed_is_the_version_with_known_faults() {
    assert!(
        include_str!("../../../../Cargo.lock").contains("name = \"datafusion-distributed\"\nversion = \"4.0.0\"\n"),
        "Run the server's tests of stages without each of these in server/statements/src, delete what they no longer need, and \
         then name the new version here: stages/task_plans.rs, stages/drain.rs, `HIDE_LIMITS_FROM_STAGES` of joins.rs."
    );
}
