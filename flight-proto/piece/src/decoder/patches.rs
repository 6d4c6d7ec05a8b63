//! Patches: the few values that do not fit an encoding, which are stored separately with their row numbers.

use super::tree::Tree;
use crate::lane::Lane;
use crate::rows::{RowBlock, Rows};

/// Patches (values stored separately because they do not fit the encoding) are matched to the requested rows by a linear merge
/// if there are at most this many per row. With more patches, a binary search per row is faster.
const MAX_MERGED_PER_ROW: usize = 32;

pub(super) struct Patches {
    /// The row number of each patch, in ascending order.
    pub(super) rows: Tree,
    pub(super) values: Tree,
    pub(super) len: usize,
}

impl Patches {
    /// Applies the patches (values stored separately because they do not fit the encoding) to the decoded rows of `step` in
    /// `out`. `add` is added to each patched value.
    pub(super) fn apply<T: Lane>(&self, step: RowBlock<'_>, add: u64, out: &mut [T]) {
        match step {
            RowBlock::Range { start, len } => {
                let patches = self.between(start, start + len);
                let rows = self.rows.select::<u32>(&patches, (start as u64).wrapping_neg());
                for (row, value) in rows.into_iter().zip(self.values.select(&patches, add)) {
                    out[row as usize] = value;
                }
            }
            RowBlock::Ascending(rows @ &[first, .., last]) => {
                let patches = self.between(first as usize, last as usize + 1);
                if patches.len() > rows.len() * MAX_MERGED_PER_ROW {
                    return self.search(rows, add, out);
                }
                let patched = self.rows.select::<u32>(&patches, 0);
                let values = self.values.select(&patches, add);
                let mut at = 0;
                for (out, row) in out.iter_mut().zip(rows) {
                    while patched.get(at).is_some_and(|patched| patched < row) {
                        at += 1;
                    }
                    if patched.get(at) == Some(row) {
                        *out = values[at];
                    }
                }
            }
            RowBlock::Ascending(rows) | RowBlock::Unordered(rows) => self.search(rows, add, out),
        }
    }

    fn between(&self, start: usize, end: usize) -> Rows {
        Rows::Range(self.rows.lower_bound(self.len, start)..self.rows.lower_bound(self.len, end))
    }

    fn search<T: Lane>(&self, rows: &[u32], add: u64, out: &mut [T]) {
        for (out, &row) in out.iter_mut().zip(rows) {
            let at = self.rows.lower_bound(self.len, row as usize);
            if at < self.len && self.rows.get(at) == u64::from(row) {
                *out = T::truncate(self.values.get(at).wrapping_add(add));
            }
        }
    }
}
