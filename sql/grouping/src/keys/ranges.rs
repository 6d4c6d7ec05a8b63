//! Maps integer keys of narrow ranges to *slots*, which index an array.
//!
//! The columns of a key are the digits of its slot. A digit is the value's distance from the start of its column's range, plus
//! one, or 0 for NULL. If all keys are known beforehand, a bitmap can close the gaps between their slots: the slots 1, 3 and 6
//! give the bits `0101001`, and are replaced by their *ranks* 0, 1 and 2.

use std::hint::select_unpredictable;

use arrow::array::{Array as _, ArrayRef};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_piece::vectorized;

use crate::arrays::{bounds, fill_nulls, has_distinct_words, map_words, words};
use crate::{MAX_ROWS, NONE};

/// The ranges of the columns of a key.
pub struct KeyRanges {
    /// The inclusive range of each column's words. It is `None` while a column has had only NULLs.
    ranges: Vec<Option<(u64, u64)>>,
    /// For each 64 slots, the bitmap of those in use and the number of earlier slots in use. Empty unless slots are ranked.
    ranks: Vec<(u64, u32)>,
}

impl KeyRanges {
    pub(super) fn new(columns: usize) -> Self {
        Self { ranges: vec![None; columns], ranks: Vec::new() }
    }

    /// Returns the empty range of a single key, if the key is an integer or a date.
    pub fn of_integer(key: &DataType) -> Option<Self> {
        (key.is_integer() || *key == DataType::Date32).then(|| Self::new(1))
    }

    /// Returns the number of slots. It changes whenever the slot of a key may change.
    pub fn width(&self) -> usize {
        match self.ranks.last() {
            Some((bits, earlier)) => (earlier + bits.count_ones()) as usize,
            None => self.ranges.iter().fold(1, |width, &range| width.saturating_mul(digits(range) as usize)),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.ranks[..])
    }

    /// Returns the number of bytes that [`KeyRanges::ranked`] would allocate.
    pub fn ranked_bytes(&self) -> usize {
        self.width().div_ceil(64) * size_of::<(u64, u32)>()
    }

    /// Widens the range of a single integer key just enough to cover `values`.
    pub fn cover(&mut self, values: &ArrayRef) -> Result<()> {
        let both = bounds(&words(values)?, values.nulls()).into_iter().chain(self.ranges[0]);
        self.ranges[0] = both.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
        Ok(())
    }

    /// Replaces the slots of a single key by their ranks. The range must cover `arrays`, and only [`KeyRanges::find`] may
    /// get other values later.
    pub fn ranked(self, arrays: &[ArrayRef]) -> Result<Self> {
        let mut ranks = vec![(0_u64, 0_u32); self.width().div_ceil(64)];
        for values in arrays {
            for slot in self.covered_slots(values)? {
                ranks[slot as usize / 64].0 |= 1 << (slot % 64);
            }
        }
        vectorized(
            #[inline(always)]
            || {
                let mut used = 0;
                for (bits, earlier) in &mut ranks {
                    *earlier = used;
                    used += bits.count_ones();
                }
            },
        );
        Ok(Self { ranks, ..self })
    }

    /// Widens the ranges to cover `columns`, and returns the slot of each row. Returns `None` if the ranges are too wide for
    /// any array, in which case they must not be used again.
    pub(super) fn slots(&mut self, columns: &[ArrayRef]) -> Result<Option<Vec<u32>>> {
        if !self.ranks.is_empty() {
            return self.covered_slots(&columns[0]).map(Some);
        }
        let mut slots = vec![0_u32; columns[0].len()];
        let mut stride = 1_u64;
        for (column, range) in columns.iter().zip(&mut self.ranges) {
            if !has_distinct_words(column) {
                return Ok(None);
            }
            let mut words = words(column)?;
            if !range.is_some_and(|range| covers(range, &words)) {
                *range = bounds(&words, column.nulls()).map(|bounds| widened(*range, bounds)).or(*range);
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

    /// Returns the slot of each value of a single key. The range must cover the values.
    pub fn covered_slots(&self, values: &ArrayRef) -> Result<Vec<u32>> {
        let before_least = self.ranges[0].map_or(0, |(least, _)| least.wrapping_sub(1));
        let mut slots = map_words(values, move |word| word.wrapping_sub(before_least) as u32)?;
        fill_nulls(&mut slots, values.nulls(), 0);
        if !self.ranks.is_empty() {
            self.rank(&mut slots);
        }
        Ok(slots)
    }

    /// Replaces each slot by its rank, or by [`NONE`] if the slot is not in use.
    fn rank(&self, slots: &mut [u32]) {
        let ranks = &self.ranks[..];
        // Processors with vector instructions also count bits with one instruction.
        vectorized(
            #[inline(always)]
            move || {
                for slot in slots {
                    let (bits, earlier) = ranks.get(*slot as usize / 64).copied().unwrap_or_default();
                    let rank = earlier + (bits & ((1 << (*slot % 64)) - 1)).count_ones();
                    *slot = select_unpredictable(bits >> (*slot % 64) & 1 == 1, rank, NONE);
                }
            },
        );
    }

    /// Returns the entry of `table` at the slot of each value of a single key, or [`NONE`] for a value without a slot. The table
    /// must not be empty.
    pub fn find(&self, values: &ArrayRef, table: &[u32]) -> Result<Vec<u32>> {
        let least = self.ranges[0].map_or(0, |(least, _)| least);
        if !self.ranks.is_empty() {
            let mut found = map_words(values, move |word| word.wrapping_sub(least).min(MAX_ROWS as u64) as u32 + 1)?;
            fill_nulls(&mut found, values.nulls(), 0);
            self.rank(&mut found);
            for rank in &mut found {
                *rank = select_unpredictable(*rank == NONE, NONE, table[(*rank as usize).min(table.len() - 1)]);
            }
            return Ok(found);
        }
        let of_values = &table[1..];
        let mut found = map_words(values, move |word| of_values.get(word.wrapping_sub(least) as usize).copied().unwrap_or(NONE))?;
        fill_nulls(&mut found, values.nulls(), table[0]);
        Ok(found)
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
