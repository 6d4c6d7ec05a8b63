//! The build side of a join: its rows, and for each key a linked list (chain) of the rows with that key.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use arrow::array::{Array as _, ArrayRef, RecordBatch};
use arrow::buffer::NullBuffer;
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use datafusion::common::{Result, resources_err};
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::physical_plan::metrics::Time;
use flightcache_grouping::arrays::slices;
use flightcache_grouping::keys::{KeyRanges, KeyTable};
use futures::TryStreamExt as _;

use super::Join;
use crate::compact_batches::own;
use crate::task::{KeptRows, evaluate};
use crate::{Batches, MAX_ROWS, NONE};

/// Maximum width of the key range per build row for which integer keys index the table directly.
const MAX_WIDTH_PER_ROW: usize = 16;
/// Width of the key range up to which integer keys always index the table directly, however few rows there are.
const SMALL_WIDTH: usize = 256 << 10;
/// Number of rows that are hashed between two yields to the runtime.
const STEP_ROWS: usize = 8 << 10;

pub(super) struct JoinTable {
    pub(super) rows: RecordBatch,
    index: Index,
    /// The first row with each key, indexed by the key's number in `index`. Empty if every key's number equals its row index.
    first_rows: Vec<u32>,
    /// For each row, the next row with the same key. Empty if keys are unique.
    pub(super) next_rows: Vec<u32>,
    /// For each row, whether it has a match. Empty if the join type does not need this.
    pub(super) matched: Vec<AtomicBool>,
    /// Number of partitions that have not finished probing.
    partitions_left: AtomicUsize,
    _reservation: MemoryReservation,
}

enum Index {
    /// A key's number is its slot in this range.
    Direct(KeyRanges),
    Hashed(Box<KeyTable>),
}

impl JoinTable {
    /// Reads all rows of the build side and builds the table. `partitions` is the number of partitions that will probe the table.
    pub(super) async fn build(
        join: &Join,
        (schema, mut input): (SchemaRef, Batches),
        partitions: usize,
        reservation: MemoryReservation,
        compute_time: &Time,
    ) -> Result<Self> {
        let mut kept = KeptRows::default();
        while let Some(batch) = input.try_next().await? {
            kept.push(own(&batch)?);
            reservation.try_resize(kept.bytes)?;
            if kept.rows > MAX_ROWS {
                return resources_err!("the build side of a join has more than {MAX_ROWS} rows");
            }
        }
        let _timer = compute_time.timer();
        let rows = concat_batches(&schema, &kept.batches)?;
        drop(kept);
        let keys = evaluate(&join.build_keys, &rows)?;
        let count = rows.num_rows();
        let steps = || (0..count).step_by(STEP_ROWS).map(|start| start..count.min(start + STEP_ROWS));
        let nulls = if join.nulls_match { None } else { any_null(&keys) };
        let mut numbers = Vec::with_capacity(count);
        let (index, distinct) = if let Some(range) = narrow_range(&keys)? {
            let width = range.width();
            reservation.try_grow(width * size_of::<u32>())?;
            for step in steps() {
                numbers.extend(range.covered_slots(&keys[0].slice(step.start, step.len()))?);
            }
            (Index::Direct(range), width)
        } else {
            // Keys are usually unique, so reserve one entry per row.
            let mut table = KeyTable::searchable(&join.key_types, count);
            let reserved = reservation.size();
            for step in steps() {
                reservation.try_resize(reserved + table.bytes())?;
                numbers.extend(table.add(&slices(&keys, &step))?);
                tokio::task::coop::consume_budget().await;
            }
            let distinct = table.len();
            (Index::Hashed(Box::new(table)), distinct)
        };
        reservation.try_grow(count * (2 * size_of::<u32>() + size_of::<AtomicBool>()))?;
        let is_identity = matches!(index, Index::Hashed(_)) && distinct == count && nulls.is_none();
        let mut first_rows = vec![NONE; if is_identity { 0 } else { distinct }];
        let mut next_rows = Vec::new();
        if !is_identity {
            // Iterate backwards, so that each chain lists its rows in ascending order. `numbers` is overwritten to become
            // `next_rows`.
            for (row, number) in numbers.iter_mut().enumerate().rev() {
                let is_valid = nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row));
                *number = if is_valid { std::mem::replace(&mut first_rows[*number as usize], row as u32) } else { NONE };
            }
            if numbers.iter().any(|&next| next != NONE) {
                next_rows = numbers;
            }
        }
        let matched = (0..if join.tracks_build_rows() { count } else { 0 }).map(|_| AtomicBool::new(false)).collect();
        Ok(Self { rows, index, first_rows, next_rows, matched, partitions_left: partitions.into(), _reservation: reservation })
    }

    /// Returns, for each row of the probe side's `keys`, the first build row with an equal key, or [`NONE`].
    pub(super) fn first_matches(&self, keys: &[ArrayRef]) -> Result<Vec<u32>> {
        let first_rows = &self.first_rows[..];
        let first_row = move |number: usize| first_rows.get(number).copied().unwrap_or(NONE);
        match &self.index {
            Index::Direct(range) => range.find(&keys[0], first_rows),
            Index::Hashed(table) if self.first_rows.is_empty() => table.find(keys),
            // A key that contains NULL matches no build row, unless the join treats NULLs as equal.
            Index::Hashed(table) => Ok(table.find(keys)?.into_iter().map(|number| first_row(number as usize)).collect()),
        }
    }

    /// Records that the build `rows` have a match, if the join needs to know. [`NONE`] is ignored.
    pub(super) fn mark_matched(&self, rows: &[u32]) {
        if self.matched.is_empty() {
            return;
        }
        for matched in rows.iter().filter_map(|&row| self.matched.get(row as usize)) {
            // Load first, because an unconditional store would invalidate the cache line on the other cores each time.
            if !matched.load(Ordering::Relaxed) {
                matched.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        matches!(self.index, Index::Direct(_))
    }

    /// Records that one partition has finished probing. Returns true for the last partition, which then sees the matches of all
    /// partitions.
    pub(super) fn is_last_to_end(&self) -> bool {
        self.partitions_left.fetch_sub(1, Ordering::AcqRel) == 1
    }
}

fn any_null(keys: &[ArrayRef]) -> Option<NullBuffer> {
    keys.iter().fold(None, |nulls, key| NullBuffer::union(nulls.as_ref(), key.nulls())).filter(|nulls| nulls.null_count() > 0)
}

/// Returns the range of the keys, if the join has a single integer key with a narrow range.
fn narrow_range(keys: &[ArrayRef]) -> Result<Option<KeyRanges>> {
    let Some(mut range) = KeyRanges::of_integer(keys[0].data_type()).filter(|_| keys.len() == 1) else { return Ok(None) };
    let rows = keys[0].len();
    for start in (0..rows).step_by(STEP_ROWS) {
        range.cover(&keys[0].slice(start, STEP_ROWS.min(rows - start)))?;
        if range.width() > (MAX_WIDTH_PER_ROW * rows).clamp(SMALL_WIDTH, MAX_ROWS) {
            return Ok(None);
        }
    }
    Ok(Some(range))
}
