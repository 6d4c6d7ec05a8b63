//! Coerces operands to microseconds where `DataFusion` would cast a date or a coarser timestamp to nanoseconds, which overflow in
//! the year 2262.
//!
//! This happens only if no operand other than the current time loses precision. If an operand is a nanosecond column, the cast to
//! nanoseconds stays.

use std::borrow::Borrow;
use std::sync::Arc;

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::expr::{BinaryExpr, Cast, TryCast};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, Volatility, cast, lit};
use flightcache_dialect::walk::contains;

use super::counts::nanos;
use super::{Rewriter, is_comparison, is_constant};

/// Functions whose arguments are cast to one type.
pub(super) const UNIFYING_FUNCTIONS: [&str; 5] = ["coalesce", "nvl", "nullif", "least", "greatest"];

/// Date and time functions whose result type does not depend on the time unit of their arguments.
const UNIT_FREE_FUNCTIONS: [&str; 8] = ["date_diff", "date_sub", "date_part", "strftime", "year", "quarter", "month", "day"];

/// What an operand requires of the timestamp unit that it is cast to. Among several operands, the greatest requirement wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Nothing,
    /// The value may lie outside the range of nanosecond timestamps.
    Range,
    /// The value may have sub-microsecond precision.
    Nanoseconds,
}

impl Need {
    /// Returns the range or precision that an arbitrary value of `data_type` requires of a timestamp unit.
    pub(super) fn of_type(data_type: &DataType) -> Self {
        match data_type {
            DataType::Null => Self::Nothing,
            DataType::Timestamp(TimeUnit::Nanosecond, _) => Self::Nanoseconds,
            DataType::Timestamp(..) | DataType::Date32 | DataType::Date64 => Self::Range,
            _ => Self::Nanoseconds,
        }
    }
}

fn is_truncation(function: &str) -> bool {
    matches!(function, "date_trunc" | "date_bin")
}

/// Returns whether a time unit can affect the result of `expr`. It can if a timestamp or a duration is cast to a number, or if an
/// interval has sub-microsecond precision.
pub(super) fn shows_unit<S: Borrow<DFSchema>>(expr: &Expr, schema: impl Fn() -> S) -> bool {
    let has_unit = |expr: &Expr| matches!(expr.get_type(schema().borrow()), Ok(DataType::Timestamp(..) | DataType::Duration(_)));
    contains(expr, |expr| match expr {
        Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field }) => {
            field.data_type().is_numeric() && has_unit(expr)
        }
        Expr::ScalarFunction(call) => {
            matches!(call.name(), "arrow_cast" | "arrow_try_cast") && call.args.first().is_some_and(has_unit)
        }
        Expr::Literal(ScalarValue::IntervalMonthDayNano(Some(interval)), _) => interval.nanoseconds % 1_000 != 0,
        _ => false,
    })
}

/// Returns the common type of `types`, or `None` if it is not a timestamp. Microseconds replace nanoseconds if `need` reports
/// that the operands require the larger range.
pub(super) fn common_timestamp(types: &[DataType], need: impl FnOnce() -> Need) -> Option<DataType> {
    let (first, rest) = types.split_first().filter(|_| types.iter().any(|of| matches!(of, DataType::Timestamp(..))))?;
    match rest.iter().try_fold(first.clone(), |common, next| comparison_coercion(&common, next))? {
        DataType::Timestamp(TimeUnit::Nanosecond, zone) if need() == Need::Range => {
            Some(DataType::Timestamp(TimeUnit::Microsecond, zone))
        }
        common => Some(common).filter(|common| matches!(common, DataType::Timestamp(..))),
    }
}

impl Rewriter<'_> {
    /// Evaluates a cast of a constant to a nanosecond timestamp in microseconds instead, if nanoseconds would overflow.
    pub(super) fn far_timestamp(&self, constant: &Expr, to: &DataType) -> Option<Expr> {
        let DataType::Timestamp(TimeUnit::Nanosecond, zone) = to else { return None };
        let value = self.evaluated(constant)?;
        value.cast_to(to).err()?;
        value.cast_to(&DataType::Timestamp(TimeUnit::Microsecond, zone.clone())).ok().map(lit)
    }

    /// Applies [`Self::keep_range`] to the operands of `expr`, so that they are not cast to nanoseconds, which overflow in the
    /// year 2262. Returns whether anything changed.
    ///
    /// To preserve result types, only two kinds of operand are changed: those whose unit does not affect the result, as in a
    /// comparison, and constants that would overflow.
    pub(super) fn keep_ranges(&self, expr: &mut Expr) -> bool {
        let times: Vec<&mut Expr> = match expr {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => vec![left, right],
            Expr::Between(between) => vec![&mut between.expr, &mut between.low, &mut between.high],
            Expr::InList(list) => vec![&mut list.expr],
            Expr::Cast(Cast { expr, field }) if *field.data_type() == DataType::Date32 => vec![expr],
            Expr::ScalarFunction(call) if UNIT_FREE_FUNCTIONS.contains(&call.name()) => call.args.iter_mut().collect(),
            Expr::ScalarFunction(call) if is_truncation(call.name()) && call.args.get(1).is_some_and(is_constant) => {
                return self.keep_range(expr);
            }
            _ => return false,
        };
        times.into_iter().fold(false, |is_changed, time| self.keep_range(time) | is_changed)
    }

    /// Keeps a date or a coarser timestamp from becoming nanoseconds by `CAST(… AS TIMESTAMP)`, `date_trunc` or `date_bin`. Returns whether it did.
    fn keep_range(&self, expr: &mut Expr) -> bool {
        let may_be_far = |time: &Expr| self.need(time) == Need::Range;
        match expr {
            Expr::Cast(Cast { expr: time, field }) | Expr::TryCast(TryCast { expr: time, field }) => match field.data_type() {
                DataType::Timestamp(TimeUnit::Nanosecond, zone) if may_be_far(time) => {
                    let coarser = DataType::Timestamp(TimeUnit::Microsecond, zone.clone());
                    Arc::make_mut(field).set_data_type(coarser);
                    true
                }
                _ => false,
            },
            Expr::ScalarFunction(call) if is_truncation(call.name()) => {
                let has_no_unit = |time: &Expr| !matches!(time.get_type(self.schema), Ok(DataType::Timestamp(..)));
                let time = call.args.get_mut(1).filter(|time| has_no_unit(time) && may_be_far(time));
                time.is_some_and(|time| self.cast_all(vec![time], &DataType::Timestamp(TimeUnit::Microsecond, None)))
            }
            _ => false,
        }
    }

    /// Casts the operands of an expression to their common timestamp type, where `DataFusion` would not. Returns whether it did.
    pub(super) fn unify_operands(&self, expr: &mut Expr) -> bool {
        match expr {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => self.unify(vec![left, right], true),
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Minus, right }) => self.unify(vec![left, right], !self.keeps_units),
            Expr::InList(list) => self.unify([&mut *list.expr].into_iter().chain(&mut list.list).collect(), true),
            Expr::ScalarFunction(call) if UNIFYING_FUNCTIONS.contains(&call.name()) => {
                self.unify(call.args.iter_mut().collect(), !self.keeps_units)
            }
            Expr::Case(case) => {
                let (tests, results): (Vec<_>, Vec<_>) =
                    case.when_then_expr.iter_mut().map(|(when, then)| (&mut **when, &mut **then)).unzip();
                let has_tests =
                    case.expr.as_deref_mut().is_some_and(|of| self.unify([of].into_iter().chain(tests).collect(), true));
                // Cast all branches to their common type, even if its unit is nanoseconds. Otherwise the `CASE` would report
                // the type of its first branch until type coercion runs.
                let results: Vec<_> = case.else_expr.as_deref_mut().into_iter().chain(results).collect();
                let common = self.common_type(&results, !self.keeps_units);
                common.is_some_and(|common| self.cast_all(results, &common)) || has_tests
            }
            _ => false,
        }
    }

    fn unify(&self, operands: Vec<&mut Expr>, may_coarsen: bool) -> bool {
        match may_coarsen.then(|| self.common_type(&operands, true)).flatten() {
            Some(common @ DataType::Timestamp(TimeUnit::Microsecond, _)) => self.cast_all(operands, &common),
            _ => false,
        }
    }

    fn common_type(&self, operands: &[&mut Expr], may_coarsen: bool) -> Option<DataType> {
        // Most expressions have no timestamps. Start with the last operand, whose type is the cheapest to compute.
        let may_be_timestamp = |of: &DataType| !of.is_numeric() && !matches!(of, DataType::Boolean | DataType::Interval(_));
        let types = operands.iter().rev().map(|operand| operand.get_type(self.schema).ok().filter(may_be_timestamp));
        let mut types = types.collect::<Option<Vec<_>>>()?;
        types.reverse();
        let need = || operands.iter().map(|operand| self.need(operand)).max().filter(|_| may_coarsen).unwrap_or(Need::Nothing);
        common_timestamp(&types, need)
    }

    fn cast_all(&self, operands: Vec<&mut Expr>, to: &DataType) -> bool {
        let mut is_changed = false;
        for operand in operands.into_iter().filter(|operand| operand.get_type(self.schema).is_ok_and(|of| of != *to)) {
            *operand = cast(std::mem::take(operand), to.clone());
            is_changed = true;
        }
        is_changed
    }

    pub(super) fn need(&self, operand: &Expr) -> Need {
        let of_type = operand.get_type(self.schema).map_or(Need::Nanoseconds, |data_type| Need::of_type(&data_type));
        if !is_constant(operand) {
            return of_type;
        }
        let reads_clock =
            |expr: &Expr| matches!(expr, Expr::ScalarFunction(call) if call.func.signature().volatility == Volatility::Stable);
        match self.evaluated(operand) {
            Some(value) => need_of_value(&value),
            None if contains(operand, reads_clock) => Need::Nothing,
            None => of_type,
        }
    }
}

pub(super) fn need_of_value(value: &ScalarValue) -> Need {
    match nanos(value, &DataType::Timestamp(TimeUnit::Nanosecond, None)) {
        _ if value.is_null() => Need::Nothing,
        Some(nanos) if i64::try_from(nanos).is_err() => Need::Range,
        Some(nanos) if nanos % 1_000 == 0 => Need::Nothing,
        _ => Need::Nanoseconds,
    }
}
