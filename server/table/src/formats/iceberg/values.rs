//! Decodes single values as Appendix D of Iceberg's specification serializes them: binary in bounds, and JSON in defaults.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, ListArray, MapArray, StructArray, new_empty_array};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Field, TimeUnit};
use datafusion::common::ScalarValue;
use serde_json::Value;

use crate::schema::field_id;

pub(super) const MICROS_PER_DAY: i64 = 86_400_000_000;

/// Decodes a binary value of type `data_type`. A value that was written before its column was widened still has the old width.
pub(super) fn from_bytes(bytes: &[u8], data_type: &DataType) -> Option<ScalarValue> {
    match data_type {
        DataType::Boolean => Some(ScalarValue::Boolean(Some(*bytes.first()? != 0))),
        // Partition values store each `float` as a `double`.
        DataType::Float32 if bytes.len() == 8 => Some((f64::from_le_bytes(bytes.try_into().ok()?) as f32).into()),
        DataType::Float32 => Some(f32::from_le_bytes(bytes.try_into().ok()?).into()),
        DataType::Float64 if bytes.len() == 4 => Some(f64::from(f32::from_le_bytes(bytes.try_into().ok()?)).into()),
        DataType::Float64 => Some(f64::from_le_bytes(bytes.try_into().ok()?).into()),
        DataType::Utf8 => Some(std::str::from_utf8(bytes).ok()?.into()),
        DataType::Binary => Some(ScalarValue::Binary(Some(bytes.to_vec()))),
        DataType::FixedSizeBinary(width) => {
            (bytes.len() == *width as usize).then(|| ScalarValue::FixedSizeBinary(*width, Some(bytes.to_vec())))
        }
        DataType::Decimal128(..) => of_integer(decimal(bytes)?, data_type),
        DataType::Timestamp(unit, _) if bytes.len() == 4 => {
            of_micros(i128::from(integer(bytes)?) * i128::from(MICROS_PER_DAY), *unit, data_type)
        }
        _ => of_integer(integer(bytes)?.into(), data_type),
    }
}

/// Decodes a lower or upper bound. NaN is not a valid bound. A zero is widened to cover both signs, because writers may not
/// distinguish them.
pub(super) fn bound(bytes: &[u8], data_type: &DataType, is_upper: bool) -> Option<ScalarValue> {
    let zero = if is_upper { 0.0_f32 } else { -0.0 };
    match from_bytes(bytes, data_type)? {
        ScalarValue::Float32(Some(0.0)) => Some(zero.into()),
        ScalarValue::Float64(Some(0.0)) => Some(f64::from(zero).into()),
        ScalarValue::Float32(Some(value)) if value.is_nan() => None,
        ScalarValue::Float64(Some(value)) if value.is_nan() => None,
        other => Some(other),
    }
}

/// Decodes an `int` or a `long`.
pub(super) fn integer(bytes: &[u8]) -> Option<i64> {
    bytes.try_into().map(i64::from_le_bytes).or_else(|_| bytes.try_into().map(|bytes| i32::from_le_bytes(bytes).into())).ok()
}

/// Decodes a decimal's unscaled value.
pub(super) fn decimal(bytes: &[u8]) -> Option<i128> {
    let mut wide = [if *bytes.first()? >= 0x80 { 0xFF } else { 0 }; 16];
    wide[16_usize.checked_sub(bytes.len())?..].copy_from_slice(bytes);
    Some(i128::from_be_bytes(wide))
}

/// Encodes a decimal's unscaled value in the fewest possible bytes.
pub(super) fn decimal_bytes(value: i128) -> Vec<u8> {
    let sign_bits = if value < 0 { value.leading_ones() } else { value.leading_zeros() };
    value.to_be_bytes()[(sign_bits as usize - 1) / 8..].to_vec()
}

pub(super) fn of_micros(micros: i128, unit: TimeUnit, data_type: &DataType) -> Option<ScalarValue> {
    of_integer(if unit == TimeUnit::Nanosecond { micros * 1_000 } else { micros }, data_type)
}

/// Returns the value of `data_type` that is stored as the integer `value`, or `None` if the integer does not fit the type.
pub(super) fn of_integer(value: i128, data_type: &DataType) -> Option<ScalarValue> {
    let long = || i64::try_from(value).ok();
    Some(match data_type {
        DataType::Int32 => ScalarValue::Int32(Some(value.try_into().ok()?)),
        DataType::Date32 => ScalarValue::Date32(Some(value.try_into().ok()?)),
        DataType::Int64 => ScalarValue::Int64(Some(long()?)),
        DataType::Time64(_) => ScalarValue::Time64Microsecond(Some(long()?)),
        DataType::Timestamp(TimeUnit::Nanosecond, zone) => ScalarValue::TimestampNanosecond(Some(long()?), zone.clone()),
        DataType::Timestamp(_, zone) => ScalarValue::TimestampMicrosecond(Some(long()?), zone.clone()),
        DataType::Decimal128(precision, scale) if value.unsigned_abs() < 10_u128.pow((*precision).into()) => {
            ScalarValue::Decimal128(Some(value), *precision, *scale)
        }
        _ => return None,
    })
}

/// Decodes a default value from JSON. Fields that a struct's default omits take their own values from `defaults`.
pub(super) fn from_json(json: &Value, data_type: &DataType, defaults: &HashMap<String, ScalarValue>) -> Option<ScalarValue> {
    let array = |items: &Value, field: &Field| -> Option<ArrayRef> {
        let values: Vec<_> =
            items.as_array()?.iter().map(|item| from_json(item, field.data_type(), defaults)).collect::<Option<_>>()?;
        if values.is_empty() { Some(new_empty_array(field.data_type())) } else { ScalarValue::iter_to_array(values).ok() }
    };
    match (json, data_type) {
        (Value::Null, _) => ScalarValue::try_from(data_type).ok(),
        (Value::Object(values), DataType::Struct(fields)) => {
            let column = |field: &Field| {
                let id = field_id(field)?;
                let own = defaults.get(id).filter(|_| !values.contains_key(id)).cloned();
                own.or_else(|| from_json(values.get(id).unwrap_or(&Value::Null), field.data_type(), defaults))?.to_array().ok()
            };
            let columns = fields.iter().map(|field| column(field)).collect::<Option<_>>()?;
            Some(ScalarValue::Struct(Arc::new(StructArray::try_new_with_length(fields.clone(), columns, None, 1).ok()?)))
        }
        (_, DataType::List(element)) => {
            let items = array(json, element)?;
            let list = ListArray::try_new(Arc::clone(element), OffsetBuffer::from_lengths([items.len()]), items, None);
            Some(ScalarValue::List(Arc::new(list.ok()?)))
        }
        (_, DataType::Map(entry, _)) => {
            let DataType::Struct(fields) = entry.data_type() else { return None };
            let columns = vec![array(json.get("keys")?, &fields[0])?, array(json.get("values")?, &fields[1])?];
            let offsets = OffsetBuffer::from_lengths([columns[0].len()]);
            let entries = StructArray::try_new(fields.clone(), columns, None).ok()?;
            Some(ScalarValue::Map(Arc::new(MapArray::try_new(Arc::clone(entry), offsets, entries, None, false).ok()?)))
        }
        (Value::String(hex), DataType::Binary | DataType::FixedSizeBinary(_)) => {
            let digits: Vec<u32> = hex.chars().filter(|&c| c != '-').map(|c| c.to_digit(16)).collect::<Option<_>>()?;
            let bytes: Vec<u8> = digits.chunks(2).map(|pair| Some((pair[0] * 16 + pair.get(1)?) as u8)).collect::<Option<_>>()?;
            from_bytes(&bytes, data_type)
        }
        // Parse with the offset `+00:00`, because a named zone would require a time zone database.
        (Value::String(text), DataType::Timestamp(unit, Some(_))) => {
            let instant = ScalarValue::from(text.as_str()).cast_to(&DataType::Timestamp(*unit, Some("+00:00".into()))).ok()?;
            let ScalarValue::Int64(Some(value)) = instant.cast_to(&DataType::Int64).ok()? else { return None };
            of_integer(value.into(), data_type)
        }
        (Value::String(text), _) => ScalarValue::from(text.as_str()).cast_to(data_type).ok(),
        (Value::Bool(_) | Value::Number(_), _) => ScalarValue::from(json.to_string()).cast_to(data_type).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn widened_columns_read_their_old_bounds() {
        assert_eq!(from_bytes(&(-2_i32).to_le_bytes(), &DataType::Int64), Some((-2_i64).into()));
        assert_eq!(from_bytes(&1.5_f32.to_le_bytes(), &DataType::Float64), Some(1.5_f64.into()));
        let timestamp = DataType::Timestamp(TimeUnit::Microsecond, None);
        assert_eq!(
            from_bytes(&1_i32.to_le_bytes(), &timestamp),
            Some(ScalarValue::TimestampMicrosecond(Some(MICROS_PER_DAY), None))
        );
        assert_eq!(from_bytes(&[1, 2, 3], &DataType::Int64), None);
    }

    #[test]
    fn decimals_take_the_fewest_bytes() {
        for (value, length) in [(0, 1), (127, 1), (128, 2), (-128, 1), (-129, 2), (i128::MIN, 16), (i128::MAX, 16)] {
            let bytes = decimal_bytes(value);
            assert_eq!((decimal(&bytes), bytes.len()), (Some(value), length));
        }
    }

    #[test]
    fn defaults_have_their_columns_types() {
        let list = DataType::List(Arc::new(Field::new("element", DataType::Int32, true)));
        for (json, data_type, text) in [
            (json!(true), DataType::Boolean, "true"),
            (json!(9_007_199_254_740_993_i64), DataType::Int64, "9007199254740993"),
            (json!("1970-01-03"), DataType::Date32, "1970-01-03"),
            (json!("1970-01-01T01:00:01+01:00"), DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())), "1000000"),
            (json!("00ff"), DataType::FixedSizeBinary(2), "00FF"),
            (json!([1, 2]), list, "[1, 2]"),
        ] {
            let value = from_json(&json, &data_type, &HashMap::new()).unwrap();
            assert_eq!((value.data_type(), value.to_string().as_str()), (data_type, text));
        }
        assert_eq!(from_json(&json!("many"), &DataType::Int32, &HashMap::new()), None);
    }
}
