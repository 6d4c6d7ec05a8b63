//! Gives a quotient of decimals 12 places, where Arrow gives it four more than its dividend. `flightcache_datafusion::checked` rounds it.

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, ExprSchemable as _};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::ast::BinaryOperator;
use flightcache_datafusion::markers::Marker;

use super::simplifier::contains;

/// It acts while SQL is planned, since the types of subqueries, outer references and recursive queries are settled then.
#[derive(Debug)]
pub(super) struct WidenDividends;

impl ExprPlanner for WidenDividends {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if expr.op == BinaryOperator::Divide
            && let Some(divisor) = coerced_type(&expr.right, schema).filter(|divisor| !divisor.is_floating())
            && let Some(dividend) = coerced_type(&expr.left, schema)
            && (dividend.is_decimal() || dividend.is_integer() && divisor.is_decimal())
        {
            Marker::Dividend.put(&mut expr.left);
        }
        Ok(PlannerResult::Original(expr))
    }
}

/// Until it is coerced, a `CASE` has the type of its first result.
fn coerced_type(expr: &Expr, schema: &DFSchema) -> Option<DataType> {
    let coerce = || ExprSimplifier::new(SimplifyContext::builder().build()).coerce(expr.clone(), schema).ok();
    let coerced = contains(expr, |part| matches!(part, Expr::Case(_))).then(coerce).flatten();
    coerced.as_ref().unwrap_or(expr).get_type(schema).ok()
}
