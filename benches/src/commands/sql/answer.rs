//! Converts query results to text and compares them.

use std::collections::HashMap;
use std::fmt::Write as _;

use arrow::array::{Array as _, AsArray as _, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type, SchemaRef};
use arrow::error::ArrowError;
use arrow::util::display::{ArrayFormatter, FormatOptions};

/// Number of decimal places of a floating-point mantissa that are compared. Later digits can differ, because a sum depends
/// on the order of its terms.
const DIGITS: usize = 9;

/// The column names of a query result, and its rows in order, formatted as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueryAnswer {
    columns: Vec<String>,
    rows: Vec<String>,
}

impl QueryAnswer {
    pub(super) fn new(schema: &SchemaRef, batches: &[RecordBatch]) -> Result<Self, ArrowError> {
        let columns = schema.fields().iter().map(|field| field.name().clone()).collect();
        let options = FormatOptions::new().with_null("NULL").with_display_error(false);
        let mut rows = Vec::new();
        for batch in batches {
            let start = rows.len();
            rows.resize(start + batch.num_rows(), String::new());
            for column in batch.columns() {
                if column.data_type().is_floating() {
                    let numbers = cast(column, &DataType::Float64)?;
                    let numbers = numbers.as_primitive::<Float64Type>();
                    for (at, row) in rows[start..].iter_mut().enumerate() {
                        let is_null = numbers.is_null(at);
                        let number = if is_null { "NULL".to_owned() } else { format!("{:.*e}", DIGITS, numbers.value(at)) };
                        let _ = write!(row, "{number}\u{1f}");
                    }
                    continue;
                }
                let formatter = ArrayFormatter::try_new(column, &options)?;
                for (at, row) in rows[start..].iter_mut().enumerate() {
                    let _ = write!(row, "{}\u{1f}", formatter.value(at).try_to_string()?);
                }
            }
        }
        Ok(Self { columns, rows })
    }

    pub(super) fn column_count(&self) -> usize {
        self.columns.len()
    }

    /// Prepares another engine's result for [`Self::check`], by adopting the column names of `expected` and
    /// [its formatting of equal numbers](Self::with_numbers_of).
    pub(super) fn aligned_with(mut self, expected: &Self) -> Self {
        if self.columns.len() == expected.columns.len() {
            self.columns.clone_from(&expected.columns);
        }
        self.with_numbers_of(expected)
    }

    /// Replaces each number that is nearly equal to its counterpart in `expected` with that counterpart, so that a later text
    /// comparison succeeds. Two numbers are nearly equal if they have different types, and differ by less than one unit in the
    /// last digit of either, such as 0.666 and 0.66667.
    ///
    /// This is needed because `DataFusion` truncates quotients of decimals, the server rounds them to more places, and `DuckDB`
    /// computes them in floating point.
    pub(super) fn with_numbers_of(mut self, expected: &Self) -> Self {
        if self.columns.len() != expected.columns.len() {
            return self;
        }
        for (row, expected) in self.rows.iter_mut().zip(&expected.rows) {
            let cells = row.split('\u{1f}').zip(expected.split('\u{1f}'));
            let aligned: Vec<&str> = cells.map(|(cell, other)| if is_same_number(cell, other) { other } else { cell }).collect();
            *row = aligned.join("\u{1f}");
        }
        self
    }

    /// Checks that this result has the same columns and rows as `expected`, and that both are in the same order with respect to
    /// the columns `sorted_by`.
    ///
    /// For a query with a limit, `all` is the result without the limit. The row count must then match `expected`, but the
    /// rows may be any rows of `all`.
    pub(super) fn check(&self, expected: &Self, all: Option<&Self>, sorted_by: &[usize]) -> Result<(), String> {
        if self.columns != expected.columns {
            return Err(format!("columns {:?} instead of {:?}", self.columns, expected.columns));
        }
        if self.rows.len() != expected.rows.len() {
            return Err(format!("{} rows instead of {}", self.rows.len(), expected.rows.len()));
        }
        let keys = |row: &str| {
            let cells: Vec<&str> = row.split('\u{1f}').collect();
            sorted_by.iter().map(|&column| cells[column].to_owned()).collect::<Vec<_>>()
        };
        let in_turn = self.rows.iter().zip(&expected.rows).map(|(row, other)| (keys(row), keys(other)));
        if let Some((at, (key, other))) = in_turn.enumerate().find(|(_, (key, other))| key != other) {
            return Err(format!("row {at} is sorted by {key:?}, the reference's by {other:?}"));
        }
        let mut left: HashMap<&str, usize> = HashMap::new();
        for row in &all.unwrap_or(expected).rows {
            *left.entry(row).or_default() += 1;
        }
        for row in &self.rows {
            match left.get_mut(row.as_str()) {
                Some(count) if *count > 0 => *count -= 1,
                _ => return Err(format!("a row that is not the reference's: {}", row.replace('\u{1f}', " | "))),
            }
        }
        Ok(())
    }
}

/// Returns whether two numbers are equal in all the digits that both have. Integers, and decimals of the same scale, must
/// have identical text.
fn is_same_number(cell: &str, expected: &str) -> bool {
    if cell == expected {
        return true;
    }
    let (Ok(number), Ok(other)) = (cell.parse::<f64>(), expected.parse::<f64>()) else { return false };
    // The number of decimal places, or `None` for a floating-point number.
    let scale = |text: &str| (!text.contains('e')).then(|| text.split_once('.').map_or(0, |(_, decimals)| decimals.len()));
    let last_digit = |text: &str| scale(text).filter(|scale| *scale > 0).map_or(0.0, |scale| 0.1_f64.powi(scale as i32));
    let tolerance = last_digit(cell).max(last_digit(expected)) + other.abs() * 0.1_f64.powi(DIGITS as i32);
    (scale(cell).is_none() || scale(cell) != scale(expected)) && (number - other).abs() <= tolerance
}
