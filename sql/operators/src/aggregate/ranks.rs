//! Numbers groups by the ranks of their keys in a bitmap.
//!
//! 1. Each key sets its bit. The keys 12, 10, 12, 15 give `100101`, counted from 10.
//! 2. A key's rank is the number of bits before it: 10, 12 and 15 have the ranks 0, 1 and 2.
//! 3. A table by rank holds each group's number. Groups are numbered as they first appear, which accumulators rely on: 0, 1, 0, 2.

use arrow::array::{Array as _, Int64Array};
use arrow::buffer::NullBuffer;

const UNSEEN: u32 = u32::MAX;

pub(super) struct RankedGroups {
    least: i64,
    /// For each 64 keys from `least` on: their bits, and the bits before them.
    words: Vec<(u64, u32)>,
    /// By rank. The last one is for NULL.
    numbers: Vec<u32>,
    /// By number.
    keys: Vec<i64>,
}

impl RankedGroups {
    /// The bytes that a range of keys takes, apart from those for each group.
    pub(super) fn bitmap_bytes(width: u64) -> usize {
        width.div_ceil(64) as usize * size_of::<(u64, u32)>()
    }

    /// All keys that are not NULL must be among the `width` integers from `least` on, and `width` must be less than 2^32.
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

    /// Replaces `groups` by the group of each row of one of the arrays.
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

    /// The groups that have been numbered.
    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    /// The key of each group.
    pub(super) fn into_keys(self) -> Int64Array {
        let null = self.numbers.last().filter(|&&number| number != UNSEEN);
        let nulls = null.map(|&null| (0..self.keys.len()).map(|group| group != null as usize).collect::<NullBuffer>());
        Int64Array::new(self.keys.into(), nulls)
    }
}
