//! Determines which casts preserve statistics and sort orders, and which part of a filter is safe to use for pruning.
//!
//! `DataFusion` applies almost any cast to the bounds of a column. Cast to a time of day, a row group from 20:00 to 09:00 of the
//! next day then seems to have no rows in the morning. This module trusts a cast only if [`keeps_order`] lists it.
//!
//! `DataFusion` cannot prune by function calls at all. `ranges.rs` turns comparisons of functions into ranges of their columns,
//! which are also sent in predicates. `parts.rs` prunes by date parts, such as the month, that have no such ranges.

mod clock;
mod functions;
mod parts;
mod ranges;
mod step;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::Result;
use datafusion::common::pruning::PruningStatistics;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, NegativeExpr, TryCastExpr, lit};
use datafusion::physical_optimizer::pruning::PruningPredicateBuilder;
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::literals::is_utc;
use flightcache_frontend::markers::Marker;

pub use self::parts::{can_prune, prune};
use self::ranges::RangeFinder;
pub(crate) use self::ranges::implied_ranges;

type Expr = Arc<dyn PhysicalExpr>;

/// Returns whether `a <= b` implies `CAST(a) <= CAST(b)` wherever the cast succeeds.
///
/// A cast that rounds a decimal, or moves a time into a zone, is excluded, because `DataFusion` would drop it from a comparison
/// with a constant.
pub fn keeps_order(from: &DataType, to: &DataType) -> bool {
    use DataType::{Boolean, Date32, Date64, Dictionary, Duration, Int32, Int64, Time32, Time64, Timestamp};
    let is_bytes = |data_type: &DataType| data_type.is_string() || data_type.is_binary();
    match (from, to) {
        _ if from == to => true,
        (Dictionary(_, values), _) => keeps_order(values, to),
        (_, Dictionary(_, values)) => keeps_order(from, values),
        (Timestamp(_, None) | Int64, Timestamp(_, zone)) => zone.as_deref().is_none_or(is_utc),
        // Only a fixed UTC offset preserves order. In a named zone, clocks may be set back across midnight, so that a later
        // instant has an earlier date.
        (Timestamp(_, zone), Date32) => zone.as_deref().is_none_or(|zone| is_utc(zone) || zone.starts_with(['+', '-'])),
        (Timestamp(..), Timestamp(..) | Int64)
        | (Date32 | Date64, Date32 | Date64 | Timestamp(..) | Int64)
        | (Date32, Int32)
        | (Time32(_) | Time64(_), Time32(_) | Time64(_))
        | (Duration(_), Duration(_)) => true,
        (Boolean, _) => to.is_numeric(),
        _ if to.is_floating() => from.is_numeric(),
        _ => scale(from).zip(scale(to)).is_some_and(|(from, to)| 0 <= from && from <= to) || is_bytes(from) && is_bytes(to),
    }
}

/// Returns the scale of a decimal type, or 0 for an integer type.
fn scale(data_type: &DataType) -> Option<i8> {
    decimal(data_type).map(|(_, scale)| scale).or(data_type.is_integer().then_some(0))
}

/// Like [`keeps_order`], for `TRY_CAST`. The cast must also never turn a value into NULL.
pub fn try_cast_keeps_order(from: &DataType, to: &DataType) -> bool {
    CastExpr::check_bigger_cast(to, from) || from.is_string() && to.is_string()
}

/// Returns a filter that is safe for `DataFusion`'s pruning, and is true wherever `filter` is true.
///
/// A comparison of a function such as `date_trunc` becomes ranges of its column. Conditions on expressions that may not keep
/// order become `true`.
pub fn prunable(filter: Expr, schema: &Schema) -> Expr {
    let mut finder = RangeFinder::new(schema);
    let widened = filter.transform_down(|expr| {
        if expr.downcast_ref::<BinaryExpr>().is_some_and(|binary| matches!(binary.op(), Operator::And | Operator::Or)) {
            return Ok(Transformed::no(expr));
        }
        if let Some(ranges) = finder.ranges(&expr) {
            return Ok(Transformed::new(ranges, true, TreeNodeRecursion::Jump));
        }
        let condition = expr.transform_up(|expr| Ok(without_canonical(expr)))?.data;
        let is_trusted = !condition.exists(|expr| may_change_order(expr, schema))?;
        Ok(Transformed::new(if is_trusted { condition } else { lit(true) }, true, TreeNodeRecursion::Jump))
    });
    widened.data().unwrap_or_else(|_| lit(true))
}

/// Returns, for each object, whether it may have rows that pass the filter.
pub(crate) fn may_pass(filter: Expr, schema: &SchemaRef, objects: &impl PruningStatistics) -> Vec<bool> {
    let predicate = PruningPredicateBuilder::new().with_file_schema(Arc::clone(schema)).try_build(prunable(filter, schema));
    let kept = predicate.ok().filter(can_prune).and_then(|predicate| prune(&predicate, objects).ok());
    kept.unwrap_or_else(|| vec![true; objects.num_containers()])
}

/// Removes a [`Marker::Canonical`], which does not affect pruning: bounds contain no NaN, and comparisons treat both zeros as
/// equal.
pub(crate) fn without_canonical(expr: Expr) -> Transformed<Expr> {
    match Marker::of_physical(&expr) {
        Some((Marker::Canonical, operand)) => Transformed::yes(Arc::clone(operand)),
        _ => Transformed::no(expr),
    }
}

/// Returns whether an expression is a cast or a negation that may not preserve order.
///
/// Pruning looks through no other expression. Negation is unsafe because the smallest integer is its own negative.
fn may_change_order(expr: &Expr, schema: &Schema) -> Result<bool> {
    Ok(if let Some(cast) = expr.downcast_ref::<CastExpr>() {
        let is_known = if cast.cast_options().safe { try_cast_keeps_order } else { keeps_order };
        !is_known(&cast.expr().data_type(schema)?, cast.cast_type())
    } else if let Some(cast) = expr.downcast_ref::<TryCastExpr>() {
        !try_cast_keeps_order(&cast.expr().data_type(schema)?, cast.cast_type())
    } else {
        expr.is::<NegativeExpr>()
    })
}
