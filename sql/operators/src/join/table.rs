//! The build side of a join: its rows, and for each key a linked list (chain) of the rows with that key.
//!
//! A key's number leads to its chain. A single integer key is numbered by its slot in a narrow range, or by its rank in a bitmap
//! of a wider range. Other keys are hashed, which takes several times as long. The index is made from the batches as they
//! arrived, so other tasks can concatenate the columns meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use arrow::array::{Array as _, ArrayRef, NullArray};
use arrow::compute::concat;
use datafusion::common::{Result, resources_err};
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::physical_plan::metrics::Time;
use flightcache_grouping::arrays::{fill_nulls, slices};
use flightcache_grouping::keys::{KeyRanges, KeyTable};
use futures::TryStreamExt as _;
use futures::future::{try_join, try_join_all};

use super::Join;
use crate::compact_batches::own;
use crate::task::{KeptRows, evaluate, spawned_if};
use crate::{Batches, MAX_ROWS, NONE};

/// Maximum width of the key range per build row for which integer keys index the table directly.
const MAX_WIDTH_PER_ROW: usize = 16;
/// Maximum width of the key range per build row for which integer keys are ranked. The bitmap then takes 32 bytes per row.
const MAX_RANKED_WIDTH_PER_ROW: usize = 128;
/// Width of the key range up to which integer keys always index the table directly, however few rows there are.
const SMALL_WIDTH: usize = 256 << 10;
/// Number of rows that are hashed between two yields to the runtime.
const STEP_ROWS: usize = 8 << 10;
/// Minimum number of build rows for which the work on a shared table is spread over several tasks.
const MIN_PARALLEL_ROWS: usize = 16 << 10;

/// The rows of a build side that has ended.
pub(super) struct BuildSide {
    kept: KeptRows,
    /// The columns of the key, in parts of at most [`STEP_ROWS`] rows.
    keys: Vec<Vec<ArrayRef>>,
    /// The range of a single integer key, unless it is too wide for any array.
    range: Option<KeyRanges>,
    /// Number of partitions that will probe the table.
    partitions: usize,
    reservation: MemoryReservation,
    compute_time: Time,
}

pub(super) struct JoinTable {
    /// The columns of the build side. It is empty if there are no rows, and a column that the join never reads holds no values.
    pub(super) columns: Vec<ArrayRef>,
    pub(super) rows: usize,
    /// Whether the table is large and shared, so that its work is spread over several tasks.
    pub(super) is_parallel: bool,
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
    /// A key's number is its rank among the keys in this range.
    Ranked(KeyRanges),
    Hashed(Box<KeyTable>),
}

impl BuildSide {
    /// Reads all rows of the build side. `partitions` is the number of partitions that will probe the table.
    pub(super) async fn read(
        join: &Join,
        mut input: Batches,
        partitions: usize,
        reservation: MemoryReservation,
        compute_time: Time,
    ) -> Result<Self> {
        let mut kept = KeptRows::default();
        let mut keys = Vec::new();
        let mut range = KeyRanges::of_integer(&join.key_types[0]).filter(|_| join.key_types.len() == 1);
        while let Some(batch) = input.try_next().await? {
            let _timer = compute_time.timer();
            let batch = own(&batch)?;
            let columns = evaluate(&join.build_keys, &batch)?;
            for start in (0..batch.num_rows()).step_by(STEP_ROWS) {
                let part = slices(&columns, &(start..batch.num_rows().min(start + STEP_ROWS)));
                range.iter_mut().try_for_each(|range| range.cover(&part[0]))?;
                keys.push(part);
            }
            range.take_if(|range| range.width() > MAX_ROWS);
            kept.push(batch);
            reservation.try_resize(kept.bytes)?;
            if kept.rows > MAX_ROWS {
                return resources_err!("the build side of a join has more than {MAX_ROWS} rows");
            }
        }
        Ok(Self { kept, keys, range, partitions, reservation, compute_time })
    }

    pub(super) fn is_parallel(&self) -> bool {
        self.partitions > 1 && self.kept.rows >= MIN_PARALLEL_ROWS
    }

    pub(super) async fn into_table(mut self, join: Arc<Join>) -> Result<JoinTable> {
        let is_parallel = self.is_parallel();
        let batches = std::mem::take(&mut self.kept.batches);
        let concatenated = |column: usize| {
            let is_read = join.reads_build_column(column);
            let arrays: Vec<_> = batches.iter().filter(|_| is_read).map(|batch| Arc::clone(batch.column(column))).collect();
            let compute_time = self.compute_time.clone();
            spawned_if(is_parallel && is_read, async move {
                let _timer = compute_time.timer();
                Ok(if is_read {
                    concat(&arrays.iter().map(AsRef::as_ref).collect::<Vec<_>>())?
                } else {
                    Arc::new(NullArray::new(0))
                })
            })
        };
        let count = if self.kept.rows > 0 { batches[0].num_columns() } else { 0 };
        let columns = try_join_all((0..count).map(concatenated));
        drop(batches);
        let (columns, table) = try_join(columns, spawned_if(is_parallel, self.indexed(join))).await?;
        Ok(JoinTable { columns, ..table })
    }

    /// Chooses the index, and reserves the memory of any but a hash table.
    fn index(&mut self, join: &Join) -> Result<Index> {
        let rows = self.kept.rows;
        Ok(match self.range.take() {
            Some(range) if range.width() <= SMALL_WIDTH.max(MAX_WIDTH_PER_ROW * rows) => {
                self.reservation.try_grow(range.width() * size_of::<u32>())?;
                Index::Direct(range)
            }
            // A hash table may be smaller than the bitmap, so it is tried if the bitmap does not fit.
            Some(range)
                if range.width() <= MAX_RANKED_WIDTH_PER_ROW * rows
                    && self.reservation.try_grow(range.ranked_bytes()).is_ok() =>
            {
                Index::Ranked(range.ranked(&self.keys.concat())?)
            }
            // Keys are usually unique, so reserve one entry per row.
            _ => Index::Hashed(Box::new(KeyTable::searchable(&join.key_types, rows))),
        })
    }

    /// Builds the table, except for its columns.
    async fn indexed(mut self, join: Arc<Join>) -> Result<JoinTable> {
        let compute_time = self.compute_time.clone();
        let _timer = compute_time.timer();
        let rows = self.kept.rows;
        self.reservation.try_grow(rows * (2 * size_of::<u32>() + size_of::<AtomicBool>()))?;
        let mut index = self.index(&join)?;
        let reserved = self.reservation.size();
        // A row that can have no match gets the number `NONE`.
        let mut numbers = Vec::with_capacity(rows);
        for part in std::mem::take(&mut self.keys) {
            let first = numbers.len();
            numbers.extend(match &mut index {
                Index::Direct(range) | Index::Ranked(range) => range.covered_slots(&part[0])?,
                Index::Hashed(table) => {
                    self.reservation.try_resize(reserved + table.bytes())?;
                    table.add(&part)?
                }
            });
            for key in part.iter().filter(|_| !join.nulls_match) {
                fill_nulls(&mut numbers[first..], key.nulls(), NONE);
            }
            crate::task::checkpoint().await;
        }
        let (distinct, is_identity) = match &index {
            Index::Direct(range) | Index::Ranked(range) => (range.width(), false),
            Index::Hashed(table) => (table.len(), table.len() == rows && !numbers.contains(&NONE)),
        };
        let mut first_rows = vec![NONE; if is_identity { 0 } else { distinct }];
        let mut next_rows = Vec::new();
        if !is_identity {
            // Iterate backwards, so that each chain lists its rows in ascending order. `numbers` is overwritten to become
            // `next_rows`.
            for (row, number) in numbers.iter_mut().enumerate().rev() {
                *number = first_rows.get_mut(*number as usize).map_or(NONE, |first| std::mem::replace(first, row as u32));
            }
            if numbers.iter().any(|&next| next != NONE) {
                next_rows = numbers;
            }
        }
        let matched = (0..if join.tracks_build_rows() { rows } else { 0 }).map(|_| AtomicBool::new(false)).collect();
        Ok(JoinTable {
            columns: Vec::new(),
            rows,
            is_parallel: self.is_parallel(),
            index,
            first_rows,
            next_rows,
            matched,
            partitions_left: self.partitions.into(),
            _reservation: self.reservation,
        })
    }
}

impl JoinTable {
    /// Returns, for each row of the probe side's `keys`, the first build row with an equal key, or [`NONE`].
    pub(super) fn first_matches(&self, keys: &[ArrayRef]) -> Result<Vec<u32>> {
        let first_rows = &self.first_rows[..];
        let first_row = move |number: usize| first_rows.get(number).copied().unwrap_or(NONE);
        match &self.index {
            Index::Direct(range) | Index::Ranked(range) => range.find(&keys[0], first_rows),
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

    /// Like [`JoinTable::mark_matched`], but returns the rows that had no match before. Each row is returned to only one caller.
    pub(super) fn newly_matched(&self, mut rows: Vec<u32>) -> Vec<u32> {
        let claim = |matched: &AtomicBool| !matched.load(Ordering::Relaxed) && !matched.swap(true, Ordering::Relaxed);
        rows.retain(|&row| self.matched.get(row as usize).is_some_and(claim));
        rows
    }

    /// Returns the counters of `EXPLAIN ANALYZE` that describe the table.
    pub(super) fn counters(&self) -> impl Iterator<Item = &'static str> {
        let of_index = match self.index {
            Index::Direct(_) => Some("direct_table"),
            Index::Ranked(_) => Some("ranked_table"),
            Index::Hashed(_) => None,
        };
        of_index.into_iter().chain(self.is_parallel.then_some("parallel_table"))
    }

    /// Records that one partition has finished probing. Returns true for the last partition, which then sees the matches of all
    /// partitions.
    pub(super) fn is_last_to_end(&self) -> bool {
        self.partitions_left.fetch_sub(1, Ordering::AcqRel) == 1
    }
}
