//! Formats values as text for the `.slt` files. All engines use this code, so their results cannot differ in formatting alone.

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type};
use arrow::util::display::{ArrayFormatter, FormatOptions};

pub(crate) type Rows = Vec<Vec<String>>;

/// Keeps a text on one line, and makes the spaces at its ends visible.
pub(crate) fn text(value: Option<&str>) -> String {
    match value {
        None => "NULL".to_owned(),
        Some(text) if text.is_empty() || text.trim() != text || text.contains('\n') => format!("{text:?}"),
        Some(text) => text.to_owned(),
    }
}

pub(crate) fn of_batch(batch: &RecordBatch) -> Rows {
    let cells = |row| batch.columns().iter().map(|column| cell(&column.slice(row, 1))).collect();
    (0..batch.num_rows()).map(cells).collect()
}

/// Formats one value. All numeric types use the same format, floats have 12 digits, and instants are in UTC.
fn cell(value: &ArrayRef) -> String {
    let all = |values: &ArrayRef| (0..values.len()).map(|at| cell(&values.slice(at, 1))).collect::<Vec<_>>().join(", ");
    let plain =
        |value: &dyn Array| ArrayFormatter::try_new(value, &FormatOptions::new()).unwrap().value(0).try_to_string().unwrap();
    match value.data_type() {
        _ if value.logical_null_count() > 0 => text(None),
        DataType::Dictionary(_, values) => cell(&cast(value, values).unwrap()),
        DataType::List(_) => format!("[{}]", all(&value.as_list::<i32>().value(0))),
        DataType::LargeList(_) => format!("[{}]", all(&value.as_list::<i64>().value(0))),
        DataType::Struct(_) => format!("{{{}}}", value.as_struct().columns().iter().map(cell).collect::<Vec<_>>().join(", ")),
        DataType::Timestamp(unit, Some(_)) => plain(&cast(value, &DataType::Timestamp(*unit, Some("+00:00".into()))).unwrap()),
        DataType::Float32 | DataType::Float64 => {
            let number = cast(value, &DataType::Float64).unwrap().as_primitive::<Float64Type>().value(0);
            let digits = if *value.data_type() == DataType::Float32 { 5 } else { 11 };
            let rounded = format!("{number:.digits$e}").parse::<f64>().unwrap() + 0.0;
            format!("{rounded:?}").trim_end_matches(".0").to_owned()
        }
        decimal if decimal.is_decimal() => {
            let digits = plain(value);
            if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.').to_owned() } else { digits }
        }
        _ => text(Some(&plain(value))),
    }
}
