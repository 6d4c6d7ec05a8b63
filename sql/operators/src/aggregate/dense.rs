//! Detects whether the input states of a final aggregate have a single dense integer key.
//!
//! Keys in a narrow range need no hashing, and keys that arrive nearly sorted then access memory sequentially.
//! Computing ranks requires all keys, so the states are buffered until the input ends, they exceed the memory budget, or the keys
//! turn out to be sparse or frequently repeated.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_grouping::keys::{GroupKeys, KeyRanges};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::task::{Budget, KeptRows, cancellable};
use crate::{Batches, MAX_ROWS};

/// A bitmap of keys is used only if the key range has at most this many possible values per input row. At this limit, the
/// bitmap takes 32 bytes per row.
const MAX_WIDTH_PER_ROW: usize = 128;
/// Maximum ratio of buffered input rows to possible key values. Above this ratio, keys repeat so often that a hash table takes
/// much less memory than buffering the rows.
const MAX_ROWS_PER_KEY: usize = 4;
/// Row count and range width up to which `MAX_WIDTH_PER_ROW` and `MAX_ROWS_PER_KEY` do not apply.
const SMALL: usize = 1 << 16;
/// Size of one group's key and group number, in bytes.
const GROUP_BYTES: usize = 12;

/// Buffers `states` to find out whether their keys, which have the given `types`, are dense.
///
/// Returns a stream of all the states, and an empty table for the keys if they are dense. In that case, `budget` has reserved all
/// the memory that merging the states needs.
pub(super) async fn ranked(mut states: Batches, types: &[DataType], budget: &Budget) -> Result<(Batches, Option<GroupKeys>)> {
    let Some(mut range) = KeyRanges::of_integer(&types[0]).filter(|_| types.len() == 1) else { return Ok((states, None)) };
    let mut kept = KeptRows::default();
    while let Some(batch) = states.try_next().await? {
        range.cover(batch.column(0))?;
        kept.push(batch);
        // The states are counted twice, to cover the accumulators that they are merged into.
        let fits = budget.resize(2 * kept.bytes + GROUP_BYTES * kept.rows);
        if !fits || range.width() > MAX_ROWS || kept.rows > SMALL.max(MAX_ROWS_PER_KEY * range.width()) {
            return Ok((kept.followed_by(states), None));
        }
    }
    let width = range.width();
    let is_dense = width <= SMALL.max(MAX_WIDTH_PER_ROW * kept.rows) && budget.grow_to_finish(range.ranked_bytes());
    let keys: Vec<_> = kept.batches.iter().map(|batch| Arc::clone(batch.column(0))).collect();
    let keys = is_dense.then(|| GroupKeys::of_known(types, range, &keys)).transpose()?;
    Ok((cancellable(kept.followed_by(stream::empty().boxed())), keys))
}
