//! Finds the first rows of one row group in sort order, one key at a time.
//!
//! Example: the first three rows by `a, b`, where `a` is 5, 2, 9, 5, 5. The third value in order is 5, so the row with 2 is in
//! the result, and the row with 9 is not. `b` is read only for the three rows with 5, which compete for two places.

use arrow::array::{Array as _, ArrayRef, BooleanArray, Scalar, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp::{gt, lt};
use arrow::compute::{SortOptions, filter, sort_to_indices, take};
use arrow::error::ArrowError;
use flightcache_piece::{Chunk, ColumnReader, Selection, expand_mask};
use flightcache_proto::{Error, Result};
use flightcache_table::ColumnSource;

use super::leaders::{Leaders, SortKey, canonical};
use crate::chunks::{PinnedChunk, RowGroupRef};

/// Approximate number of bytes of keys that are decoded at a time.
const STEP_BYTES: u64 = 4 << 20;

/// The loaded key columns of a row group.
pub(super) struct KeyChunks<'a> {
    pub(super) keys: &'a [SortKey],
    pub(super) sources: &'a [ColumnSource],
    pub(super) group: &'a RowGroupRef,
    /// The chunks, each with its file column.
    pub(super) chunks: Vec<(usize, PinnedChunk)>,
}

impl KeyChunks<'_> {
    /// Finds the first `places` of `rows` in sort order, and adds them to the top-k heap `leaders`. More rows may be added.
    /// This call is CPU-bound.
    pub(super) fn offer(&self, mut rows: Selection, places: usize, leaders: &mut Leaders) -> Result<()> {
        let step = self.step_rows(&rows)?;
        while !rows.is_empty() {
            let first = self.first(rows.split_front(step), places)?;
            let encode = |key: &SortKey| key.encode(self.read(key, &first)?).map_err(|error| failed(&error));
            let encoded = self.keys.iter().map(encode).collect::<Result<Vec<_>>>()?;
            let mut keys = Vec::new();
            for (at, row) in numbers(&first, &BooleanBuffer::new_set(first.len())).into_iter().enumerate() {
                keys.clear();
                keys.extend(encoded.iter().flat_map(|key| key.row(at).data()));
                leaders.add(&keys, 0, row);
            }
        }
        Ok(())
    }

    fn step_rows(&self, rows: &Selection) -> Result<usize> {
        let row_bytes = self.chunks.iter().map(|(_, chunk)| chunk.row_bytes()).fold(1, u64::saturating_add);
        let mut step = (STEP_BYTES / row_bytes.max(8)).max(1) as usize;
        // Strings in Parquet pages may be much longer than the footer says.
        for (column, chunk) in self.chunks.iter().filter(|(_, chunk)| matches!(**chunk, Chunk::Parquet(_))) {
            let reader = ColumnReader::open(chunk, rows, step, self.group.footer.field(*column).data_type());
            step = step.min(reader.map_err(|error| self.group.column_error(*column, &error))?.max_rows().max(1));
        }
        Ok(step)
    }

    fn first(&self, mut tied: Selection, places: usize) -> Result<Selection> {
        let mut placed = Vec::new();
        for key in self.keys {
            if placed.len() + tied.len() <= places {
                break;
            }
            let values = canonical(self.read(key, &tied)?);
            let [before, equal] = split(&values, key.options, places - placed.len()).map_err(|error| failed(&error))?;
            placed.extend(numbers(&tied, &before));
            tied = Selection::of_rows(numbers(&tied, &equal), self.group.rows());
        }
        tied.truncate(places - placed.len());
        placed.extend(numbers(&tied, &BooleanBuffer::new_set(tied.len())));
        Ok(Selection::of_rows(placed, self.group.rows()))
    }

    fn read(&self, key: &SortKey, rows: &Selection) -> Result<ArrayRef> {
        self.group.values(&self.sources[key.column], rows.len(), |column| {
            let (_, chunk) =
                self.chunks.iter().find(|(own, _)| *own == column).ok_or_else(|| Error::internal("it was not read"))?;
            ColumnReader::open(chunk, rows, rows.len(), self.group.footer.field(column).data_type())?.read(rows)
        })
    }
}

pub(super) fn failed(error: &ArrowError) -> Error {
    Error::internal(format!("finding the top rows: {error}"))
}

/// Converts `found`, a mask over the selected `rows`, to row numbers within the row group.
fn numbers(rows: &Selection, found: &BooleanBuffer) -> Vec<usize> {
    let found = rows.mask().map_or_else(|| found.clone(), |mask| expand_mask(&mask, found));
    found.set_indices().map(|row| rows.range().start + row).collect()
}

/// Finds the `place`-th value in sort order, and returns two masks: the values that sort before it, and the values that equal
/// it. `place` counts from 1, and must not exceed the number of values.
fn split(values: &ArrayRef, options: SortOptions, place: usize) -> Result<[BooleanBuffer; 2], ArrowError> {
    let at_place =
        |values: &ArrayRef| take(values, &sort_to_indices(values, Some(options), Some(place))?.slice(place - 1, 1), None);
    // Use a sample to discard most values cheaply. For example, if `place` is 10, a value that sorts after the sample's 10th
    // value cannot be among the first 10. The stride is chosen so that the sample and the remaining values are about equal in
    // number.
    let stride = (values.len() / place).isqrt();
    let sample = take(values, &UInt64Array::from_iter_values((0..values.len() as u64).step_by(stride)), None)?;
    let left = !&before(values, &at_place(&sample)?, !options)?;
    let values = filter(values, &BooleanArray::new(left.clone(), None))?;
    let pivot = at_place(&values)?;
    let earlier = before(&values, &pivot, options)?;
    let equal = !&(&earlier | &before(&values, &pivot, !options)?);
    Ok([earlier, equal].map(|found| expand_mask(&left, &found)))
}

/// Returns a mask of the values that sort before the single value in `pivot`.
fn before(values: &ArrayRef, pivot: &ArrayRef, options: SortOptions) -> Result<BooleanBuffer, ArrowError> {
    let found = match (pivot.is_null(0), options.descending) {
        (true, _) if options.nulls_first => return Ok(BooleanBuffer::new_unset(values.len())),
        (true, _) => BooleanBuffer::new_set(values.len()),
        (false, true) => gt(values, &Scalar::new(pivot))?.into_parts().0,
        (false, false) => lt(values, &Scalar::new(pivot))?.into_parts().0,
    };
    Ok(match values.nulls() {
        None => found,
        Some(nulls) if options.nulls_first => &found | &!nulls.inner(),
        Some(nulls) => &found & nulls.inner(),
    })
}
