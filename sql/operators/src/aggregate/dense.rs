//! Detects whether the input states of a final aggregate have a single dense integer key.
//!
//! Keys in a narrow range need no hashing (`ranks.rs`), and keys that arrive nearly sorted then access memory sequentially.
//! Computing ranks requires all keys, so the states are buffered until the input ends, they exceed the memory budget, or the keys
//! turn out to be sparse or frequently repeated.

use arrow::array::{AsArray as _, Int64Array, RecordBatch};
use arrow::compute::{cast, max, min};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::ranks::RankedGroups;
use crate::Batches;
use crate::task::{Budget, KeptRows};

/// Maximum width of the key range.
const MAX_WIDTH: u64 = 1 << 30;
/// A bitmap of keys is used only if the key range has at most this many possible values per input row. At this limit, the
/// bitmap takes 32 bytes per row.
const MAX_WIDTH_PER_ROW: u64 = 128;
/// Maximum ratio of buffered input rows to possible key values. Above this ratio, keys repeat so often that a hash table takes
/// much less memory than buffering the rows.
const MAX_ROWS_PER_KEY: u64 = 4;
/// Row count and range width up to which `MAX_WIDTH_PER_ROW` and `MAX_ROWS_PER_KEY` do not apply.
const SMALL: u64 = 1 << 16;
/// Size of one group's key and group number, in bytes.
const GROUP_BYTES: usize = 12;

/// Returns whether `key` is an integer or date type whose values all fit in an `i64`.
pub(super) fn is_integer(key: &DataType) -> bool {
    (key.is_integer() && *key != DataType::UInt64) || *key == DataType::Date32
}

/// Returns the keys of `states`, which are in the first column.
pub(super) fn keys_of(states: &RecordBatch) -> Result<Int64Array> {
    Ok(cast(states.column(0), &DataType::Int64)?.as_primitive::<Int64Type>().clone())
}

/// Buffers `states` to find out whether their keys are dense.
///
/// Returns a stream of all the states, and the ranked groups if the keys are dense. In that case, `budget` has reserved all the
/// memory that merging the states needs.
pub(super) async fn ranked(mut states: Batches, budget: &Budget) -> Result<(Batches, Option<RankedGroups>)> {
    let mut kept = KeptRows::default();
    let mut keys = Vec::new();
    let mut bounds: Option<(i64, i64)> = None;
    let mut width = 0;
    while let Some(batch) = states.try_next().await? {
        let of_batch = keys_of(&batch)?;
        if let Some((least, greatest)) = min(&of_batch).zip(max(&of_batch)) {
            let (least, greatest) = *bounds.insert(bounds.map_or((least, greatest), |(a, b)| (a.min(least), b.max(greatest))));
            width = greatest.abs_diff(least).saturating_add(1);
        }
        keys.push(of_batch);
        kept.push(batch);
        // The states are counted twice, to cover the accumulators that they are merged into.
        let fits = budget.resize(2 * kept.bytes + GROUP_BYTES * kept.rows);
        if !fits || width > MAX_WIDTH || kept.rows as u64 > SMALL.max(MAX_ROWS_PER_KEY * width) {
            return Ok((kept.followed_by(states), None));
        }
    }
    let is_dense =
        width <= SMALL.max(MAX_WIDTH_PER_ROW * kept.rows as u64) && budget.grow_to_finish(RankedGroups::bitmap_bytes(width));
    let groups = is_dense.then(|| RankedGroups::new(keys.iter(), bounds.map_or(0, |(least, _)| least), width));
    Ok((kept.followed_by(stream::empty().boxed()), groups))
}
