//! Prints plans and results, and compares results that are printed as tables.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::Schema;
use arrow::util::pretty::pretty_format_batches;
use datafusion::physical_plan::{ExecutionPlan, displayable};

/// Prints the rows as a table without borders, sorted below the header.
pub(crate) fn sorted(batches: &[RecordBatch]) -> String {
    let text = pretty_format_batches(batches).unwrap().to_string();
    let mut lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('+')).collect();
    lines.get_mut(1..).unwrap_or_default().sort_unstable();
    lines.join("\n")
}

pub(crate) fn shown(plan: &Arc<dyn ExecutionPlan>) -> String {
    displayable(plan.as_ref()).indent(false).to_string()
}

/// Returns the sum of the metric `name` over all scans of a plan.
pub(crate) fn figure(plan: &Arc<dyn ExecutionPlan>, name: &str) -> usize {
    let own = plan.metrics().filter(|_| plan.name() == "DataSourceExec");
    let own = own.and_then(|metrics| {
        if name == "output_rows" { metrics.output_rows() } else { metrics.sum_by_name(name).map(|sum| sum.as_usize()) }
    });
    own.unwrap_or(0) + plan.children().into_iter().map(|child| figure(child, name)).sum::<usize>()
}

/// Describes the first rows in which two printed tables differ, or returns `None` if the tables agree.
///
/// Each line is a row, with `|` before each cell.
///
/// Floats may differ in their last digits, because these digits depend on the order in which partitions end.
/// Rounding would not hide the difference: a variance of 87.8203125 rounds either way.
pub(crate) fn first_difference(schema: &Schema, left: &str, right: &str) -> Option<String> {
    let cells = |line: &str| line.split('|').skip(1).map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
    let is_float = |column: usize| schema.fields().get(column).is_some_and(|field| field.data_type().is_floating());
    let agree = |left: &str, right: &str| {
        let (left, right) = (cells(left), cells(right));
        let agrees = |at: usize| left[at] == right[at] || is_float(at) && are_close(&left[at], &right[at]);
        left.len() == right.len() && (0..left.len()).all(agrees)
    };
    let counts = (left.lines().count(), right.lines().count());
    match left.lines().zip(right.lines()).find(|(left, right)| !agree(left, right)) {
        Some((left, right)) => Some(format!("{left} against {right}")),
        None => (counts.0 != counts.1).then(|| format!("{} lines against {}", counts.0, counts.1)),
    }
}

/// Returns whether two cells hold floats that differ only in their last digits.
///
/// Zeros of different signs are not close, because the order of a sum never changes the sign of a zero.
fn are_close(left: &str, right: &str) -> bool {
    let (Ok(left), Ok(right)) = (left.parse::<f64>(), right.parse::<f64>()) else { return false };
    let distance = (left - right).abs();
    distance > 0.0 && distance <= 1e-9 * left.abs().min(right.abs()).max(1.0)
}

#[test]
fn only_the_last_digits_of_floats_may_differ() {
    use arrow::datatypes::{DataType, Field};
    let schema = Schema::new(vec![Field::new("n", DataType::Int64, true), Field::new("f", DataType::Float64, true)]);
    let row = "| 10000000000 | 87.8203125 |";
    assert_eq!(first_difference(&schema, row, "| 10000000000 | 87.82031249999999 |"), None);
    let others =
        ["| 10000000001 | 87.8203125 |", "| 10000000000 | 87.820313 |", "| 10000000000 | inf |", "| 10000000000 | |", ""];
    for other in others {
        assert!(first_difference(&schema, row, other).is_some(), "{other}");
    }
    assert!(first_difference(&schema, "| 1 | 0.0 |", "| 1 | -0.0 |").is_some());
}
