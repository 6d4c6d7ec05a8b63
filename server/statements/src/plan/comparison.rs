//! The conditions whose constants may differ between statements that share a plan.

use arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator};
use flightcache_datafusion::barrier::cast_never_fails;
use flightcache_dialect::walk::contains;
use flightcache_frontend::stand_in::is_stand_in;

use super::key::may_be_in_constant;

/// A comparison of a column with constants, by an operator, `BETWEEN` or `IN`. The column may be cast to a wider type.
pub(super) struct Comparison<'a> {
    pub(super) column: &'a Column,
    pub(super) constants: Vec<&'a Expr>,
}

impl<'a> Comparison<'a> {
    /// Returns the comparison that `condition` makes, if any. `condition` must be analysed, and refer to the columns of `schema`.
    pub(super) fn of(condition: &'a Expr, schema: &DFSchema) -> Option<Self> {
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        let (operand, constants): (&Expr, Vec<&Expr>) =
            match unnamed(condition) {
                Expr::BinaryExpr(BinaryExpr { left, op: Eq | NotEq | Lt | LtEq | Gt | GtEq, right }) => {
                    if left.any_column_refs() { (left, vec![right]) } else { (right, vec![left]) }
                }
                Expr::Between(between) => (&between.expr, vec![&between.low, &between.high]),
                Expr::InList(list) => (&list.expr, list.list.iter().collect()),
                _ => return None,
            };
        let column = match unnamed(operand) {
            Expr::Cast(cast) if widens(&cast.expr.get_type(schema).ok()?, cast.field.data_type()) => cast.expr.try_as_col(),
            other => other.try_as_col(),
        }?;
        let is_constant = |expr: &&Expr| !contains(expr, |part| !may_be_in_constant(part));
        constants.iter().all(is_constant).then_some(Self { column, constants })
    }
}

/// Returns whether a cast from `from` to `to` only widens a column's type.
///
/// Casting a timestamp column to the time unit of `now()` counts too, because the optimizer moves that cast to the constant that
/// the column is compared with.
fn widens(from: &DataType, to: &DataType) -> bool {
    cast_never_fails(from, to) || matches!((from, to), (DataType::Timestamp(..), DataType::Timestamp(..)))
}

/// Returns an expression without the wrappers that only give it a name.
pub(super) fn unnamed(expr: &Expr) -> &Expr {
    match expr {
        Expr::Alias(alias) => unnamed(&alias.expr),
        Expr::ScalarFunction(call) if is_stand_in(expr) => unnamed(&call.args[0]),
        _ => expr,
    }
}
