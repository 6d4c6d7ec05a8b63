//! Sorts records and fetches their rows, with few reads that miss the processor's caches.
//!
//! 1. Each batch becomes a *run*: its records and rows, both ordered by *bucket*. A record's bucket is given by its leading bits.
//! 2. The records of a few buckets are collected from all runs, and sorted.
//! 3. The rows of these records are fetched. Within each run, these rows are adjacent in memory.

use arrow::array::{Array, ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::concat;
use datafusion::common::Result;
use flightcache_grouping::arrays::{has_words, interleave, take};
use futures::StreamExt as _;

use super::radix;
use super::records::Records;
use crate::Batches;
use crate::task::{Task, batch_of};

const BUCKET_BITS: u32 = 11;
/// Minimum number of rows for which buckets are used. Fewer rows fit in the CPU caches, so the order of access does not matter.
const MIN_BUCKETED_ROWS: usize = 64 << 10;
/// Minimum mean number of adjacent rows for which rows are copied in slices.
const MIN_SLICE_ROWS: usize = 64;

/// Returns the first `wanted` rows of `batches`, in the order of their records. Each record has `N` words.
pub(super) fn sorted<const N: usize>(batches: Vec<RecordBatch>, mut records: Records, wanted: usize, task: Task) -> Batches {
    let output = async_stream::try_stream! {
        let schema = batches[0].schema();
        let rows: usize = batches.iter().map(RecordBatch::num_rows).sum();
        let bits = if rows < MIN_BUCKETED_ROWS { 0 } else { BUCKET_BITS };
        if bits > 0 {
            task.count("bucketed");
        }
        let bucket = move |record: &[u64; N]| (record[0] >> 1 >> (63 - bits)) as usize;
        let mut sizes = vec![0; 1 << bits];
        let mut runs = Vec::new();
        let mut columns: Vec<Vec<ArrayRef>> = vec![Vec::new(); schema.fields().len()];
        for (number, batch) in batches.into_iter().enumerate() {
            let timer = task.compute_time.timer();
            let (mut run, order) = by_bucket(&records.next_keys::<N>(batch.num_rows())?, bucket, &mut sizes);
            records.add_positions(&mut run, number);
            for (arrays, column) in columns.iter_mut().zip(batch.columns()) {
                arrays.push(order.as_ref().map_or_else(|| Ok(column.clone()), |order| take(column, order))?);
            }
            runs.push(run);
            drop((batch, timer));
            tokio::task::coop::consume_budget().await;
        }
        let columns: Vec<Vec<&dyn Array>> = columns.iter().map(|arrays| arrays.iter().map(AsRef::as_ref).collect()).collect();
        let mut rests: Vec<&[[u64; N]]> = runs.iter().map(Vec::as_slice).collect();
        let mut left = wanted.min(rows);
        let mut end = 0;
        let mut collected = Vec::new();
        while left > 0 {
            let timer = task.compute_time.timer();
            // Each iteration visits all input batches, so take enough rows at a time to amortize that cost.
            let mut count = 0;
            while end < sizes.len() && count < task.batch_rows().max(32 * rests.len()) {
                count += sizes[end];
                end += 1;
            }
            collected.clear();
            collected.reserve(count);
            for rest in &mut rests {
                let taken = rest.iter().take_while(|record| bucket(record) < end).count();
                collected.extend_from_slice(&rest[..taken]);
                *rest = &rest[taken..];
            }
            radix::sort(&mut collected, left).await;
            collected.truncate(left);
            left -= collected.len();
            drop(timer);
            for step in collected.chunks(collected.len().div_ceil(collected.len().div_ceil(task.batch_rows()))) {
                let timer = task.compute_time.timer();
                let positions: Vec<(usize, usize)> = step.iter().map(|record| records.position(record)).collect();
                let columns = fetch(&columns, &positions)?;
                drop(timer);
                yield batch_of(&schema, columns, step.len())?;
                tokio::task::coop::consume_budget().await;
            }
        }
    };
    output.boxed()
}

/// Copies the rows at `positions`. Rows that were nearly in order already are copied in slices.
fn fetch(columns: &[Vec<&dyn Array>], positions: &[(usize, usize)]) -> Result<Vec<ArrayRef>> {
    let max_slices = positions.len() / MIN_SLICE_ROWS;
    let slices: Vec<_> = positions.chunk_by(|&(run, row), &next| next == (run, row + 1)).take(max_slices + 1).collect();
    let column = |arrays: &Vec<&dyn Array>| {
        if slices.len() > max_slices || !has_words(arrays[0].data_type()) {
            return interleave(arrays, positions);
        }
        let parts: Vec<ArrayRef> = slices.iter().map(|rows| arrays[rows[0].0].slice(rows[0].1, rows.len())).collect();
        Ok(concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>())?)
    };
    columns.iter().map(column).collect()
}

/// Returns the records ordered by bucket, and the original index of each record (`None` if the order is unchanged). Also adds the
/// number of records in each bucket to `sizes`.
fn by_bucket<const N: usize>(
    records: &[[u64; N]],
    bucket: impl Fn(&[u64; N]) -> usize,
    sizes: &mut [usize],
) -> (Vec<[u64; N]>, Option<UInt32Array>) {
    let mut next = vec![0_u32; sizes.len()];
    for record in records {
        next[bucket(record)] += 1;
    }
    let mut start = 0;
    for (count, size) in next.iter_mut().zip(sizes) {
        *size += *count as usize;
        start += std::mem::replace(count, start);
    }
    if records.is_sorted_by_key(&bucket) {
        return (records.to_vec(), None);
    }
    let mut order = vec![0; records.len()];
    for (row, record) in records.iter().enumerate() {
        let next = &mut next[bucket(record)];
        order[*next as usize] = row as u32;
        *next += 1;
    }
    (order.iter().map(|&row| records[row as usize]).collect(), Some(order.into()))
}
