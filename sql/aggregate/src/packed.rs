//! States whose strings repeat, with those strings in dictionaries. They take less than half the memory, and a filter tests each
//! string once.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, DictionaryArray, RecordBatch, UInt16Array};
use arrow::compute::take;
use arrow::datatypes::{DataType, Field, Schema, UInt16Type};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use flightcache_operators::group_values;

/// Fewer states gain less than their dictionaries cost.
const MIN_ROWS: usize = 256;

/// The same states with dictionaries for strings. NULL is a value of such a dictionary, and no code is NULL.
pub fn packed(states: &RecordBatch) -> Result<RecordBatch> {
    let pack = |column: &ArrayRef| {
        if !column.data_type().is_string() || column.len() < MIN_ROWS {
            return Ok(Arc::clone(column));
        }
        let mut values = group_values(Arc::new(Schema::new(vec![Field::new("", column.data_type().clone(), true)])))?;
        let mut codes = Vec::new();
        values.intern(std::slice::from_ref(column), &mut codes)?;
        if values.len() > (column.len() / 2).min(u16::MAX.into()) {
            return Ok(Arc::clone(column));
        }
        let codes = UInt16Array::from_iter_values(codes.into_iter().map(|code| code as u16));
        Ok(Arc::new(DictionaryArray::try_new(codes, values.emit(EmitTo::All)?.remove(0))?) as ArrayRef)
    };
    let columns = states.columns().iter().map(pack).collect::<Result<Vec<_>>>()?;
    Ok(RecordBatch::try_from_iter(columns.into_iter().map(|column| ("", column)))?)
}

/// The dictionary that [`packed`] has made of a column of this type, if it has made one.
pub fn packing<'a>(column: &'a ArrayRef, data_type: &DataType) -> Option<&'a DictionaryArray<UInt16Type>> {
    column.as_dictionary_opt().filter(|_| data_type.is_string())
}

/// A column of states in its own type again.
pub fn unpacked(column: &ArrayRef, data_type: &DataType) -> Result<ArrayRef> {
    Ok(match packing(column, data_type) {
        Some(dictionary) => take(dictionary.values(), dictionary.keys(), None)?,
        None => Arc::clone(column),
    })
}
