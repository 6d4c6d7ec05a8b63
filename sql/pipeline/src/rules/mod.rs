//! Planning rules for whole statements, most of which only the server uses. `order.rs` defines their order.
//!
//! ```text
//!  analysed plan --the logical rules, to their fixed point--> --those for joins, once--> optimised plan
//!                --FieldsPlanner--> --build_sides.rs, around DataFusion's physical planner--> --physical rules--> operators
//! ```

mod build_sides;
mod cancellable_joins;
mod distinct_groups;
mod estimate;
mod full_sorts;
mod join_order;
mod joins;
mod lazy_tables;
mod predicates;
mod repeated;
mod replay;
mod spill;
mod stated_counts;
mod step_bound;
mod table_calls;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::display::{PlanType, ToStringifiedPlan as _};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Explain, LogicalPlan};
use flightcache_dialect::walk::PlanWalks as _;

pub(crate) use self::build_sides::JoinPlanner;
pub use self::cancellable_joins::end_joins_with;
pub(crate) use self::distinct_groups::GroupDistinctValues;
pub(crate) use self::full_sorts::FULL_SORTS;
pub(crate) use self::join_order::ReorderJoins;
pub(crate) use self::joins::{COALESCE_NESTED_LOOP_INPUT, HIDE_LIMITS_FROM_STAGES, YIELD_IN_JOINS};
pub(crate) use self::predicates::ReadPredicates;
pub use self::predicates::with_predicate;
pub use self::repeated::shares_rows;
pub use self::replay::replay_held_rows;
pub use self::spill::OperatorMemory;
pub use self::step_bound::StepBound;
pub use self::table_calls::with_distinct_calls;

/// Optimises an analysed plan, or an `EXPLAIN`, which is analysed here.
pub async fn optimize(plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
    if !matches!(plan, LogicalPlan::Explain(_)) {
        return optimize_joins(state.optimizer().optimize(plan, state, |_, _| {})?, state, |_, _| {}).await;
    }
    match explained_briefly(&plan, state).map_or_else(|| state.optimize(&plan), Ok)? {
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

/// Optimises an `EXPLAIN` that shows no steps. `DataFusion` prints the plan after each rule anyway. Returns `None` on an error,
/// which only `DataFusion` can show with its rule's name.
fn explained_briefly(plan: &LogicalPlan, state: &SessionState) -> Option<LogicalPlan> {
    let LogicalPlan::Explain(explain @ Explain { verbose: false, .. }) = plan else { return None };
    let analysed =
        state.analyzer().execute_and_check(LogicalPlan::clone(&explain.plan), state.config_options(), |_, _| {}).ok()?;
    let plan = Arc::new(state.optimizer().optimize(analysed, state, |_, _| {}).ok()?);
    Some(LogicalPlan::Explain(Explain { plan, logical_optimization_succeeded: true, ..explain.clone() }))
}

/// Applies our rules to a plan that `DataFusion` has optimised.
pub async fn optimize_joins(
    plan: LogicalPlan,
    state: &SessionState,
    mut note: impl FnMut(&LogicalPlan, &str),
) -> Result<LogicalPlan> {
    // Answer `count(*)` from table metadata first, because ordering the joins reads the Parquet footers of all remaining scans.
    let plan = stated_counts::replace(plan, state).await?;
    let has_join = has_join(&plan)?;
    lazy_tables::load_columns(&plan, has_join).await?;
    if !has_join {
        return Ok(plan);
    }
    let mut plan = lazy_tables::describe(plan, state).await?;
    for rule in crate::order::for_joins() {
        plan = rule.rewrite(plan, state)?.data;
        note(&plan, rule.name());
    }
    Ok(plan)
}

fn has_join(plan: &LogicalPlan) -> Result<bool> {
    plan.exists_with_subqueries(|node| Ok(matches!(node, LogicalPlan::Join(_))))
}
