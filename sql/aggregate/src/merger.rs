//! Merges the states of several row groups, so that each group is sent once.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::group_values::GroupValues;
use flightcache_operators::group_values;

use crate::accumulator::Foreign;
use crate::groups::is_worth_grouping;
use crate::plan::Plan;

/// Each merge has a fixed cost, so small batches are joined until they have so many rows, …
const PENDING_ROWS: usize = 8 << 10;
/// … or bytes.
const PENDING_BYTES: usize = 1 << 20;

/// Partial states in, partial states out. After an error it must be dropped.
pub struct Merger {
    plan: Arc<Plan>,
    pending: Vec<RecordBatch>,
    pending_rows: usize,
    pending_bytes: usize,
    merged: Option<Merged>,
    rows_in: usize,
    rows_out: usize,
}

struct Merged {
    /// `None` without keys.
    keys: Option<Box<dyn GroupValues>>,
    /// Each with the number of its state columns.
    accumulators: Vec<(Foreign, usize)>,
    weight_bytes: usize,
}

impl Merger {
    /// A merger without states.
    pub fn new(plan: Arc<Plan>) -> Self {
        Self { plan, pending: Vec::new(), pending_rows: 0, pending_bytes: 0, merged: None, rows_in: 0, rows_out: 0 }
    }

    /// Merges states at once, so that each group has one row.
    pub fn merged(plan: &Arc<Plan>, states: &[RecordBatch]) -> Result<Option<RecordBatch>> {
        let mut merger = Self::new(Arc::clone(plan));
        merger.merged = if states.is_empty() { None } else { Some(Merged::new(plan)?) };
        states.iter().try_for_each(|states| merger.push(states.clone()))?;
        merger.emit()
    }

    /// Merges the states of some groups into the one row of a plan without keys.
    pub fn without_keys(plan: &Plan, mut states: &[ArrayRef], groups: usize) -> Result<RecordBatch> {
        let mut columns = Vec::new();
        for aggregate in &plan.aggregates {
            // Only the accumulator of groups reads a sparse sketch. After a dense one it writes a dense one, which the other
            // reads.
            let is_sketch = aggregate.fun().name() == "approx_distinct";
            let mut merged = Foreign::new(aggregate, is_sketch)?;
            if is_sketch {
                merged.merge(&Foreign::new(aggregate, false)?.state()?, &[0], 1)?;
            }
            let (own, others) = states.split_at(aggregate.state_fields()?.len());
            merged.merge(own, &vec![0; groups], 1)?;
            columns.extend(merged.state()?);
            states = others;
        }
        plan.batch(columns, 1)
    }

    /// Adds states. CPU-bound.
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
            empty => empty.insert(Merged::new(&self.plan)?),
        };
        let mut batches = std::mem::take(&mut self.pending);
        // Joining fails if the codes of a dictionary overflow.
        if batches.len() > 1
            && let Ok(joined) = concat_batches(self.plan.schema(), &batches)
        {
            batches = vec![joined];
        }
        self.pending_rows = 0;
        self.pending_bytes = 0;
        batches.iter().try_for_each(|states| merged.push(states, self.plan.keys.len()))
    }

    fn groups(&self) -> usize {
        self.pending_rows + self.merged.as_ref().map_or(0, Merged::len)
    }

    /// False once many states have shown that their keys hardly repeat.
    pub fn is_worthwhile(&self) -> bool {
        is_worth_grouping(self.rows_in, self.rows_out + self.groups())
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> usize {
        self.pending_bytes + self.merged.as_ref().map_or(0, |merged| merged.weight_bytes)
    }

    /// Takes the states out; `None` if there are none.
    pub fn emit(&mut self) -> Result<Option<RecordBatch>> {
        self.merge_pending()?;
        let rows = self.groups();
        self.rows_out += rows;
        self.pending_rows = 0;
        self.pending_bytes = 0;
        let Some(Merged { keys, accumulators, .. }) = self.merged.take() else { return Ok(self.pending.pop()) };
        let mut columns = keys.map(|mut keys| keys.emit(EmitTo::All)).transpose()?.unwrap_or_default();
        for (mut accumulator, _) in accumulators {
            columns.extend(accumulator.state()?);
        }
        self.plan.batch(columns, rows).map(Some)
    }
}

impl Merged {
    fn new(plan: &Plan) -> Result<Self> {
        let keys = plan.has_keys().then(|| group_values(Arc::clone(&plan.key_schema))).transpose()?;
        let accumulators = plan
            .aggregates
            .iter()
            .map(|aggregate| Ok((Foreign::new(aggregate, plan.has_keys())?, aggregate.state_fields()?.len())));
        Ok(Self { keys, accumulators: accumulators.collect::<Result<_>>()?, weight_bytes: 0 })
    }

    fn len(&self) -> usize {
        self.keys.as_ref().map_or(1, |keys| keys.len())
    }

    fn push(&mut self, states: &RecordBatch, key_columns: usize) -> Result<()> {
        let (keys, mut rest) = states.columns().split_at(key_columns);
        let mut ids = Vec::new();
        if let Some(table) = &mut self.keys {
            table.intern(keys, &mut ids)?;
        }
        let groups = self.len();
        for (accumulator, columns) in &mut self.accumulators {
            let (own, others) = rest.split_at(*columns);
            accumulator.merge(own, &ids, groups)?;
            rest = others;
        }
        let states: usize = self.accumulators.iter().map(|(accumulator, _)| accumulator.weight_bytes()).sum();
        self.weight_bytes = states + self.keys.as_ref().map_or(0, |keys| keys.size());
        Ok(())
    }
}
