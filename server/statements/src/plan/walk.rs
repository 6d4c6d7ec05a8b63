//! Read-only traversals of a plan. `DataFusion`'s traversals fail only if their visitor does, so these functions return no error.

use std::sync::Arc;

use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::TreeNodeRecursion::{Continue, Jump, Stop};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

/// Returns whether a plan or one of its subqueries has a node that satisfies `is_it`.
pub(super) fn has_node(plan: &LogicalPlan, mut is_it: impl FnMut(&LogicalPlan) -> bool) -> bool {
    matches!(plan.apply_with_subqueries_dyn(|node| Ok(if is_it(node) { Stop } else { Continue })), Ok(Stop))
}

/// Visits the nodes of a plan and of its subqueries, each before its inputs.
pub(super) fn for_each_node(plan: &LogicalPlan, mut visit: impl FnMut(&LogicalPlan)) {
    let _ = plan.apply_with_subqueries_dyn(|node| {
        visit(node);
        Ok(Continue)
    });
}

/// Visits the expressions of a plan and of its subqueries, each with its node. It does not descend into their operands.
pub(super) fn for_each_expr(plan: &LogicalPlan, mut visit: impl FnMut(&LogicalPlan, &Expr)) {
    for_each_node(plan, |node| {
        let _ = node.apply_expressions_dyn(|expr| {
            visit(node, expr);
            Ok(Continue)
        });
    });
}

/// Visits an expression, and then its operands at any depth.
pub(super) fn for_each_part(expr: &Expr, mut visit: impl FnMut(&Expr)) {
    descend_while(expr, |part| {
        visit(part);
        true
    });
}

/// Like [`for_each_part`], but it skips the operands of each part for which `visit` returns `false`.
pub(super) fn descend_while(expr: &Expr, mut visit: impl FnMut(&Expr) -> bool) {
    let _ = expr.apply_dyn(|part| Ok(if visit(part) { Continue } else { Jump }));
}

/// Returns whether an expression, or one of its operands at any depth, satisfies `is_it`.
pub(super) fn has_part(expr: &Expr, is_it: impl Fn(&Expr) -> bool) -> bool {
    matches!(expr.exists_dyn(|part| Ok(is_it(part))), Ok(true))
}

/// Returns the name of the last function among `functions` that a plan calls.
pub(super) fn last_call<'a>(plan: &LogicalPlan, functions: &[&'a str]) -> Option<&'a str> {
    let mut found = None;
    for_each_expr(plan, |_, expr| {
        for_each_part(expr, |part| {
            if let Expr::ScalarFunction(call) = part {
                found = functions.iter().copied().find(|name| *name == call.name()).or(found);
            }
        });
    });
    found
}

/// Returns the table that a node scans. Returns `None` for other nodes, and for the scans in a cached plan, which hold only a
/// schema.
pub(super) fn scanned(node: &LogicalPlan) -> Option<Arc<dyn TableProvider>> {
    if let LogicalPlan::TableScan(scan) = node { source_as_provider(&scan.source).ok() } else { None }
}
