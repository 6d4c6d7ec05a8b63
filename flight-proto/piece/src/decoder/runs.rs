//! Reads run-end encoded arrays, which store one value and one end position for each run of equal values.

use std::ops::Range;

use super::tree::Tree;
use crate::bits;
use crate::instructions::vectorized;
use crate::lane::Lane;
use crate::rows::{RowBlock, Rows};

/// Runs are matched to the requested rows by a linear merge if there are at most this many runs per row. With more runs, a
/// binary search per row is faster.
const MAX_MERGED_PER_ROW: usize = 64;

pub(crate) struct Runs {
    /// The exclusive end row of each run, in ascending order.
    pub(super) ends: Tree,
    pub(crate) values: Tree,
    /// Number of runs, which is at least 1.
    pub(crate) len: usize,
}

impl Runs {
    fn run_of(&self, row: usize) -> usize {
        self.ends.lower_bound(self.len - 1, row + 1)
    }

    /// Returns the range of runs that overlap `rows`, which must not be empty.
    fn runs_of(&self, rows: Range<usize>) -> Range<usize> {
        self.run_of(rows.start)..self.run_of(rows.end - 1) + 1
    }

    pub(super) fn decode<T: Lane>(&self, start: usize, add: u64, out: &mut [T]) {
        let runs = Rows::Range(self.runs_of(start..start + out.len()));
        let ends = self.ends.select::<u32>(&runs, (start as u64).wrapping_neg());
        let values = self.values.select::<T>(&runs, add);
        vectorized(
            #[inline(always)]
            move || {
                let mut at = 0_usize;
                for (&end, &value) in ends.iter().zip(&values) {
                    let end = (end as usize).min(out.len());
                    // For a short run, always write this many copies of its value. A fixed count avoids mispredicted branches
                    // on the run's length. The next run overwrites any extra copies.
                    let short = if T::BITS == 64 { 8 } else { 16 };
                    if end.wrapping_sub(at) <= short
                        && let Some(run) = out[at..].get_mut(..short)
                    {
                        run.fill(value);
                    } else {
                        for out in &mut out[at..end] {
                            *out = value;
                        }
                    }
                    at = end;
                }
            },
        );
    }

    /// Writes the values of the ascending `rows`, plus `add`, to `out`, by merging the rows with the run ends.
    pub(super) fn merge<T: Lane>(&self, rows: &[u32], add: u64, out: &mut [T]) {
        let &[first, .., last] = rows else { return self.gather(rows, add, out) };
        let runs = self.runs_of(first as usize..last as usize + 1);
        if runs.len() > rows.len() * MAX_MERGED_PER_ROW {
            return self.gather(rows, add, out);
        }
        let ends = self.ends.select::<u32>(&Rows::Range(runs.clone()), 0);
        let mut at = 0;
        let run_of = |&row: &u32| {
            // Find the row's run by counting, eight at a time, the runs that end before the row. Counting avoids an
            // unpredictable branch for each run.
            while let Some(next) = ends[at..].first_chunk::<8>() {
                let passed = next.iter().filter(|&&end| end <= row).count();
                at += passed;
                if passed < next.len() {
                    return (runs.start + at) as u32;
                }
            }
            at += ends[at..].iter().filter(|&&end| end <= row).count();
            (runs.start + at) as u32
        };
        self.values.fill(RowBlock::Ascending(&rows.iter().map(run_of).collect::<Vec<_>>()), add, out);
    }

    pub(super) fn gather<T: Lane>(&self, rows: &[u32], add: u64, out: &mut [T]) {
        for (out, &row) in out.iter_mut().zip(rows) {
            *out = T::truncate(self.values.get(self.run_of(row as usize)).wrapping_add(add));
        }
    }

    /// Restricts the run-end encoded array to the rows in `range`, or only to the rows `selected` within that range. Returns
    /// the indexes of the remaining runs, and their new end positions.
    ///
    /// For example, selecting rows 0, 1 and 4 of `a a b c c` gives the runs 0 and 2, with the ends 2 and 3.
    pub(crate) fn cut(&self, range: Range<usize>, selected: Option<&[u32]>) -> (Rows, Vec<u32>) {
        let runs = self.runs_of(range.clone());
        let Some(selected) = selected else {
            let runs = Rows::Range(runs);
            let mut ends = self.ends.select::<u32>(&runs, (range.start as u64).wrapping_neg());
            if let Some(last) = ends.last_mut() {
                *last = range.len() as u32;
            }
            return (runs, ends);
        };
        let mut kept = Vec::new();
        let mut ends = Vec::new();
        let mut at = 0;
        for (run, end) in runs.clone().zip(self.ends.select::<u32>(&Rows::Range(runs), 0)) {
            let inside = selected[at..].iter().take_while(|&&row| row < end).count();
            if inside > 0 {
                at += inside;
                kept.push(run as u32);
                ends.push(at as u32);
            }
        }
        (Rows::Listed(kept), ends)
    }

    /// Clears the bits in `words` of all rows whose run has no bit set in `found`.
    ///
    /// 1. Find the runs whose bit differs from the next run's bit. Only the ends of these runs are decoded.
    /// 2. Mark these ends in a mask of rows.
    /// 3. Compute the prefix XOR of the marks. A row has the first run's bit, inverted if an odd number of marks lie at or before
    ///    it.
    pub(crate) fn narrow(&self, found: &[u64], words: &mut [u64]) {
        let changed = |at: usize| found[at] ^ (found[at] >> 1 | found.get(at + 1).map_or(0, |next| next << 63));
        let changes: Vec<u64> = (0..found.len()).map(changed).collect();
        let mut marks = vec![0_u64; words.len()];
        for end in self.ends.select::<u32>(&Rows::Listed(bits::positions(&changes, 0)), 0) {
            if let Some(word) = marks.get_mut(end as usize / 64) {
                *word ^= 1 << (end % 64);
            }
        }
        let mut carry = (found[0] & 1).wrapping_neg();
        for (word, mut odd) in words.iter_mut().zip(marks) {
            for shift in [1, 2, 4, 8, 16, 32] {
                odd ^= odd << shift;
            }
            odd ^= carry;
            carry = (odd >> 63).wrapping_neg();
            *word &= odd;
        }
    }
}
