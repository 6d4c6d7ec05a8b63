//! Partial and final aggregates with group keys, on the [`Groups`] of the core.
//!
//! A partial aggregate keeps its table small: it emits its states when it has many groups or runs out of memory. If the emitted
//! groups averaged fewer than two rows each, the aggregate stops grouping, and converts each further row to a state. With
//! grouping sets, the aggregate groups by all keys, and emits each state once per set.
//!
//! A partial aggregate may also read states in place of rows, so that fewer of them cross a network ([`merging_states`]).
//!
//! A final aggregate that runs out of memory hands its states over to `DataFusion`'s operator, which is possible because the
//! states have the schema of the input. A final aggregate with a dense integer key needs no hash table (`dense.rs`).

mod dense;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::logical_expr::GroupsAccumulator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::aggregates::{
    AggregateExec, AggregateMode, PhysicalGroupBy, aggregate_expressions, evaluate_group_by,
};
use datafusion::physical_plan::{ExecutionPlan as _, InputOrderMode};
use flightcache_grouping::arrays::slices;
use flightcache_grouping::keys::{GroupKeys, KeyTable};
use flightcache_grouping::states::{States, groups_accumulator, own_accumulator};
use flightcache_grouping::{Groups, Inputs};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::shortcuts::with_shortcuts;
use crate::substitute::Algorithm;
use crate::task::{Task, batch_of, batches_of, evaluate};
use crate::{Batches, Expr, MAX_ROWS, Plan};

/// Maximum number of groups that a partial aggregate holds before it emits them. This high limit applies only if keys are
/// looked up without hashing, and old groups keep receiving new rows.
const MAX_PARTIAL_GROUPS: usize = 4 << 20;
/// A batch counts as revisiting older groups if at least one in this many rows belongs to such a group.
const MAX_ROWS_PER_REVISIT: usize = 32;
/// Number of rows sampled from each batch to estimate how many of its rows belong to older groups.
const REVISIT_SAMPLE_ROWS: usize = 2 << 10;

#[derive(Debug)]
pub(crate) struct Aggregate {
    pub(crate) is_partial: bool,
    reads_rows: bool,
    keys: Vec<Expr>,
    key_types: Vec<DataType>,
    functions: Vec<Arc<AggregateFunctionExpr>>,
    /// The arguments and the filter of each function of a partial aggregate.
    inputs: Vec<(Vec<Expr>, Option<Expr>)>,
    /// Schema of the partial states: the keys, then the state columns.
    states: SchemaRef,
    /// The grouping sets, if any, as expressions over the `states` schema.
    sets: Option<PhysicalGroupBy>,
}

impl Aggregate {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let plan = plan.downcast_ref::<AggregateExec>()?;
        let is_partial = match plan.mode() {
            AggregateMode::Partial | AggregateMode::PartialReduce => true,
            AggregateMode::Final | AggregateMode::FinalPartitioned => false,
            _ => return None,
        };
        let reads_rows = *plan.mode() == AggregateMode::Partial;
        let input = plan.input().schema();
        let grouping = plan.group_expr();
        let faster = |expr: &Expr| with_shortcuts(expr, &input);
        let keys: Vec<Expr> = grouping.expr().iter().map(|(key, _)| faster(key)).collect();
        let key_types = keys.iter().map(|key| key.data_type(&input).ok()).collect::<Option<Vec<_>>>()?;
        let qualifies = KeyTable::supports(&key_types)
            && (reads_rows || grouping.is_single())
            && *plan.input_order_mode() == InputOrderMode::Linear
            && plan.properties().output_ordering().is_none()
            && plan.limit_options().is_none()
            && plan.aggr_expr().iter().all(|function| function.order_bys().is_empty() || own_accumulator(function).is_some());
        let inputs = aggregate_expressions(plan.aggr_expr(), plan.mode(), keys.len()).ok().filter(|_| qualifies)?;
        let inputs = inputs.iter().zip(plan.filter_expr()).filter(|_| reads_rows);
        let inputs =
            inputs.map(|(arguments, filter)| (arguments.iter().map(faster).collect(), filter.as_ref().map(faster))).collect();
        let mut states = if is_partial { plan.schema() } else { Arc::clone(&input) };
        let sets = (!grouping.is_single()).then(|| {
            let key_fields = key_types.iter().map(|key| Arc::new(Field::new("", key.clone(), true)));
            states = Arc::new(Schema::new(
                key_fields.chain(states.fields()[grouping.num_group_exprs()..].to_vec()).collect::<Vec<_>>(),
            ));
            let columns = (0..keys.len()).map(|at| (Arc::new(Column::new("", at)) as Expr, String::new())).collect();
            PhysicalGroupBy::new(columns, grouping.null_expr().to_vec(), grouping.groups().to_vec(), true)
        });
        Some(Self { is_partial, reads_rows, keys, key_types, functions: plan.aggr_expr().to_vec(), inputs, states, sets })
    }

    fn inputs(&self, function: usize, batch: &RecordBatch) -> Result<Inputs> {
        let (arguments, filter) = &self.inputs[function];
        Ok((evaluate(arguments, batch)?, evaluate(filter, batch)?.pop()))
    }

    /// Converts each row of `batch` to a partial aggregation result of its own, without combining rows that have equal keys.
    fn ungrouped(&self, accumulators: &[Box<dyn GroupsAccumulator>], batch: &RecordBatch) -> Result<RecordBatch> {
        if !self.reads_rows {
            return batch_of(&self.states, batch.columns().to_vec(), batch.num_rows());
        }
        let mut columns = evaluate(&self.keys, batch)?;
        for (at, accumulator) in accumulators.iter().enumerate() {
            let (arguments, filter) = self.inputs(at, batch)?;
            columns.extend(accumulator.convert_to_state(&arguments, filter.as_ref().map(AsArray::as_boolean))?);
        }
        batch_of(&self.states, columns, batch.num_rows())
    }

    /// Streams one row per group, with the keys first. The other columns hold final aggregate values if `as_results` is true,
    /// and partial results otherwise.
    fn emit(&self, groups: Groups, as_results: bool, task: &Task) -> Result<Batches> {
        let (keys, values) = task.timed(|| groups.finish(if as_results { States::results } else { States::take }))?;
        let schema = if as_results { task.original.schema() } else { Arc::clone(&self.states) };
        let count = keys.count();
        let columns = move |rows: Range<usize>| Ok([keys.columns(rows.clone())?, slices(&values, &rows)].concat());
        Ok(batches_of(schema, count, task.batch_rows(), columns))
    }

    /// Returns the output of a partial aggregate for `states`: one batch per grouping set, or `states` itself if there are no
    /// sets.
    fn for_each_set(&self, states: RecordBatch, schema: &SchemaRef) -> Result<Vec<RecordBatch>> {
        let Some(sets) = &self.sets else { return Ok(vec![states]) };
        let with_states =
            |keys: Vec<ArrayRef>| batch_of(schema, [&keys, &states.columns()[self.keys.len()..]].concat(), states.num_rows());
        evaluate_group_by(sets, &states)?.into_iter().map(with_states).collect()
    }

    fn partial(self: Arc<Self>, task: Task, input: Batches) -> Batches {
        let mut input = input.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).fuse();
        let batches = async_stream::try_stream! {
            let schema = task.original.schema();
            let max_groups = task.context.session_config().options().execution.skip_partial_aggregation_probe_rows_threshold;
            let budget = task.budget();
            let mut has_rows = false;
            let mut is_worthwhile = true;
            while is_worthwhile && !input.is_done() {
                let mut groups = Groups::new(GroupKeys::of_types(&self.key_types), &self.functions)?;
                let mut rows = 0;
                while let Some(batch) = input.try_next().await? {
                    has_rows = true;
                    rows += batch.num_rows();
                    let ids = task.timed(|| self.add(&mut groups, &batch))?;
                    if is_full(&groups.keys, &ids, max_groups) || !budget.resize(groups.bytes()) {
                        break;
                    }
                }
                if groups.keys.is_direct() {
                    task.count("direct_keys");
                }
                is_worthwhile = rows >= 2 * groups.keys.count();
                let mut states = self.emit(groups, false, &task)?;
                while let Some(states) = states.try_next().await? {
                    for batch in self.for_each_set(states, &schema)? {
                        yield batch;
                    }
                }
            }
            drop(budget);
            let accumulators = self.functions.iter().map(groups_accumulator).collect::<Result<Vec<_>>>()?;
            while let Some(batch) = input.try_next().await? {
                for batch in task.timed(|| self.for_each_set(self.ungrouped(&accumulators, &batch)?, &schema))? {
                    yield batch;
                }
            }
            // The empty grouping set produces a row even if the input has no rows.
            if !has_rows && self.sets.is_some() {
                let mut totals = task.hand_over(stream::empty().boxed())?;
                while let Some(batch) = totals.try_next().await? {
                    yield batch;
                }
            }
        };
        batches.boxed()
    }

    async fn merged(self: Arc<Self>, task: Task, input: Batches) -> Result<Batches> {
        let budget = task.budget();
        let (mut input, ranked) = dense::ranked(input, &self.key_types, &budget).await?;
        let is_reserved = ranked.as_ref().inspect(|_| task.count("dense_merges")).is_some();
        let mut groups = Groups::new(ranked.unwrap_or_else(|| GroupKeys::of_types(&self.key_types)), &self.functions)?;
        while let Some(batch) = input.try_next().await? {
            task.timed(|| self.merge(&mut groups, &batch))?;
            if !is_reserved && (groups.keys.count() > MAX_ROWS || !budget.resize(groups.bytes())) {
                drop(budget);
                return task.hand_over(self.emit(groups, false, &task)?.chain(input).boxed());
            }
        }
        Ok(self.emit(groups, true, &task)?.inspect(move |_| _ = &budget).boxed())
    }

    /// Merges the states of a few groups after a hand-over, and fails if they do not fit in the pool's free memory.
    pub(crate) async fn merged_in_memory(&self, task: &Task, mut input: Batches) -> Result<Batches> {
        let reservation = MemoryConsumer::new(format!("AggregateExec[{}]", task.partition)).register(task.context.memory_pool());
        let mut groups = Groups::new(GroupKeys::of_types(&self.key_types), &self.functions)?;
        while let Some(batch) = input.try_next().await? {
            task.timed(|| self.merge(&mut groups, &batch))?;
            reservation.try_resize(groups.bytes())?;
        }
        self.emit(groups, true, task)
    }

    /// Adds a batch to a partial aggregate. Returns the group of each row, or nothing for a batch of states.
    fn add(&self, groups: &mut Groups, batch: &RecordBatch) -> Result<Vec<usize>> {
        if self.reads_rows {
            groups.update(&evaluate(&self.keys, batch)?, |at| self.inputs(at, batch))
        } else {
            self.merge(groups, batch).map(|()| Vec::new())
        }
    }

    fn merge(&self, groups: &mut Groups, states: &RecordBatch) -> Result<()> {
        groups.merge(&[&evaluate(&self.keys, states)?, &states.columns()[self.keys.len()..]].concat())
    }
}

/// Returns an operator that merges the `states` of equal groups before they reach the final aggregate `last`. Returns `None` if
/// this crate has no algorithm for it.
pub fn merging_states(last: &AggregateExec, states: &Plan) -> Option<Plan> {
    let (keys, functions, filters) = (last.group_expr().clone(), last.aggr_expr().to_vec(), last.filter_expr().to_vec());
    let merging =
        AggregateExec::try_new(AggregateMode::PartialReduce, keys, functions, filters, Arc::clone(states), last.input_schema());
    let merging: Plan = Arc::new(merging.ok()?);
    (merging.schema().fields().contains(states.schema().fields()) && Aggregate::of(&merging).is_some()).then_some(merging)
}

/// Returns whether a partial aggregate should emit its groups now. `ids` has the groups of the last batch.
///
/// A hash table is limited to `max_groups`, because a larger one would miss the CPU caches and save the final aggregate no time.
/// A direct index may grow larger, as long as many rows belong to the older half of its groups.
fn is_full(keys: &GroupKeys, ids: &[usize], max_groups: usize) -> bool {
    let sample = &ids[..ids.len().min(REVISIT_SAMPLE_ROWS)];
    let older = keys.count() / 2;
    let is_revisited = sample.iter().filter(|&&id| id < older).count() * MAX_ROWS_PER_REVISIT >= sample.len();
    keys.count() > if is_revisited && keys.is_direct() { MAX_PARTIAL_GROUPS } else { max_groups }
}

impl Algorithm for Aggregate {
    fn name(&self) -> &'static str {
        "batched_hash"
    }

    fn expressions(&self) -> Vec<&Expr> {
        self.inputs.iter().flat_map(|(arguments, filter)| arguments.iter().chain(filter)).chain(&self.keys).collect()
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let input = task.input()?;
        Ok(if self.is_partial { self.partial(task, input) } else { stream::once(self.merged(task, input)).try_flatten().boxed() })
    }
}

#[cfg(test)]
mod tests;
