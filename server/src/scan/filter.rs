//! Which rows of a row group match.
//!
//! 1. Comparisons of a column with a value are evaluated on the encoded chunk, if its encoding allows that. Where the file has another type than the
//!    table, the value is rewritten to the file's type, if that is exact.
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
use flightcache_piece::{Chunk, ColumnReader, Selection};
use flightcache_proto::{Error, Result};

use super::Scanner;
use crate::catalog::{ColumnComparison, Predicate, panicked};
use crate::store::{PinnedChunk, RowGroupRef};
use crate::table::ColumnSource;
use crate::telemetry::meter::add_time;

/// Rows that are decoded and evaluated at a time, unless they are estimated to take more than [`TARGET_BYTES`].
const STEP_ROWS: usize = 64 << 10;
const TARGET_BYTES: u64 = 8 << 20;
/// Of fewer than one in so many rows, strings are decoded to be searched. Otherwise all are searched as they are encoded.
const FEW_ROWS_SHARE: usize = 4;
/// Filters whose chunks take no more than this are evaluated on the async thread.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// The values of a column of the table in one row group.
struct FilterColumn {
    source: ColumnSource,
    /// The file's chunk and its type, unless the source is a constant.
    chunk: Option<(PinnedChunk, DataType)>,
}

impl Scanner {
    /// The rows of a row group for which a predicate is true, among those that are `live`, if some are deleted.
    pub(super) async fn matching(
        &self,
        predicate: &Arc<Predicate>,
        sources: &[ColumnSource],
        live: Option<BooleanBuffer>,
        group: &RowGroupRef,
    ) -> Result<BooleanBuffer> {
        let files: Vec<usize> = predicate.columns().iter().filter_map(|&column| sources[column].file_column()).collect();
        let chunks = self.store.chunks(group, &files).await?;
        let bytes: usize = chunks.iter().map(|chunk| chunk.weight_bytes()).sum();
        let mut chunks = chunks.into_iter();
        let column = |&column: &usize| {
            let chunk = sources[column]
                .file_column()
                .and_then(|file| Some((chunks.next()?, group.footer.schema.field(file).data_type().clone())));
            (column, FilterColumn { source: sources[column].clone(), chunk })
        };
        let columns: BTreeMap<usize, FilterColumn> = predicate.columns().iter().map(column).collect();
        let (predicate, of_group, metrics) = (Arc::clone(predicate), group.clone(), Arc::clone(&self.metrics));
        let evaluate = move || {
            let started = Instant::now();
            let matching = matching(&predicate, &columns, live, &of_group);
            add_time(&of_group.meter.filter_us, started.elapsed());
            metrics.filter_seconds.observe(started.elapsed().as_secs_f64());
            of_group.meter.stage("filter", started, &[("flightcache.row_group", u64::from(of_group.row_group))]);
            matching
        };
        if bytes <= MAX_INLINE_BYTES {
            evaluate()
        } else {
            let Ok(_permit) = self.store.cpu().acquire().await else { return Err(Error::internal("the filters are shut down")) };
            let what = format!("row group {}: the filter", group.row_group);
            tokio::task::spawn_blocking(evaluate)
                .await
                .unwrap_or_else(|panic| Err(panicked(group.footer.object.url(), &what, panic)))
        }
    }
}

fn matching(
    predicate: &Predicate,
    columns: &BTreeMap<usize, FilterColumn>,
    mut mask: Option<BooleanBuffer>,
    group: &RowGroupRef,
) -> Result<BooleanBuffer> {
    let rows = group.rows();
    let (comparisons, rest) = predicate.split();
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
    evaluate(rest, columns, mask.map_or_else(|| Selection::all(rows), Selection::matching), group)
}

/// Evaluates a comparison on an encoded chunk; `None` if the chunk has to be decoded for that.
fn compare(comparison: &ColumnComparison, column: &FilterColumn) -> Option<Result<BooleanBuffer>> {
    let (chunk, data_type) = column.chunk.as_ref()?;
    let Chunk::Pieces(pieces) = &**chunk else { return None };
    let mut any: Option<BooleanBuffer> = None;
    for (operator, value) in &comparison.any_of {
        let value = match &column.source {
            ColumnSource::Converted(_, conversion) if !comparison.is_search() || conversion.is_of_text() => {
                conversion.constant_in_file(value)?
            }
            _ => Some(Arc::clone(value)).filter(|value| value.data_type() == data_type)?,
        };
        match pieces.compare(*operator, &value)? {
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
    group: &RowGroupRef,
) -> Result<BooleanBuffer> {
    let rows = group.rows();
    let columns: Vec<&FilterColumn> = predicate.columns().iter().map(|column| &columns[column]).collect();
    let row_bytes = columns
        .iter()
        .filter_map(|column| column.chunk.as_ref())
        .map(|(chunk, _)| chunk.row_bytes())
        .fold(1, u64::saturating_add);
    let step = (TARGET_BYTES / row_bytes).clamp(1, STEP_ROWS as u64) as usize;
    let open = |column: &&FilterColumn| {
        let (Some((chunk, data_type)), Some(file)) = (&column.chunk, column.source.file_column()) else {
            return Ok((column.source.clone(), None));
        };
        // The filter takes text of any kind. As a dictionary, each distinct string is evaluated once.
        let is_text = data_type.is_string()
            && !matches!(&column.source, ColumnSource::Converted(_, conversion) if !conversion.is_of_text());
        let folded = DataType::Dictionary(Box::new(DataType::Int32), Box::new(plain_strings(data_type)));
        let reader =
            ColumnReader::open(chunk, &selection, step, if is_text && chunk.is_dictionary() { &folded } else { data_type });
        Ok((
            if is_text { ColumnSource::File(file) } else { column.source.clone() },
            Some(reader.map_err(|error| group.column_error(file, &error))?),
        ))
    };
    let mut readers = columns.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut matching = BooleanBufferBuilder::new(rows);
    while !selection.is_empty() {
        let next = selection.split_front(step);
        let read = |(source, reader): &mut (ColumnSource, Option<ColumnReader>)| {
            group.values(source, next.len(), |_| reader.as_mut().ok_or_else(|| Error::internal("it was not opened"))?.read(&next))
        };
        let arrays: Vec<ArrayRef> = readers.iter_mut().map(read).collect::<Result<_>>()?;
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
