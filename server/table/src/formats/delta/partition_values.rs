//! Parses the values of partition columns, which the log stores as text.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Decimal128Array, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use delta_kernel::engine::arrow_expression::evaluate_expression::evaluate_expression;
use delta_kernel::expressions::{Expression, MapToStructOptions};
use delta_kernel::schema::{DataType as Delta, StructField, StructType};
use delta_kernel::{KernelError, KernelResult};

/// Returns the values of one partition column in a batch of the kernel's scan rows. `name` is the column's physical name.
pub(super) fn of_column(files: &RecordBatch, name: &str, kind: &Delta, data_type: &DataType) -> KernelResult<ArrayRef> {
    let parsed_as = |kind: Delta| -> KernelResult<ArrayRef> {
        let texts = Expression::column(["fileConstantValues", "partitionValues"]);
        let row = Delta::from(StructType::try_new([StructField::nullable(name, kind)])?);
        let rows = evaluate_expression(&Expression::map_to_struct(texts, MapToStructOptions::default()), files, Some(&row))?;
        Ok(Arc::clone(rows.as_struct().column(0)))
    };
    let DataType::Decimal128(precision, scale) = *data_type else { return Ok(cast(&parsed_as(kind.clone())?, data_type)?) };
    // Parse decimals here. `delta_kernel` accepts only values with exactly the column's scale, but a value that was written
    // before the type was widened has fewer digits.
    let texts = parsed_as(Delta::STRING)?;
    let value =
        |text: &str| unscaled(text, precision, scale).ok_or_else(|| KernelError::ParseError(text.to_owned(), kind.clone()));
    let values = texts.as_string::<i32>().iter().map(|text| text.filter(|text| !text.is_empty()).map(value).transpose());
    Ok(Arc::new(values.collect::<KernelResult<Decimal128Array>>()?.with_data_type(data_type.clone())))
}

/// Parses a number such as `-1.5` or `15E-1` into a decimal's unscaled value. Returns `None` unless the type holds the number
/// exactly.
fn unscaled(text: &str, precision: u8, scale: i8) -> Option<i128> {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, places) = number.split_once('.').unwrap_or((number, ""));
    places.bytes().all(|digit| digit.is_ascii_digit()).then_some(())?;
    let digits: i128 = format!("{whole}{places}").parse().ok()?;
    let shift = i64::from(exponent.parse::<i32>().ok()?) + i64::from(scale) - i64::try_from(places.len()).ok()?;
    let factor = 10_i128.checked_pow(shift.unsigned_abs().try_into().ok()?)?;
    let value = if shift >= 0 { digits.checked_mul(factor)? } else { (digits % factor == 0).then_some(digits / factor)? };
    (value.unsigned_abs() < 10_u128.pow(precision.into())).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decimal_is_exact_or_refused() {
        for (text, value) in [
            ("5", 500),
            ("-1.5", -150),
            ("-.05", -5),
            ("+7.", 700),
            ("1.500", 150),
            ("1E+2", 10_000),
            ("0E-10", 0),
            ("999.99", 99_999),
        ] {
            assert_eq!(unscaled(text, 5, 2), Some(value), "{text}");
        }
        for text in ["1.555", "1000", "1E+3", "1E-3", ".", ".-5", "1.-5", "x", "1e", "1e2147483647", "NaN"] {
            assert_eq!(unscaled(text, 5, 2), None, "{text}");
        }
    }
}
