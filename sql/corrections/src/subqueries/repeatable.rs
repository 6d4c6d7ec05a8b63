//! Ensures that a subplan returns the same rows each time that it is read. Both subquery decorrelation and `MATERIALIZED`
//! common table expressions can read a subplan more than once.

use std::collections::HashMap;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, for_each_node};
use flightcache_dialect::{IF_VOLATILE, MATERIALIZED_ALIAS};

use super::plans::{Names, outer_columns, subquery_of};
use crate::repeated::{is_repeated, repeat};

/// Aggregates whose result does not depend on the order of rows. `sum` is absent, because order affects the last digits of a sum
/// of floats.
const EXACT: [&str; 10] = ["count", "min", "max", "bool_and", "bool_or", "bit_and", "bit_or", "bit_xor", "grouping", "median"];
const RANKS: [&str; 4] = ["rank", "dense_rank", "percent_rank", "cume_dist"];

/// Marks the nondeterministic parts of `plan` to be computed once, so that all copies of the plan return the same rows.
pub(super) fn computed_once(plan: LogicalPlan, names: &Names) -> Result<Transformed<LogicalPlan>> {
    plan.transform_down_dyn(|node| {
        if is_repeated(&node) {
            return Ok(Transformed::new(node, false, TreeNodeRecursion::Jump));
        }
        if !may_vary(&node)? {
            return Ok(Transformed::no(node));
        }
        if let Some(column) = outer_columns(&node)?.first() {
            return not_impl_err!(
                "a subquery that is needed twice, refers to {column} two levels further out, and has LIMIT, a window function, a sum of \
                 floats or a random value. Write one of the levels as a join"
            );
        }
        Ok(Transformed::new(repeat(names.next(), node), true, TreeNodeRecursion::Jump))
    })
}

/// Makes all references to a nondeterministic `MATERIALIZED` common table expression share one result. A deterministic one is
/// computed for each reference, so that filters can be pushed into it.
pub(super) fn materialize(plan: LogicalPlan) -> Result<LogicalPlan> {
    let name_of = |node: &LogicalPlan| match node {
        LogicalPlan::SubqueryAlias(copy) if copy.alias.table().starts_with(MATERIALIZED_ALIAS) => {
            Some(copy.alias.table().to_owned())
        }
        _ => None,
    };
    let mut reads: HashMap<String, usize> = HashMap::new();
    let mut count = |node: &LogicalPlan| {
        if let Some(name) = name_of(node) {
            *reads.entry(name).or_default() += 1;
        }
    };
    for_each_node(&plan, |node| {
        // References in a recursive term are counted twice, because each iteration reads them again.
        if let LogicalPlan::RecursiveQuery(query) = node {
            for_each_node(&query.recursive_term, &mut count);
        }
        count(node);
    });
    if reads.values().all(|&reads| reads == 1) {
        return Ok(plan);
    }
    let must_share = |name: &str, node: &LogicalPlan| {
        if !name.ends_with(IF_VOLATILE) {
            return node.exists_dyn(may_vary);
        }
        node.exists_with_subqueries(|node| node.exists_expression(|expr| Ok(expr.is_volatile())))
    };
    let shared = plan.transform_up_with_subqueries_dyn(|node| match name_of(&node) {
        Some(name) if reads[&name] > 1 && must_share(&name, &node)? => match outer_columns(&node)?.first() {
            Some(column) => not_impl_err!("a MATERIALIZED expression that refers to {column}, is read twice, and may vary"),
            None => Ok(Transformed::yes(repeat(name, node))),
        },
        _ => Ok(Transformed::no(node)),
    });
    Ok(shared?.data)
}

/// Returns whether a node may produce different rows from the same input when it runs again.
fn may_vary(node: &LogicalPlan) -> Result<bool> {
    if matches!(node, LogicalPlan::Limit(_) | LogicalPlan::Distinct(Distinct::On(_))) {
        return Ok(true);
    }
    let is_exact = |name: &str, arguments: &[Expr]| {
        let is_whole =
            |argument: &Expr| argument.get_type(node.inputs()[0].schema()).is_ok_and(|of| of.is_integer() || of.is_decimal());
        EXACT.contains(&name) || (matches!(name, "sum" | "avg") && arguments.iter().all(is_whole))
    };
    let varies = |expr: &Expr| match expr {
        Expr::AggregateFunction(call) => Ok(!is_exact(call.func.name(), &call.params.args)),
        Expr::WindowFunction(call) => {
            let frame = &call.params.window_frame;
            let is_whole = frame.start_bound.is_unbounded() && frame.end_bound.is_unbounded();
            Ok(!(RANKS.contains(&call.fun.name()) || (is_whole && is_exact(call.fun.name(), &call.params.args))))
        }
        other => subquery_of(other).map_or(Ok(other.is_volatile_node()), |subquery| subquery.exists_dyn(may_vary)),
    };
    node.exists_expression(|expr| expr.exists_dyn(varies))
}
