//! Quotients and averages of decimals, rounded half away from zero. Arrow and `DataFusion` truncate them.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Decimal128Array};
use arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, Decimal128Type, Decimal256Type, DecimalType as _, UInt64Type,
    i256,
};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, BinaryExpr, EmitTo, Expr, ExprSchemable as _, GroupsAccumulator, Operator, cast};
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::markers::{ADDED_PLACES, Marker, QUOTIENT_PLACES};
use flightcache_grouping::states::{Adapter, state_arrays};

use super::{Operation, overflow};

/// Returns the number of digits before and after the point of a decimal type.
fn digits(data_type: &DataType) -> Option<(i16, i16)> {
    decimal(data_type).map(|(precision, scale)| (i16::from(precision) - i16::from(scale), scale.into()))
}

/// Rewrites a division of decimals to compute one more place, and to round by a cast to the result type. The new expression uses
/// only operations that servers support.
///
/// Example: for operands of type `DECIMAL(9, 2)`, `dividend(a) / b` becomes
/// `CAST(checked_divide(CAST(a AS DECIMAL(16, 9)), b) AS DECIMAL(21, 12))`.
pub(super) fn rounded_division(division: &BinaryExpr, schema: &DFSchema) -> Option<Expr> {
    let divisor_type = (division.op == Operator::Divide).then(|| division.right.get_type(schema))?.ok()?;
    let (divisor_whole, divisor_places) = digits(&divisor_type)?;
    let dividend_type = division.left.get_type(schema).ok()?;
    let result = Operation::Divide.result_type(&dividend_type, &divisor_type)?;
    let mut dividend = Expr::clone(&division.left);
    Marker::Dividend.remove(&mut dividend);
    let (whole, places) = digits(&dividend.get_type(schema).ok()?).or(digits(&dividend_type))?;
    let places = places.max(digits(&result)?.1 + 1 - i16::from(ADDED_PLACES));
    let is_narrow = whole + places + i16::from(ADDED_PLACES) + divisor_places <= DECIMAL128_MAX_PRECISION.into()
        && divisor_whole + divisor_places <= DECIMAL128_MAX_PRECISION.into();
    let decimal = if is_narrow { DataType::Decimal128 } else { DataType::Decimal256 };
    let operand = |expr: Expr, whole: i16, places: i16| {
        expr.cast_to(&decimal((whole + places).min(DECIMAL256_MAX_PRECISION.into()) as u8, places as i8), schema).ok()
    };
    let operands = vec![operand(dividend, whole, places)?, operand(Expr::clone(&division.right), divisor_whole, divisor_places)?];
    Some(cast(Operation::Divide.call(operands), result))
}

/// Returns the result type of `avg` for a `Decimal128`. It has more decimal places than `DataFusion`'s result type, as long as
/// that does not reduce the number of integer digits.
pub(super) fn average_type(argument: &DataType) -> Option<DataType> {
    let (whole, places) = digits(argument).filter(|_| matches!(argument, DataType::Decimal128(_, 0..)))?;
    let most = i16::from(DECIMAL128_MAX_PRECISION);
    let places = (most - whole).min(QUOTIENT_PLACES.into()).max(places + i16::from(ADDED_PLACES)).min(most);
    Some(DataType::Decimal128((whole + places).min(most) as u8, places as i8))
}

/// Adapts `DataFusion`'s `avg` accumulator, and computes a rounded result from its states: a count and a total.
#[derive(Debug)]
pub(super) struct RoundedAverage {
    pub(super) precision: u8,
    pub(super) scale: i8,
}

impl RoundedAverage {
    fn averages(&self, counts: &ArrayRef, totals: &ArrayRef) -> Result<ArrayRef> {
        let data_type = DataType::Decimal128(self.precision, self.scale);
        let places = digits(totals.data_type()).map_or(0, |(_, places)| places);
        let factor = 10_i128.pow((i16::from(self.scale) - places) as u32);
        let narrow = totals.as_primitive_opt::<Decimal128Type>();
        let average = |row: usize, count: i128| {
            let (whole, rest) = if let Some(totals) = narrow {
                let whole = totals.value(row) / count;
                (whole, totals.value(row) - whole * count)
            } else {
                let total = totals.as_primitive::<Decimal256Type>().value(row);
                ((total / i256::from_i128(count)).to_i128()?, (total % i256::from_i128(count)).to_i128()?)
            };
            let average = whole.checked_mul(factor)?.checked_add((2 * rest * factor + rest.signum() * count) / (2 * count))?;
            Decimal128Type::is_valid_decimal_precision(average, self.precision).then_some(average)
        };
        let averages = counts.as_primitive::<UInt64Type>().iter().enumerate().map(|(row, count)| {
            let count = count.filter(|&count| count > 0 && totals.is_valid(row));
            count.map(|count| average(row, count.into()).ok_or_else(|| overflow("avg", "the result", &data_type))).transpose()
        });
        Ok(Arc::new(averages.collect::<Result<Decimal128Array>>()?.with_data_type(data_type)))
    }
}

impl Adapter for RoundedAverage {
    fn results(&self, inner: &mut dyn GroupsAccumulator, emit_to: EmitTo) -> Result<ArrayRef> {
        inner.state(emit_to).and_then(|states| self.averages(&states[0], &states[1]))
    }

    fn result(&self, inner: &mut dyn Accumulator) -> Result<ScalarValue> {
        state_arrays(inner).and_then(|states| ScalarValue::try_from_array(&self.averages(&states[0], &states[1])?, 0))
    }
}
