//! Finds runs of adjacent rows with equal keys. Files are often written in the order of a key, without declaring that order.

use std::ops::Range;

use arrow::array::ArrayRef;
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp::distinct;
use datafusion::common::Result;

use crate::arrays::mask_of;

/// Number of rows at the start of a batch that decide whether the whole batch is searched for runs.
const SAMPLE_ROWS: usize = 128;
/// Minimum mean length of the runs at which each run is handled as a whole.
const MIN_RUN_ROWS: usize = 10;
/// Number of additional short runs that are tolerated, because a batch may begin and end in the middle of a run.
const SHORT_RUNS: usize = 4;

/// Returns, for each of the first `rows` rows except the first, whether any key differs from that of the previous row.
pub fn changes(keys: &[ArrayRef], rows: usize) -> Result<BooleanBuffer> {
    keys.iter().try_fold(BooleanBuffer::new_unset(rows - 1), |changes, key| {
        Ok(&changes | distinct(&key.slice(0, rows - 1), &key.slice(1, rows - 1))?.values())
    })
}

/// Runs of rows with equal keys, stored as the index of each run's first row, followed by the total number of rows.
pub struct Runs(Vec<u32>);

impl Runs {
    pub fn new(changes: &BooleanBuffer) -> Self {
        let starts = changes.set_indices_u32().map(|before| before + 1);
        Self(std::iter::once(0).chain(starts).chain([changes.len() as u32 + 1]).collect())
    }

    /// Returns the runs of `rows` rows, unless they are short. `changes` computes the [`changes`] of a number of leading rows.
    pub(super) fn long(rows: usize, changes: impl Fn(usize) -> Option<BooleanBuffer>) -> Option<Self> {
        let few = |rows: usize| changes(rows).filter(|changes| changes.count_set_bits() <= SHORT_RUNS + rows / MIN_RUN_ROWS);
        few(rows.min(SAMPLE_ROWS)).and_then(|_| few(rows)).as_ref().map(Self::new)
    }

    /// Returns the runs of equal values, unless they are short. `values` must not be empty.
    pub fn of_values<T: Copy + Eq>(values: &[T]) -> Option<Self> {
        Self::long(values.len(), |rows| Some(mask_of(&values[..rows - 1], &values[1..rows], |a, b| a != b)))
    }

    /// Returns the first row of each run.
    pub fn starts(&self) -> &[u32] {
        &self.0[..self.0.len() - 1]
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Range<u32>> {
        self.0.windows(2).map(|bounds| bounds[0]..bounds[1])
    }

    /// Repeats a value of each run for each of its rows.
    pub(crate) fn spread<T: Copy>(&self, of_runs: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut values = Vec::with_capacity(self.0[self.0.len() - 1] as usize);
        self.iter().zip(of_runs).for_each(|(run, value)| values.resize(run.end as usize, value));
        values
    }

    /// Returns a value for each row, by calling `value` with the row's index and the range of its run.
    #[inline]
    pub fn map_rows<T>(&self, mut value: impl FnMut(u32, &Range<u32>) -> T) -> Vec<T> {
        let mut values = Vec::with_capacity(self.0[self.0.len() - 1] as usize);
        for run in self.iter() {
            values.extend(run.clone().map(|row| value(row, &run)));
        }
        values
    }
}
