//! Substitutes this crate's algorithms for those of `DataFusion`'s operators in a plan.

use std::fmt;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::WindowAggExec;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties as _, InputOrderMode, PlanProperties,
};
use futures::TryStreamExt as _;

use crate::aggregate::Aggregate;
use crate::codes::{as_partial, is_exchange};
use crate::join::HashJoin;
use crate::row_by_row::{RowByRow, aggregate_with_shortcuts};
use crate::shortcuts::shortcut_names;
use crate::sort::{Page, Sort};
use crate::task::Task;
use crate::unnest::Unnest;
use crate::window::{PartitionTotals, Window};
use crate::{Batches, CompactBatchesExec, Expr, Plan};

/// An alternative implementation of one of `DataFusion`'s operators.
pub(crate) trait Algorithm: fmt::Debug + Send + Sync {
    /// Returns the algorithm's name, as `EXPLAIN ANALYZE` shows it.
    fn name(&self) -> &'static str;

    /// Returns the expressions that the algorithm evaluates with [specialized kernels](crate::shortcuts).
    fn expressions(&self) -> Vec<&Expr> {
        Vec::new()
    }

    fn run(self: Arc<Self>, task: Task) -> Result<Batches>;
}

/// Replaces the algorithm of each operator for which this crate has an implementation.
///
/// Call this function last, because no optimizer rule or plan codec recognizes the operators that it creates.
pub fn substitute(plan: Plan) -> Result<Plan> {
    substituted(plan, true)
}

/// Like [`substitute()`], but for a statement that has run out of memory. Each operator that would hold rows hands them all over.
pub fn hand_over_at_once(plan: Plan) -> Result<Plan> {
    if plan.is::<RecursiveQueryExec>() {
        return Ok(plan);
    }
    let plan = plan.map_children(|child| hand_over_at_once(child).map(Transformed::yes))?.data;
    let holds_groups = plan.is::<AggregateExec>() && as_partial(&plan).is_none_or(|it| it.group_expr().is_true_no_grouping());
    let holds_rows = holds_groups || plan.is::<SortExec>() || plan.is::<WindowAggExec>();
    Ok(if holds_rows { SubstituteExec::plan(plan, None) } else { plan })
}

fn substituted(plan: Plan, needs_order: bool) -> Result<Plan> {
    // Keep `DataFusion`'s operators in a recursive query. They run many times on few rows, where our algorithms gain nothing.
    if plan.is::<RecursiveQueryExec>() {
        return Ok(plan);
    }
    let reads_order = reads_order(&plan, needs_order);
    let plan = plan.map_children(|child| substituted(child, reads_order).map(Transformed::yes))?.data;
    Ok(with_algorithm(plan, needs_order))
}

/// Returns whether the order of an operator's input rows may matter. `needs_order` is true if the order of its output rows may
/// matter.
fn reads_order(plan: &Plan, needs_order: bool) -> bool {
    if let Some(sort) = plan.downcast_ref::<SortExec>() {
        let known = sort.input().equivalence_properties().extract_common_sort_prefix(sort.expr().clone());
        return !known.is_ok_and(|(ordered_keys, is_sorted)| ordered_keys.is_empty() && !is_sorted);
    }
    if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
        return *aggregate.input_order_mode() != InputOrderMode::Linear
            || aggregate.aggr_expr().iter().any(|function| !function.order_bys().is_empty());
    }
    if is_exchange(plan) {
        return plan.output_ordering().is_some() || plan.children()[0].output_partitioning().partition_count() == 1;
    }
    needs_order
        || plan.fetch().is_some()
        || !(plan.is::<ProjectionExec>() || plan.is::<FilterExec>() || plan.is::<CompactBatchesExec>())
}

fn with_algorithm(original: Plan, needs_order: bool) -> Plan {
    fn erased(algorithm: impl Algorithm + 'static) -> Arc<dyn Algorithm> {
        Arc::new(algorithm)
    }
    let algorithm = (Sort::of(&original).map(erased))
        .or_else(|| Page::of(&original).map(erased))
        .or_else(|| PartitionTotals::of(&original).filter(|_| !needs_order).map(erased))
        .or_else(|| Window::of(&original).map(erased))
        .or_else(|| Aggregate::of(&original).map(erased))
        .or_else(|| HashJoin::of(&original).map(erased))
        .or_else(|| Unnest::of(&original).map(erased))
        .or_else(|| RowByRow::of(&original).map(erased));
    if algorithm.is_some() {
        SubstituteExec::plan(original, algorithm)
    } else {
        aggregate_with_shortcuts(&original).unwrap_or(original)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SubstituteExec {
    pub(crate) original: Plan,
    /// The algorithm, or `None` if the operator hands over at once.
    algorithm: Option<Arc<dyn Algorithm>>,
    metrics: ExecutionPlanMetricsSet,
}

impl SubstituteExec {
    fn plan(original: Plan, algorithm: Option<Arc<dyn Algorithm>>) -> Plan {
        Arc::new(Self { original, algorithm, metrics: ExecutionPlanMetricsSet::new() })
    }

    /// Creates the task for one partition of this operator.
    pub(crate) fn task(&self, partition: usize, context: Arc<TaskContext>) -> Task {
        // For stages on other nodes, `EXPLAIN ANALYZE` receives only the metrics, so the algorithm's name is also recorded as a
        // counter.
        let task = Task::new(Arc::clone(&self.original), partition, context, &self.metrics);
        for name in self.algorithm.iter().flat_map(|it| shortcut_names(it.expressions()).into_iter().chain([it.name()])) {
            task.count(name);
        }
        task
    }
}

impl DisplayAs for SubstituteExec {
    fn fmt_as(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt_as(format, f)?;
        self.algorithm.iter().try_for_each(|algorithm| write!(f, ", algorithm={}", algorithm.name()))
    }
}

impl ExecutionPlan for SubstituteExec {
    fn name(&self) -> &str {
        self.original.name()
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.original.properties()
    }

    fn children(&self) -> Vec<&Plan> {
        self.original.children()
    }

    fn apply_expressions(&self, f: &mut dyn FnMut(&Expr) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        self.original.apply_expressions(f)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Plan>) -> Result<Plan> {
        let plan = replace_children_if_necessary(Arc::clone(&self.original), children)?;
        Ok(if self.algorithm.is_some() { with_algorithm(plan, true) } else { Self::plan(plan, None) })
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let task = self.task(partition, context);
        let batches = match self.algorithm.clone() {
            Some(algorithm) => algorithm.run(task)?,
            None if self.original.is::<SortExec>() => task.hand_over(task.compacted_input()?)?,
            None => task.hand_over(task.input()?)?,
        };
        let batches = batches.inspect_ok(move |batch| rows.add(batch.num_rows()));
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}
