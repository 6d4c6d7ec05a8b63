//! Turns subqueries into joins, following Neumann and Kemper, "Unnesting Arbitrary Queries" (BTW 2015). This replaces
//! `DataFusion`'s three decorrelation rules. They reject most forms of subqueries, and in others they mishandle NULLs and
//! aggregates over empty input.
//!
//! 1. `nodes.rs` finds the subqueries of each node, innermost first.
//! 2. `lift*.rs` moves a subquery's references to the outer query up, until they are the conditions of a join. Where a reference cannot pass an
//!    operator, the distinct outer values, the *domain*, are joined in below it.
//! 3. `scalar.rs` and `quantified.rs` join the result to the outer rows, and return the expression that stands for the subquery.
//!
//! In `SELECT (SELECT max(w) FROM u WHERE u.k = t.k) FROM t`, the condition moves above the aggregate by making `k` a grouping
//! key: `t LEFT JOIN (SELECT k, max(w) FROM u GROUP BY k) USING (k)`. That does not work for `u.k < t.k`, so in that case `u`
//! is first joined with the distinct values of `t.k`.
//!
//! An uncorrelated scalar subquery is left unchanged, because `DataFusion` computes it only once.

mod lift;
mod lift_groups;
mod lift_joins;
mod nodes;
mod outer;
mod plans;
mod quantified;
mod repeatable;
mod scalar;

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::AnalyzerRule as _;
use datafusion::optimizer::analyzer::function_rewrite::ApplyFunctionRewrites;
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::PlanWalks as _;

use self::nodes::Unnester;
pub(crate) use self::scalar::single_row;
use crate::expressions::ChooseTypes;

/// Replaces correlated subqueries, and those of `IN`, `EXISTS` and `ANY`, by joins.
pub const UNNEST_SUBQUERIES: AnalyzerPass = AnalyzerPass("unnest_subqueries", |plan, config| {
    let plan = repeatable::materialize(plan)?;
    if !plan.exists_with_subqueries(|node| Ok(matches!(node, LogicalPlan::Subquery(_))))? {
        return Ok(plan);
    }
    refuse_recursion_in_subqueries(&plan)?;
    let plan = Unnester::default().plan(plan, false)?;
    match plans::outer_columns(&plan)?.first() {
        Some(column) => plan_err!(
            "a subquery cannot refer to {column} at this place. After GROUP BY or DISTINCT, it sees only the columns that those keep"
        ),
        // Run the function rewrites again, because the comparisons for `IN` and `ANY` did not exist when they first ran.
        None => ApplyFunctionRewrites::new(vec![Arc::new(ChooseTypes)]).analyze(plan, config),
    }
});

/// Rejects a recursive query that refers to itself in a subquery. The planner overlooks such a reference, which would read rows
/// that no iteration has produced.
fn refuse_recursion_in_subqueries(plan: &LogicalPlan) -> Result<()> {
    let check = |subquery: &LogicalPlan| {
        let mut defined = BTreeSet::new();
        subquery.apply_dyn(|node| {
            if let LogicalPlan::RecursiveQuery(query) = node {
                defined.insert(&query.name);
            } else if let LogicalPlan::TableScan(scan) = node
                && let Ok(table) = source_as_provider(&scan.source)
                && let Some(name) = table.downcast_ref::<CteWorkTable>().map(|table| table.name().to_owned())
                && !defined.contains(&name)
            {
                return not_impl_err!("the recursive query {name} reads itself in a subquery. Join it in FROM instead");
            }
            Ok(TreeNodeRecursion::Continue)
        })
    };
    let checked = plan.apply_with_subqueries_dyn(|node| match node {
        LogicalPlan::Subquery(node) => check(&node.subquery),
        _ => Ok(TreeNodeRecursion::Continue),
    });
    checked.map(drop)
}
