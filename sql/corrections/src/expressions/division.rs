//! Gives a decimal quotient a scale of 12, where Arrow uses the dividend's scale plus four. `flightcache_datafusion::checked`
//! rounds the quotient. `flightcache_frontend::identifiers` undoes the change for dividends that need the room for integer
//! digits.
//!
//! The scale of a product is the sum of its factors' scales. The factors of a product of several quotients are therefore rounded
//! first, to leave room for integer digits.

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::ast::BinaryOperator;
use flightcache_datafusion::checked::QUOTIENT_PLACES;
use flightcache_dialect::walk::contains;
use flightcache_frontend::markers::Marker;

/// Increases the scale of decimal dividends, so that quotients have 12 decimal places. This must happen during SQL planning,
/// which fixes the types of subqueries, outer references and recursive queries.
#[derive(Debug)]
pub struct WidenDividends;

impl ExprPlanner for WidenDividends {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if expr.op == BinaryOperator::Divide
            && let Some(divisor) = coerced_type(&expr.right, schema).filter(|divisor| !divisor.is_floating())
            && let Some(dividend) = coerced_type(&expr.left, schema)
            && (dividend.is_decimal() || dividend.is_integer() && divisor.is_decimal())
        {
            Marker::Dividend.put(&mut expr.left);
        }
        if expr.op == BinaryOperator::Multiply
            && let Ok(DataType::Decimal128(right_digits, right)) = expr.right.get_type(schema)
            && let Ok(DataType::Decimal128(left_digits, left)) = expr.left.get_type(schema)
            && left + right > 2 * QUOTIENT_PLACES
            && (left == QUOTIENT_PLACES || right == QUOTIENT_PLACES || has_quotient(&expr.left) || has_quotient(&expr.right))
        {
            for (factor, digits, places) in [(&mut expr.left, left_digits, left), (&mut expr.right, right_digits, right)] {
                if places > QUOTIENT_PLACES && !matches!(factor, Expr::Column(_) | Expr::Cast(_)) {
                    let rounded = DataType::Decimal128(digits - (places - QUOTIENT_PLACES - 1) as u8, QUOTIENT_PLACES);
                    *factor = cast(std::mem::take(factor), rounded);
                }
            }
        }
        Ok(PlannerResult::Original(expr))
    }
}

fn has_quotient(factor: &Expr) -> bool {
    contains(factor, |part| {
        matches!(Marker::of(part), Some((Marker::Dividend, _)))
            || matches!(part, Expr::AggregateFunction(call) if call.func.name() == "avg")
    })
}

/// Returns the type that `expr` will have after type coercion. Before that, a `CASE` reports the type of its first result.
fn coerced_type(expr: &Expr, schema: &DFSchema) -> Option<DataType> {
    let coerce = || ExprSimplifier::new(SimplifyContext::builder().build()).coerce(expr.clone(), schema).ok();
    let coerced = contains(expr, |part| matches!(part, Expr::Case(_))).then(coerce).flatten();
    coerced.as_ref().unwrap_or(expr).get_type(schema).ok()
}
