//! Runs one of `DataFusion`'s operators in little memory, on the rows that an algorithm of this crate could not hold.
//!
//! 1. `DataFusion` counts a batch in rows, and cannot spill unless several batches fit in memory. So the operator gets batches of
//!    a bounded size in bytes, and a batch size that suits the width of the rows.
//! 2. A window over whole partitions holds all its input. An aggregate with growing states, such as lists, reads thousands of
//!    spilled groups back at once. So these two get their rows sorted by key, and run anew for every few groups. Only the sort
//!    spills, and only a single group has to fit in memory.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::{concat, partition};
use arrow::datatypes::DataType::Boolean;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result, internal_datafusion_err, resources_datafusion_err};
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::metrics::{MetricValue, MetricsSet};
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::WindowAggExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _, PlanProperties};
use flightcache_size::copied_bytes;
use futures::channel::oneshot;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use crate::aggregate::Aggregate;
use crate::compact_batches::{CompactBatchesExec, own};
use crate::task::{Task, cancellable, evaluate, source_of};
use crate::{Batches, Expr, Plan};

/// Number of batches that fit a partition's budget. A merge of four spill files reserves 16 batches, and a state in an accumulator
/// can be 20 times as large as in a batch.
const BATCHES_PER_BUDGET: usize = 64;
const MIN_BATCH_BYTES: usize = 16 << 10;

impl Task {
    /// Runs the original `DataFusion` operator with `rows` as its input, and returns the output.
    pub(crate) fn hand_over(&self, rows: Batches) -> Result<Batches> {
        self.count("handed_over");
        let task = self.clone();
        let group_keys = self.group_keys()?;
        // This empty reservation keeps the operator's share of the pool free until the operator starts.
        let share = self.budget();
        let max_bytes = (share.max_bytes / BATCHES_PER_BUDGET).max(MIN_BATCH_BYTES);
        let output = async move {
            let mut rows = rows.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).fuse();
            let first = rows.try_next().await?;
            drop(share);
            let max_rows = first.as_ref().map_or(usize::MAX, |first| rows_within(max_bytes, first)).min(task.batch_rows());
            let task = task.with_context(max_rows, task.context.runtime_env());
            let small = |batches| split(batches, max_rows, max_bytes);
            let mut rows = small(stream::iter(first).map(Ok).chain(rows).boxed());
            let Some(keys) = group_keys else { return task.execute(&task.original, rows).map(small) };
            if let Some(sort) = task.sort_by(&keys)? {
                rows = small(task.execute(&sort, rows)?);
            }
            Ok(small(task.group_by_group(keys, rows)))
        };
        Ok(stream::once(output).try_flatten().boxed())
    }

    /// Returns the keys of the operator's groups or window partitions, if the operator has to run for a few of them at a time.
    fn group_keys(&self) -> Result<Option<Vec<Expr>>> {
        let Some(aggregate) = self.original.downcast_ref::<AggregateExec>() else {
            return Ok(self.original.downcast_ref::<WindowAggExec>().map(|it| it.window_expr()[0].partition_by().to_vec()));
        };
        let states = aggregate.aggr_expr().iter().map(|function| function.state_fields()).collect::<Result<Vec<_>>>()?;
        let may_grow = states.iter().flatten().any(|it| !it.data_type().is_primitive() && *it.data_type() != Boolean);
        let keys = aggregate.group_expr().input_exprs();
        let can_sort = self.can_spill() && !keys.iter().any(is_volatile);
        Ok((may_grow && aggregate.group_expr().is_single() && (keys.is_empty() || can_sort)).then_some(keys))
    }

    /// Returns a sort that makes equal `keys` adjacent, unless they already are. It keeps the order of the keys that are sorted,
    /// and the order of the rows within each group.
    fn sort_by(&self, keys: &[Expr]) -> Result<Option<Plan>> {
        let input = source_of(&self.original);
        let (mut order, sorted_keys) = input.equivalence_properties().find_longest_permutation(keys)?;
        order.extend(keys.iter().cloned().map(PhysicalSortExpr::new_default));
        order.extend(input.output_ordering().into_iter().flatten().cloned());
        let order = LexOrdering::new(order).filter(|_| sorted_keys.len() < keys.len());
        Ok(order.map(|order| Arc::new(SortExec::new(order, Arc::clone(input)).with_preserve_partitioning(true)) as Plan))
    }

    /// Runs the operator on `sorted` rows, and starts it again at the last change of `keys` in each batch.
    fn group_by_group(self, keys: Vec<Expr>, sorted: Batches) -> Batches {
        // The wrapper distinguishes the input's errors from those of the operator.
        let mut sorted = sorted.map_err(|error| DataFusionError::Shared(Arc::new(error))).fuse().boxed();
        let group = if self.original.is::<WindowAggExec>() { "one partition of a window" } else { "the state of one group" };
        let explained = move |error: DataFusionError| match error.find_root() {
            DataFusionError::ResourcesExhausted(text) if !matches!(error, DataFusionError::Shared(_)) => {
                resources_datafusion_err!("{group} does not fit in memory, and cannot spill. {text}")
            }
            _ => error,
        };
        let output = async_stream::try_stream! {
            // Without a disk, the operator may use all free memory instead of an equal share.
            let disk_manager = Arc::new(DiskManagerBuilder::default().with_mode(DiskManagerMode::Disabled).build()?);
            let runtime = RuntimeEnv { disk_manager, ..RuntimeEnv::clone(&self.context.runtime_env()) };
            let task = self.with_context(self.batch_rows(), Arc::new(runtime));
            // This crate's accumulators hold long states in a fraction of the memory that `DataFusion`'s need.
            let ours = Aggregate::of(&task.original).filter(|aggregate| !aggregate.is_partial);
            let mut next = Some((sorted.try_next().await?, sorted));
            // Operators that can spill must not take all the memory that is free between two groups.
            let _share = (!keys.is_empty()).then(|| task.budget());
            while let Some((first, rest)) = next.take() {
                let (unread, returned) = oneshot::channel();
                let rows = whole_groups(keys.clone(), first, rest, unread);
                let results = match &ours {
                    Some(aggregate) => aggregate.merged_in_memory(&task, rows).await.map_err(explained)?,
                    None => task.execute(&task.original, rows)?,
                };
                for await batch in results {
                    yield batch.map_err(explained)?;
                }
                next = returned.await.ok();
            }
        };
        output.boxed()
    }

    /// Runs this task's partition of `operator`, with `rows` in place of the operator's input.
    fn execute(&self, operator: &Plan, rows: Batches) -> Result<Batches> {
        let child = operator.children()[0];
        let mut input: Plan = Arc::new(RemainingRows { properties: Arc::clone(child.properties()), rows: Some(rows).into() });
        if child.downcast_ref().is_some_and(CompactBatchesExec::reserves) {
            input = Arc::new(CompactBatchesExec::new(input, true));
        }
        let plan = replace_children_if_necessary(Arc::clone(operator), vec![input])?;
        let output = plan.execute(self.partition, Arc::clone(&self.context))?;
        let metrics = plan.metrics().filter(|_| self.can_spill());
        for metric in metrics.iter().flat_map(MetricsSet::iter) {
            if matches!(metric.value(), MetricValue::SpillCount(_) | MetricValue::SpilledBytes(_) | MetricValue::SpilledRows(_)) {
                self.metrics.register(Arc::clone(metric));
            }
        }
        // A sort fills its share of the pool, and then needs free memory for its encoded keys in order to spill. An empty
        // reservation keeps a second share free until the sort returns rows.
        let mut share = (self.can_spill() && plan.is::<SortExec>()).then(|| self.budget());
        Ok(output.inspect(move |_| drop(share.take())).boxed())
    }

    fn can_spill(&self) -> bool {
        self.context.runtime_env().disk_manager.tmp_files_enabled()
    }

    fn with_context(&self, batch_rows: usize, runtime: Arc<RuntimeEnv>) -> Self {
        // A sort in place would count the buffers of string views once for each batch that it returns.
        let config = self.context.session_config().clone().with_batch_size(batch_rows).with_sort_in_place_threshold_bytes(0);
        Self { context: Arc::new(TaskContext::default().with_session_config(config).with_runtime(runtime)), ..self.clone() }
    }
}

/// Returns `first` and the rows of `rest`, up to the last change of `keys` in the first batch of `rest` that has a change. The
/// remainder of that batch and of `rest` is then sent to `unread`.
fn whole_groups(
    keys: Vec<Expr>,
    first: Option<RecordBatch>,
    mut rest: Batches,
    unread: oneshot::Sender<(Option<RecordBatch>, Batches)>,
) -> Batches {
    let rows = async_stream::try_stream! {
        let Some(first) = first else { return };
        let last_key = evaluate(&keys, &first.slice(first.num_rows() - 1, 1))?;
        yield first;
        while let Some(batch) = rest.try_next().await? {
            let columns = last_key.iter().zip(evaluate(&keys, &batch)?).map(|(last, column)| concat(&[last, &column]));
            let groups = if keys.is_empty() { Vec::new() } else { partition(&columns.collect::<Result<Vec<_>, _>>()?)?.ranges() };
            if let Some(end) = groups.last().and_then(|last| last.start.checked_sub(1)) {
                _ = unread.send((Some(batch.slice(end, batch.num_rows() - end)), rest));
                if end > 0 {
                    yield batch.slice(0, end);
                }
                return;
            }
            yield batch;
        }
    };
    rows.boxed()
}

/// Returns how many rows like those of `batch` fit in `max_bytes`. Every slice keeps all values of a dictionary, so the rows may
/// always take as many bytes as these values.
fn rows_within(max_bytes: usize, batch: &RecordBatch) -> usize {
    let bytes = |rows| batch.columns().iter().map(|column| copied_bytes(&column.slice(0, rows))).sum::<usize>();
    let row_bytes = bytes(batch.num_rows()).saturating_sub(bytes(0)) / batch.num_rows().max(1);
    (max_bytes.max(bytes(0)) / row_bytes.max(1)).max(1)
}

/// Splits `batches` into compact batches of at most `max_rows` rows and about `max_bytes`, none of which is empty.
fn split(batches: Batches, max_rows: usize, max_bytes: usize) -> Batches {
    let slices = move |batch: RecordBatch| {
        let rows = batch.num_rows();
        let step = rows.div_ceil(rows.div_ceil(rows_within(max_bytes, &batch).min(max_rows)).max(1)).max(1);
        stream::iter((0..rows).step_by(step).map(move |start| Ok(own(&batch.slice(start, step.min(rows - start)))?)))
    };
    cancellable(batches.map_ok(slices).try_flatten().boxed())
}

/// A plan that feeds the remaining rows of one partition to `DataFusion`'s operator, when execution falls back to that operator.
struct RemainingRows {
    properties: Arc<PlanProperties>,
    /// The remaining rows. The mutex is locked only to take the stream out.
    rows: Mutex<Option<Batches>>,
}

impl fmt::Debug for RemainingRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

flightcache_dialect::shown_by_name!(RemainingRows);

impl ExecutionPlan for RemainingRows {
    fn name(&self) -> &'static str {
        "RemainingRows"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Plan> {
        Vec::new()
    }

    fn apply_expressions(&self, _: &mut dyn FnMut(&Expr) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Plan>) -> Result<Plan> {
        Ok(self)
    }

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let rows = self.rows.lock().take();
        let rows = rows.ok_or_else(|| internal_datafusion_err!("the remaining rows of an operator were read twice"))?;
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), rows)))
    }
}
