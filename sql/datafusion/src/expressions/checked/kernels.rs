//! Kernels of the checked operations. The value stored in a NULL slot never causes an error.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowPrimitiveType, AsArray as _, Datum, downcast_integer, new_empty_array};
use arrow::compute::kernels::numeric;
use arrow::compute::try_binary;
use arrow::datatypes::{DataType, Decimal32Type, Decimal64Type, Decimal128Type, Decimal256Type, DecimalType};
use arrow::error::ArrowError;
use datafusion::common::{DataFusionError, Result, ScalarValue, exec_err};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr_common::datum;
use flightcache_piece::vectorized;

use super::bounds::Bounds;
use super::{Operation, overflow};

type Kernel = fn(&dyn Datum, &dyn Datum) -> Result<ArrayRef, ArrowError>;

/// Returns Arrow's checked kernel for an operation, and its vectorised wrapping kernel if there is one.
fn arrow_kernels(operation: Operation) -> Option<(Kernel, Option<Kernel>)> {
    Some(match operation {
        Operation::Add => (numeric::add, Some(numeric::add_wrapping)),
        Operation::Subtract => (numeric::sub, Some(numeric::sub_wrapping)),
        Operation::Multiply => (numeric::mul, Some(numeric::mul_wrapping)),
        Operation::Divide => (numeric::div, None),
        Operation::Modulo => (numeric::rem, None),
        Operation::Negate | Operation::ShiftLeft | Operation::ShiftRight => return None,
    })
}

/// Returns the decimal type that Arrow gives the result of an operation on two decimals.
pub(super) fn decimal_type(operation: Operation, left: &DataType, right: &DataType) -> Option<DataType> {
    let (kernel, _) = arrow_kernels(operation).filter(|_| left.is_decimal())?;
    Some(kernel(&new_empty_array(left), &new_empty_array(right)).ok()?.data_type().clone())
}

pub(super) fn apply(operation: Operation, left: &ColumnarValue, right: &ColumnarValue) -> Result<ColumnarValue> {
    let Some((checked, wrapping)) = arrow_kernels(operation) else { return shift(operation, left, right) };
    let result = datum::apply(left, right, |left, right| {
        let fits = || {
            let left = left.get().0;
            operation.bounds(bounds_of(left)?, bounds_of(right.get().0)?, left.data_type())
        };
        let result = wrapping.filter(|_| fits().is_some()).unwrap_or(checked)(left, right)?;
        check_precision(&result)?;
        Ok(result)
    });
    result.map_err(|error| {
        let left = left.data_type();
        explained(error, operation, &operation.result_type(&left, &right.data_type()).unwrap_or(left))
    })
}

pub(super) fn negate(operand: &ColumnarValue) -> Result<ColumnarValue> {
    let negated = match operand {
        ColumnarValue::Array(array) => numeric::neg(array).map(ColumnarValue::Array).map_err(DataFusionError::from),
        ColumnarValue::Scalar(value) => value.arithmetic_negate().map(ColumnarValue::Scalar),
    };
    negated.map_err(|error| explained(error, Operation::Negate, &operand.data_type()))
}

/// Replaces Arrow's report of an overflow by one that names the operation and the remedy.
fn explained(error: DataFusionError, operation: Operation, data_type: &DataType) -> DataFusionError {
    let DataFusionError::ArrowError(cause, _) = error.find_root() else { return error };
    let ArrowError::ArithmeticOverflow(text) = &**cause else { return error };
    // Quote the operands only for integers, because Arrow's message prints decimals without their decimal points.
    let value = text.rsplit_once(": ").filter(|_| data_type.is_integer()).map_or("the result", |(_, value)| value);
    overflow(operation.noun(), value, data_type)
}

/// Returns the minimum and maximum of an integer array, including the values in NULL slots. Returns `None` for other types and
/// for an empty array.
fn bounds_of(array: &dyn Array) -> Option<Bounds> {
    macro_rules! extremes_of {
        ($type:ty) => {
            extremes(array.as_primitive::<$type>().values())
        };
    }
    downcast_integer! {
        array.data_type() => (extremes_of),
        _ => None,
    }
}

// `vectorized` compiles only inlined code for the CPU's vector instructions.
#[allow(clippy::inline_always)]
fn extremes<T: Copy + Ord + Into<i128>>(values: &[T]) -> Option<Bounds> {
    let first = *values.first()?;
    let (low, high) = vectorized(
        #[inline(always)]
        || values.iter().fold((first, first), |(low, high), &value| (low.min(value), high.max(value))),
    );
    Some(Bounds::of_integers(low.into(), high.into()))
}

/// Fails if a decimal exceeds its precision. Arrow checks only that the value fits the native integer, which has a larger range.
fn check_precision(array: &ArrayRef) -> Result<(), ArrowError> {
    fn fits<T: DecimalType>(array: &ArrayRef, precision: u8) -> bool {
        let array = array.as_primitive::<T>();
        let is_valid = |value: T::Native| T::is_valid_decimal_precision(value, precision);
        array.values().iter().copied().all(is_valid) || array.iter().flatten().all(is_valid)
    }
    let fits = match *array.data_type() {
        DataType::Decimal32(precision, _) => fits::<Decimal32Type>(array, precision),
        DataType::Decimal64(precision, _) => fits::<Decimal64Type>(array, precision),
        DataType::Decimal128(precision, _) => fits::<Decimal128Type>(array, precision),
        DataType::Decimal256(precision, _) => fits::<Decimal256Type>(array, precision),
        _ => true,
    };
    if fits { Ok(()) } else { Err(ArrowError::ArithmeticOverflow(String::new())) }
}

fn shift(operation: Operation, left: &ColumnarValue, right: &ColumnarValue) -> Result<ColumnarValue> {
    let arrays = ColumnarValue::values_to_arrays(&[left.clone(), right.clone()])?;
    let (values, counts) = match &arrays[..] {
        [values, counts] if values.data_type() == counts.data_type() => (values, counts),
        _ => return exec_err!("a shift takes two integers of one type"),
    };
    macro_rules! shifted_as {
        ($type:ty) => {
            shifted::<$type>(operation, values, counts)
        };
    }
    let result = downcast_integer! {
        values.data_type() => (shifted_as),
        other => return exec_err!("{other} cannot be shifted"),
    };
    let result = result.map_err(|error| explained(error.into(), operation, values.data_type()))?;
    Ok(match (left, right) {
        (ColumnarValue::Scalar(_), ColumnarValue::Scalar(_)) => ColumnarValue::Scalar(ScalarValue::try_from_array(&result, 0)?),
        _ => ColumnarValue::Array(result),
    })
}

fn shifted<T>(operation: Operation, values: &ArrayRef, counts: &ArrayRef) -> Result<ArrayRef, ArrowError>
where
    T: ArrowPrimitiveType<Native: Into<i128> + TryFrom<i128>>,
{
    let bits = 8 * size_of::<T::Native>() as i128;
    let shift = |value: T::Native, count: T::Native| {
        let value: i128 = value.into();
        let count: i128 = count.into();
        let result = match ((0..bits).contains(&count), operation == Operation::ShiftLeft) {
            (true, true) => Some(value << count),
            (true, false) => Some(value >> count),
            (false, true) => (value == 0 && count > 0).then_some(0),
            (false, false) => Some(0),
        };
        let result = result.and_then(|result| T::Native::try_from(result).ok());
        result.ok_or_else(|| ArrowError::ArithmeticOverflow(format!("shifting: {value} << {count}")))
    };
    Ok(Arc::new(try_binary::<_, _, _, T>(values.as_primitive::<T>(), counts.as_primitive::<T>(), shift)?))
}
