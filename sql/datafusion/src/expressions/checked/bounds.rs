//! Interval arithmetic, which proves that an operation cannot fail.
//!
//! Example: `int_column * 1000` is computed on 64 bits. Its left operand is a cast of 32 bits, so the result is within ±2^41.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema};
use datafusion::common::{ScalarValue, Statistics};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CastExpr, Column, Literal};

use super::{Operation, as_binary};

/// Maximum depth to which an expression is examined. Deeper subexpressions get the bounds of their types.
pub(super) const MAX_DEPTH: usize = 32;

/// The minimum and maximum of a set of integers or decimals, in units of `10^-scale`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    low: i128,
    high: i128,
    scale: i8,
}

impl Bounds {
    pub(super) fn of_integers(low: i128, high: i128) -> Self {
        Self { low, high, scale: 0 }
    }

    /// Returns the range of a type, or `None` unless the type is an integer or a decimal of at most 128 bits.
    pub(super) fn of_type(data_type: &DataType) -> Option<Self> {
        if let DataType::Decimal32(precision, scale)
        | DataType::Decimal64(precision, scale)
        | DataType::Decimal128(precision, scale) = *data_type
        {
            let high = 10_i128.checked_pow(precision.into())? - 1;
            return Some(Self { low: -high, high, scale });
        }
        let values = 1_i128 << (8 * data_type.primitive_width().filter(|_| data_type.is_integer())?);
        let low = if data_type.is_signed_integer() { -values / 2 } else { 0 };
        Some(Self::of_integers(low, low + values - 1))
    }

    pub(super) fn of_value(value: &ScalarValue) -> Option<Self> {
        let (value, scale) = match *value {
            ScalarValue::Int8(value) => (value?.into(), 0),
            ScalarValue::Int16(value) => (value?.into(), 0),
            ScalarValue::Int32(value) => (value?.into(), 0),
            ScalarValue::Int64(value) => (value?.into(), 0),
            ScalarValue::UInt8(value) => (value?.into(), 0),
            ScalarValue::UInt16(value) => (value?.into(), 0),
            ScalarValue::UInt32(value) => (value?.into(), 0),
            ScalarValue::UInt64(value) => (value?.into(), 0),
            ScalarValue::Decimal32(value, _, scale) => (value?.into(), scale),
            ScalarValue::Decimal64(value, _, scale) => (value?.into(), scale),
            ScalarValue::Decimal128(value, _, scale) => (value?, scale),
            _ => return None,
        };
        Some(Self { low: value, high: value, scale })
    }

    /// Returns the bounds after a cast to `data_type`, or `None` if some value might not fit or might be rounded.
    pub(super) fn cast(self, data_type: &DataType) -> Option<Self> {
        let limits = Self::of_type(data_type)?;
        self.rescaled(limits.scale).filter(|bounds| limits.low <= bounds.low && bounds.high <= limits.high)
    }

    fn rescaled(self, scale: i8) -> Option<Self> {
        let factor = 10_i128.checked_pow(u32::try_from(scale.checked_sub(self.scale)?).ok()?)?;
        Some(Self { low: self.low.checked_mul(factor)?, high: self.high.checked_mul(factor)?, scale })
    }

    /// Returns the bounds of the result of an operation that is monotone in each operand.
    fn corners(self, other: Self, scale: i8, operation: fn(i128, i128) -> Option<i128>) -> Option<Self> {
        let corners = [
            operation(self.low, other.low)?,
            operation(self.low, other.high)?,
            operation(self.high, other.low)?,
            operation(self.high, other.high)?,
        ];
        Some(Self { low: corners.into_iter().min()?, high: corners.into_iter().max()?, scale })
    }

    fn has_zero(self) -> bool {
        self.low <= 0 && 0 <= self.high
    }
}

impl Operation {
    /// Returns the bounds of a binary operation's result. Returns `None` if the operation may fail, or may give another result
    /// than `DataFusion`'s operator.
    pub(super) fn bounds(self, left: Bounds, right: Bounds, result: &DataType) -> Option<Bounds> {
        let scale = Bounds::of_type(result)?.scale;
        let bounds = match self {
            Self::Add => left.rescaled(scale)?.corners(right.rescaled(scale)?, scale, i128::checked_add)?,
            Self::Subtract => left.rescaled(scale)?.corners(right.rescaled(scale)?, scale, i128::checked_sub)?,
            Self::Multiply => left.corners(right, left.scale.checked_add(right.scale)?, i128::checked_mul)?,
            Self::Divide if !right.has_zero() => {
                left.rescaled(scale.checked_add(right.scale)?)?.corners(right, scale, i128::checked_div)?
            }
            Self::Modulo if !right.has_zero() => {
                let left = left.rescaled(scale)?;
                let right = right.rescaled(scale)?;
                let most = right.low.checked_abs()?.max(right.high) - 1;
                Bounds { low: left.low.clamp(-most, 0), high: left.high.clamp(0, most), scale }
            }
            Self::ShiftRight if 0 <= right.low && right.high < 8 * result.primitive_width()? as i128 => {
                left.corners(right, scale, |value, count| Some(value >> count))?
            }
            _ => return None,
        };
        bounds.cast(result)
    }
}

/// Returns whether a table's statistics prove that no [`Operation`] in an expression over its columns can fail.
pub(crate) fn never_fails(expr: &Arc<dyn PhysicalExpr>, schema: &Schema, statistics: &Statistics) -> bool {
    let table = TableBounds { schema, statistics };
    (Operation::of_physical(expr).is_none() || table.of_operation(expr, MAX_DEPTH).is_some())
        && expr.children().into_iter().all(|child| never_fails(child, schema, statistics))
}

struct TableBounds<'a> {
    schema: &'a Schema,
    statistics: &'a Statistics,
}

impl TableBounds<'_> {
    fn of(&self, expr: &Arc<dyn PhysicalExpr>, depth: usize) -> Option<Bounds> {
        let known = if let Some(column) = expr.downcast_ref::<Column>() {
            self.of_column(column.index())
        } else if let Some(literal) = expr.downcast_ref::<Literal>() {
            Bounds::of_value(literal.value())
        } else if let Some(cast) = expr.downcast_ref::<CastExpr>().filter(|_| depth > 0) {
            self.of(cast.expr(), depth - 1).and_then(|bounds| bounds.cast(cast.cast_type()))
        } else {
            self.of_operation(expr, depth)
        };
        known.or_else(|| Bounds::of_type(&expr.data_type(self.schema).ok()?))
    }

    fn of_column(&self, column: usize) -> Option<Bounds> {
        let known = self.statistics.column_statistics.get(column)?;
        let least = Bounds::of_value(known.min_value.get_value()?)?;
        let greatest = Bounds::of_value(known.max_value.get_value()?)?;
        (least.scale == greatest.scale && least.low <= greatest.high).then_some(Bounds { high: greatest.high, ..least })
    }

    fn of_operation(&self, expr: &Arc<dyn PhysicalExpr>, depth: usize) -> Option<Bounds> {
        let depth = depth.checked_sub(1)?;
        let (operation, left, right) = if Operation::of_physical(expr) == Some(Operation::Negate) {
            (Operation::Subtract, Bounds::of_integers(0, 0), *expr.children().first()?)
        } else {
            let (operator, [left, right]) = as_binary(expr)?;
            (Operation::of_operator(operator)?, self.of(left, depth)?, right)
        };
        operation.bounds(left, self.of(right, depth)?, &expr.data_type(self.schema).ok()?)
    }
}
