//! Prevents checked arithmetic inside `CASE` and `FILTER` from being evaluated for rows that do not need it. `guard.rs` does the
//! same for filters and joins.
//!
//! `DataFusion` turns a boolean `CASE WHEN` into `AND` and `OR`, which evaluate their operands for all rows. It leaves
//! `CASE true WHEN` alone.

use arrow::datatypes::DataType;
use datafusion::common::DFSchema;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{BinaryExpr, Case, Expr, ExprSchemable as _, Operator, lit};
use flightcache_dialect::walk::ExprWalks as _;

use super::guard::is_variant_cast;
use super::rewrite::is_call;

pub(super) fn keep_lazy(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let mut is_changed = false;
    match &mut expr {
        Expr::Case(case) if case.expr.is_none() => {
            for (when, _) in &mut case.when_then_expr {
                is_changed |= guard(when);
            }
            if has_lazy_call(case) && is_boolean(case, schema) {
                case.expr = Some(Box::new(lit(true)));
                is_changed = true;
            }
        }
        Expr::AggregateFunction(call) => is_changed = call.params.filter.as_deref_mut().is_some_and(guard),
        Expr::WindowFunction(call) => is_changed = call.params.filter.as_deref_mut().is_some_and(guard),
        _ => {}
    }
    Transformed::new_transformed(expr, is_changed)
}

/// Returns whether a `CASE` has a conditionally evaluated part that may fail.
fn has_lazy_call(case: &Case) -> bool {
    let conditions = case.when_then_expr.iter().skip(1).map(|(when, _)| when);
    conditions.chain(case.when_then_expr.iter().map(|(_, then)| then)).chain(&case.else_expr).any(|part| may_fail(part))
}

fn is_boolean(case: &Case, schema: &DFSchema) -> bool {
    case.when_then_expr.first().is_some_and(|(_, then)| matches!(then.get_type(schema), Ok(DataType::Boolean)))
}

fn may_fail(expr: &Expr) -> bool {
    // `exists_dyn` fails only if the closure fails, which this closure never does.
    expr.exists_dyn(|expr| Ok(is_call(expr) || casts_variant(expr))).unwrap_or(true)
}

pub(super) fn casts_variant(expr: &Expr) -> bool {
    matches!(expr, Expr::ScalarFunction(call) if is_variant_cast(call.name(), || call.args.get(1)?.as_literal()))
}

/// Turns a condition's `AND` and `OR` into `CASE` where the right operand may fail. The condition stays true for the same rows.
/// Returns whether the condition changed.
fn guard(condition: &mut Expr) -> bool {
    let Expr::BinaryExpr(BinaryExpr { left, op: op @ (Operator::And | Operator::Or), right }) = condition else { return false };
    let is_left_changed = guard(left);
    if !may_fail(right) {
        return is_left_changed;
    }
    guard(right);
    let right = std::mem::take(right);
    let (then, otherwise) = if *op == Operator::And { (right, Box::new(lit(false))) } else { (Box::new(lit(true)), right) };
    *condition = Expr::Case(Case::new(Some(Box::new(lit(true))), vec![(std::mem::take(left), then)], Some(otherwise)));
    true
}
