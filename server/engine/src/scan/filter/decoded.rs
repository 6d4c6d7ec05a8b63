//! Evaluates conjuncts on decoded arrays. This path serves chunks of Parquet pages, constants, and conjuncts of several columns.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, BooleanBufferBuilder, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, take};
use arrow::datatypes::DataType;
use arrow::error::ArrowError;
use flightcache_piece::{ColumnReader, Selection, expand_mask};
use flightcache_proto::{Error, Result};
use flightcache_table::ColumnSource;

use super::FilterColumn;
use crate::chunks::RowGroupRef;
use crate::filter::Conjunct;

/// Number of rows that are decoded and evaluated at a time, unless they are estimated to take more than [`TARGET_BYTES`].
const STEP_ROWS: usize = 64 << 10;
const TARGET_BYTES: u64 = 8 << 20;

/// Returns a mask of the selected rows for which all `conjuncts` are true. The conjuncts must read the same columns.
pub(super) fn matching(
    conjuncts: &[Arc<Conjunct>],
    columns: &[&FilterColumn],
    mut selection: Selection,
    group: &RowGroupRef,
) -> Result<BooleanBuffer> {
    let rows = group.rows();
    let chunks = columns.iter().filter_map(|column| column.chunk.as_ref());
    let row_bytes = chunks.map(|(chunk, _)| chunk.row_bytes()).fold(1, u64::saturating_add);
    let step = (TARGET_BYTES / row_bytes).clamp(1, STEP_ROWS as u64) as usize;
    let open = |column: &&FilterColumn| {
        let (Some((chunk, data_type)), Some(file)) = (&column.chunk, column.source.file_column()) else {
            return Ok((column.source.clone(), None));
        };
        let is_text = match &column.source {
            ColumnSource::File(_) => data_type.is_string(),
            ColumnSource::Converted(_, conversion) => conversion.is_of_text(),
            _ => false,
        };
        let (source, read_as) = if is_text && columns.len() == 1 && chunk.is_dictionary() {
            // The Parquet decoder cannot produce a dictionary of string views, so use a plain string type for the values.
            let values = if *data_type == DataType::LargeUtf8 { DataType::LargeUtf8 } else { DataType::Utf8 };
            (ColumnSource::File(file), DataType::Dictionary(Box::new(DataType::Int32), Box::new(values)))
        } else {
            (column.source.clone(), data_type.clone())
        };
        let reader = ColumnReader::open(chunk, &selection, step, &read_as).map_err(|error| group.column_error(file, &error))?;
        Ok((source, Some(reader)))
    };
    let mut readers = columns.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut matching = BooleanBufferBuilder::new(rows);
    while !selection.is_empty() {
        let next = selection.split_front(step);
        let read = |(source, reader): &mut (ColumnSource, Option<ColumnReader>)| {
            group.values(source, next.len(), |_| reader.as_mut().ok_or_else(|| Error::internal("it was not opened"))?.read(&next))
        };
        let arrays: Vec<ArrayRef> = readers.iter_mut().map(read).collect::<Result<_, Error>>()?;
        let mut found = BooleanBuffer::new_set(next.len());
        for conjunct in conjuncts {
            found &= &match &arrays[..] {
                [array] if array.data_type() != conjunct.schema().field(0).data_type() => evaluate_dictionary(conjunct, array)?,
                _ => conjunct.evaluate(arrays.clone(), next.len())?,
            };
        }
        matching.append_n(next.range().start - matching.len(), false);
        matching.append_buffer(&next.mask().map_or_else(|| found.clone(), |mask| expand_mask(&mask, &found)));
    }
    matching.append_n(rows - matching.len(), false);
    Ok(matching.finish())
}

/// Evaluates a conjunct of one column once for each value of a dictionary, unless there are fewer rows than values.
fn evaluate_dictionary(conjunct: &Conjunct, array: &ArrayRef) -> Result<BooleanBuffer> {
    let failed = |error: ArrowError| Error::internal(format!("filtering a dictionary: {error}"));
    let data_type = conjunct.schema().field(0).data_type();
    let evaluate = |values: &ArrayRef| conjunct.evaluate(vec![cast(values, data_type).map_err(failed)?], values.len());
    let dictionary = array.as_any_dictionary_opt().filter(|dictionary| dictionary.values().len() < array.len());
    // Evaluation may fail on a dictionary value that no selected row uses. In that case, ignore the error and evaluate the rows
    // themselves.
    if let Some(dictionary) = dictionary
        && let Ok(of_values) = evaluate(dictionary.values())
        && let Ok(of_null) = evaluate(&new_null_array(data_type, 1))
    {
        let found = take(&BooleanArray::new(of_values, None), dictionary.keys(), None).map_err(failed)?;
        let (found, nulls) = found.as_boolean().clone().into_parts();
        return Ok(match nulls {
            None => found,
            Some(nulls) if of_null.value(0) => &found | &!nulls.inner(),
            Some(nulls) => &found & nulls.inner(),
        });
    }
    evaluate(array)
}
