//! Finds out whether the states of a final aggregate have one dense integer key.
//!
//! Keys of a narrow range need no hashing (`ranks.rs`), and keys that arrive nearly in order then touch memory in order. Ranks need all keys,
//! so the states are kept until they end, outgrow their memory, or prove sparse or often repeated.

use arrow::array::{AsArray as _, Int64Array, RecordBatch};
use arrow::compute::{cast, max, min};
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::ranks::RankedGroups;
use crate::Batches;
use crate::task::{Budget, KeptRows};

/// The widest range of keys.
const MAX_WIDTH: u64 = 1 << 30;
/// The range may be this many times as wide as there are states: the bitmap then takes 32 bytes for each.
const MAX_WIDTH_PER_ROW: u64 = 128;
/// With more states than this for each possible key, a hash table takes much less memory than the states.
const MAX_ROWS_PER_KEY: u64 = 4;
/// So many states, and a range so wide, always qualify.
const SMALL: u64 = 1 << 16;
/// A group's key and number.
const GROUP_BYTES: usize = 12;

/// Whether all values of a type fit 64-bit integers.
pub(super) fn is_integer(key: &DataType) -> bool {
    (key.is_integer() && *key != DataType::UInt64) || *key == DataType::Date32
}

/// The keys of states, which are their first column.
pub(super) fn keys_of(states: &RecordBatch) -> Result<Int64Array> {
    Ok(cast(states.column(0), &DataType::Int64)?.as_primitive::<Int64Type>().clone())
}

/// The same states, and their groups if the keys are dense. The budget then covers all that merging them takes.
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
        // Twice, for the accumulators that the states become.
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
