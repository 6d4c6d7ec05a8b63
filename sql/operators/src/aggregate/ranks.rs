//! Numbers groups by the ranks of their keys in a bitmap.
//!
//! 1. Each key sets its bit. The keys 12, 10, 12, 15 give the bitmap `101001`, whose leftmost bit represents 10.
//! 2. A key's rank is the number of set bits before its bit: 10, 12 and 15 have the ranks 0, 1 and 2.
//! 3. A table indexed by rank holds each group's number. Groups are numbered in order of first appearance, which accumulators
//!    rely on. The four keys above get the group numbers 0, 1, 0, 2.

use arrow::array::{Array as _, Int64Array};
use arrow::buffer::NullBuffer;

const UNSEEN: u32 = u32::MAX;

pub(super) struct RankedGroups {
    least: i64,
    /// One entry per 64 possible keys, starting at `least`: the bitmap of these keys, and the number of set bits in all earlier
    /// entries.
    words: Vec<(u64, u32)>,
    /// Group numbers, indexed by rank. The last entry is for the NULL key.
    numbers: Vec<u32>,
    /// Keys, indexed by group number.
    keys: Vec<i64>,
}

impl RankedGroups {
    /// Returns the size of the bitmap for a range of `width` keys, in bytes. The memory needed per group is not included.
    pub(super) fn bitmap_bytes(width: u64) -> usize {
        width.div_ceil(64) as usize * size_of::<(u64, u32)>()
    }

    /// Builds the bitmap of the keys in `arrays`. All non-NULL keys must be in `least..least + width`, and `width` must be less
    /// than 2^32.
    pub(super) fn new<'a>(arrays: impl Iterator<Item = &'a Int64Array>, least: i64, width: u64) -> Self {
        let mut words = vec![(0_u64, 0_u32); width.div_ceil(64) as usize];
        for key in arrays.flatten().flatten() {
            let offset = key.wrapping_sub(least) as usize;
            words[offset / 64].0 |= 1 << (offset % 64);
        }
        let mut ranks = 0;
        for (bits, before) in &mut words {
            *before = ranks;
            ranks += bits.count_ones();
        }
        let groups = ranks as usize + 1;
        Self { least, words, numbers: vec![UNSEEN; groups], keys: Vec::with_capacity(groups) }
    }

    /// Overwrites `groups` with the group number of each row of `keys`, which must be one of the arrays passed to `new`.
    pub(super) fn number(&mut self, keys: &Int64Array, groups: &mut Vec<usize>) {
        groups.clear();
        let rank_of_null = self.numbers.len() - 1;
        groups.extend(keys.values().iter().enumerate().map(|(row, &key)| {
            let rank = if keys.is_null(row) {
                rank_of_null
            } else {
                let offset = key.wrapping_sub(self.least) as usize;
                let (bits, before) = self.words[offset / 64];
                (before + (bits & ((1 << (offset % 64)) - 1)).count_ones()) as usize
            };
            let number = &mut self.numbers[rank];
            if *number == UNSEEN {
                *number = self.keys.len() as u32;
                self.keys.push(key);
            }
            *number as usize
        }));
    }

    /// Returns the number of groups that have been numbered so far.
    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the key of each group, in the order of the group numbers.
    pub(super) fn into_keys(self) -> Int64Array {
        let null = self.numbers.last().filter(|&&number| number != UNSEEN);
        let nulls = null.map(|&null| (0..self.keys.len()).map(|group| group != null as usize).collect::<NullBuffer>());
        Int64Array::new(self.keys.into(), nulls)
    }
}
