//! An optimization barrier above the part of a view that hides rows. No expression from above may be evaluated below it.
//!
//! The barrier exists only while a physical plan is optimized, and is removed before the plan runs. It blocks the pushdown of
//! filters, projections and sorts, and reports neither column bounds nor orderings. Limits pass through it, and so do the dynamic
//! filters of joins and top-k operators on plain columns.

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::{Result, Statistics, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::{Column, DynamicFilterPhysicalExpr};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr, PhysicalSortExpr};
use datafusion::physical_plan::execution_plan::CardinalityEffect;
use datafusion::physical_plan::filter_pushdown::{ChildFilterDescription, FilterDescription, FilterPushdownPhase};
use datafusion::physical_plan::{ChildStats, ExecutionPlan, PlanProperties, SortOrderPushdownResult, StatisticsArgs};
use flightcache_dialect::PhysicalRule;
use flightcache_frontend::markers::Marker;

type Plan = Arc<dyn ExecutionPlan>;

/// An operator that keeps the optimizer from moving expressions into its input. It is never executed.
#[derive(Debug)]
pub struct BarrierExec {
    pub(crate) input: Plan,
    properties: Arc<PlanProperties>,
}

impl BarrierExec {
    pub fn over(input: Plan) -> Plan {
        let properties = PlanProperties::clone(input.properties()).with_eq_properties(EquivalenceProperties::new(input.schema()));
        Arc::new(Self { input, properties: Arc::new(properties) })
    }
}

fn is_plain(key: &Arc<dyn PhysicalExpr>) -> bool {
    key.is::<Column>() || matches!(Marker::of_physical(key), Some((Marker::Opaque | Marker::Canonical, inner)) if is_plain(inner))
}

flightcache_dialect::shown_by_name!(BarrierExec);

impl ExecutionPlan for BarrierExec {
    flightcache_dialect::single_input_operator!(|_, input| Self::over(input));

    fn name(&self) -> &'static str {
        "BarrierExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        let Statistics { num_rows, total_byte_size, .. } = *inputs[0];
        Ok(Arc::new(Statistics { num_rows, total_byte_size, ..Statistics::new_unknown(&self.schema()) }))
    }

    fn supports_limit_pushdown(&self) -> bool {
        true
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        CardinalityEffect::Equal
    }

    fn gather_filters_for_pushdown(
        &self,
        _: FilterPushdownPhase,
        filters: Vec<Arc<dyn PhysicalExpr>>,
        _: &ConfigOptions,
    ) -> Result<FilterDescription> {
        let is_harmless = |filter: &Arc<dyn PhysicalExpr>| {
            filter.is::<DynamicFilterPhysicalExpr>() && filter.children().into_iter().all(is_plain)
        };
        let passed = if filters.iter().all(is_harmless) {
            ChildFilterDescription::from_child(&filters, &self.input)?
        } else {
            ChildFilterDescription::all_unsupported(&filters)
        };
        Ok(FilterDescription::new().with_child(passed))
    }

    /// Pushes a sort on plain columns down as a hint only, so that a scan can read its most promising row groups first.
    fn try_pushdown_sort(&self, order: &[PhysicalSortExpr]) -> Result<SortOrderPushdownResult<Plan>> {
        if !order.iter().all(|key| is_plain(&key.expr)) {
            return Ok(SortOrderPushdownResult::Unsupported);
        }
        Ok(self.input.try_pushdown_sort(order)?.into_inexact().map(Self::over))
    }

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        internal_err!("a barrier was executed, although every barrier is removed before its plan runs")
    }
}

/// Removes all barriers. This rule must run after the last rule that moves expressions,
/// [`AGGREGATE_PUSHDOWN`](crate::rules::AGGREGATE_PUSHDOWN).
pub const REMOVE_BARRIERS: PhysicalRule = PhysicalRule::BottomUp("flightcache_remove_barriers", |node, _| {
    Ok(node.downcast_ref::<BarrierExec>().map(|barrier| Arc::clone(&barrier.input)))
});
