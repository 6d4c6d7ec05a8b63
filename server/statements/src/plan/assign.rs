//! Converts the values of an `INSERT` to the type of their column.
//!
//! The conversion is a cast, except that it refuses casts that would store something other than what was meant: 2.5
//! as an integer, 7 as a date, or a struct's fields by position. A value is rounded to the precision
//! of a float, a decimal or a time.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, FixedSizeBinaryArray, StringArray, new_null_array};
use arrow::compute::{CastOptions, can_cast_types, cast_with_options};
use arrow::datatypes::{DataType, Field, Float64Type, Int64Type, TimeUnit};
use arrow::error::ArrowError;
use flightcache_datafusion::castable;
use flightcache_datafusion::schema::{PADDED_KEY, UUID};
use flightcache_dialect::parameters::decimal;
use flightcache_functions::cast_in_zone;
use flightcache_piece::children;
use flightcache_proto::{Error, Result};
use flightcache_table::nearest_doubles;
use flightcache_variant::{has_variant_layout, holds_variant, is_variant, unshred, unshredded_type};
use uuid::Uuid;

use crate::request::from_datafusion;

/// Number of significant decimal digits that always survive a round trip through a double.
const DOUBLE_DIGITS: usize = 15;
/// The magnitude (2⁵³) from which several integers map to the same double.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Converts `values` to the type of `column`. `zone` is the session's time zone.
pub(crate) fn assign(values: &ArrayRef, column: &Field, zone: Option<&Arc<str>>) -> Result<ArrayRef> {
    let to = column.data_type();
    let in_zone = zone.map_or(Ok(None), |zone| cast_in_zone(values, to, zone)).map_err(|error| from_datafusion(&error))?;
    let values = in_zone.as_ref().unwrap_or(values);
    let from = values.data_type();
    let refused = |cause: &str| Error::invalid(format!("column {:?} of type {to} {cause}", column.name()));
    if !column.is_nullable() && values.logical_null_count() > 0 {
        return Err(refused("is NOT NULL, and a value is NULL"));
    }
    let converted = if from == to {
        Ok(Arc::clone(values))
    } else if values.logical_null_count() == values.len() {
        Ok(new_null_array(to, values.len()))
    } else if to.is_null() {
        return Err(refused("takes only NULL: give it a type when the table is created"));
    } else if is_variant(column) && *to == unshredded_type() && has_variant_layout(from) {
        return unshred(values);
    } else if holds_variant(column) {
        return Err(refused("takes only VARIANTs that are shredded as it is; COPY with MODE append takes any"));
    } else if !is_convertible(from, column) {
        return Err(refused(&format!("takes no value of type {from}: write a CAST")));
    } else if column.extension_type_name() == Some(UUID) && from.is_string() {
        uuids(values)
    } else if let Some((_, scale)) = decimal(to).filter(|_| from.is_floating()) {
        check_digits(values, scale).and_then(|()| decimals(values, to))
    } else if from.is_numeric() && to.is_numeric() {
        numbers(values, to)
    } else {
        let mut values = Arc::clone(values);
        if let (true, DataType::Timestamp(TimeUnit::Second | TimeUnit::Millisecond, zone)) = (from.is_string(), to) {
            // Text that is no timestamp is refused below.
            values = cast(&values, &DataType::Timestamp(TimeUnit::Microsecond, zone.clone())).unwrap_or(values);
        }
        cast(&castable::prepared(&values, to).map_err(|error| from_datafusion(&error))?, to)
    };
    converted.map_err(|error| {
        let error = from_datafusion(&error.into());
        refused(&format!("does not take a value: {error}")).because(error.cause)
    })
}

/// Returns the values of `own` for `column`. A key such as `month=05` keeps the spelling of its folders if the column is text.
pub(crate) fn spelled(values: &ArrayRef, own: &Field, column: &Field) -> ArrayRef {
    match values.as_primitive_opt::<Int64Type>() {
        Some(keys) if own.metadata().contains_key(PADDED_KEY) && column.data_type().is_string() => {
            Arc::new(keys.iter().map(|key| key.map(|key| format!("{key:02}"))).collect::<StringArray>())
        }
        _ => Arc::clone(values),
    }
}

/// Returns whether a column accepts values of the type `from`, provided that each value fits.
pub(crate) fn is_convertible(from: &DataType, column: &Field) -> bool {
    let to = column.data_type();
    from.is_string() && column.extension_type_name() == Some(UUID)
        || from.is_numeric() && to.is_numeric()
        || !to.is_null() && !holds_variant(column) && is_assignable(from, to) && can_cast_types(from, to)
}

fn is_assignable(from: &DataType, to: &DataType) -> bool {
    let pairwise = |from: &DataType, to: &DataType| {
        children(from).iter().zip(children(to)).all(|(from, to)| is_assignable(from.data_type(), to.data_type()))
    };
    match (from, to) {
        (DataType::Null, _) => true,
        (DataType::Struct(from), DataType::Struct(to)) => {
            let is_given =
                |to: &Field| from.find(to.name()).is_some_and(|(_, from)| is_assignable(from.data_type(), to.data_type()));
            from.len() == to.len() && to.iter().all(|to| is_given(to))
        }
        (DataType::Map(from, _), DataType::Map(to, _)) => pairwise(from.data_type(), to.data_type()),
        (DataType::Struct(_) | DataType::Map(..), _) | (_, DataType::Struct(_) | DataType::Map(..) | DataType::Null) => false,
        _ if from.is_nested() || to.is_nested() => from.is_nested() && to.is_nested() && pairwise(from, to),
        _ if from.is_string() || to.is_string() => true,
        _ if from.is_floating() && to.is_decimal() => {
            decimal(to).is_some_and(|(precision, _)| usize::from(precision) <= DOUBLE_DIGITS)
        }
        _ if to.is_integer() => from.is_integer(),
        _ => from.is_numeric() == to.is_numeric() && from.is_temporal() == to.is_temporal(),
    }
}

/// Casts between numeric types. Fails where Arrow's cast would drop a fraction, or turn a value that is too large into infinity.
fn numbers(values: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let from = values.data_type();
    let doubles = to.is_floating().then(|| nearest_doubles(values)).flatten();
    let converted = cast(doubles.as_ref().unwrap_or(values), to)?;
    let count = |values: &ArrayRef, is_counted: fn(f64) -> bool| -> Result<usize, ArrowError> {
        let floats = cast(values, &DataType::Float64)?;
        Ok(floats.as_primitive::<Float64Type>().iter().flatten().filter(|value| is_counted(*value)).count())
    };
    let has_fraction = match from {
        _ if !to.is_integer() || from.is_integer() => false,
        float if float.is_floating() => count(values, |value| value.fract() != 0.0)? > 0,
        decimal => cast(&converted, decimal)?.to_data() != values.to_data(),
    };
    if has_fraction {
        return Err(ArrowError::CastError("it has a fraction; round it first".to_owned()));
    }
    if from.is_floating() && to.is_integer() && count(values, |value| value.abs() >= MAX_EXACT_INTEGER)? > 0 {
        return Err(inexact());
    }
    if to.is_floating() && count(&converted, f64::is_infinite)? > count(values, f64::is_infinite)? {
        return Err(ArrowError::ArithmeticOverflow("it is out of range".to_owned()));
    }
    Ok(converted)
}

/// Converts floats to decimals through their shortest text form.
/// Arrow's cast multiplies instead, which invents digits at a large scale.
pub(crate) fn decimals(values: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let floats = cast(values, &DataType::Float64)?;
    let texts = floats.as_primitive::<Float64Type>().iter().map(|value| value.map(|value| value.to_string()));
    let texts: ArrayRef = Arc::new(texts.collect::<StringArray>());
    cast(&texts, to)
}

/// Fails if converting the floats to decimals of this scale would produce more digits than the floats hold exactly.
fn check_digits(values: &ArrayRef, scale: i8) -> Result<(), ArrowError> {
    let shows_rounding = |value: f64| {
        value.abs() >= 10_f64.powi(DOUBLE_DIGITS as i32 - i32::from(scale))
            && value.to_string().replace(['-', '.'], "").trim_matches('0').len() > DOUBLE_DIGITS
    };
    let floats = cast(values, &DataType::Float64)?;
    if floats.as_primitive::<Float64Type>().iter().flatten().any(shows_rounding) { Err(inexact()) } else { Ok(()) }
}

fn inexact() -> ArrowError {
    ArrowError::CastError("it is a float whose last digits are not exact; write the number in quotes, or a CAST".to_owned())
}

fn uuids(values: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    let texts = cast(values, &DataType::Utf8)?;
    let parse = |text: &str| Uuid::try_parse(text).map(Uuid::into_bytes).map_err(|e| ArrowError::ParseError(e.to_string()));
    let uuids = texts.as_string::<i32>().iter().map(|text| text.map(parse).transpose()).collect::<Result<Vec<_>, _>>()?;
    Ok(Arc::new(FixedSizeBinaryArray::try_from_sparse_iter_with_size(uuids.into_iter(), 16)?))
}

/// Casts `values`, and fails instead of returning NULL for a value that does not fit.
fn cast(values: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let converted = cast_with_options(values, to, &CastOptions { safe: false, ..CastOptions::default() })?;
    if converted.logical_null_count() > values.logical_null_count() {
        return Err(ArrowError::ArithmeticOverflow("it is out of range".to_owned()));
    }
    Ok(converted)
}
