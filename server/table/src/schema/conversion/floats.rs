//! Converts decimals to the nearest doubles. Arrow's cast is less exact, because it rounds up to three times: the digits, the
//! power of ten, and their quotient.

use std::fmt::Display;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, Float64Array};
use arrow::datatypes::{
    ArrowNativeType as _, DataType, Decimal32Type, Decimal64Type, Decimal128Type, Decimal256Type, DecimalType,
};

/// The largest integer up to which all integers are exact as doubles.
const MAX_EXACT_INTEGER: u64 = 1 << 53;
/// The largest exponent for which a power of ten is exact as a double.
const MAX_EXACT_EXPONENT: i8 = 22;

/// Converts each decimal to the nearest double. Returns `None` if the array does not hold decimals.
pub fn nearest_doubles(decimals: &dyn Array) -> Option<ArrayRef> {
    Some(Arc::new(match decimals.data_type() {
        DataType::Decimal32(..) => nearest::<Decimal32Type>(decimals),
        DataType::Decimal64(..) => nearest::<Decimal64Type>(decimals),
        DataType::Decimal128(..) => nearest::<Decimal128Type>(decimals),
        DataType::Decimal256(..) => nearest::<Decimal256Type>(decimals),
        _ => return None,
    }))
}

fn nearest<D: DecimalType<Native: Display>>(decimals: &dyn Array) -> Float64Array {
    let decimals = decimals.as_primitive::<D>();
    let scale = decimals.scale();
    let power = (0..=MAX_EXACT_EXPONENT).contains(&scale).then(|| 10_i128.pow(scale.unsigned_abs().into()) as f64);
    decimals.unary(|digits| match (digits.to_i64(), power) {
        // Both operands are exact as doubles, so the division rounds only once and gives the nearest double.
        (Some(digits), Some(power)) if digits.unsigned_abs() <= MAX_EXACT_INTEGER => digits as f64 / power,
        _ => format!("{digits}e{}", -i16::from(scale)).parse().expect("an integer with an exponent is a valid double"),
    })
}
