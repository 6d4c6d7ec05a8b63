//! Merges the partial aggregation results of several Parquet row groups, so that each group key is sent only once.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use datafusion::common::Result;
use flightcache_grouping::Groups;
use flightcache_grouping::keys::GroupKeys;
use flightcache_grouping::states::States;

use crate::groups::is_worth_grouping;
use crate::plan::Plan;

/// Number of buffered rows that triggers a merge. Each merge has a fixed cost, so small batches are buffered and concatenated.
const PENDING_ROWS: usize = 8 << 10;
/// Number of buffered bytes that triggers a merge.
const PENDING_BYTES: usize = 1 << 20;

/// Merges partial states that have equal keys into fewer partial states. After an error, the merger must be dropped.
pub struct Merger {
    plan: Arc<Plan>,
    pending: Vec<RecordBatch>,
    pending_rows: usize,
    pending_bytes: usize,
    merged: Option<Groups>,
    merged_bytes: usize,
    rows_in: usize,
    rows_out: usize,
}

impl Merger {
    /// Creates an empty merger.
    pub fn new(plan: Arc<Plan>) -> Self {
        Self {
            plan,
            pending: Vec::new(),
            pending_rows: 0,
            pending_bytes: 0,
            merged: None,
            merged_bytes: 0,
            rows_in: 0,
            rows_out: 0,
        }
    }

    /// Merges all `states` into one batch that has one row per group. Returns `None` if `states` is empty.
    pub fn merged(plan: &Arc<Plan>, states: &[RecordBatch]) -> Result<Option<RecordBatch>> {
        let mut merger = Self::new(Arc::clone(plan));
        merger.merged = if states.is_empty() { None } else { Some(no_groups(plan)?) };
        states.iter().try_for_each(|states| merger.push(states.clone()))?;
        merger.emit()
    }

    /// Merges `groups` rows of partial aggregation results into one row, for an aggregate without `GROUP BY`.
    pub fn without_keys(plan: &Plan, mut states: &[ArrayRef], groups: usize) -> Result<RecordBatch> {
        let mut columns = Vec::new();
        for aggregate in &plan.aggregates {
            // `approx_distinct` stores either a sparse or a dense sketch, and the final aggregate without keys can read only
            // dense ones. So merge with the grouped accumulator, which reads both. Starting it from an empty dense sketch
            // forces a dense output.
            let is_sketch = aggregate.fun().name() == "approx_distinct";
            let mut merged = States::new(aggregate, is_sketch)?;
            if is_sketch {
                merged.merge(&States::new(aggregate, false)?.take()?, &[0], 1)?;
            }
            let (own, others) = states.split_at(aggregate.state_fields()?.len());
            merged.merge(own, &vec![0; groups], 1)?;
            columns.extend(merged.take()?);
            states = others;
        }
        plan.batch(columns, 1)
    }

    /// Adds a batch of partial aggregation results to be merged. This call is CPU-bound.
    pub fn push(&mut self, states: RecordBatch) -> Result<()> {
        if states.num_rows() == 0 {
            return Ok(());
        }
        self.rows_in += states.num_rows();
        self.pending_rows += states.num_rows();
        self.pending_bytes += states.get_array_memory_size();
        self.pending.push(states);
        if self.pending_rows >= PENDING_ROWS || self.pending_bytes >= PENDING_BYTES { self.merge_pending() } else { Ok(()) }
    }

    fn merge_pending(&mut self) -> Result<()> {
        // A single batch needs no merging.
        if self.merged.is_none() && self.pending.len() <= 1 {
            return Ok(());
        }
        let merged = match &mut self.merged {
            Some(merged) => merged,
            empty => empty.insert(no_groups(&self.plan)?),
        };
        let mut batches = std::mem::take(&mut self.pending);
        // Concatenation fails if the keys of a dictionary overflow. The batches are then merged one by one.
        if batches.len() > 1
            && let Ok(joined) = concat_batches(self.plan.schema(), &batches)
        {
            batches = vec![joined];
        }
        self.pending_rows = 0;
        self.pending_bytes = 0;
        batches.iter().try_for_each(|states| merged.merge(states.columns()))?;
        self.merged_bytes = merged.bytes();
        Ok(())
    }

    /// Returns an upper bound on the number of groups.
    pub fn groups(&self) -> usize {
        self.pending_rows + self.merged.as_ref().map_or(0, |merged| merged.keys.count())
    }

    /// Returns whether merging partial results is still worthwhile. It is not once many rows have been seen, and few of them
    /// shared a group key.
    pub fn is_worthwhile(&self) -> bool {
        is_worth_grouping(self.rows_in, self.rows_out + self.groups())
    }

    /// Returns the memory used by the buffered and the merged partial aggregation results, in bytes.
    pub fn weight_bytes(&self) -> usize {
        self.pending_bytes + self.merged_bytes
    }

    /// Removes and returns the merged partial aggregation results, or returns `None` if there are none.
    pub fn emit(&mut self) -> Result<Option<RecordBatch>> {
        self.merge_pending()?;
        let rows = self.groups();
        self.rows_out += rows;
        self.pending_rows = 0;
        self.pending_bytes = 0;
        self.merged_bytes = 0;
        let Some(merged) = self.merged.take() else { return Ok(self.pending.pop()) };
        if rows == 0 {
            return Ok(Some(RecordBatch::new_empty(Arc::clone(self.plan.schema()))));
        }
        self.plan.batch(merged.into_states()?, rows).map(Some)
    }
}

fn no_groups(plan: &Plan) -> Result<Groups> {
    Groups::new(GroupKeys::new(Arc::clone(&plan.key_schema)), &plan.aggregates)
}
