//! Read-only traversals of plans and expressions. `DataFusion`'s traversals fail only if their visitor does, so these functions
//! return no error.

use datafusion::common::tree_node::TreeNode;
use datafusion::common::tree_node::TreeNodeRecursion::{Continue, Jump};
use datafusion::logical_expr::{Expr, LogicalPlan};

use super::{ExprWalks as _, PlanWalks as _};

/// Returns whether a plan or one of its subqueries has a node that satisfies `is_match`.
pub fn has_node(plan: &LogicalPlan, mut is_match: impl FnMut(&LogicalPlan) -> bool) -> bool {
    matches!(plan.exists_with_subqueries(|node| Ok(is_match(node))), Ok(true))
}

/// Visits the nodes of a plan and of its subqueries, each before its inputs.
pub fn for_each_node(plan: &LogicalPlan, mut visit: impl FnMut(&LogicalPlan)) {
    let _ = plan.apply_with_subqueries_dyn(|node| {
        visit(node);
        Ok(Continue)
    });
}

/// Visits the expressions of a plan and of its subqueries, each with its node. It does not descend into their operands.
pub fn for_each_expr(plan: &LogicalPlan, mut visit: impl FnMut(&LogicalPlan, &Expr)) {
    for_each_node(plan, |node| {
        let _ = node.apply_expressions_dyn(|expr| {
            visit(node, expr);
            Ok(Continue)
        });
    });
}

/// Like [`for_each_expr`], but it also visits the operands of each expression at any depth.
pub fn for_each_subexpression(plan: &LogicalPlan, mut visit: impl FnMut(&Expr)) {
    for_each_expr(plan, |_, expr| for_each_part(expr, &mut visit));
}

/// Returns whether a plan or one of its subqueries has an expression, or an operand at any depth, that satisfies `is_match`.
pub fn has_subexpression(plan: &LogicalPlan, mut is_match: impl FnMut(&Expr) -> bool) -> bool {
    has_node(plan, |node| matches!(node.exists_expression(|expr| Ok(contains(expr, &mut is_match))), Ok(true)))
}

/// Visits an expression, and then its operands at any depth.
pub fn for_each_part(expr: &Expr, mut visit: impl FnMut(&Expr)) {
    descend_while(expr, |part| {
        visit(part);
        true
    });
}

/// Like [`for_each_part`], but it skips the operands of each part for which `visit` returns `false`.
pub fn descend_while(expr: &Expr, mut visit: impl FnMut(&Expr) -> bool) {
    let _ = expr.apply_dyn(|part| Ok(if visit(part) { Continue } else { Jump }));
}

/// Returns whether `is_match` holds for `expr` or for one of its subexpressions.
pub fn contains(expr: &Expr, mut is_match: impl FnMut(&Expr) -> bool) -> bool {
    expr.exists_dyn(|part| Ok(is_match(part))).unwrap_or(true)
}

/// Visits the nodes of a physical plan or a physical expression, each before its children.
pub fn for_each_physical<T: TreeNode>(root: &T, mut visit: impl FnMut(&T)) {
    let _ = root.apply(|node| {
        visit(node);
        Ok(Continue)
    });
}
