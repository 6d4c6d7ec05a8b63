//! Sorts records and fetches their rows, with few reads that miss the processor's caches.
//!
//! 1. Each batch becomes a *run*: its records and rows, both ordered by *bucket*. A record's bucket is given by its leading bits.
//! 2. The records of a few buckets are collected from all runs, and sorted.
//! 3. The rows of these records are fetched. Within each run, these rows are adjacent in memory.
//!
//! A large sort spreads each of these steps over its partition's cores. The tasks share only immutable data, and at most one
//! batch for each core is fetched ahead of the reader. Dropping the output aborts the tasks.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::concat;
use datafusion::common::Result;
use flightcache_grouping::arrays::{has_words, interleave, take};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::radix;
use super::records::Records;
use crate::Batches;
use crate::task::{Task, batch_of, on_cores};

const BUCKET_BITS: u32 = 11;
/// Minimum number of rows for which buckets are used. Fewer rows fit in the CPU caches, so the order of access does not matter.
const MIN_BUCKETED_ROWS: usize = 64 << 10;
/// Minimum mean number of adjacent rows for which rows are copied in slices.
const MIN_SLICE_ROWS: usize = 64;
/// Minimum number of rows for each core that a sort uses.
const MIN_CORE_ROWS: usize = MIN_BUCKETED_ROWS / 2;

/// Returns the first `wanted` rows of `batches`, in the order of their records. Each record has `N` words.
pub(super) fn sorted<const N: usize>(batches: Vec<RecordBatch>, mut records: Records, wanted: usize, task: Task) -> Batches {
    let output = async move {
        let schema = batches[0].schema();
        let rows: usize = batches.iter().map(RecordBatch::num_rows).sum();
        let bits = if rows < MIN_BUCKETED_ROWS { 0 } else { BUCKET_BITS };
        if bits > 0 {
            task.count("bucketed");
        }
        let cores = (rows / MIN_CORE_ROWS).clamp(1, task.cores());
        if cores > 1 {
            task.count("parallel_sorts");
        }
        let (runs, columns) = Runs::<N>::of(records.split(batches.len()), batches, bits, cores, &task).await?;
        let shared = Arc::new((schema, records, columns, task.clone()));
        let steps = runs.into_sorted(wanted.min(rows), cores, task).map(move |step| {
            let shared = Arc::clone(&shared);
            async move {
                let (schema, records, columns, task) = &*shared;
                let _timer = task.compute_time.timer();
                let positions: Vec<(usize, usize)> = step?.iter().map(|record| records.position(record)).collect();
                batch_of(schema, fetch(columns, &positions)?, positions.len())
            }
        });
        Result::<Batches>::Ok(on_cores(cores, steps))
    };
    stream::once(output).try_flatten().boxed()
}

struct Runs<const N: usize> {
    /// The records of each run, and the number of them that have been collected.
    records: Vec<(Vec<[u64; N]>, usize)>,
    /// Number of leading bits that give a record's bucket.
    bits: u32,
    /// Number of records in each bucket.
    sizes: Vec<usize>,
    collected_buckets: usize,
}

impl<const N: usize> Runs<N> {
    /// Turns each batch, with its `keys`, into a run. Also returns the runs' arrays for each column.
    async fn of(
        keys: Vec<Records>,
        batches: Vec<RecordBatch>,
        bits: u32,
        cores: usize,
        task: &Task,
    ) -> Result<(Self, Vec<Vec<ArrayRef>>)> {
        let mut runs = Self { records: Vec::new(), bits, sizes: vec![0; 1 << bits], collected_buckets: 0 };
        let mut columns = vec![Vec::new(); batches[0].num_columns()];
        let compute_time = task.compute_time.clone();
        let steps = batches.into_iter().zip(keys).enumerate().map(move |(number, (batch, keys))| {
            let compute_time = compute_time.clone();
            async move {
                let _timer = compute_time.timer();
                let mut sizes = vec![0; 1 << bits];
                let (mut records, order) =
                    by_bucket(&keys.keys::<N>(batch.num_rows())?, |record| bucket(record, bits), &mut sizes);
                keys.add_positions(&mut records, number);
                let ordered = |column: &ArrayRef| order.as_ref().map_or_else(|| Ok(column.clone()), |order| take(column, order));
                Ok((records, sizes, batch.columns().iter().map(ordered).collect::<Result<Vec<_>>>()?))
            }
        });
        let mut made = on_cores(cores, stream::iter(steps));
        while let Some((records, sizes, arrays)) = made.try_next().await? {
            runs.records.push((records, 0));
            runs.sizes.iter_mut().zip(sizes).for_each(|(total, size)| *total += size);
            columns.iter_mut().zip(arrays).for_each(|(column, array)| column.push(array));
        }
        Ok((runs, columns))
    }

    /// Returns the records of the next buckets, which are at least `min_rows` unless the buckets end.
    fn collect(&mut self, min_rows: usize) -> Vec<[u64; N]> {
        // Each call visits all runs, so take enough rows at a time to amortize that cost.
        let mut count = 0;
        while self.collected_buckets < self.sizes.len() && count < min_rows.max(32 * self.records.len()) {
            count += self.sizes[self.collected_buckets];
            self.collected_buckets += 1;
        }
        let mut collected = Vec::with_capacity(count);
        for (run, first) in &mut self.records {
            let rest = &run[*first..];
            let taken = rest.iter().take_while(|record| bucket(record, self.bits) < self.collected_buckets).count();
            collected.extend_from_slice(&rest[..taken]);
            *first += taken;
        }
        collected
    }

    /// Returns the first `left` records in order. Each item has the records of one batch.
    fn into_sorted(mut self, mut left: usize, cores: usize, task: Task) -> stream::BoxStream<'static, Result<Vec<[u64; N]>>> {
        let batch_rows = task.batch_rows();
        let steps = std::iter::from_fn(move || {
            let mut records = (left > 0).then(|| task.timed(|| self.collect(batch_rows)))?;
            let wanted = left.min(records.len());
            left -= wanted;
            let compute_time = task.compute_time.clone();
            Some(async move {
                let _timer = compute_time.timer();
                radix::sort(&mut records, wanted).await;
                let rows = wanted.div_ceil(wanted.div_ceil(batch_rows));
                let of_batch = move |start: usize| Ok(records[start..wanted.min(start + rows)].to_vec());
                Ok(stream::iter((0..wanted).step_by(rows).map(of_batch)))
            })
        });
        on_cores(cores, stream::iter(steps)).try_flatten().boxed()
    }
}

fn bucket<const N: usize>(record: &[u64; N], bits: u32) -> usize {
    (record[0] >> 1 >> (63 - bits)) as usize
}

/// Copies the rows at `positions`. Rows that were nearly in order already are copied in slices.
fn fetch(columns: &[Vec<ArrayRef>], positions: &[(usize, usize)]) -> Result<Vec<ArrayRef>> {
    let max_slices = positions.len() / MIN_SLICE_ROWS;
    let slices: Vec<_> = positions.chunk_by(|&(run, row), &next| next == (run, row + 1)).take(max_slices + 1).collect();
    let column = |arrays: &Vec<ArrayRef>| {
        if slices.len() > max_slices || !has_words(arrays[0].data_type()) {
            return interleave(&arrays.iter().map(AsRef::as_ref).collect::<Vec<_>>(), positions);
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
