//! Tests that the column ranges derived from a comparison include every matching row, and few other rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::pruning::PrunableStatistics;
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, DFSchema, ScalarValue, Statistics};
use datafusion::logical_expr::Operator;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::physical_expr::expressions::{BinaryExpr, lit};
use datafusion::prelude::SessionContext;

use super::{Expr, implied_ranges, may_pass};

const HOUR: i64 = 3_600;

fn rows(values: impl Iterator<Item = i64>, data_type: &DataType) -> RecordBatch {
    RecordBatch::try_from_iter([("x", cast(&Int64Array::from_iter_values(values), data_type).unwrap())]).unwrap()
}

fn physical(sql: &str, rows: &RecordBatch) -> Expr {
    let context = SessionContext::new();
    let schema = DFSchema::try_from(rows.schema()).unwrap();
    let simplifier = ExprSimplifier::new(SimplifyContext::builder().with_schema(Arc::new(schema.clone())).build());
    let expr = simplifier.coerce(context.parse_sql_expr(sql, &schema).unwrap(), &schema).unwrap();
    context.create_physical_expr(simplifier.simplify(expr).unwrap(), &schema).unwrap()
}

fn values(expr: &Expr, rows: &RecordBatch) -> ArrayRef {
    expr.evaluate(rows).unwrap().into_array(rows.num_rows()).unwrap()
}

/// Derives column ranges from conditions such as `function < constant`, and asserts that they keep all matching rows. Returns
/// the largest number of non-matching rows that were kept for any one condition.
fn most_excess_rows(function: &str, rows: &RecordBatch) -> usize {
    let expr = physical(function, rows);
    let results = values(&expr, rows);
    let mut constants: Vec<_> = (0..rows.num_rows()).map(|row| ScalarValue::try_from_array(&results, row).unwrap()).collect();
    constants.dedup();
    let mut most = 0;
    for constant in constants.iter().step_by(constants.len().div_ceil(12)) {
        for operator in [Operator::Eq, Operator::Lt, Operator::Gt] {
            let condition: Expr = Arc::new(BinaryExpr::new(Arc::clone(&expr), operator, lit(constant.clone())));
            let ranges = implied_ranges(&condition, rows.schema_ref()).unwrap_or_else(|| lit(true));
            let [matching, kept]: [BooleanArray; 2] = [&condition, &ranges].map(|expr| values(expr, rows).as_boolean().clone());
            assert_eq!(&(matching.values() & kept.values()), matching.values(), "{condition} is not within {ranges}");
            most = most.max(kept.true_count() - matching.true_count());
        }
    }
    most
}

#[test]
fn ranges_are_exact_where_no_clock_changes() {
    let times =
        rows((-800..800).map(|step| step * 13 * HOUR * 1_000 + step % 2), &DataType::Timestamp(TimeUnit::Millisecond, None));
    for function in [
        "date_trunc('week', x)",
        "date_bin(INTERVAL '5 months', x)",
        "date_part('isoyear', x) + 1",
        "floor(date_part('epoch', x) / 60)",
        "to_char(x, '%Y-%m')",
        "TIMESTAMP '1971-01-01' - x",
        "CAST(x + INTERVAL '36 hours' AS DATE)",
    ] {
        assert_eq!(most_excess_rows(function, &times), 0, "{function}");
    }
}

#[test]
fn ranges_allow_for_clocks_that_are_set_back() {
    // Clocks were set back from 00:01 to 23:01 in St. John's, from 01:00 to 00:00 in Havana, and by half an hour on Lord Howe.
    for (zone, change) in
        [("America/St_Johns", 1_162_089_060), ("America/Havana", 1_730_610_000), ("Australia/Lord_Howe", 1_712_415_600)]
    {
        let times =
            rows((-150..150).map(|step| change + step * 300 - 1), &DataType::Timestamp(TimeUnit::Second, Some(zone.into())));
        for function in ["CAST(x AS DATE)", "date_trunc('day', x)", "date_trunc('hour', x)", "to_char(x, '%Y-%m-%d %H:%M')"] {
            // Near a clock change, the derived ranges include some non-matching rows. Each end has a safety margin of twice the
            // change, and may fall in either occurrence of the repeated hour.
            assert!(most_excess_rows(function, &times) <= 6 * 12, "{function} in {zone}");
        }
    }
}

#[test]
fn ranges_allow_for_the_ends_of_months() {
    let times = rows((24 * 24..34 * 24).map(|hour| hour * HOUR), &DataType::Timestamp(TimeUnit::Second, None));
    assert!(most_excess_rows("x + INTERVAL '1 month'", &times) <= 8 * 24);
}

#[test]
fn ranges_keep_what_wraps_around_or_lies_far_away() {
    let integers = rows([i64::MIN, -7, 0, 7, i64::MAX - 3, i64::MAX].into_iter(), &DataType::Int64);
    for function in ["x + 5", "5 - x", "x * -3", "x / 2"] {
        assert!(most_excess_rows(function, &integers) <= 3, "{function}");
    }
    // As text, the year 10183 comes before 1970.
    assert!(most_excess_rows("to_char(x, '%Y')", &rows([-900_000, 0, 400, 3_000_000].into_iter(), &DataType::Date32)) <= 2);
}

#[test]
fn parts_keep_every_stretch_with_a_match() {
    // Test every sequence of up to 12 consecutive timestamps around the St. John's clock change from 00:01 back to 23:01, and
    // around a new year.
    for (middle, step) in [(1_162_089_060, 659), (1_167_609_600, 29 * HOUR)] {
        let times = rows(
            (-30..30).map(|at| middle + at * step - 1),
            &DataType::Timestamp(TimeUnit::Second, Some("America/St_Johns".into())),
        );
        let stretches: Vec<_> = (0..48).flat_map(|first| [0, 1, 5, 11].map(|more| (first, first + more))).collect();
        let time = |row| Precision::Exact(ScalarValue::try_from_array(times.column(0), row).unwrap());
        let statistics = stretches.iter().map(|&(first, last)| {
            let column = ColumnStatistics::new_unknown().with_min_value(time(first)).with_max_value(time(last));
            Arc::new(Statistics::default().add_column_statistics(column))
        });
        let statistics = PrunableStatistics::new(statistics.collect(), times.schema());
        for condition in [
            "date_part('day', x) = 29",
            "date_part('day', x) < 29",
            "date_part('hour', x) = 0",
            "date_part('minute', x) > 58 AND date_part('week', x) <> 52",
            "date_part('month', x) * 100 - date_part('day', x) IN (971, 99, 1171)",
        ] {
            let filter = physical(condition, &times);
            let matching = values(&filter, &times);
            let kept = may_pass(filter, times.schema_ref(), &statistics);
            assert!(kept.contains(&false) || condition.contains("minute"), "{condition} prunes nothing");
            for (&(first, last), is_kept) in stretches.iter().zip(kept) {
                assert!(is_kept || (first..=last).all(|row| !matching.as_boolean().value(row)), "{condition}: {first} to {last}");
            }
        }
    }
}

#[test]
fn functions_that_start_over_give_no_ranges() {
    let times = rows(0..1, &DataType::Timestamp(TimeUnit::Second, None));
    for condition in [
        "date_part('month', x) = 2",
        "to_char(x, '%m-%Y') = '02-1970'",
        "to_char(x, '%Y-%d') > '1970-05'",
        "CAST(x AS TIME) > TIME '12:00:00'",
        "CAST(x AS BIGINT) % 7 = 1",
        "100 / CAST(x AS BIGINT) = 1",
        "date_trunc('day', x) = x",
        "date_trunc('day', x) > '1971-01-01' OR date_part('hour', x) = 2",
    ] {
        assert!(implied_ranges(&physical(condition, &times), times.schema_ref()).is_none(), "{condition}");
    }
}
