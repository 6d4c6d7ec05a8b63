//! Which rows of a row group match.
//!
//! 1. Comparisons of a column with a value are evaluated on the encoded chunk, if its encoding allows that.
//! 2. The rest of the filter is evaluated on decoded arrays, which have only the rows that may still match.
//!
//! Example: `l_shipdate < '1994-01-01' AND l_comment LIKE '%x%'`. The dates are compared without decoding them. Then the comments of the rows
//! with earlier dates are decoded, and searched.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::{Array as _, ArrayRef, BooleanBufferBuilder};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use flightcache_piece::{Chunk, ColumnReader, Selection};
use flightcache_proto::{Error, Result};

use super::{Scanner, constant};
use crate::catalog::{ColumnComparison, ColumnSource, Predicate, panicked};
use crate::meter::add_time;
use crate::store::{PinnedChunk, RowGroupRef};

/// Rows that are decoded and evaluated at a time, unless they are estimated to take more than [`TARGET_BYTES`].
const STEP_ROWS: usize = 64 << 10;
const TARGET_BYTES: u64 = 8 << 20;
/// Of fewer than one in so many rows, strings are decoded to be searched. Otherwise all are searched as they are encoded.
const FEW_ROWS_SHARE: usize = 4;
/// Filters whose chunks take no more than this are evaluated on the async thread.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// The values of a column of the table in one row group.
enum FilterColumn {
    Chunk(PinnedChunk, DataType),
    Constant(ScalarValue),
}

impl Scanner {
    /// The rows of a row group for which a predicate is true.
    pub(super) async fn matching(
        &self,
        predicate: &Arc<Predicate>,
        sources: &[ColumnSource],
        group: &RowGroupRef,
    ) -> Result<BooleanBuffer> {
        let files: Vec<usize> = predicate.columns().iter().filter_map(|&column| sources[column].file_column()).collect();
        let mut chunks = self.store.chunks(group, &files).await?.into_iter();
        let mut columns = BTreeMap::new();
        for &column in predicate.columns() {
            let source = match &sources[column] {
                ColumnSource::Constant(value) => FilterColumn::Constant(value.clone()),
                ColumnSource::File(file) => {
                    let chunk = chunks.next().ok_or_else(|| Error::internal("a filter's column was not read"))?;
                    FilterColumn::Chunk(chunk, group.footer.schema.field(*file).data_type().clone())
                }
            };
            columns.insert(column, source);
        }
        let bytes: usize = columns
            .values()
            .map(|column| if let FilterColumn::Chunk(chunk, _) = column { chunk.weight_bytes() } else { 0 })
            .sum();
        let rows = group.rows();
        let (predicate, meter, metrics) = (Arc::clone(predicate), Arc::clone(&group.meter), Arc::clone(&self.metrics));
        let row_group = u64::from(group.row_group);
        let evaluate = move || {
            let started = Instant::now();
            let matching = matching(&predicate, &columns, rows);
            add_time(&meter.filter_us, started.elapsed());
            metrics.filter_seconds.observe(started.elapsed().as_secs_f64());
            meter.stage("filter", started, &[("flightcache.row_group", row_group)]);
            matching
        };
        let matching = if bytes <= MAX_INLINE_BYTES {
            evaluate()
        } else {
            let Ok(_permit) = self.store.cpu().acquire().await else { return Err(Error::internal("the filters are shut down")) };
            let what = format!("row group {}: the filter", group.row_group);
            tokio::task::spawn_blocking(evaluate)
                .await
                .unwrap_or_else(|panic| Err(panicked(group.footer.object.url(), &what, panic)))
        };
        matching.map_err(|error| self.catalog.footer_error(&group.footer, error))
    }
}

fn matching(predicate: &Predicate, columns: &BTreeMap<usize, FilterColumn>, rows: usize) -> Result<BooleanBuffer> {
    let (comparisons, rest) = predicate.split();
    let mut mask: Option<BooleanBuffer> = None;
    let mut left = Vec::new();
    for comparison in comparisons {
        let are_few = mask.as_ref().is_some_and(|mask| mask.count_set_bits() < rows / FEW_ROWS_SHARE);
        if are_few && comparison.is_search() {
            left.push(comparison);
            continue;
        }
        match compare(comparison, &columns[&comparison.column]) {
            Some(found) => {
                let found = found?;
                mask = Some(mask.map_or_else(|| found.clone(), |mask| &mask & &found));
            }
            None => left.push(comparison),
        }
        if mask.as_ref().is_some_and(|mask| mask.count_set_bits() == 0) {
            return Ok(BooleanBuffer::new_unset(rows));
        }
    }
    // Some comparisons need decoded arrays: their chunk is Parquet pages, or in pieces that have no encoding, or few rows are left. Then the
    // whole filter is evaluated on arrays.
    let rest = if left.is_empty() { rest } else { Some(predicate) };
    let Some(rest) = rest else { return Ok(mask.unwrap_or_else(|| BooleanBuffer::new_set(rows))) };
    evaluate(rest, columns, mask.map_or_else(|| Selection::all(rows), Selection::matching), rows)
}

/// Evaluates a comparison on an encoded chunk; `None` if the chunk has to be decoded for that.
fn compare(comparison: &ColumnComparison, column: &FilterColumn) -> Option<Result<BooleanBuffer>> {
    let FilterColumn::Chunk(chunk, data_type) = column else { return None };
    let Chunk::Pieces(pieces) = &**chunk else { return None };
    let mut any: Option<BooleanBuffer> = None;
    for (operator, value) in &comparison.any_of {
        if value.data_type() != data_type {
            return None;
        }
        match pieces.compare(*operator, value)? {
            Ok(found) => any = Some(any.map_or_else(|| found.clone(), |any| &any | &found)),
            Err(error) => return Some(Err(error)),
        }
    }
    any.map(Ok)
}

/// Evaluates a predicate on decoded arrays of the selected rows. The other rows do not match.
fn evaluate(
    predicate: &Predicate,
    columns: &BTreeMap<usize, FilterColumn>,
    mut selection: Selection,
    rows: usize,
) -> Result<BooleanBuffer> {
    let chunks = || {
        predicate
            .columns()
            .iter()
            .filter_map(|column| if let FilterColumn::Chunk(chunk, _) = &columns[column] { Some(chunk) } else { None })
    };
    let row_bytes = chunks().map(|chunk| chunk.row_bytes()).fold(1, u64::saturating_add);
    let step = (TARGET_BYTES / row_bytes).clamp(1, STEP_ROWS as u64) as usize;
    let open = |column: &usize| match &columns[column] {
        FilterColumn::Constant(_) => Ok(None),
        FilterColumn::Chunk(chunk, data_type) => {
            // As a dictionary, each distinct string is evaluated once.
            let folded = DataType::Dictionary(Box::new(DataType::Int32), Box::new(plain_strings(data_type)));
            let data_type = if data_type.is_string() && chunk.is_dictionary() { &folded } else { data_type };
            ColumnReader::open(chunk, &selection, step, data_type).map(Some)
        }
    };
    let mut readers = predicate.columns().iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut matching = BooleanBufferBuilder::new(rows);
    while !selection.is_empty() {
        let next = selection.split_front(step);
        let read = |(column, reader): (&usize, &mut Option<ColumnReader>)| match (reader, &columns[column]) {
            (Some(reader), _) => reader.read(&next),
            (None, FilterColumn::Constant(value)) => constant(value, next.len()),
            (None, FilterColumn::Chunk(..)) => Err(Error::internal("a filter's column was not opened")),
        };
        let arrays: Vec<ArrayRef> = predicate.columns().iter().zip(&mut readers).map(read).collect::<Result<_>>()?;
        let found = predicate.evaluate(arrays, next.len())?;
        debug_assert_eq!(found.len(), next.len());
        let range = next.range();
        matching.append_n(range.start - matching.len(), false);
        match next.mask() {
            None => matching.append_buffer(found.values()),
            Some(mask) => {
                let start = matching.len();
                matching.append_n(range.len(), false);
                let rows = mask.set_indices().zip(found.values().iter()).filter(|(_, is_match)| *is_match);
                rows.for_each(|(row, _)| matching.set_bit(start + row, true));
            }
        }
    }
    matching.append_n(rows - matching.len(), false);
    Ok(matching.finish())
}

/// The type of a dictionary's values for strings of this type. Filters do not take dictionaries of views.
fn plain_strings(data_type: &DataType) -> DataType {
    if *data_type == DataType::LargeUtf8 { DataType::LargeUtf8 } else { DataType::Utf8 }
}
