//! Faster kernels for four everyday expressions, with the same results.
//!
//! | expression | `DataFusion` | here |
//! |---|---|---|
//! | a timestamp cast to a date | converts each value to a calendar date | divides by the length of a day |
//! | a timestamp plus an interval without months | converts each value to a calendar date | adds a duration |
//! | `CASE` of columns, constants and their sums | filters and merges rows for each branch | picks from whole columns |
//! | a string that equals a short constant | calls `memcmp` for each row | compares two integers |

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::{
    Array as _, ArrayData, ArrayRef, AsArray as _, BooleanArray, MAX_INLINE_VIEW_LEN, RecordBatch, make_array, new_null_array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer};
use arrow::compute::cast;
use arrow::datatypes::{ArrowNativeType, DataType, Date32Type, FieldRef, Int64Type, Schema, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::expressions::{BinaryExpr, CaseExpr, CastExpr, Column, IsNotNullExpr, IsNullExpr, Literal, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_datafusion::by_value::{by_value, is_by_value};
use flightcache_datafusion::kernels::{is_kernel, with_kernels};
use flightcache_grouping::arrays::{Texts, head};

use crate::Expr;
use crate::task::evaluate;

const DAY_MICROSECONDS: i64 = 86_400_000_000;
const DAY_NANOSECONDS: i64 = 1_000 * DAY_MICROSECONDS;
/// Number of days before and after 1970 that is safely within the range of Arrow's calendar.
const MAX_DAYS: i64 = 90_000_000;
/// Maximum number of branches for the specialized `CASE` kernel, since each branch costs a pass over all rows.
const MAX_BRANCHES: usize = 8;

/// Rewrites `expr` to run once for each value and to use faster kernels, wherever that applies. Returns the same `Arc` otherwise.
pub(crate) fn with_shortcuts(expr: &Expr, schema: &Schema) -> Expr {
    by_value(expr, schema, with_all_kernels)
}

fn with_all_kernels(expr: &Expr, schema: &Schema) -> Expr {
    let rewrite = |expr: Expr| {
        Ok(Shortcut::of(&expr, schema)
            .map_or_else(|| Transformed::no(expr), |shortcut| Transformed::yes(Arc::new(shortcut) as Expr)))
    };
    Arc::clone(expr).transform_up(rewrite).map_or_else(|_| Arc::clone(expr), |rewritten| with_kernels(&rewritten.data, schema))
}

/// Returns the name of each specialized kernel in `exprs`, which is the name of its counter in `EXPLAIN ANALYZE`.
pub(crate) fn shortcut_names<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> Vec<&'static str> {
    let mut names = Vec::new();
    for expr in exprs {
        // The closure never fails.
        let _ = expr.apply(|part| {
            names.extend(part.downcast_ref::<Shortcut>().map(|shortcut| match shortcut.kernel {
                Kernel::Day(_) => "day_shortcut",
                Kernel::Shift => "interval_shortcut",
                Kernel::Case => "case_shortcut",
                Kernel::EqualsText(_) => "text_shortcut",
            }));
            names.extend(is_by_value(part).then_some("value_shortcut"));
            names.extend(is_kernel(part).then_some("kernel_shortcut"));
            Ok(TreeNodeRecursion::Continue)
        });
    }
    names
}

fn constant(expr: &Expr) -> Option<&ScalarValue> {
    expr.downcast_ref().map(Literal::value)
}

/// For a timestamp expression, returns its unit, the nanoseconds per unit, and whether its time zone is UTC or absent (so that
/// every day has 24 hours).
fn timestamp(expr: &Expr, schema: &Schema) -> Option<(TimeUnit, i64, bool)> {
    let DataType::Timestamp(unit, zone) = expr.data_type(schema).ok()? else { return None };
    let nanoseconds = match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    };
    Some((unit, nanoseconds, zone.is_none_or(|zone| matches!(&*zone, "UTC" | "+00:00"))))
}

fn as_duration(expr: &Expr, schema: &Schema) -> Option<Expr> {
    let shift = expr.downcast_ref::<BinaryExpr>().filter(|shift| matches!(shift.op(), Operator::Plus | Operator::Minus))?;
    let ScalarValue::IntervalMonthDayNano(Some(interval)) = constant(shift.right())? else { return None };
    let (unit, nanoseconds, is_utc) = timestamp(shift.left(), schema)?;
    let total = i64::from(interval.days).checked_mul(DAY_NANOSECONDS)?.checked_add(interval.nanoseconds)?;
    let is_exact = interval.months == 0 && (is_utc || interval.days == 0) && total % nanoseconds == 0;
    let duration = ScalarValue::Int64(Some(total / nanoseconds)).cast_to(&DataType::Duration(unit)).ok().filter(|_| is_exact)?;
    Some(Arc::new(BinaryExpr::new(Arc::clone(shift.left()), *shift.op(), lit(duration))))
}

#[derive(Debug)]
struct Shortcut {
    /// The expression that the specialized kernel replaces. Its children are the kernel's operands.
    original: Expr,
    kernel: Kernel,
    /// Whether a branch of `CASE` has failed, possibly for rows that do not take the branch. Once this is set, `original` is
    /// evaluated instead of the kernel.
    has_failed: AtomicBool,
}

impl Eq for Shortcut {}

// The kernel is determined by the expression, so comparing the expressions is enough.
impl PartialEq for Shortcut {
    fn eq(&self, other: &Self) -> bool {
        self.original.eq(&other.original)
    }
}

impl Hash for Shortcut {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.original.hash(state);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kernel {
    /// Casts a timestamp to a date. Holds the number of timestamp units per day.
    Day(i64),
    /// Adds an interval to a timestamp or subtracts it. `original` has already been rewritten to use a duration, and is evaluated
    /// as is.
    Shift,
    /// Evaluates a `CASE`. The operands are the condition and value of each branch, followed by the value of `ELSE` if there is
    /// one.
    Case,
    /// Compares strings with a short constant. Holds the constant's length and bytes, packed into one integer.
    EqualsText(u128),
}

impl Shortcut {
    fn of(expr: &Expr, schema: &Schema) -> Option<Self> {
        if let Some(shift) = as_duration(expr, schema) {
            return Some(Self { original: shift, kernel: Kernel::Shift, has_failed: false.into() });
        }
        let kernel = if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            let (_, nanoseconds, is_utc) = timestamp(cast.expr(), schema)?;
            (is_utc && *cast.cast_type() == DataType::Date32).then_some(Kernel::Day(DAY_NANOSECONDS / nanoseconds))
        } else if let Some(case) = expr.downcast_ref::<CaseExpr>() {
            let branches = case.when_then_expr();
            let data_type = branches.first()?.1.data_type(schema).ok()?;
            let has_type = |expr: &Expr, wanted: &DataType| expr.data_type(schema).is_ok_and(|found| found == *wanted);
            // The fast kernel evaluates every operand for all rows, so operands must be cheap. The first condition is exempt,
            // because it always runs for all rows. `CASE true WHEN …` is accepted too, since `AND` and `OR` with checked
            // arithmetic are rewritten to it.
            let qualifies = case.expr().is_none_or(|base| constant(base) == Some(&true.into()))
                && branches.len() <= MAX_BRANCHES
                && (data_type == DataType::Boolean
                    || (data_type.is_numeric() && matches!(data_type.primitive_width(), Some(4 | 8 | 16))))
                && case_operands(case).skip(1).all(|operand| is_cheap(operand, schema))
                && branches.iter().all(|(when, then)| has_type(when, &DataType::Boolean) && has_type(then, &data_type))
                && case.else_expr().is_none_or(|otherwise| has_type(otherwise, &data_type));
            qualifies.then_some(Kernel::Case)
        } else {
            let equality = expr.downcast_ref::<BinaryExpr>().filter(|equality| *equality.op() == Operator::Eq)?;
            let ScalarValue::Utf8(Some(text)) = constant(equality.right())? else { return None };
            let qualifies =
                text.len() <= MAX_INLINE_VIEW_LEN as usize && equality.left().data_type(schema).ok()? == DataType::Utf8;
            qualifies.then(|| Kernel::EqualsText(head(text.as_bytes(), text.len())))
        };
        Some(Self { original: Arc::clone(expr), kernel: kernel?, has_failed: false.into() })
    }
}

fn case_operands(case: &CaseExpr) -> impl Iterator<Item = &Expr> {
    case.when_then_expr().iter().flat_map(|(when, then)| [when, then]).chain(case.else_expr())
}

/// Returns whether an expression is cheap and rarely fails, so that it may also be evaluated for rows that do not need its value.
fn is_cheap(expr: &Expr, schema: &Schema) -> bool {
    if let Some(shortcut) = expr.downcast_ref::<Shortcut>() {
        return is_cheap(&shortcut.original, schema)
            || (shortcut.kernel == Kernel::Case
                && shortcut.original.children().into_iter().all(|child| is_cheap(child, schema)));
    }
    let compares = |operator: &Operator| {
        use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
        matches!(operator, And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq)
    };
    let widens = |cast: &CastExpr| {
        cast.expr()
            .data_type(schema)
            .is_ok_and(|from| from.is_signed_integer() && matches!(cast.cast_type(), DataType::Int64 | DataType::Float64))
    };
    let adds = |call: &ScalarFunctionExpr| matches!(call.name(), "checked_add" | "checked_subtract");
    let is_known = expr.is::<Column>()
        || expr.is::<Literal>()
        || expr.is::<IsNullExpr>()
        || expr.is::<IsNotNullExpr>()
        || expr.downcast_ref::<BinaryExpr>().is_some_and(|binary| compares(binary.op()))
        || expr.downcast_ref().is_some_and(widens)
        || expr.downcast_ref().is_some_and(adds);
    is_known && expr.children().into_iter().all(|child| is_cheap(child, schema))
}

/// Returns the value of `then` in the rows where `condition` is true, and the value of `otherwise` in all other rows.
fn choose(condition: &BooleanArray, then: &ArrayRef, otherwise: &ArrayRef) -> Result<ArrayRef> {
    fn values<T: ArrowNativeType>(is_true: &BooleanBuffer, then: &ArrayData, otherwise: &ArrayData) -> Buffer {
        let then = then.buffer::<T>(0);
        let mut values = otherwise.buffer::<T>(0)[..is_true.len()].to_vec();
        is_true.set_indices().for_each(|row| values[row] = then[row]);
        values.into()
    }
    let is_true = condition.nulls().map_or_else(|| condition.values().clone(), |nulls| condition.values() & nulls.inner());
    let valid =
        |array: &ArrayRef| array.nulls().map_or_else(|| BooleanBuffer::new_set(array.len()), |nulls| nulls.inner().clone());
    let nulls = NullBuffer::new(&(&is_true & &valid(then)) | &(&!&is_true & &valid(otherwise)));
    if let (Some(then), Some(otherwise)) = (then.as_boolean_opt(), otherwise.as_boolean_opt()) {
        return Ok(Arc::new(BooleanArray::new(&(&is_true & then.values()) | &(&!&is_true & otherwise.values()), Some(nulls))));
    }
    let values = match then.data_type().primitive_width() {
        Some(4) => values::<u32>,
        Some(8) => values::<u64>,
        _ => values::<i128>,
    }(&is_true, &then.to_data(), &otherwise.to_data());
    Ok(make_array(ArrayData::builder(then.data_type().clone()).len(then.len()).add_buffer(values).nulls(Some(nulls)).build()?))
}

impl PhysicalExpr for Shortcut {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        if self.kernel == Kernel::Shift || self.has_failed.load(Ordering::Relaxed) {
            return self.original.evaluate(batch);
        }
        let operands = match self.original.downcast_ref().map(|case| evaluate(case_operands(case), batch)) {
            Some(Ok(operands)) => operands,
            Some(Err(_)) => {
                self.has_failed.store(true, Ordering::Relaxed);
                return self.original.evaluate(batch);
            }
            None => evaluate(self.original.children().into_iter().take(1), batch)?,
        };
        Ok(ColumnarValue::Array(match self.kernel {
            Kernel::Day(units) => {
                let times = cast(&operands[0], &DataType::Int64)?;
                let times = times.as_primitive::<Int64Type>();
                let limit = units.saturating_mul(MAX_DAYS).unsigned_abs();
                if times.values().iter().any(|time| time.unsigned_abs() > limit) {
                    return self.original.evaluate(batch);
                }
                // The compiler turns a division by a constant into a multiplication.
                Arc::new(match units {
                    DAY_MICROSECONDS => times.unary::<_, Date32Type>(|time| time.div_euclid(DAY_MICROSECONDS) as i32),
                    DAY_NANOSECONDS => times.unary(|time| time.div_euclid(DAY_NANOSECONDS) as i32),
                    _ => times.unary(|time| time.div_euclid(units) as i32),
                })
            }
            Kernel::Shift => return self.original.evaluate(batch),
            Kernel::Case => {
                let branches = operands.chunks_exact(2);
                let otherwise = branches.remainder().first().cloned();
                let otherwise = otherwise.unwrap_or_else(|| new_null_array(operands[1].data_type(), batch.num_rows()));
                branches.rev().try_fold(otherwise, |otherwise, branch| choose(branch[0].as_boolean(), &branch[1], &otherwise))?
            }
            Kernel::EqualsText(wanted) => {
                let mut equal = vec![0_u64; batch.num_rows().div_ceil(64)];
                Texts::of(&operands[0])?.for_each_head(|row, head| equal[row / 64] |= u64::from(head == wanted) << (row % 64));
                Arc::new(BooleanArray::new(BooleanBuffer::new(equal.into(), 0, batch.num_rows()), operands[0].nulls().cloned()))
            }
        }))
    }

    fn return_field(&self, schema: &Schema) -> Result<FieldRef> {
        self.original.return_field(schema)
    }

    /// Returns the original expression, so that an enclosing `CASE` can find and renumber the columns in it.
    fn children(&self) -> Vec<&Expr> {
        vec![&self.original]
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Expr>) -> Result<Expr> {
        match <[_; 1]>::try_from(children) {
            Ok([original]) => Ok(Arc::new(Self { original, kernel: self.kernel, has_failed: false.into() })),
            Err(children) => internal_err!("{} expressions for one", children.len()),
        }
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt_sql(f)
    }
}

impl fmt::Display for Shortcut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt(f)
    }
}

#[cfg(test)]
mod tests;
