//! Compares two results of a panel, row by row. Engines choose different types, so values are compared as numbers, times or text.

use arrow::array::{ArrayRef, AsArray as _, RecordBatch};
use arrow::compute::{cast, concat_batches};
use arrow::datatypes::{DataType, Float64Type, TimeUnit};
use arrow::error::ArrowError;

use crate::harness::query_result::QueryResult;

/// Describes the first difference between two results, or returns `None` if they match. Two numbers may differ by the
/// fraction `tolerance` of the larger number.
pub(super) fn difference(found: &QueryResult, expected: &QueryResult, tolerance: f64) -> Result<Option<String>, ArrowError> {
    let found = rows(found)?;
    let expected = rows(expected)?;
    let shapes = [&found, &expected].map(|rows| format!("{} rows of {} columns", rows.num_rows(), rows.num_columns()));
    if shapes[0] != shapes[1] {
        return Ok(Some(format!("{} instead of {}", shapes[0], shapes[1])));
    }
    for ((column, other), field) in found.columns().iter().zip(expected.columns()).zip(expected.schema_ref().fields()) {
        let difference = if other.data_type().is_numeric() {
            let column = cast(column, &DataType::Float64)?;
            let other = cast(other, &DataType::Float64)?;
            let is_close = |a: &f64, b: &f64| (a - b).abs() <= tolerance * a.abs().max(b.abs());
            first_difference(column.as_primitive::<Float64Type>().iter(), other.as_primitive::<Float64Type>().iter(), is_close)
        } else {
            first_difference(text(column)?.as_string::<i32>().iter(), text(other)?.as_string::<i32>().iter(), |a, b| a == b)
        };
        if let Some(difference) = difference {
            return Ok(Some(format!("column {}, {difference}", field.name())));
        }
    }
    Ok(None)
}

/// Concatenates the batches of a result, using their own schema rather than the announced schema. In a query with
/// `count(DISTINCT)`, `DataFusion` returns a sum of decimals with more digits than it announces.
fn rows(result: &QueryResult) -> Result<RecordBatch, ArrowError> {
    concat_batches(result.batches.first().map_or(&result.schema, RecordBatch::schema_ref), &result.batches)
}

fn text(column: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    if column.data_type().is_temporal() {
        return cast(&cast(column, &DataType::Timestamp(TimeUnit::Microsecond, None))?, &DataType::Utf8);
    }
    cast(column, &DataType::Utf8)
}

fn first_difference<T: ToString>(
    found: impl Iterator<Item = Option<T>>,
    expected: impl Iterator<Item = Option<T>>,
    is_same: impl Fn(&T, &T) -> bool,
) -> Option<String> {
    let (row, (value, other)) = found.zip(expected).enumerate().find(|(_, values)| match values {
        (Some(value), Some(other)) => !is_same(value, other),
        (value, other) => value.is_some() != other.is_some(),
    })?;
    let show = |value: Option<T>| value.map_or_else(|| "NULL".to_owned(), |value| value.to_string());
    Some(format!("row {row}: {} instead of {}", show(value), show(other)))
}
