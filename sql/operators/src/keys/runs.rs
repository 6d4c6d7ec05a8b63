//! Finds runs of adjacent rows with equal keys. Files are often written in the order of a key, without declaring that order.

use arrow::array::ArrayRef;
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp::distinct;
use datafusion::common::Result;

use crate::gather::take;
use crate::task::slices;

/// Number of rows at the start of a batch that decide whether the whole batch is searched for runs.
const SAMPLE_ROWS: usize = 64;
/// Minimum number of rows in a batch that is searched for runs.
const MIN_ROWS: usize = 1 << 10;
/// Minimum mean length of the runs of equal keys in a sample for the whole batch to be searched for runs.
const MIN_RUN_ROWS: usize = 8;

/// Returns, for each row except the first, whether any key differs from that of the previous row.
pub(crate) fn changes(keys: &[ArrayRef], rows: usize) -> Result<BooleanBuffer> {
    keys.iter().try_fold(BooleanBuffer::new_unset(rows - 1), |changes, key| {
        Ok(&changes | distinct(&key.slice(0, rows - 1), &key.slice(1, rows - 1))?.values())
    })
}

/// Assigns an id to each row of `keys` by calling `number`. If adjacent rows form long runs of equal keys, only the first row of
/// each run is passed to `number`.
pub(super) fn by_runs(keys: &[ArrayRef], number: impl FnOnce(&[ArrayRef]) -> Result<Vec<u32>>) -> Result<Vec<u32>> {
    let rows = keys[0].len();
    if rows < MIN_ROWS || changes(&slices(keys, &(0..SAMPLE_ROWS)), SAMPLE_ROWS)?.count_set_bits() > SAMPLE_ROWS / MIN_RUN_ROWS {
        return number(keys);
    }
    let starts: Vec<u32> = std::iter::once(0).chain(changes(keys, rows)?.set_indices_u32().map(|before| before + 1)).collect();
    let first_rows = starts.clone().into();
    let of_runs = number(&keys.iter().map(|key| take(key, &first_rows)).collect::<Result<Vec<_>>>()?)?;
    let mut numbers = Vec::with_capacity(rows);
    for (number, end) in of_runs.into_iter().zip(starts[1..].iter().map(|&end| end as usize).chain([rows])) {
        numbers.resize(end, number);
    }
    Ok(numbers)
}
