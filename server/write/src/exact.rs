//! Casts between numeric types, and between units of time, that change no value.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, StringArray};
use arrow::compute::kernels::cmp;
use arrow::compute::{CastOptions, cast, cast_with_options};
use arrow::datatypes::{DataType, Float32Type, Float64Type};
use arrow::error::ArrowError;
use arrow::util::display::array_value_to_string;
use flightcache_piece::canonical_float;

/// Returns whether [`cast_exactly`] supports a cast between these types.
pub fn may_fit(from: &DataType, to: &DataType) -> bool {
    use DataType::{Duration, Time32, Time64, Timestamp};
    match (from, to) {
        (Timestamp(_, from), Timestamp(_, to)) => from.is_some() == to.is_some(),
        (Time32(_) | Time64(_), Time32(_) | Time64(_)) | (Duration(_), Duration(_)) | (Timestamp(_, None), DataType::Date32) => {
            true
        }
        _ => from.is_numeric() && to.is_numeric(),
    }
}

/// Casts `array` to the type `to`, and fails unless casting back restores every value.
pub fn cast_exactly(array: &dyn Array, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let from = array.data_type();
    let converted = or_null(array, to)?;
    let back = or_null(&converted, from)?;
    let changed = if from.is_floating() {
        let [before, after] = [array, &back].map(|floats| cast(floats, &DataType::Float64));
        let (before, after) = (before?, after?);
        // Treat 0.0 and -0.0 as equal, and treat all NaNs as equal.
        let bits = |value: Option<f64>| value.map(|value| canonical_float(value).to_bits());
        let mut pairs = before.as_primitive::<Float64Type>().iter().zip(after.as_primitive::<Float64Type>());
        pairs.position(|(before, after)| bits(before) != bits(after))
    } else {
        cmp::distinct(&array, &back)?.values().set_indices().next()
    };
    let Some(row) = changed else { return Ok(converted) };
    let value = array_value_to_string(array, row)?;
    Err(ArrowError::CastError(format!("{value} does not fit the table's {to} exactly; cast or round it first")))
}

/// Casts `array`, turning values that are out of range into NULL. Casts between floats and decimals go through text, because
/// Arrow's direct cast introduces spurious digits.
fn or_null(array: &dyn Array, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let shortest: ArrayRef = match array.data_type() {
        DataType::Float32 if to.is_decimal() => digits(array.as_primitive::<Float32Type>().iter()),
        DataType::Float64 if to.is_decimal() => digits(array.as_primitive::<Float64Type>().iter()),
        from if from.is_decimal() && to.is_floating() => cast(array, &DataType::Utf8)?,
        _ => return cast_with_options(array, to, &CastOptions::default()),
    };
    cast(&shortest, to)
}

fn digits(floats: impl Iterator<Item = Option<impl ToString>>) -> ArrayRef {
    Arc::new(floats.map(|value| Some(value?.to_string())).collect::<StringArray>())
}
