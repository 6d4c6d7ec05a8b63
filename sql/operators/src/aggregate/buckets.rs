//! Splits the states of a final aggregate by the hashes of their keys, so that the groups of each bucket fit the processor's caches.
//!
//! 1. Batches are gathered into runs. A counting sort orders the states of a run by their buckets.
//! 2. After the last state, a bucket is a slice of each run. Its groups are merged and emitted before the next bucket is read.

use std::sync::Arc;

use arrow::array::{Array, RecordBatch};
use datafusion::common::Result;
use datafusion::common::hash_utils::{RandomState, create_hashes};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::compact_batches::{coalesced, own};
use crate::gather::interleave;
use crate::task::{Budget, KeptRows, Task, batch_of, evaluate};
use crate::{Batches, Expr};

const BUCKETS: usize = 128;
/// A run ends once it has so many bytes.
const RUN_BYTES: usize = 4 << 20;
/// All states of one partition agree in a part of the hash that `DataFusion` has shuffled them by, so buckets need another hash.
const SEED: u64 = 1;

/// A bucket's states begin at its number in `starts`, in each run.
#[derive(Default)]
pub(super) struct Buckets {
    runs: KeptRows,
    starts: Vec<[usize; BUCKETS + 1]>,
}

/// All states in buckets, or else the same states as a stream if they do not fit memory.
pub(super) async fn split(keys: &[Expr], states: Batches, budget: &Budget, task: &Task) -> Result<Result<Buckets, Batches>> {
    let mut states = states.fuse();
    let mut buckets = Buckets::default();
    while !states.is_done() {
        let mut run = KeptRows::default();
        while run.bytes < RUN_BYTES
            && let Some(batch) = states.try_next().await?
        {
            run.push(batch);
        }
        // The states count twice, which leaves room for their groups.
        if !budget.resize(2 * (buckets.runs.bytes + run.bytes)) {
            return Ok(Err(buckets.runs.followed_by(run.followed_by(states.boxed()))));
        }
        if run.rows > 0 {
            task.timed(|| buckets.add(keys, &run))?;
        }
    }
    Ok(Ok(buckets))
}

impl Buckets {
    fn add(&mut self, keys: &[Expr], run: &KeptRows) -> Result<()> {
        let mut numbers = Vec::with_capacity(run.batches.len());
        let mut starts = [0; BUCKETS + 1];
        for batch in &run.batches {
            let mut hashes = vec![0; batch.num_rows()];
            create_hashes(&evaluate(keys, batch)?, &RandomState::with_seed(SEED), &mut hashes)?;
            let of_batch: Vec<u8> = hashes.into_iter().map(|hash| (hash >> (64 - BUCKETS.ilog2())) as u8).collect();
            for &bucket in &of_batch {
                starts[usize::from(bucket) + 1] += 1;
            }
            numbers.push(of_batch);
        }
        for bucket in 0..BUCKETS {
            starts[bucket + 1] += starts[bucket];
        }
        let mut places = starts;
        let mut order = vec![(0, 0); run.rows];
        for (batch, numbers) in numbers.into_iter().enumerate() {
            for (row, bucket) in numbers.into_iter().enumerate() {
                let place = &mut places[usize::from(bucket)];
                order[*place] = (batch, row);
                *place += 1;
            }
        }
        let schema = run.batches[0].schema();
        let column =
            |at: usize| interleave(&run.batches.iter().map(|batch| &**batch.column(at)).collect::<Vec<&dyn Array>>(), &order);
        let columns = (0..schema.fields().len()).map(column).collect::<Result<Vec<_>>>()?;
        self.runs.push(own(&batch_of(&schema, columns, run.rows)?)?);
        self.starts.push(starts);
        Ok(())
    }

    /// The states of each bucket, in batches of about so many rows. There must be a state.
    pub(super) fn into_streams(self, rows: usize) -> impl Iterator<Item = Batches> {
        let schema = self.runs.batches[0].schema();
        (0..BUCKETS).map(move |bucket| {
            let slice = |(run, starts): (&RecordBatch, &[usize; BUCKETS + 1])| {
                run.slice(starts[bucket], starts[bucket + 1] - starts[bucket])
            };
            let slices: Vec<RecordBatch> = self.runs.batches.iter().zip(&self.starts).map(slice).collect();
            coalesced(stream::iter(slices).map(Ok).boxed(), Arc::clone(&schema), rows)
        })
    }
}
