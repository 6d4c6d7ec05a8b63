//! Hides a cast from the optimizer, unless the cast is known to preserve order.
//!
//! `DataFusion` drops a cast from a comparison with a constant, so `TRY_CAST(n AS TINYINT) > 100` is true for 4000. It also
//! assumes that casting the minimum gives the minimum result, and that rows sorted by a timestamp are sorted by its time of day.
//!
//! The same marker corrects casts and subqueries that return a list of an extension type, such as `uuid[]`.

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, lit};
use flightcache_datafusion::monotone::{keeps_order, try_cast_keeps_order};
use flightcache_frontend::literals::unit_ns;
use flightcache_frontend::markers::Marker;

/// Hides `expr` from the optimizer if it is a cast that may change order, and corrects comparisons of cast timestamps. Its
/// operands must be rewritten already.
pub(super) fn hide(expr: &mut Expr, schema: &DFSchema) {
    match expr {
        Expr::BinaryExpr(binary) => compare_coarsely(binary, schema),
        Expr::InList(list) if list.list.iter().any(|item| cut_off(&list.expr, item, schema).is_some()) => {
            Marker::Opaque.put(&mut list.expr);
        }
        // The cast was wrapped in the `Opaque` marker both by an earlier optimizer pass and by this pass. Keep only one
        // wrapper.
        _ if matches!(Marker::of(expr), Some((Marker::Opaque, _))) => {
            while Marker::Opaque.remove(expr) {}
            Marker::Opaque.put(expr);
        }
        _ if may_change_order(expr, schema).unwrap_or(false) || may_lose_item_metadata(expr, schema) => Marker::Opaque.put(expr),
        _ => {}
    }
}

/// Returns whether `expr` may evaluate to a scalar list whose items should have metadata. `DataFusion` drops that metadata, and
/// the statement then fails because the value does not have its column's type.
fn may_lose_item_metadata(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr, Expr::Cast(_) | Expr::TryCast(_) | Expr::ScalarSubquery(_))
        && matches!(expr.get_type(schema), Ok(DataType::List(item)) if !item.metadata().is_empty())
}

fn may_change_order(expr: &Expr, schema: &DFSchema) -> Option<bool> {
    let (operand, is_try) = match expr {
        Expr::Cast(cast) => (&*cast.expr, false),
        Expr::TryCast(cast) => (&*cast.expr, true),
        // Treat these functions as casts, because the simplifier later turns them into casts.
        Expr::ScalarFunction(call) => match call.name() {
            "arrow_cast" | "cast_to_type" => (call.args.first()?, false),
            "arrow_try_cast" | "try_cast_to_type" => (call.args.first()?, true),
            _ => return None,
        },
        _ => return None,
    };
    let from = operand.get_type(schema).ok().filter(|_| operand.as_literal().is_none())?;
    let to = expr.get_type(schema).ok()?;
    let is_known = if is_try { try_cast_keeps_order } else { keeps_order };
    Some(!from.is_nested() && !from.is_null() && !is_known(&from, &to))
}

/// Rounds a timestamp literal down to the coarser unit of the value that it is compared with, and adjusts the operator to keep
/// the result. The simplifier would round without adjusting the operator.
fn compare_coarsely(binary: &mut BinaryExpr, schema: &DFSchema) {
    let Some(floor) = cut_off(&binary.left, &binary.right, schema) else { return };
    binary.op = match binary.op {
        Operator::Gt | Operator::GtEq => Operator::Gt,
        Operator::Lt | Operator::LtEq => Operator::LtEq,
        _ => return Marker::Opaque.put(&mut binary.left),
    };
    *binary.right = lit(floor);
}

/// Returns `literal` rounded down to the original unit of `timestamp`, which is a cast to a finer unit. Returns `None` if there
/// is no such cast, or if no rounding is needed.
fn cut_off(timestamp: &Expr, literal: &Expr, schema: &DFSchema) -> Option<ScalarValue> {
    let tick_ns = |of: DataType| if let DataType::Timestamp(unit, _) = of { Some(unit_ns(unit)) } else { None };
    let (Expr::Cast(cast), Expr::Literal(value, _)) = (timestamp, literal) else { return None };
    let step = tick_ns(cast.expr.get_type(schema).ok()?)? / tick_ns(value.data_type())?;
    let ScalarValue::Int64(Some(ticks)) = value.cast_to(&DataType::Int64).ok()? else { return None };
    let floor = ticks.checked_sub(ticks.checked_rem_euclid(step).filter(|rest| *rest != 0)?)?;
    let (DataType::Timestamp(unit, zone), floor) = (value.data_type(), Some(floor)) else { return None };
    Some(match unit {
        TimeUnit::Second => ScalarValue::TimestampSecond(floor, zone),
        TimeUnit::Millisecond => ScalarValue::TimestampMillisecond(floor, zone),
        TimeUnit::Microsecond => ScalarValue::TimestampMicrosecond(floor, zone),
        TimeUnit::Nanosecond => ScalarValue::TimestampNanosecond(floor, zone),
    })
}
