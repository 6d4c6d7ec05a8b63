//! Keeps constants exact during type coercion, and keeps timestamps from being forced into nanoseconds.
//!
//! All of this happens before `DataFusion` coerces types:
//!
//! - `comparisons.rs`: a constant that is compared with a timestamp, date, time or UUID takes the column's type.
//! - `decimals.rs`: a number that is compared with a decimal keeps all its digits.
//! - `instants.rs`: a literal with an offset is not taken for a local time.
//! - `units.rs`: operands meet in microseconds, where nanoseconds would overflow in 2262.
//! - `plan.rs`: the analyzer rule that applies them to a statement.
//!
//! `operands/` and `explain.rs` act earlier, on a plan whose parameters are not bound.
//!
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` no longer needs one of these workarounds.
//! Upstream:
//!
//! - `decimals.rs`: <https://github.com/apache/datafusion/issues/14612>.
//! - `units.rs`: <https://github.com/apache/datafusion/issues/8336>, which was closed by documenting the limit.
//! - No issue is known for `comparisons.rs` and `instants.rs`.

mod comparisons;
mod counts;
mod decimals;
mod explain;
mod instants;
mod operands;
mod plan;
#[cfg(test)]
mod tests;
mod units;

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{BinaryExpr, Cast, TryCast};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, Operator, Volatility};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use flightcache_dialect::walk::{ExprWalks as _, contains};

pub use counts::{nanos_of_unit, unit_ns};
pub use decimals::keep_digits;
pub(crate) use decimals::{keep_digits_of_statement, may_have_long_number};
pub(crate) use explain::make_printable;
pub use instants::{NoSessionZone, is_utc, session_zone};
pub use operands::{WrittenNumbers, item_type, with_items};
pub use plan::{EXACT_LITERALS, cast_union_column, with_exact_literals};

/// Rewrites an expression whose types are not coerced yet, as [`with_exact_literals`] does in statements.
pub fn exact_literals(expr: Expr, schema: &DFSchema, config: &ConfigOptions) -> Result<Expr> {
    let rewriter = Rewriter { schema, config, keeps_units: units::shows_unit(&expr, || schema) };
    Ok(expr.transform_up_dyn(|expr| rewriter.rewrite(expr))?.data)
}

struct Rewriter<'a> {
    schema: &'a DFSchema,
    config: &'a ConfigOptions,
    /// Whether timestamps must keep the units that `DataFusion` gives them, because the statement depends on the units.
    keeps_units: bool,
}

impl Rewriter<'_> {
    /// Rewrites one expression, whose operands are rewritten already.
    fn rewrite(&self, mut expr: Expr) -> Result<Transformed<Expr>> {
        let has_decimals = self.read_as_decimals(&mut expr);
        let has_instants = self.keep_instants(&mut expr);
        let rewritten = match &expr {
            Expr::Cast(Cast { expr: inner, field }) | Expr::TryCast(TryCast { expr: inner, field }) => {
                self.far_timestamp(inner, field.data_type()).or_else(|| self.uuid_text(inner, field.data_type()))
            }
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => self.comparison(left, *op, right)?,
            Expr::Between(between) => self.between(between)?,
            Expr::InList(list) => self.in_list(list)?,
            Expr::ScalarFunction(call) => self.among_uuids(call)?,
            _ => None,
        };
        let is_rewritten = rewritten.is_some();
        let mut expr = rewritten.unwrap_or(expr);
        let is_unified = self.unify_operands(&mut expr);
        Ok(Transformed::new_transformed(expr, has_decimals || has_instants || is_rewritten || is_unified))
    }

    /// Evaluates a constant expression. Returns `None` if it is not constant, fails, or depends on the current time.
    fn evaluated(&self, constant: &Expr) -> Option<ScalarValue> {
        if let Expr::Literal(value, _) = constant {
            return Some(value.clone());
        }
        if !is_constant(constant) {
            return None;
        }
        let simplifier =
            ExprSimplifier::new(SimplifyContext::builder().with_config_options(Arc::new(self.config.clone())).build());
        match simplifier.simplify(simplifier.coerce(constant.clone(), &DFSchema::empty()).ok()?).ok()? {
            Expr::Literal(value, _) => Some(value),
            _ => None,
        }
    }
}

/// Returns whether `op` compares two values, as `=`, `<` and `IS DISTINCT FROM` do.
pub fn is_comparison(op: Operator) -> bool {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    matches!(op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom)
}

/// Returns whether an expression depends only on the statement's text and start time. Subqueries and unbound parameters are not
/// constant.
fn is_constant(expr: &Expr) -> bool {
    !contains(expr, |expr| match expr {
        Expr::ScalarFunction(call) => call.func.signature().volatility == Volatility::Volatile,
        Expr::Column(_)
        | Expr::OuterReferenceColumn(..)
        | Expr::LambdaVariable(_)
        | Expr::Placeholder(_)
        | Expr::ScalarSubquery(_)
        | Expr::InSubquery(_)
        | Expr::SetComparison(_)
        | Expr::Exists(_)
        | Expr::AggregateFunction(_)
        | Expr::WindowFunction(_) => true,
        _ => false,
    })
}
