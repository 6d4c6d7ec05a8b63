//! Intervals that are multiplied or divided by a number: `n * INTERVAL '1' DAY` and `INTERVAL (n) DAY`.

use arrow::array::{ArrayRef, AsArray as _, IntervalMonthDayNanoArray};
use arrow::datatypes::{DataType, Float64Type, IntervalMonthDayNanoType};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::RawBinaryExpr;
use datafusion::logical_expr::{Expr, ExprSchemable as _, lit};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType as SqlType, DateTimeField, Expr as SqlExpr, Interval as SqlInterval, Value,
};
use flightcache_datafusion::calendar::scale_interval;
use flightcache_dialect::nodes::{self, binary, call, string, take_expr};

use super::arithmetic::justified;
use crate::arguments::{Arguments, cast, position};
use crate::forms::Form::Of;
use crate::forms::Takes::{Interval, Number};
use crate::forms::{Gives, INTERVAL};
use crate::function::Function;

pub(crate) const SCALE: Function = Function::new(
    &["_scale_interval"],
    "interval, factor, divisor",
    "An interval times a fraction.",
    &[Of(&[Interval, Number, Number], Gives::Interval)],
)
.kernel(scale);

fn scale(arguments: &Arguments) -> Result<ArrayRef> {
    let intervals = cast(arguments.array(0), &INTERVAL)?;
    let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
    let numbers = [cast(arguments.array(1), &DataType::Float64)?, cast(arguments.array(2), &DataType::Float64)?];
    let numbers = numbers.each_ref().map(ArrayRef::as_primitive::<Float64Type>);
    arguments.map::<_, IntervalMonthDayNanoArray>(|row| {
        let numbers = numbers.map(|numbers| position(numbers, row).map(|at| numbers.value(at)));
        let (Some(at), [Some(factor), Some(divisor)]) = (position(intervals, row), numbers) else { return Ok(None) };
        let interval = intervals.value(at);
        scale_interval([interval.months.into(), interval.days.into(), interval.nanoseconds], factor, divisor).map(Some)
    })
}

/// Plans the multiplication or division of an interval by a number. Returns `None` for other operand types.
pub(crate) fn scaled(RawBinaryExpr { op, left, right }: &RawBinaryExpr, schema: &DFSchema) -> Option<Expr> {
    let is_span = |of: &DataType| matches!(of, DataType::Interval(_) | DataType::Duration(_));
    let mut operands = [(left, left.get_type(schema).ok()?), (right, right.get_type(schema).ok()?)];
    if *op == BinaryOperator::Multiply && is_span(&operands[1].1) {
        operands.reverse();
    }
    let [(span, span_type), (number, number_type)] = operands;
    if !is_span(&span_type) || !(number_type.is_numeric() || number_type.is_null()) {
        return None;
    }
    let span = if matches!(span_type, DataType::Duration(_)) { justified(span.clone()) } else { span.clone() };
    let number = number.clone();
    Some(SCALE.call(if *op == BinaryOperator::Multiply { vec![span, number, lit(1.0)] } else { vec![span, lit(1.0), number] }))
}

/// Rewrites `INTERVAL (text)` to `CAST(text AS INTERVAL)`.
pub(crate) fn cast_text(expr: &mut SqlExpr) {
    if let SqlExpr::Interval(SqlInterval { value, leading_field: None, .. }) = expr
        && matches!(**value, SqlExpr::Nested(_))
    {
        *expr = nodes::cast(take_expr(value), SqlType::Interval { fields: None, precision: None });
    }
}

/// Rewrites `INTERVAL (n) DAY` to `n * INTERVAL '1' DAY`, and likewise for other units. As in `DuckDB`, `n` is truncated to an
/// integer unless the unit is a second or smaller.
pub(crate) fn multiply_unit(expr: &mut SqlExpr) {
    use DateTimeField as Unit;
    let SqlExpr::Interval(SqlInterval { value, leading_field: Some(unit), last_field: None, .. }) = expr else { return };
    let unsigned = if let SqlExpr::UnaryOp { expr, .. } = &**value { expr } else { &*value };
    if matches!(&**unsigned, SqlExpr::Value(literal) if !matches!(literal.value, Value::Placeholder(_) | Value::Null))
        && *unit != Unit::Quarter
    {
        return;
    }
    let count = nodes::cast(take_expr(value), SqlType::DoublePrecision);
    let count = if unit.to_string().contains("SECOND") { count } else { call("trunc", [count]) };
    **value = string(if *unit == Unit::Quarter { "3" } else { "1" });
    if *unit == Unit::Quarter {
        *unit = Unit::Month;
    }
    *expr = SqlExpr::Nested(Box::new(binary(count, BinaryOperator::Multiply, take_expr(expr))));
}
