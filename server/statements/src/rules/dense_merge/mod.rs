//! Final aggregates by one dense integer key, without a hash table.
//!
//! With millions of groups, each look-up in `DataFusion`'s hash table misses the processor's caches. Keys of a narrow range need no hashing,
//! and keys that arrive nearly in order then touch memory in order. Whether keys are dense shows only at run time, so the operator keeps the
//! aggregate that it replaces, and hands it the states that do not qualify (`states.rs`).

mod ranks;
mod states;

use std::fmt;
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, DisplayAs, DisplayFormatType, ExecutionPlan, InputOrderMode, PlanProperties, ReplaceChildrenOptions,
};
use flightcache_datafusion::spread;

use super::join_filters::stays_on_this_node;

/// Smaller scans yield so few groups that their hash table stays in the processor's caches.
const MIN_SCAN_BYTES: u64 = 2 << 20;

/// Puts a [`DenseMergeExec`] in the place of each final aggregate that may gain by it. Other nodes cannot be sent that operator.
#[derive(Debug)]
pub(super) struct MergeDenseKeys;

impl PhysicalOptimizerRule for MergeDenseKeys {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        if !stays_on_this_node(config) {
            return Ok(plan);
        }
        plan.transform_up(|plan| {
            Ok(match plan.downcast_ref::<AggregateExec>().filter(|aggregate| qualifies(aggregate)) {
                Some(aggregate) => Transformed::yes(DenseMergeExec::of(aggregate)),
                None => Transformed::no(plan),
            })
        })
        .data()
    }

    fn name(&self) -> &'static str {
        "merge_dense_keys"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Whether an aggregate merges unordered states by their first column, whose values all fit 64-bit integers.
fn qualifies(aggregate: &AggregateExec) -> bool {
    let [(key, _)] = aggregate.group_expr().expr() else { return false };
    let is_integer =
        |data_type: &DataType| (data_type.is_integer() && *data_type != DataType::UInt64) || *data_type == DataType::Date32;
    matches!(aggregate.mode(), AggregateMode::Final | AggregateMode::FinalPartitioned)
        && !aggregate.group_expr().has_grouping_set()
        && key.downcast_ref::<Column>().is_some_and(|key| key.index() == 0)
        && is_integer(aggregate.schema().field(0).data_type())
        && aggregate.limit_options().is_none()
        && *aggregate.input_order_mode() == InputOrderMode::Linear
        && aggregate.properties().output_ordering().is_none()
        && aggregate.aggr_expr().iter().all(|function| function.groups_accumulator_supported() && function.order_bys().is_empty())
        && reads_much(aggregate)
}

fn reads_much(plan: &dyn ExecutionPlan) -> bool {
    spread::size(plan).is_some_and(|size| size.bytes >= MIN_SCAN_BYTES)
        || plan.children().into_iter().any(|child| reads_much(&**child))
}

#[derive(Debug)]
struct DenseMergeExec {
    aggregate: Arc<AggregateExec>,
    metrics: ExecutionPlanMetricsSet,
}

impl DenseMergeExec {
    fn of(aggregate: &AggregateExec) -> Arc<dyn ExecutionPlan> {
        Arc::new(Self { aggregate: Arc::new(aggregate.clone()), metrics: ExecutionPlanMetricsSet::new() })
    }
}

/// An aggregate over another input.
fn over(aggregate: &Arc<AggregateExec>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
    Arc::clone(aggregate).replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
}

impl DisplayAs for DenseMergeExec {
    fn fmt_as(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !matches!(format, DisplayFormatType::TreeRender) {
            f.write_str("DenseMergeExec for ")?;
        }
        self.aggregate.fmt_as(format, f)
    }
}

impl ExecutionPlan for DenseMergeExec {
    fn name(&self) -> &'static str {
        "DenseMergeExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.aggregate.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        self.aggregate.children()
    }

    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.aggregate.apply_expressions(f)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        let replaced = over(&self.aggregate, children)?;
        let Some(aggregate) = replaced.downcast_ref::<AggregateExec>() else {
            return internal_err!("an aggregate with a new input is no aggregate");
        };
        Ok(Self::of(aggregate))
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let input = self.aggregate.input().execute(partition, Arc::clone(&context))?;
        let groups = states::merged(Arc::clone(&self.aggregate), input, context, &self.metrics, partition);
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), groups)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}
