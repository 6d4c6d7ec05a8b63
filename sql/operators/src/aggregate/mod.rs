//! Partial and final aggregates with group keys, using this crate's hash table and the accumulators of `accumulators.rs`.
//!
//! A partial aggregate keeps its table small: it emits its states when it has many groups or runs out of memory. If the emitted
//! groups averaged fewer than two rows each, the aggregate stops grouping, and converts each further row to a state. With
//! grouping sets, the aggregate groups by all keys, and emits each state once per set.
//!
//! A final aggregate that runs out of memory hands its states over to `DataFusion`'s operator, which is possible because the
//! states have the schema of the input. A final aggregate with a dense integer key needs no hash table (`dense.rs`).

mod accumulators;
mod all_values;
mod buffered;
mod dense;
mod distinct;
mod first_values;
mod lists;
mod moments;
mod quantiles;
mod ranks;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::Result;
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::aggregates::{
    AggregateExec, AggregateMode, PhysicalGroupBy, aggregate_expressions, evaluate_group_by,
};
use datafusion::physical_plan::{ExecutionPlan as _, InputOrderMode};
use futures::{StreamExt as _, TryStreamExt as _, stream};

pub use self::accumulators::groups_accumulator;
use self::accumulators::own_accumulator;
pub(crate) use self::moments::Moments;
pub use self::moments::moments_accumulator;
pub use self::quantiles::Quantile;
use self::ranks::RankedGroups;
use crate::keys::KeyTable;
use crate::shortcuts::with_shortcuts;
use crate::substitute::Algorithm;
use crate::task::{Task, batch_of, batches_of, evaluate, slices};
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
    is_partial: bool,
    keys: Vec<Expr>,
    key_types: Vec<DataType>,
    functions: Vec<Function>,
    /// Schema of the partial states: the keys, then the state columns.
    states: SchemaRef,
    /// The grouping sets, if any, as expressions over the `states` schema.
    sets: Option<PhysicalGroupBy>,
}

#[derive(Debug)]
struct Function {
    planned: Arc<AggregateFunctionExpr>,
    /// The function's arguments in a partial aggregate, or its state columns in a final aggregate.
    inputs: Vec<Expr>,
    filter: Option<Expr>,
}

struct Groups {
    table: KeyTable,
    accumulators: Vec<Box<dyn GroupsAccumulator>>,
    /// Number of input rows added so far.
    rows: usize,
    /// Whether many rows of the last batch belonged to the older half of the groups.
    is_revisited: bool,
}

impl Aggregate {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let plan = plan.downcast_ref::<AggregateExec>()?;
        let is_partial = match plan.mode() {
            AggregateMode::Partial => true,
            AggregateMode::Final | AggregateMode::FinalPartitioned => false,
            _ => return None,
        };
        let input = plan.input().schema();
        let grouping = plan.group_expr();
        let faster = |expr: &Expr| with_shortcuts(expr, &input);
        let keys: Vec<Expr> = grouping.expr().iter().map(|(key, _)| faster(key)).collect();
        let key_types = keys.iter().map(|key| key.data_type(&input).ok()).collect::<Option<Vec<_>>>()?;
        let qualifies = KeyTable::supports(&key_types)
            && (is_partial || grouping.is_single())
            && *plan.input_order_mode() == InputOrderMode::Linear
            && plan.properties().output_ordering().is_none()
            && plan.limit_options().is_none()
            && plan.aggr_expr().iter().all(|function| function.order_bys().is_empty() || own_accumulator(function).is_some());
        let inputs = aggregate_expressions(plan.aggr_expr(), plan.mode(), keys.len()).ok().filter(|_| qualifies)?;
        let function = |(at, inputs): (usize, Vec<Expr>)| Function {
            planned: Arc::clone(&plan.aggr_expr()[at]),
            inputs: inputs.iter().map(faster).collect(),
            filter: plan.filter_expr()[at].as_ref().filter(|_| is_partial).map(faster),
        };
        let functions = inputs.into_iter().enumerate().map(function).collect();
        let mut states = if is_partial { plan.schema() } else { Arc::clone(&input) };
        let sets = (!grouping.is_single()).then(|| {
            let key_fields = key_types.iter().map(|key| Arc::new(Field::new("", key.clone(), true)));
            states = Arc::new(Schema::new(
                key_fields.chain(states.fields()[grouping.num_group_exprs()..].to_vec()).collect::<Vec<_>>(),
            ));
            let columns = (0..keys.len()).map(|at| (Arc::new(Column::new("", at)) as Expr, String::new())).collect();
            PhysicalGroupBy::new(columns, grouping.null_expr().to_vec(), grouping.groups().to_vec(), true)
        });
        Some(Self { is_partial, keys, key_types, functions, states, sets })
    }

    fn groups(&self) -> Result<Groups> {
        Ok(Groups {
            table: KeyTable::new(&self.key_types),
            accumulators: self.functions.iter().map(|function| groups_accumulator(&function.planned)).collect::<Result<_>>()?,
            rows: 0,
            is_revisited: false,
        })
    }

    fn add(&self, groups: &mut Groups, batch: &RecordBatch) -> Result<()> {
        let numbers: Vec<usize> =
            groups.table.add(&evaluate(&self.keys, batch)?)?.into_iter().map(|number| number as usize).collect();
        groups.rows += numbers.len();
        let sample = &numbers[..numbers.len().min(REVISIT_SAMPLE_ROWS)];
        let revisits = sample.iter().filter(|&&number| number < groups.table.len() / 2).count();
        groups.is_revisited = revisits * MAX_ROWS_PER_REVISIT >= sample.len();
        for (accumulator, function) in groups.accumulators.iter_mut().zip(&self.functions) {
            let inputs = evaluate(&function.inputs, batch)?;
            if self.is_partial {
                let filter = evaluate(&function.filter, batch)?;
                accumulator.update_batch(&inputs, &numbers, filter.first().map(AsArray::as_boolean), groups.table.len())?;
            } else {
                accumulator.merge_batch(&inputs, &numbers, groups.table.len())?;
            }
        }
        Ok(())
    }

    /// Converts each row of `batch` to a partial aggregation result of its own, without combining rows that have equal keys.
    fn ungrouped(&self, groups: &Groups, batch: &RecordBatch) -> Result<RecordBatch> {
        let mut columns = evaluate(&self.keys, batch)?;
        for (accumulator, function) in groups.accumulators.iter().zip(&self.functions) {
            let filter = evaluate(&function.filter, batch)?;
            columns.extend(
                accumulator.convert_to_state(&evaluate(&function.inputs, batch)?, filter.first().map(AsArray::as_boolean))?,
            );
        }
        batch_of(&self.states, columns, batch.num_rows())
    }

    fn emit(&self, groups: Groups, as_results: bool, task: &Task) -> Result<Batches> {
        let Groups { table, accumulators, .. } = groups;
        self.batches(table.len(), move |rows| table.columns(rows), accumulators, as_results, task)
    }

    /// Streams one row per group, with the keys first. The other columns hold final aggregate values if `as_results` is true,
    /// and partial results otherwise.
    fn batches(
        &self,
        groups: usize,
        keys: impl Fn(Range<usize>) -> Result<Vec<ArrayRef>> + Send + 'static,
        accumulators: Vec<Box<dyn GroupsAccumulator>>,
        as_results: bool,
        task: &Task,
    ) -> Result<Batches> {
        let _timer = task.compute_time.timer();
        let mut values = Vec::new();
        for mut accumulator in accumulators.into_iter().filter(|_| groups > 0) {
            if as_results {
                values.push(accumulator.evaluate(EmitTo::All)?);
            } else {
                values.extend(accumulator.state(EmitTo::All)?);
            }
        }
        let columns = move |rows: Range<usize>| Ok([keys(rows.clone())?, slices(&values, &rows)].concat());
        Ok(batches_of(
            if as_results { task.original.schema() } else { Arc::clone(&self.states) },
            groups,
            task.batch_rows(),
            columns,
        ))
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
            // Read the group limit from the session, because it is higher for a task that sends its partial results over the
            // network.
            let max_groups = task.context.session_config().options().execution.skip_partial_aggregation_probe_rows_threshold;
            let budget = task.budget();
            let mut has_rows = false;
            let mut is_worthwhile = true;
            while is_worthwhile && !input.is_done() {
                let mut groups = self.groups()?;
                while let Some(batch) = input.try_next().await? {
                    has_rows = true;
                    task.timed(|| self.add(&mut groups, &batch))?;
                    if groups.is_full(max_groups) || !budget.resize(groups.bytes()) {
                        break;
                    }
                }
                if groups.table.is_direct() {
                    task.count("direct_keys");
                }
                is_worthwhile = groups.rows >= 2 * groups.table.len();
                let mut states = self.emit(groups, false, &task)?;
                while let Some(states) = states.try_next().await? {
                    for batch in self.for_each_set(states, &schema)? {
                        yield batch;
                    }
                }
            }
            drop(budget);
            let groups = self.groups()?;
            while let Some(batch) = input.try_next().await? {
                for batch in task.timed(|| self.for_each_set(self.ungrouped(&groups, &batch)?, &schema))? {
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

    async fn merged(self: Arc<Self>, task: Task, mut input: Batches) -> Result<Batches> {
        let budget = task.budget();
        if matches!(&self.key_types[..], [key] if dense::is_integer(key)) {
            let ranked;
            (input, ranked) = dense::ranked(input, &budget).await?;
            if let Some(ranked) = ranked {
                task.count("dense_merges");
                return Ok(self.merged_by_rank(ranked, input, &task).await?.inspect(move |_| _ = &budget).boxed());
            }
        }
        let mut groups = self.groups()?;
        while let Some(batch) = input.try_next().await? {
            task.timed(|| self.add(&mut groups, &batch))?;
            if groups.table.len() > MAX_ROWS || !budget.resize(groups.bytes()) {
                drop(budget);
                return task.hand_over(self.emit(groups, false, &task)?.chain(input).boxed());
            }
        }
        Ok(self.emit(groups, true, &task)?.inspect(move |_| _ = &budget).boxed())
    }

    async fn merged_by_rank(&self, mut groups: RankedGroups, mut states: Batches, task: &Task) -> Result<Batches> {
        let mut accumulators = self.groups()?.accumulators;
        let mut numbers = Vec::new();
        while let Some(batch) = states.try_next().await? {
            let timer = task.compute_time.timer();
            groups.number(&dense::keys_of(&batch)?, &mut numbers);
            for (accumulator, function) in accumulators.iter_mut().zip(&self.functions) {
                accumulator.merge_batch(&evaluate(&function.inputs, &batch)?, &numbers, groups.count())?;
            }
            drop(timer);
            tokio::task::coop::consume_budget().await;
        }
        let keys: ArrayRef = Arc::new(groups.into_keys());
        self.batches(keys.len(), move |rows| Ok(vec![keys.slice(rows.start, rows.len())]), accumulators, true, task)
    }
}

impl Groups {
    /// Returns whether a partial aggregate should emit its groups now.
    ///
    /// A hash table is limited to `max_groups`, because a larger one would miss the CPU caches and save the final aggregate no
    /// time. A table that uses its keys as array indices may grow larger.
    fn is_full(&self, max_groups: usize) -> bool {
        self.table.len() > if self.is_revisited && self.table.is_direct() { MAX_PARTIAL_GROUPS } else { max_groups }
    }

    fn bytes(&self) -> usize {
        self.table.bytes() + self.accumulators.iter().map(|accumulator| accumulator.size()).sum::<usize>()
    }
}

impl Algorithm for Aggregate {
    fn name(&self) -> &'static str {
        "batched_hash"
    }

    fn expressions(&self) -> Vec<&Expr> {
        self.functions.iter().flat_map(|function| function.inputs.iter().chain(&function.filter)).chain(&self.keys).collect()
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches> {
        let input = task.input()?;
        Ok(if self.is_partial { self.partial(task, input) } else { stream::once(self.merged(task, input)).try_flatten().boxed() })
    }
}
