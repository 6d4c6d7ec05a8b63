//! The aggregator, which groups rows and keeps a partial aggregation result for each group.

use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::Result;
use flightcache_grouping::Targets;

use crate::accumulator::Accumulator;
use crate::cursor::Cursor;
use crate::expression::{Caches, Step};
use crate::groups::GroupFinder;
use crate::path::Paths;
use crate::plan::Plan;

/// Aggregates the rows of one or more row groups. After an error, the aggregator must be dropped.
pub struct Aggregator {
    plan: Arc<Plan>,
    groups: GroupFinder,
    /// The accumulators, which are created when the first rows arrive and dropped when their states are emitted.
    accumulators: Vec<Accumulator>,
    caches: Caches,
    paths: Paths,
}

impl Aggregator {
    /// Creates an aggregator that has seen no rows.
    pub fn new(plan: Arc<Plan>) -> Self {
        Self {
            groups: GroupFinder::new(plan.keys.clone(), Arc::clone(&plan.key_schema)),
            accumulators: Vec::new(),
            caches: Caches::new(&plan.graph),
            paths: Paths::default(),
            plan,
        }
    }

    /// Aggregates the next rows of a cursor, if it has any. CPU-bound, for about 0.1 ms on encoded chunks.
    pub fn step(&mut self, cursor: &mut Cursor) -> Result<()> {
        if cursor.rows_left() == 0 {
            return Ok(());
        }
        self.create_accumulators()?;
        let (rows, columns) = cursor.next()?;
        let mut step = Step::new(&self.plan.graph, rows, columns, &mut self.caches, &mut self.paths);
        let ids = self.groups.assign(&mut step)?;
        let mut targets = Targets::new(ids, self.groups.len(), rows);
        for (accumulator, plan) in self.accumulators.iter_mut().zip(&self.plan.accumulators) {
            accumulator.update(plan, &mut step, &mut targets)?;
        }
        Ok(())
    }

    fn create_accumulators(&mut self) -> Result<()> {
        if self.accumulators.is_empty() {
            self.accumulators = self.plan.accumulators.iter().map(Accumulator::new).collect::<Result<_>>()?;
        }
        Ok(())
    }

    /// Returns the number of groups, which is the number of rows that [`Aggregator::emit`] would return now.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns whether later rows are unlikely to belong to the existing groups, because the key ascends or because keys rarely
    /// repeat.
    pub fn are_groups_complete(&self) -> bool {
        self.groups.are_complete()
    }

    /// Returns the memory used by the group keys and their partial aggregation results, in bytes.
    pub fn weight_bytes(&self) -> usize {
        self.groups.weight_bytes() + self.accumulators.iter().map(Accumulator::weight_bytes).sum::<usize>()
    }

    /// Drops the cached dictionaries of the last row group, which may keep its chunks in memory.
    pub fn release_chunks(&mut self) {
        self.caches = Caches::new(&self.plan.graph);
        self.groups.release_dictionaries();
        self.accumulators.iter_mut().for_each(Accumulator::release_dictionaries);
    }

    /// Removes and returns the partial aggregation results of all groups. Without group keys, the batch always has exactly one
    /// row.
    pub fn emit(&mut self) -> Result<RecordBatch> {
        let rows = self.groups.len();
        if rows == 0 {
            return Ok(RecordBatch::new_empty(Arc::clone(self.plan.schema())));
        }
        self.create_accumulators()?;
        let mut columns = self.groups.emit()?;
        let mut states = Vec::new();
        for (at, accumulator) in self.accumulators.drain(..).enumerate() {
            let outputs = self.plan.outputs.iter().filter(|(own, _)| *own == at).map(|(_, output)| output);
            states.push(accumulator.states(outputs, rows)?.into_iter());
        }
        columns.extend(self.plan.outputs.iter().filter_map(|(at, _)| states[*at].next()).flatten());
        self.plan.batch(columns, rows)
    }

    /// Returns the algorithms used so far.
    pub fn paths(&self) -> Paths {
        self.paths
    }
}
