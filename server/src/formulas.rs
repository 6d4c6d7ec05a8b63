//! Prevents formula injection in CSV files, by prefixing an apostrophe to text that a spreadsheet would evaluate.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, LargeStringArray, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use arrow::error::ArrowError;

/// The characters that can start a formula. Tab and carriage return are included because spreadsheets skip them.
const FORMULA_STARTS: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];

/// Escapes the headers and text cells of one CSV file that look like formulas. Numbers, times and intervals are unchanged, even
/// if negative.
#[derive(Default)]
pub struct FormulaGuard {
    /// Number of cells that have been escaped.
    pub guarded: usize,
}

impl FormulaGuard {
    pub fn text<'a>(&mut self, text: &'a str) -> Cow<'a, str> {
        if !text.starts_with(FORMULA_STARTS) {
            return text.into();
        }
        self.guarded += 1;
        format!("'{text}").into()
    }

    /// Returns the batch with its text cells escaped. Column names are unchanged.
    pub fn batch(&mut self, batch: &RecordBatch) -> Result<RecordBatch, ArrowError> {
        let mut columns = Vec::new();
        for (field, array) in batch.schema_ref().fields().iter().zip(batch.columns()) {
            columns.push((field.name(), self.column(array)?));
        }
        RecordBatch::try_from_iter(columns)
    }

    fn column(&mut self, array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        if !is_text(array.data_type()) {
            return Ok(Arc::clone(array));
        }
        let texts = cast(array, &DataType::LargeUtf8)?;
        let guarded: LargeStringArray = texts.as_string::<i64>().iter().map(|text| text.map(|text| self.text(text))).collect();
        Ok(Arc::new(guarded))
    }
}

fn is_text(data_type: &DataType) -> bool {
    match data_type {
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => true,
        DataType::Dictionary(_, values) => is_text(values),
        DataType::RunEndEncoded(_, values) => is_text(values.data_type()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{Int64Array, StringArray};

    use super::*;

    #[test]
    fn text_of_every_type_is_guarded_and_numbers_are_not() {
        let texts = [Some("=1+1"), Some("a=b"), None, Some(""), Some("-1"), Some("\t@a")];
        let expected = [Some("'=1+1"), Some("a=b"), None, Some(""), Some("'-1"), Some("'\t@a")];
        let numbers: ArrayRef = Arc::new(Int64Array::from(vec![-1; texts.len()]));
        let dictionary = DataType::Dictionary(Box::new(DataType::Int8), Box::new(DataType::Utf8));
        for data_type in [DataType::Utf8, DataType::LargeUtf8, DataType::Utf8View, dictionary] {
            let array = cast(&StringArray::from(texts.to_vec()), &data_type).unwrap();
            let batch = RecordBatch::try_from_iter([("a", array), ("a", Arc::clone(&numbers))]).unwrap();
            let mut guard = FormulaGuard::default();
            let guarded = guard.batch(&batch).unwrap();
            assert_eq!(guarded.column(0).as_string::<i64>().iter().collect::<Vec<_>>(), expected);
            assert_eq!(guarded.column(1), &numbers);
            assert_eq!(guard.guarded, 3);
        }
    }
}
