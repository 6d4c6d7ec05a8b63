//! Statements give the exact result or an error, under the names and types that `DataFusion` gives them.

use arrow::array::RecordBatch;
use arrow::util::display::array_value_to_string;
use datafusion::common::Result;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_proto::predicate::CHECKED_FUNCTIONS;

use super::{GUARD_ARITHMETIC, Operation};

const MAX: i64 = i64::MAX;
const MIN: i64 = i64::MIN;
const NINES: &str = "CAST('99999999999999999999999999999999999999' AS DECIMAL(38, 0))";

fn session(partitions: usize) -> SessionContext {
    // Make `DataFusion` consider skipping partial aggregation after every batch.
    let config = SessionConfig::new()
        .with_target_partitions(partitions)
        .with_batch_size(4)
        .set_u64("datafusion.execution.skip_partial_aggregation_probe_rows_threshold", 1)
        .set_str("datafusion.execution.skip_partial_aggregation_probe_ratio_threshold", "0.1");
    let builder = SessionStateBuilder::new().with_default_features().with_config(config);
    let mut state = builder.with_physical_optimizer_rule(std::sync::Arc::new(GUARD_ARITHMETIC)).build();
    super::register(&mut state).unwrap();
    state.into()
}

async fn run(session: &SessionContext, sql: &str) -> Result<Vec<RecordBatch>> {
    session.sql(sql).await?.collect().await
}

/// Runs a statement, and returns the cells of all rows or the error message.
async fn answer(partitions: usize, sql: &str) -> String {
    let batches = match run(&session(partitions), sql).await {
        Ok(batches) => batches,
        Err(error) => return error.find_root().message().into_owned(),
    };
    let mut cells = Vec::new();
    for batch in batches {
        for row in 0..batch.num_rows() {
            cells.extend(batch.columns().iter().map(|column| array_value_to_string(column, row).unwrap()));
        }
    }
    cells.join(",")
}

async fn expect(cases: &[(String, &str)]) {
    for (sql, expected) in cases {
        for partitions in [1, 3] {
            let answer = answer(partitions, sql).await;
            let is_error = expected.starts_with("overflow") && answer.starts_with(expected) && answer.contains("; cast ");
            assert!(is_error || answer == *expected, "{sql}: {answer}");
        }
    }
}

#[test]
fn the_wire_has_each_operation() {
    assert_eq!(Operation::ALL.map(|operation| operation.function().name().to_owned()), CHECKED_FUNCTIONS);
}

#[tokio::test]
async fn integers_at_their_limits_agree_with_128_bits() {
    type Exact = fn(i128, i128) -> Option<i128>;
    let operators: [(&str, Exact); 5] = [
        ("+", i128::checked_add),
        ("-", i128::checked_sub),
        ("*", i128::checked_mul),
        ("/", i128::checked_div),
        ("<<", |value, count| {
            if value == 0 { (count >= 0).then_some(0) } else { value.checked_mul(2_i128.checked_pow(count.try_into().ok()?)?) }
        }),
    ];
    let session = session(1);
    for (name, low, high) in
        [("Int8", -128, 127), ("UInt16", 0, 65_535), ("Int64", MIN.into(), MAX.into()), ("UInt64", 0, u64::MAX.into())]
    {
        for (a, b) in [(high, 1), (high - 1, 1), (low, 1), (low, (-1).max(low)), (high / 2, 2), (high / 2 + 1, 2), (0, high)] {
            for (operator, exact) in operators {
                let [left, right] = [a, b].map(|value: i128| format!("arrow_cast('{value}', '{name}')"));
                let sql = format!("SELECT a {operator} b FROM (VALUES ({left}, {right}), (NULL, {right})) t(a, b)");
                let found = run(&session, &sql).await.ok().map(|batches| array_value_to_string(batches[0].column(0), 0).unwrap());
                let expected = exact(a, b).filter(|value| (low..=high).contains(value));
                assert_eq!(found, expected.map(|value| value.to_string()), "{sql}");
            }
        }
    }
}

#[tokio::test]
async fn operators_fail_wherever_they_are() {
    let t = format!("(VALUES (1, 2), ({MAX}, 2)) t(a, b)");
    let chain = ["a"; 200].join(" + ");
    expect(&[
        (format!("SELECT {MAX} + 1"), "overflow in addition: 9223372036854775807 + 1 is out of range for Int64"),
        (format!("SELECT 1 LIMIT {MAX} + 1"), "overflow in addition"),
        ("SELECT 1 LIMIT 4 / 2 << 1".to_owned(), "1"),
        (format!("SELECT -({MIN})"), "overflow in negation"),
        (format!("SELECT -a FROM (VALUES ({MIN})) t(a)"), "overflow in negation"),
        (format!("SELECT {MIN} / -1"), "overflow in division"),
        (format!("SELECT {NINES} + 1"), "overflow in addition"),
        (format!("SELECT {NINES} * 2"), "overflow in multiplication"),
        (format!("SELECT DATE '2020-01-01' + {MAX}"), "overflow in multiplication"),
        (format!("SELECT b FROM {t} ORDER BY a * b"), "overflow in multiplication"),
        (format!("SELECT max(a + b) OVER () FROM {t}"), "overflow in addition"),
        (format!("SELECT count(*) FROM {t} GROUP BY ROLLUP (a + b)"), "overflow in addition"),
        (format!("SELECT 1 FROM {t} JOIN (VALUES (3)) u(c) ON a + b = c"), "overflow in addition"),
        (format!("SELECT 1 FROM {t} WHERE EXISTS (SELECT 1 FROM (VALUES (3)) u(c) WHERE a + c < 0)"), "overflow in addition"),
        (format!("SELECT {chain} FROM {t}"), "overflow in addition"),
        (format!("SELECT {chain} FROM {t} WHERE a = 1"), "200"),
        ("SELECT -(a & 3), -a & a, 8 >> 64, a >> 1 FROM (VALUES (6)) t(a)".to_owned(), "-2,2,0,3"),
        (
            "SELECT CAST(a AS TINYINT) * 1000, CAST(a AS INT) * 3000000000 FROM (VALUES (127)) t(a)".to_owned(),
            "127000,381000000000",
        ),
    ])
    .await;
    assert!(run(&session(1), &format!("SELECT * FROM range(({MAX} + {MAX}) + 5)")).await.is_err());
}

#[tokio::test]
async fn excluded_rows_do_not_fail() {
    let t = format!("(VALUES (1, 3), (2, 3), (3, 9), ({MAX}, 0)) t(a, b)");
    expect(&[
        (format!("SELECT count(*) FROM {t} WHERE a < 9 AND a * 2 > 2"), "2"),
        (format!("SELECT count(*) FROM {t} WHERE abs(b) > 0 AND 10 % b = 1"), "3"),
        (format!("SELECT count(*) FROM {t} WHERE b = 0 OR a + 1 = 2"), "2"),
        (format!("SELECT CASE WHEN a < 9 THEN a * 2 > 2 END FROM {t}"), "false,true,true,"),
        (format!("SELECT CASE WHEN a > 9 THEN 0 ELSE a * 2 END, CASE WHEN a < 0 THEN {MAX} + 1 END FROM {t}"), "2,,4,,6,,0,"),
        (format!("SELECT CASE WHEN b <> 0 AND 10 / b > 1 THEN 1 ELSE 0 END FROM {t}"), "1,1,0,0"),
        (format!("SELECT count(*) FILTER (WHERE a > 9 OR a > 0 AND a * a > 2) FROM {t}"), "3"),
        (format!("SELECT nullif(a, {MAX}) + 1 FROM {t}"), "2,3,4,"),
        (format!("SELECT count(*) FROM {t} JOIN (VALUES (9), (8)) u(c) ON a < c AND a * c > 9"), "4"),
    ])
    .await;
}

#[tokio::test]
async fn sums_fail_only_if_their_results_do_not_fit() {
    let t = format!("(VALUES (1, {MAX}), (2, {MAX}), (3, NULL), (4, -{MAX}), (5, -5), (6, -{MAX})) t(i, a)");
    let decimals = format!("(VALUES (1, {NINES}), (2, {NINES}), (3, -{NINES})) t(i, a)");
    let spans = "(SELECT value % 2 AS g, TIMESTAMP '2200-01-01' - TIMESTAMP '2000-01-01' + (to_timestamp(value) - to_timestamp(0)) AS a FROM range(20))";
    expect(&[
        (format!("SELECT sum(a), sum(DISTINCT a), count(DISTINCT i) FROM {t}"), "-5,-5,6"),
        (format!("SELECT sum(a) FROM {t} GROUP BY i > 0"), "-5"),
        (format!("SELECT sum(a) FILTER (WHERE i > 2 AND i < 5) FROM {t} GROUP BY i % 2 ORDER BY 1"), "-9223372036854775807,"),
        (format!("SELECT sum(a) FILTER (WHERE i < 3) FROM {t}"), "overflow in sum"),
        (format!("SELECT sum(a) FROM {t} GROUP BY i < 3"), "overflow in sum"),
        (format!("SELECT sum(DISTINCT a), count(DISTINCT i) FROM {t} WHERE i > 2"), "overflow in sum"),
        (format!("SELECT sum(a) OVER (ORDER BY i) FROM {t}"), "overflow in sum"),
        (format!("SELECT sum(a) OVER (ORDER BY i ROWS 1 PRECEDING) FROM {t}"), "overflow in sum"),
        (format!("SELECT sum(a) OVER (ORDER BY i ROWS CURRENT ROW) = a FROM {t}"), "true,true,,true,true,true"),
        (format!("SELECT sum(DISTINCT a) OVER (ORDER BY i ROWS 1 PRECEDING) > 0 FROM {t} WHERE i < 5"), "true,true,true,false"),
        (format!("SELECT sum(a) OVER (ORDER BY i ROWS CURRENT ROW) = a FROM {decimals}"), "true,true,true"),
        (format!("SELECT sum(a) FROM {decimals} WHERE i < 3"), "overflow in sum"),
        (format!("SELECT sum(a) FROM {decimals} GROUP BY i < 3"), "overflow in sum"),
        (format!("SELECT sum(a) FROM (VALUES ({NINES}), (1)) t(a)"), "overflow in sum"),
        ("SELECT sum(arrow_cast(999999999 - value, 'Decimal32(9, 0)')) FROM range(9)".to_owned(), "overflow in sum"),
        (
            "SELECT sum(a) FROM (VALUES (INTERVAL '2000000000 days'), (INTERVAL '2000000000 days')) t(a)".to_owned(),
            "overflow in sum",
        ),
        ("SELECT sum(CAST(value AS INT) + 1), sum(CAST(value AS INT) + 2) FROM range(4)".to_owned(), "10,14"),
        (format!("SELECT sum(a) FROM {spans}"), "overflow in sum"),
        (format!("SELECT avg(a) - min(a) FROM {spans}"), "PT9.5S"),
        (format!("SELECT avg(a) - min(a) FROM {spans} GROUP BY g"), "PT9S,PT9S"),
    ])
    .await;
}

#[tokio::test]
async fn names_and_types_are_those_of_datafusion() {
    let t = "(SELECT value AS a, CAST(value AS DECIMAL(38, 2)) AS d, nullif(value, 1) AS n FROM range(1, 3)) t";
    for sql in [
        format!(
            "SELECT a + 1, -a, (a + n) * a, a << 2, a / a, d * d, d / d, d % d, d - 1, 1 << 2, CASE WHEN a > 0 THEN a * a > 1 END FROM {t}"
        ),
        format!("SELECT a * 2, sum(a * a), mean(d), sum(n) FILTER (WHERE a + n > 1), sum(d) FROM {t} GROUP BY CUBE (a * 2, -n)"),
        format!("SELECT sum(a + 1) OVER (PARTITION BY a * 2 ORDER BY -a) FROM {t}"),
    ] {
        let ours = run(&session(1), &sql).await.unwrap();
        let theirs = run(&SessionContext::new(), &sql).await.unwrap();
        assert_eq!(ours[0].schema(), theirs[0].schema(), "{sql}");
    }
}

#[tokio::test]
async fn narrow_operands_need_no_check() {
    let sql = "EXPLAIN SELECT i * 1000 + i, a % 7 * 3, a / 2, d * (1 - d) FROM \
               (SELECT value AS a, CAST(value AS INT) AS i, CAST(value AS DECIMAL(15, 2)) AS d FROM range(3))";
    let plan = answer(1, sql).await;
    assert!(plan.contains("1000") && !plan.contains("checked_"), "{plan}");
}
