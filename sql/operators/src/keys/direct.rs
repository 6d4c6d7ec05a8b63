//! Assigns numbers to integer keys of a narrow range, without hashing them.
//!
//! The columns of a key are the digits of one number, which indexes an array. A digit is the value's distance from the start of
//! its column's range, plus one, or 0 for NULL. A value outside its range widens that range, and the array is then built again.

use arrow::array::{Array as _, ArrayRef};
use datafusion::common::Result;
use prefetch_index::prefetch_index;

use crate::gather::{PREFETCH_ROWS, fill_nulls};
use crate::sort::words::{bounds, has_distinct_words, words};
use crate::{MAX_ROWS, NONE};

/// Number of slots up to which keys may index an array directly, however few of its slots are occupied.
const SMALL_SLOTS: usize = 512 << 10;
/// Number of slots up to which the array is assumed to be in the CPU caches.
const CACHED_SLOTS: usize = 32 << 10;
/// Maximum number of slots per key once the array exceeds `SMALL_SLOTS`. The array then takes about as much memory as a hash
/// table.
const MAX_SLOTS_PER_KEY: usize = 16;
/// Maximum number of slots per row seen so far. This bounds the cost of clearing the array.
const MAX_SLOTS_PER_ROW: usize = 32;

pub(super) struct DirectIndex {
    /// The inclusive range of values, mapped to `u64`, that the index covers for each column. `None` while a column has had only
    /// NULLs.
    ranges: Vec<Option<(u64, u64)>>,
    /// The key number in each slot, or [`NONE`]. Empty while the array is not in use.
    numbers: Vec<u32>,
    seen_rows: usize,
}

impl DirectIndex {
    pub(super) fn new(columns: usize) -> Self {
        Self { ranges: vec![None; columns], numbers: Vec::new(), seen_rows: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.numbers.capacity() * size_of::<u32>()
    }

    /// Widens the ranges to cover `columns`, and returns the slot of each row. Returns `None` if the ranges are too wide for
    /// any array, in which case this index must not be used again.
    pub(super) fn slots(&mut self, columns: &[ArrayRef]) -> Result<Option<Vec<u32>>> {
        let mut slots = vec![0_u32; columns[0].len()];
        let mut stride = 1_u64;
        self.seen_rows += slots.len();
        for (column, range) in columns.iter().zip(&mut self.ranges) {
            if !has_distinct_words(column) {
                return Ok(None);
            }
            let mut words = words(column)?;
            if !range.is_some_and(|range| covers(range, &words)) {
                let wider = bounds(&words, column.nulls()).map(|bounds| widened(*range, bounds)).or(*range);
                if std::mem::replace(range, wider) != wider {
                    self.numbers = Vec::new();
                }
            }
            let before_least = range.map_or(0, |(least, _)| least.wrapping_sub(1));
            fill_nulls(&mut words, column.nulls(), before_least);
            for (slot, word) in slots.iter_mut().zip(&words) {
                *slot = slot.wrapping_add((word.wrapping_sub(before_least) as u32).wrapping_mul(stride as u32));
            }
            stride = stride.saturating_mul(digits(*range));
            if stride > MAX_ROWS as u64 {
                return Ok(None);
            }
        }
        Ok(Some(slots))
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.numbers.is_empty()
    }

    /// Allocates the array that maps keys to ids without hashing, unless it would be too sparse for `keys` distinct keys.
    /// Returns whether the array is in use.
    pub(super) fn allocate(&mut self, keys: usize) -> bool {
        let slots = self.ranges.iter().map(|&range| digits(range) as usize).product();
        if slots <= SMALL_SLOTS.max(MAX_SLOTS_PER_KEY * keys).min(MAX_SLOTS_PER_ROW * self.seen_rows) {
            self.numbers = vec![NONE; slots];
        }
        self.is_in_use()
    }

    /// Overwrites each row's array index in `slots` with the id of the row's key. Unseen keys get consecutive ids, starting at
    /// `next`. Returns the row in which each unseen key first occurs.
    pub(super) fn number(&mut self, slots: &mut [u32], next: usize) -> Vec<u32> {
        let mut first_rows = Vec::new();
        let numbers = &mut self.numbers[..];
        let is_large = numbers.len() > CACHED_SLOTS;
        for row in 0..slots.len() {
            if is_large && let Some(&later) = slots.get(row + PREFETCH_ROWS) {
                prefetch_index(&*numbers, later as usize);
            }
            let number = &mut numbers[slots[row] as usize];
            if *number == NONE {
                *number = (next + first_rows.len()) as u32;
                first_rows.push(row as u32);
            }
            slots[row] = *number;
        }
        first_rows
    }
}

/// Returns whether all `words` lie in `least..=greatest`, which must be a narrow range. It uses subtraction because, unlike
/// 64-bit comparison, that is vectorised on every processor.
fn covers((least, greatest): (u64, u64), words: &[u64]) -> bool {
    words.iter().fold(0, |signs, &word| signs | word.wrapping_sub(least) | greatest.wrapping_sub(word)) >> 63 == 0
}

/// Returns the number of values in `range`, plus one for NULL.
fn digits(range: Option<(u64, u64)>) -> u64 {
    range.map_or(1, |(least, greatest)| (greatest - least).saturating_add(2))
}

/// Returns a range that covers `range` and the given bounds. It has a margin, so that it is widened only a few times.
fn widened(range: Option<(u64, u64)>, (least, greatest): (u64, u64)) -> (u64, u64) {
    let Some((start, end)) = range else {
        let margin = (greatest - least) / 32;
        return (least.saturating_sub(margin), greatest.saturating_add(margin));
    };
    let width = end - start;
    (
        if least < start { least.min(start.saturating_sub(width)) } else { start },
        if greatest > end { greatest.max(end.saturating_add(width)) } else { end },
    )
}
