//! Makes floats canonical wherever they are compared, hashed or sorted: -0.0 equals 0.0, and all NaNs are equal and above all numbers.
//!
//! Arrow orders floats by their bits. The NaN that `inf - inf` produces has its sign bit set, so it would sort below all
//! numbers and differ from `'NaN'`.
//!
//! Arrow compares intervals field by field, so it considers 25 hours to be less than a day. Intervals are normalized only in
//! comparisons and sort keys, where the user does not see the normalized value.

use arrow::datatypes::{DataType, IntervalUnit};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{BinaryExpr, Case, Expr, ExprSchemable as _, JoinConstraint, LogicalPlan, Operator, SortExpr};
use flightcache_frontend::literals::is_comparison;
use flightcache_frontend::markers::{Marker, has_floats};

use crate::operators::SORT_KEY;

/// Aggregates that compare the values of their first argument, so that floats must be normalized first. `min` and `max` are not
/// listed, because they already order floats correctly.
const COMPARES_VALUES: [&str; 5] = ["median", "mode", "percentile_cont", "quantile_cont", "quantile_disc"];
/// Aggregates that compare the values of their second argument.
const COMPARES_KEYS: [&str; 4] = ["arg_max", "arg_max_null", "arg_min", "arg_min_null"];
/// Functions that compare the items of lists.
const COMPARES_ITEMS: &str = "array_has array_has_all array_has_any array_position array_positions array_distinct array_union \
    array_intersect array_except array_remove array_remove_n array_remove_all array_replace array_replace_n array_replace_all \
    array_sort";

/// Normalizes the floats and intervals that `expr` compares, hashes or sorts. Its subexpressions must be rewritten already.
pub(super) fn canonicalize_operands(expr: &mut Expr, schema: &DFSchema) {
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => compared([&mut **left, &mut **right], schema),
        Expr::Between(between) => compared([&mut *between.expr, &mut *between.low, &mut *between.high], schema),
        Expr::InList(list) => compared(std::iter::once(&mut *list.expr).chain(&mut list.list), schema),
        Expr::Case(case) => {
            if let Some(operand) = &mut case.expr {
                compared(
                    std::iter::once(&mut **operand).chain(case.when_then_expr.iter_mut().map(|(when, _)| &mut **when)),
                    schema,
                );
            }
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least" | "nullif") => {
            call.args.iter_mut().for_each(|argument| canonicalize(argument, schema));
            let is_plain_interval = |argument: &Expr| is_interval(argument, schema) && Marker::of(argument).is_none();
            if call.args.iter().all(is_plain_interval) {
                *expr = chosen_interval(call, schema);
            }
        }
        Expr::ScalarFunction(call) if COMPARES_ITEMS.split_whitespace().any(|name| name == call.name()) => {
            call.args.iter_mut().for_each(|argument| canonicalize(argument, schema));
        }
        Expr::AggregateFunction(call) => {
            arguments(call.func.name(), call.params.distinct, &mut call.params.args, schema);
            order(&mut call.params.order_by, schema);
        }
        Expr::WindowFunction(call) => {
            arguments(call.fun.name(), call.params.distinct, &mut call.params.args, schema);
            order(&mut call.params.order_by, schema);
            call.params.partition_by.iter_mut().for_each(|key| canonicalize(key, schema));
        }
        _ => {}
    }
}

pub(crate) fn is_interval(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr.get_type(schema), Ok(DataType::Interval(IntervalUnit::MonthDayNano)))
}

/// Rewrites `greatest`, `least` or `nullif` of intervals to compare normalized values, but to return the chosen argument in its
/// original form.
fn chosen_interval(call: &ScalarFunction, schema: &DFSchema) -> Expr {
    let mut keys = call.args.clone();
    compared(&mut keys, schema);
    let choices = keys.iter().cloned().map(Box::new).zip(call.args.iter().cloned().map(Box::new)).collect();
    Expr::Case(Case::new(Some(Box::new(call.func.call(keys))), choices, None))
}

/// Normalizes the float and interval keys of a sort or a join. The caller handles grouping keys with [`canonicalize`], because it
/// must preserve their names.
pub(super) fn canonicalize_keys(plan: &mut LogicalPlan, schema: &DFSchema) {
    match plan {
        LogicalPlan::Sort(sort) => order(&mut sort.expr, schema),
        LogicalPlan::Join(join) => {
            for (left, right) in &mut join.on {
                compared([&mut *left], join.left.schema());
                compared([&mut *right], join.right.schema());
                // `USING` supports only plain columns as join keys, so switch to `ON` if a key is now wrapped in a function.
                if Marker::of(left).or(Marker::of(right)).is_some() {
                    join.join_constraint = JoinConstraint::On;
                }
            }
        }
        _ => {}
    }
}

/// Normalizes the zeros and NaNs of `expr`, if its type is a float or contains floats.
pub(super) fn canonicalize(expr: &mut Expr, schema: &DFSchema) {
    if let Expr::Alias(alias) = expr {
        canonicalize(&mut alias.expr, schema);
    } else if expr.get_type(schema).is_ok_and(|of| has_floats(&of)) && !is_canonical(expr, schema) {
        Marker::Canonical.put(expr);
    }
}

fn arguments(function: &str, is_distinct: bool, arguments: &mut [Expr], schema: &DFSchema) {
    for (at, argument) in arguments.iter_mut().enumerate() {
        if is_distinct && function == "count" || at == 1 && COMPARES_KEYS.contains(&function) {
            compared([argument], schema);
        } else if is_distinct || at == 0 && COMPARES_VALUES.contains(&function) {
            canonicalize(argument, schema);
        }
    }
}

fn order(keys: &mut [SortExpr], schema: &DFSchema) {
    for key in keys {
        compared([&mut key.expr], schema);
    }
}

/// Normalizes operands that are compared with each other, if they are floats or intervals. All must have the same type.
fn compared<'a>(operands: impl IntoIterator<Item = &'a mut Expr>, schema: &DFSchema) {
    let mut operands = operands.into_iter().peekable();
    match operands.peek().map(|first| first.get_type(schema)) {
        Some(Ok(of)) if has_floats(&of) => operands.for_each(|operand| canonicalize(operand, schema)),
        Some(Ok(DataType::Interval(IntervalUnit::MonthDayNano))) => {
            for operand in operands {
                Marker::Canonical.remove(operand);
                Marker::Canonical.put(operand);
            }
        }
        _ => {}
    }
}

/// Returns whether a float expression cannot produce -0.0 or a nonstandard NaN, and so needs no normalization. This covers time
/// buckets like `floor(extract(epoch FROM at) / 60)`, which other rules must still recognize.
fn is_canonical(float: &Expr, schema: &DFSchema) -> bool {
    let constant = |expr: &Expr| match expr {
        Expr::Cast(cast) => cast.expr.as_literal().and_then(number),
        other => other.as_literal().and_then(number),
    };
    match float {
        Expr::Literal(value, _) if !value.data_type().is_nested() => {
            number(value).is_none_or(|value| value.is_sign_positive() && !value.is_nan() || value < 0.0)
        }
        Expr::Cast(cast) => {
            cast.expr.get_type(schema).is_ok_and(|from| from.is_integer() || from.is_decimal())
                || matches!(Marker::of(&cast.expr), Some((Marker::Canonical, _))) && cast.field.data_type() == &DataType::Float64
        }
        Expr::Column(column) => column.name.starts_with(SORT_KEY),
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Multiply | Operator::Divide, right }) => {
            constant(right).is_some_and(|by| (1.0..1e18).contains(&by)) && is_canonical(left, schema)
        }
        Expr::ScalarFunction(call) if call.name() == "floor" => call.args.iter().all(|operand| is_canonical(operand, schema)),
        Expr::ScalarFunction(call) if call.name() == "date_part" => true,
        _ => matches!(Marker::of(float), Some((Marker::Canonical, _))),
    }
}

fn number(value: &ScalarValue) -> Option<f64> {
    match value.cast_to(&DataType::Float64) {
        Ok(ScalarValue::Float64(value)) => value,
        _ => None,
    }
}
