//! Dictionary-encodes repetitive string columns in partial aggregation results. Such columns then take less than half the
//! memory, and a filter tests each distinct string only once.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, DictionaryArray, RecordBatch, UInt16Array};
use arrow::compute::take;
use arrow::datatypes::{DataType, UInt16Type};
use datafusion::common::Result;
use flightcache_grouping::keys::GroupKeys;

/// Minimum number of rows for dictionary encoding. With fewer rows, the dictionary costs more than it saves.
const MIN_ROWS: usize = 256;

/// Returns `states` with its repetitive string columns dictionary-encoded. NULL is stored as a dictionary value, so no code is
/// NULL.
pub fn packed(states: &RecordBatch) -> Result<RecordBatch> {
    let pack = |column: &ArrayRef| {
        if !column.data_type().is_string() || column.len() < MIN_ROWS {
            return Ok(Arc::clone(column));
        }
        let mut values = GroupKeys::of_types(std::slice::from_ref(column.data_type()));
        let codes = values.add(std::slice::from_ref(column))?;
        if values.count() > (column.len() / 2).min(u16::MAX.into()) {
            return Ok(Arc::clone(column));
        }
        let codes = UInt16Array::from_iter_values(codes.into_iter().map(|code| code as u16));
        Ok(Arc::new(DictionaryArray::try_new(codes, values.take()?.remove(0))?) as ArrayRef)
    };
    let columns = states.columns().iter().map(pack).collect::<Result<Vec<_>>>()?;
    Ok(RecordBatch::try_from_iter(columns.into_iter().map(|column| ("", column)))?)
}

/// Returns `column` as a dictionary if [`packed`] has encoded it. `data_type` is the column's original type.
pub fn packing<'a>(column: &'a ArrayRef, data_type: &DataType) -> Option<&'a DictionaryArray<UInt16Type>> {
    column.as_dictionary_opt().filter(|_| data_type.is_string())
}

/// Converts a dictionary-encoded column of partial aggregation results back to its original `data_type`.
pub fn unpacked(column: &ArrayRef, data_type: &DataType) -> Result<ArrayRef> {
    Ok(match packing(column, data_type) {
        Some(dictionary) => take(dictionary.values(), dictionary.keys(), None)?,
        None => Arc::clone(column),
    })
}
