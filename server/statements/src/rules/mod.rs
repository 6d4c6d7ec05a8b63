//! The planner's rules, and their order.
//!
//! ```text
//!  analysed plan --DataFusion's logical rules, to their fixed point--> --ours, once--> optimised plan
//!                --FieldsPlanner--> --build_sides.rs, around DataFusion's physical planner--> --physical rules--> operators
//! ```

mod build_sides;
mod estimate;
mod join_filters;
mod join_order;
mod lazy_tables;
mod repeated;
mod stated_counts;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::display::{PlanType, ToStringifiedPlan as _};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::execution::SessionState;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::OptimizerRule;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::optimizer::PhysicalOptimizer;
use flightcache_datafusion::barrier::RemoveBarriers;
use flightcache_datafusion::checked::GuardArithmetic;
use flightcache_datafusion::fields::{FieldsPlanner, MergeFields, NumberParameters, field_of_items};
use flightcache_datafusion::rules::{AggregatePushdown, EagerAggregation, SkipRowGroups, UnorderPercentiles};
use flightcache_operators::{InsertCompactBatches, KeepTopRows};

use self::build_sides::JoinPlanner;
use self::join_filters::LocalJoinFilters;
use self::join_order::ReorderJoins;
use super::full_sorts::FullSorts;
use super::granted::PushHarmlessFilters;
use super::joins::{CoalesceNestedLoopInput, HideLimitsFromStages, YieldInJoins};

/// The rules for plans with joins. Each runs once, after all of `DataFusion`'s, and walks the plan by itself.
fn logical_rules(state: &SessionState) -> impl Iterator<Item = &(dyn OptimizerRule + Send + Sync)> {
    // The session has the corrected form of this rule.
    let projections = state.optimizers().iter().find(|rule| rule.name() == "optimize_projections");
    std::iter::once(&ReorderJoins as _).chain(projections.map(Arc::as_ref))
}

/// `DataFusion`'s physical rules and ours. `spills` is for a statement that does not fit memory.
pub(super) fn physical_rules(spills: bool) -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = PhysicalOptimizer::default().rules;
    let before_filters = rules.iter().position(|rule| rule.name() == "FilterPushdown").unwrap_or(0);
    rules.insert(before_filters + 1, Arc::new(MergeFields));
    rules.insert(before_filters + 1, Arc::new(NumberParameters));
    rules.insert(before_filters + 1, Arc::new(GuardArithmetic));
    rules.insert(before_filters, Arc::new(EagerAggregation));
    rules.insert(before_filters, Arc::new(UnorderPercentiles));
    rules.push(Arc::new(AggregatePushdown));
    rules.push(Arc::new(RemoveBarriers));
    rules.push(Arc::new(SkipRowGroups));
    if spills {
        rules.push(Arc::new(FullSorts));
    }
    rules.push(Arc::new(LocalJoinFilters));
    rules.push(Arc::new(KeepTopRows));
    rules.push(Arc::new(InsertCompactBatches));
    rules.push(Arc::new(CoalesceNestedLoopInput));
    rules.push(Arc::new(YieldInJoins));
    rules.push(Arc::new(HideLimitsFromStages));
    rules
}

/// Installs the query planner and the physical rules. Call it after `with_config`.
pub(super) fn install(mut builder: SessionStateBuilder, is_cluster: bool) -> SessionStateBuilder {
    let mut config = builder.config().take().unwrap_or_default();
    // `JoinPlanner` chooses the build sides.
    config.options_mut().optimizer.join_reordering = false;
    // See `LocalJoinFilters`.
    config.options_mut().optimizer.enable_join_dynamic_filter_pushdown = is_cluster;
    for rule in builder.optimizer().get_or_insert_default().rules.iter_mut().filter(|rule| rule.name() == "push_down_filter") {
        *rule = Arc::new(PushHarmlessFilters(Arc::clone(rule)));
    }
    // Plans from other nodes name it.
    builder.scalar_functions().get_or_insert_default().push(field_of_items());
    builder
        .with_config(config)
        .with_query_planner(Arc::new(FieldsPlanner(Some(Arc::new(JoinPlanner { is_cluster })))))
        .with_physical_optimizer_rules(physical_rules(false))
}

/// Optimises an analysed plan, or an `EXPLAIN`, which is analysed here.
pub(super) async fn optimize(plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
    if !matches!(plan, LogicalPlan::Explain(_)) {
        return optimize_joins(state.optimizer().optimize(plan, state, |_, _| {})?, state, |_, _| {}).await;
    }
    match state.optimize(&plan)? {
        LogicalPlan::Explain(mut explain) if explain.logical_optimization_succeeded => {
            let steps = &mut explain.stringified_plans;
            let note = |plan: &LogicalPlan, rule: &str| {
                steps.push(plan.to_stringified(PlanType::OptimizedLogicalPlan { optimizer_name: rule.to_owned() }));
            };
            explain.plan = Arc::new(optimize_joins(LogicalPlan::clone(&explain.plan), state, note).await?);
            Ok(LogicalPlan::Explain(explain))
        }
        failed => Ok(failed),
    }
}

/// Applies our rules to a plan that `DataFusion` has optimised.
pub(super) async fn optimize_joins(
    plan: LogicalPlan,
    state: &SessionState,
    mut note: impl FnMut(&LogicalPlan, &str),
) -> Result<LogicalPlan> {
    // This comes first, since ordering joins reads the footers of all scans.
    let plan = stated_counts::replace(plan, state).await?;
    if !has_join(&plan)? {
        return Ok(plan);
    }
    let mut plan = lazy_tables::describe(plan, state).await?;
    for rule in logical_rules(state) {
        plan = rule.rewrite(plan, state)?.data;
        note(&plan, rule.name());
    }
    Ok(plan)
}

fn has_join(plan: &LogicalPlan) -> Result<bool> {
    let visit = |node: &LogicalPlan| {
        Ok(if matches!(node, LogicalPlan::Join(_)) { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    };
    Ok(plan.apply_with_subqueries(visit)? == TreeNodeRecursion::Stop)
}
