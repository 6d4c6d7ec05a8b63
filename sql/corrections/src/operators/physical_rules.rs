//! Wrappers that keep `DataFusion`'s physical optimizer rules away from the plans that they get wrong.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::output_requirements::OutputRequirementExec;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use datafusion::physical_plan::windows::BoundedWindowAggExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, Partitioning, ReplaceChildrenOptions};

type Plan = Arc<dyn ExecutionPlan>;

/// A physical optimizer rule of `DataFusion` with a wrapper function. The wrapper is called instead of the rule's `optimize`, and
/// may adjust the plan or skip the rule.
#[derive(Debug)]
pub struct Around<R>(pub R, pub fn(&dyn PhysicalOptimizerRule, Plan, &ConfigOptions) -> Result<Plan>);

impl<R: PhysicalOptimizerRule> PhysicalOptimizerRule for Around<R> {
    fn optimize(&self, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
        (self.1)(&self.0, plan, config)
    }

    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_check(&self) -> bool {
        self.0.schema_check()
    }
}

/// Runs the rule that computes aggregates from statistics, unless the plan has an aggregate with `DISTINCT` or `FILTER`.
///
/// The rule gets both cases wrong. For `DISTINCT`, the statistics of an equality filter claim one distinct value even if no row
/// passes. For `FILTER`, the rule returns the result of the aggregate below instead.
pub fn answer_from_statistics(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    let is_misread = |node: &AggregateExec| {
        node.aggr_expr().iter().any(|call| call.is_distinct()) || node.filter_expr().iter().any(Option::is_some)
    };
    if plan.exists(|node| Ok(node.downcast_ref().is_some_and(is_misread)))? { Ok(plan) } else { rule.optimize(plan, config) }
}

/// Removes any round-robin repartition above a query's final sort, and then runs `rule`. The order of the steps matters,
/// because `rule` removes the node that identifies the final sort.
///
/// `DataFusion` adds the repartition for a projection above the sort, such as the one that applies the session's time zone.
/// Nothing merges the partitions again, so the order would be lost.
pub fn keep_result_order(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    let mut chain = std::iter::successors(Some(&plan), |node| node.children().first().copied());
    let is_sorted =
        chain.find(|node| node.is::<OutputRequirementExec>()).is_some_and(|mark| mark.required_input_ordering()[0].is_some());
    rule.optimize(if is_sorted { without_top_round_robin(plan)? } else { plan }, config)
}

fn without_top_round_robin(plan: Plan) -> Result<Plan> {
    let repartition = plan.downcast_ref::<RepartitionExec>();
    if let Some(repartition) = repartition.filter(|it| matches!(it.partitioning(), Partitioning::RoundRobinBatch(_))) {
        return Ok(Arc::clone(repartition.input()));
    }
    if !plan.is::<ProjectionExec>() && !plan.is::<ScalarSubqueryExec>() {
        return Ok(plan);
    }
    let mut children: Vec<Plan> = plan.children().into_iter().cloned().collect();
    let input = without_top_round_robin(Arc::clone(&children[0]))?;
    if Arc::ptr_eq(&input, &children[0]) {
        return Ok(plan);
    }
    children[0] = input;
    plan.replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
}

/// Runs the rule that pushes limits below windows, unless windows are stacked. The rule would keep only the extra rows that one
/// window needs, rather than the sum for all of them.
pub fn limit_windows(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    let is_window = |node: &Plan| node.is::<BoundedWindowAggExec>();
    let is_stacked = |node: &Plan| Ok(is_window(node) && node.children()[0].exists(|below| Ok(is_window(below)))?);
    if plan.exists(is_stacked)? { Ok(plan) } else { rule.optimize(plan, config) }
}

/// Runs projection pushdown, after splitting the filters that it would mishandle into a plain filter and a projection.
///
/// A filter may have an embedded projection. If the predicate's columns match the projected columns by name and position, the
/// rule pushes another projection below the filter as if the embedded one did not exist.
pub fn push_projections(rule: &dyn PhysicalOptimizerRule, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
    let separate = |node: Plan| {
        let Some(filter) = node.downcast_ref::<FilterExec>() else { return Ok(Transformed::no(node)) };
        let output = node.schema();
        let fits = |column: &Column| output.fields().get(column.index()).is_some_and(|field| field.name() == column.name());
        let Some(selected) = filter.projection().as_ref().filter(|_| collect_columns(filter.predicate()).iter().all(fits)) else {
            return Ok(Transformed::no(node));
        };
        let columns = selected
            .iter()
            .zip(output.fields())
            .map(|(&at, field)| (Arc::new(Column::new(field.name(), at)) as Arc<dyn PhysicalExpr>, field.name().clone()));
        let plain = FilterExecBuilder::new(Arc::clone(filter.predicate()), Arc::clone(filter.input()))
            .with_default_selectivity(filter.default_selectivity())
            .with_fetch(filter.fetch())
            .build()?;
        Ok(Transformed::yes(Arc::new(ProjectionExec::try_new(columns, Arc::new(plain))?) as Plan))
    };
    rule.optimize(plan.transform_up(separate)?.data, config)
}
