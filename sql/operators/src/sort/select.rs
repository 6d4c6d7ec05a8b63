//! Narrows rows down to those near a range of ranks, without sorting them (Floyd and Rivest, 1975).
//!
//! 1. A sample of the rows is sorted. It yields two *pivots*: a row a little before the range, and a row a little after it.
//! 2. All rows are compared with the pivots, and those outside them are counted.
//! 3. The rows outside a pivot are dropped only if their count proves that none of them is in the range. So an unlucky sample
//!    costs time, but changes no result.

use std::ops::Range;

use arrow::array::{Array as _, ArrayRef, RecordBatch, Scalar};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp::{gt, lt, not_distinct};
use arrow::compute::{SortColumn, filter_record_batch, is_null, lexsort};
use datafusion::common::Result;
use datafusion::physical_expr::LexOrdering;
use flightcache_grouping::arrays::{interleave, slices};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::compact_batches::{compacted, own};
use crate::task::{KeptRows, Task, evaluate};

const SAMPLE_ROWS: usize = 4 << 10;
/// Safety margin between a pivot and the wanted range, in rows of the sorted sample. It is at least four standard deviations of a
/// rank in the sample.
const MARGIN: usize = 128;
/// Minimum number of rows for which unwanted rows are dropped before sorting. With fewer rows, sorting them all is just as fast.
pub(super) const MIN_ROWS: usize = 8 * SAMPLE_ROWS;

/// The sort keys of one row, each as an array of length 1.
pub(super) struct Pivot(pub(super) Vec<ArrayRef>);

#[derive(Clone, Copy, PartialEq)]
enum Side {
    Before,
    After,
}

impl Pivot {
    /// Returns a mask of the rows that lie strictly on one side of this pivot. `columns` holds their sort keys.
    fn rows_on(&self, side: Side, columns: &[ArrayRef], order: &LexOrdering) -> Result<BooleanBuffer> {
        let mut found = BooleanBuffer::new_unset(columns[0].len());
        let mut tied = !&found;
        for ((column, pivot), key) in columns.iter().zip(&self.0).zip(order) {
            let options = if side == Side::Before { key.options } else { !key.options };
            let value = Scalar::new(pivot);
            let nulls = is_null(column)?.into_parts().0;
            let compare = || if options.descending { gt(column, &value) } else { lt(column, &value) };
            let precedes = match (pivot.is_null(0), options.nulls_first) {
                (true, true) => BooleanBuffer::new_unset(column.len()),
                (true, false) => !&nulls,
                (false, true) => compare()?.values() | &nulls,
                (false, false) => compare()?.values() & &!&nulls,
            };
            found = &found | &(&tied & &precedes);
            if found.count_set_bits() == found.len() {
                break;
            }
            tied = &tied & not_distinct(column, &value)?.values();
            if tied.count_set_bits() == 0 {
                break;
            }
        }
        Ok(found)
    }

    /// Returns the rows of `batch` that do not come after this pivot.
    pub(super) fn rows_up_to(&self, batch: &RecordBatch, order: &LexOrdering) -> Result<RecordBatch> {
        let later = self.rows_on(Side::After, &keys_of(batch, order)?, order)?;
        Ok(own(&filter_record_batch(batch, &(!&later).into())?)?)
    }
}

pub(super) fn keys_of(batch: &RecordBatch, order: &LexOrdering) -> Result<Vec<ArrayRef>> {
    evaluate(order.iter().map(|key| &key.expr), batch)
}

/// Drops most of the rows whose positions in the sorted order lie outside `wanted`. `wanted` is updated to refer to the
/// remaining rows. `kept` must have at least [`MIN_ROWS`] rows.
///
/// Returns a cut-off row if one was found. No row that sorts after it is wanted.
pub(super) async fn narrow(
    kept: &mut KeptRows,
    wanted: &mut Range<usize>,
    order: &LexOrdering,
    task: &Task,
) -> Result<Option<Pivot>> {
    let _timer = task.compute_time.timer();
    let KeptRows { batches, rows, .. } = std::mem::take(kept);
    let keys = batches.iter().map(|batch| keys_of(batch, order)).collect::<Result<Vec<_>>>()?;
    let sample = sorted_sample(&keys, rows, order)?;
    let in_sample = |rank: usize| rank.min(rows) * SAMPLE_ROWS / rows;
    let mut inside: Vec<_> = batches.iter().map(|batch| BooleanBuffer::new_set(batch.num_rows())).collect();
    let mut last = None;
    for (side, place, unwanted) in [
        (Side::Before, in_sample(wanted.start).checked_sub(MARGIN), wanted.start),
        (Side::After, Some(in_sample(wanted.end) + MARGIN), rows.saturating_sub(wanted.end)),
    ] {
        let Some(place) = place.filter(|&place| place < SAMPLE_ROWS) else { continue };
        let pivot = Pivot(slices(&sample, &(place..place + 1)));
        let mut outside = Vec::new();
        for (columns, inside) in keys.iter().zip(&inside) {
            outside.push(if inside.count_set_bits() == 0 { inside.clone() } else { pivot.rows_on(side, columns, order)? });
            crate::task::checkpoint().await;
        }
        let count: usize = outside.iter().map(BooleanBuffer::count_set_bits).sum();
        if count <= unwanted {
            task.count("pivots");
            inside.iter_mut().zip(&outside).for_each(|(inside, outside)| *inside = &*inside & &!outside);
            match side {
                Side::Before => *wanted = wanted.start - count..wanted.end - count,
                Side::After => last = Some(pivot),
            }
        }
    }
    drop(keys);
    let schema = batches[0].schema();
    let left = batches.into_iter().zip(inside).map(|(batch, inside)| Ok(filter_record_batch(&batch, &inside.into())?));
    let mut left = compacted(stream::iter(left).boxed(), schema, task.batch_rows());
    while let Some(batch) = left.try_next().await? {
        kept.push(batch);
        crate::task::checkpoint().await;
    }
    Ok(last)
}

/// Returns the sorted keys of one row from each of `SAMPLE_ROWS` equal stretches of the batches. The row's position within its
/// stretch varies, because the keys may be periodic.
fn sorted_sample(keys: &[Vec<ArrayRef>], rows: usize, order: &LexOrdering) -> Result<Vec<ArrayRef>> {
    let mut places = Vec::with_capacity(SAMPLE_ROWS);
    let mut batch = 0;
    let mut first_row = 0;
    for stretch in 0..SAMPLE_ROWS {
        let row = stretch * rows / SAMPLE_ROWS + ((stretch * stretch * 0x9E37_79B9) >> 16) % (rows / SAMPLE_ROWS);
        while row >= first_row + keys[batch][0].len() {
            first_row += keys[batch][0].len();
            batch += 1;
        }
        places.push((batch, row - first_row));
    }
    let mut columns = Vec::new();
    for (at, key) in order.iter().enumerate() {
        let arrays: Vec<_> = keys.iter().map(|columns| &*columns[at]).collect();
        columns.push(SortColumn { values: interleave(&arrays, &places)?, options: Some(key.options) });
    }
    Ok(lexsort(&columns, None)?)
}
