//! Parses values from text, as `PostgreSQL`'s input functions do. Dates must be in ISO 8601 format.

use std::sync::Arc;

use arrow::array::{ListArray, new_empty_array};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, i256};
use datafusion::common::{Result, ScalarValue, plan_datafusion_err, plan_err};
use flightcache_frontend::error::{Because as _, Cause};

use super::Interval;
use super::calendar::Moment;
use crate::types::{Scalar, Type};

/// Parses `text` as a value of `of_type`. A `numeric` gets the precision and scale of its digits, or becomes a float if it is not
/// finite.
pub(crate) fn parse(text: &str, of_type: Type, zone: &Arc<str>) -> Result<ScalarValue> {
    let parsed =
        if of_type.is_array { return parse_array(text, of_type, zone) } else { parse_scalar(text, of_type.scalar, zone)? };
    parsed.ok_or_else(|| {
        let digits = text.trim().trim_start_matches(['+', '-']);
        if of_type.is_number() && !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return plan_datafusion_err!("value \"{text:.100}\" is out of range for type {of_type}").because(Cause::OutOfRange);
        }
        let cause = if matches!(of_type.entry().category, 'D' | 'T') { Cause::InvalidTime } else { Cause::InvalidText };
        let hint = if of_type.entry().category == 'D' { ". Write it like 2024-02-29 13:05:07+01" } else { "" };
        plan_datafusion_err!("invalid input syntax for type {of_type}: \"{text:.100}\"{hint}").because(cause)
    })
}

fn parse_scalar(text: &str, scalar: Scalar, zone: &Arc<str>) -> Result<Option<ScalarValue>> {
    let trimmed = text.trim();
    let moment = || Moment::parse(trimmed);
    let infinity = [("infinity", 1), ("-infinity", -1)]
        .into_iter()
        .find(|(name, _)| trimmed.eq_ignore_ascii_case(name))
        .map(|(_, sign)| sign);
    let is_not_finite = || trimmed.trim_start_matches(['+', '-']).starts_with(char::is_alphabetic);
    Ok(match scalar {
        Scalar::Char | Scalar::Name | Scalar::Text | Scalar::Bpchar | Scalar::Varchar => Some(text.into()),
        Scalar::Json | Scalar::Jsonb => serde_json::from_str::<serde::de::IgnoredAny>(text).ok().map(|_| text.into()),
        Scalar::Bool => match trimmed.to_ascii_lowercase().as_str() {
            "t" | "true" | "y" | "yes" | "on" | "1" => Some(true.into()),
            "f" | "false" | "n" | "no" | "off" | "0" => Some(false.into()),
            _ => None,
        },
        Scalar::Int2 => trimmed.parse::<i16>().ok().map(Into::into),
        Scalar::Int4 => trimmed.parse::<i32>().ok().map(Into::into),
        Scalar::Int8 | Scalar::Oid => trimmed.parse::<i64>().ok().map(Into::into),
        Scalar::Float4 => trimmed.parse::<f32>().ok().filter(|number| number.is_finite() || is_not_finite()).map(Into::into),
        Scalar::Numeric if !is_not_finite() => parse_numeric(trimmed),
        Scalar::Float8 | Scalar::Numeric => {
            trimmed.parse::<f64>().ok().filter(|number| number.is_finite() || is_not_finite()).map(Into::into)
        }
        Scalar::Bytea => parse_bytes(text).map(|bytes| ScalarValue::Binary(Some(bytes))),
        Scalar::Uuid => {
            let bytes = parse_hex(&text.trim_matches(['{', '}']).replace('-', "")).filter(|bytes| bytes.len() == 16);
            bytes.map(|bytes| ScalarValue::FixedSizeBinary(16, Some(bytes)))
        }
        Scalar::Date if infinity.is_some() => Some(ScalarValue::Date32(infinity.map(|sign| sign * i32::MAX))),
        Scalar::Date => moment().and_then(|moment| moment.days?.try_into().ok()).map(|days| ScalarValue::Date32(Some(days))),
        Scalar::Time => {
            moment().and_then(|moment| moment.nanoseconds).map(|time| ScalarValue::Time64Microsecond(Some((time + 500) / 1_000)))
        }
        Scalar::Timestamp | Scalar::Timestamptz => {
            let zone = (scalar == Scalar::Timestamptz).then(|| Arc::clone(zone));
            let parsed = zone.as_deref().map(str::parse).transpose()?;
            infinity
                .map(|sign| i64::from(sign) * i64::MAX)
                .or_else(|| moment()?.microseconds(parsed))
                .map(|time| ScalarValue::TimestampMicrosecond(Some(time), zone))
        }
        Scalar::Interval => {
            Interval::parse(trimmed).and_then(Interval::to_arrow).map(|span| ScalarValue::IntervalMonthDayNano(Some(span)))
        }
    })
}

fn parse_numeric(text: &str) -> Option<ScalarValue> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let unsigned = mantissa.strip_prefix(['+', '-']).unwrap_or(mantissa);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = [whole, fraction].concat();
    let scale = i64::try_from(fraction.len()).ok()? - i64::from(exponent.parse::<i16>().ok()?);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let digits = digits + &"0".repeat((-scale).max(0) as usize);
    let digits = digits.trim_start_matches('0');
    let precision = u8::try_from(digits.len().max(scale.max(1) as usize)).ok().filter(|all| *all <= DECIMAL256_MAX_PRECISION)?;
    let value = if digits.is_empty() { i256::ZERO } else { i256::from_string(digits)? };
    let value = if mantissa.starts_with('-') { -value } else { value };
    Some(match value.to_i128().filter(|_| precision <= DECIMAL128_MAX_PRECISION) {
        Some(value) => ScalarValue::Decimal128(Some(value), precision, scale.max(0) as i8),
        None => ScalarValue::Decimal256(Some(value), precision, scale.max(0) as i8),
    })
}

fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text.chars().map(|digit| digit.to_digit(16).map(|digit| digit as u8)).collect::<Option<_>>()?;
    digits.chunks(2).map(|pair| Some(pair[0] << 4 | pair.get(1)?)).collect()
}

/// Parses a `bytea` in the hex format (`\x00ff`), or in the escape format, in which `\377` is an octal byte.
fn parse_bytes(text: &str) -> Option<Vec<u8>> {
    if let Some(hex) = text.strip_prefix("\\x") {
        return parse_hex(&hex.replace(' ', ""));
    }
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let length = if escaped.starts_with('\\') { 1 } else { 3 };
        bytes.push(if length == 1 { b'\\' } else { u8::from_str_radix(escaped.get(..length)?, 8).ok()? });
        rest = &escaped[length..];
    }
    bytes.extend_from_slice(rest.as_bytes());
    Some(bytes)
}

fn parse_array(text: &str, of_type: Type, zone: &Arc<str>) -> Result<ScalarValue> {
    let Some(items) = split_array(text) else {
        return plan_err!("malformed array literal: \"{text:.100}\". Write one dimension, such as {{1,2}}")
            .because(Cause::InvalidText);
    };
    let item_type = Type::from(of_type.scalar);
    let items = items.iter().map(|item| item.as_ref().map_or(Ok(ScalarValue::Null), |item| parse(item, item_type, zone)));
    let items = items.collect::<Result<Vec<_>>>()?;
    let mut field = item_type.field(zone).with_name("item");
    if of_type.scalar == Scalar::Numeric {
        field.set_data_type(common_decimal(&items));
    }
    let items = items.iter().map(|item| item.cast_to(field.data_type())).collect::<Result<Vec<_>>>()?;
    let values = if items.is_empty() { new_empty_array(field.data_type()) } else { ScalarValue::iter_to_array(items)? };
    Ok(ScalarValue::List(Arc::new(ListArray::try_new(
        Arc::new(field),
        OffsetBuffer::from_lengths([values.len()]),
        values,
        None,
    )?)))
}

fn common_decimal(numbers: &[ScalarValue]) -> DataType {
    let mut whole = 1;
    let mut places = 0;
    for number in numbers {
        if let ScalarValue::Decimal128(_, precision, scale) | ScalarValue::Decimal256(_, precision, scale) = *number {
            whole = whole.max(precision - scale as u8);
            places = places.max(scale);
        }
    }
    match whole + places as u8 {
        precision @ ..=DECIMAL128_MAX_PRECISION => DataType::Decimal128(precision, places),
        precision => DataType::Decimal256(precision.min(DECIMAL256_MAX_PRECISION), places),
    }
}

fn split_array(text: &str) -> Option<Vec<Option<String>>> {
    let mut rest = text.trim().strip_prefix('{')?.strip_suffix('}')?.trim();
    let mut items = Vec::new();
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix('"') {
            let mut item = String::new();
            let mut characters = quoted.chars();
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => item.push(characters.next()?),
                    other => item.push(other),
                }
            }
            items.push(Some(item));
            rest = characters.as_str().trim_start();
        } else {
            let (item, after) = rest.split_at(rest.find([',', '{', '}', '"', '\\']).unwrap_or(rest.len()));
            let item = Some(item.trim()).filter(|item| !item.is_empty())?;
            items.push((!item.eq_ignore_ascii_case("null")).then(|| item.to_owned()));
            rest = after;
        }
        if !rest.is_empty() {
            rest = Some(rest.strip_prefix(',')?.trim_start()).filter(|rest| !rest.is_empty())?;
        }
    }
    Some(items)
}
