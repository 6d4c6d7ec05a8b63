//! `WITH x AS MATERIALIZED (…)`. The planner copies `x` to each reference, which is right unless two evaluations may differ.

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::{LogicalPlan, SubqueryAlias};

use crate::inner_order::is_sorted;
use crate::walk::PlanWalks as _;

/// Refuses a plan that evaluates one of the named expressions several times, if its rows may vary.
pub(super) fn check_evaluated_once(plan: &LogicalPlan, names: &[String]) -> Result<()> {
    let mut seen: Vec<SubqueryAlias> = Vec::new();
    let mut note = |node: &LogicalPlan| {
        if let LogicalPlan::SubqueryAlias(copy) = node
            && names.iter().any(|name| name == copy.alias.table())
            && may_vary(node)?
        {
            if seen.contains(copy) {
                return not_impl_err!(
                    "the MATERIALIZED expression {} is read more than once, and its rows may vary: it has a function such as random(), \
                     a sample, or LIMIT without ORDER BY. Store it with CREATE TABLE … AS",
                    copy.alias
                );
            }
            seen.push(copy.clone());
        }
        Ok(TreeNodeRecursion::Continue)
    };
    let walked = plan.apply_with_subqueries_dyn(|node| {
        // Each iteration evaluates it again, so it counts twice.
        if let LogicalPlan::RecursiveQuery(query) = node {
            query.recursive_term.apply_with_subqueries_dyn(&mut note)?;
        }
        note(node)
    });
    walked.map(drop)
}

fn may_vary(plan: &LogicalPlan) -> Result<bool> {
    let stop_if = |varies| Ok(if varies { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue });
    let end = plan.apply_with_subqueries_dyn(|node| match node {
        LogicalPlan::Limit(limit) => stop_if(!is_sorted(&limit.input)),
        _ => node.apply_expressions_dyn(|expr| stop_if(expr.is_volatile())),
    })?;
    Ok(end == TreeNodeRecursion::Stop)
}
