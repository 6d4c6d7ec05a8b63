//! Formats variant values as `DuckDB` does: as JSON, as text, and as type names.

use std::fmt::{LowerExp, Write as _};
use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::array::{Array, ArrayRef, BinaryArray, StringArray, make_array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::{DataType, Field};
use flightcache_piece::{children, map_children};
use flightcache_proto::{Error, ErrorKind, Result};

use crate::cast::numbers::to_double;
use crate::cast::times::write_time;
use crate::read::{Value, corrupt, with_values};
use crate::schema::{holds_variant, is_variant, with_extension};

/// Appends formatted text to a `String`. Writing to a `String` cannot fail, so the result is ignored.
macro_rules! put {
    ($out:expr, $($format:tt)*) => {{
        let _ = write!($out, $($format)*);
    }};
}
pub(crate) use put;

/// The flavours of JSON output, which differ in how they write numbers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Json {
    /// The output of a cast to `JSON`, in which `NaN` and `Infinity` are unquoted.
    Cast,
    /// The output of `->` and `->>`. These act as if they parsed the cast's JSON text, so a decimal with a fraction is written as
    /// a double.
    Extracted,
    /// Standard JSON for clients. `NaN` and `Infinity` are quoted, because JSON parsers reject them otherwise.
    Valid,
}

/// A builder for a binary array that returns an error beyond 2 GiB, where Arrow's builder would panic.
#[derive(Default)]
pub(crate) struct ByteStrings {
    bytes: Vec<u8>,
    ends: Vec<i32>,
}

impl ByteStrings {
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        let end = i32::try_from(self.bytes.len() + bytes.len());
        self.ends.push(end.map_err(|_| Error::new(ErrorKind::ResourceExhausted, "one batch of VARIANTs takes over 2 GiB"))?);
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn finish(self, nulls: Option<NullBuffer>) -> BinaryArray {
        BinaryArray::new(OffsetBuffer::new(std::iter::once(0).chain(self.ends).collect()), self.bytes.into(), nulls)
    }
}

/// Builds a binary array by calling `write` for each value. A variant null becomes NULL.
pub(crate) fn byte_strings(
    values: &[Value<'_>],
    mut write: impl FnMut(&Value<'_>, &mut Vec<u8>) -> Result<()>,
) -> Result<BinaryArray> {
    let mut strings = ByteStrings::default();
    let mut bytes = Vec::new();
    for value in values {
        bytes.clear();
        if !matches!(value, Value::Null) {
            write(value, &mut bytes)?;
        }
        strings.push(&bytes)?;
    }
    Ok(strings.finish(Some(values.iter().map(|value| !matches!(value, Value::Null)).collect())))
}

/// Builds a string array by calling `write` for each value, like [`byte_strings`].
pub(crate) fn texts(values: &[Value<'_>], mut write: impl FnMut(&Value<'_>, &mut String) -> Result<()>) -> Result<ArrayRef> {
    let mut text = String::new();
    let bytes = byte_strings(values, |value, bytes| {
        text.clear();
        write(value, &mut text).map(|()| bytes.extend_from_slice(text.as_bytes()))
    })?;
    Ok(Arc::new(StringArray::try_from_binary(bytes).map_err(corrupt)?))
}

/// Converts variants to a `Utf8` array of valid JSON. A top-level variant null becomes SQL NULL.
pub fn json_texts(variants: &ArrayRef) -> Result<ArrayRef> {
    with_values(variants, |values| texts(values, |value, out| write_json(value, Json::Valid, out)))
}

/// Converts the variants in a column, at any depth, to [JSON](json_texts) with Arrow's JSON extension type.
pub fn variants_as_json(field: &Field, array: &ArrayRef) -> Result<(Field, ArrayRef)> {
    if is_variant(field) {
        return Ok((with_extension(Field::new(field.name(), DataType::Utf8, true), "arrow.json"), json_texts(array)?));
    }
    if !holds_variant(field) {
        return Ok((field.clone(), Arc::clone(array)));
    }
    let data = array.to_data();
    let parts = children(field.data_type()).iter().zip(data.child_data());
    let parts = parts.map(|(child, data)| variants_as_json(child, &make_array(data.clone())));
    let (fields, arrays): (Vec<_>, Vec<_>) = parts.collect::<Result<_>>()?;
    let mut fields = fields.into_iter();
    let data_type = map_children(field.data_type(), |child| fields.next().map_or_else(|| Arc::clone(child), Arc::new));
    let data = data.into_builder().data_type(data_type.clone()).child_data(arrays.iter().map(Array::to_data).collect());
    Ok((field.clone().with_data_type(data_type), make_array(data.build().map_err(corrupt)?)))
}

pub(crate) fn write_json(value: &Value<'_>, kind: Json, out: &mut String) -> Result<()> {
    match *value {
        Value::Null => out.push_str("null"),
        Value::Bool(_) | Value::Int(..) => write_text(value, None, out)?,
        Value::Decimal { scale: 1.., .. } if kind == Json::Extracted => {
            // Converting through text rounds only once, unlike dividing by a power of ten.
            let mut digits = String::new();
            write_json(value, Json::Cast, &mut digits)?;
            write_json_float(digits.parse().ok().or_else(|| to_double(value)).unwrap_or_default(), kind, out);
        }
        Value::Decimal { digits, scale, .. } => write_decimal(digits, scale, true, out),
        Value::Float(value) => write_json_float(value.into(), kind, out),
        Value::Double(value) => write_json_float(value, kind, out),
        Value::Text(text) => write_json_string(text, out),
        Value::Array(ref array) => {
            write_list(['[', ']'], ",", array.items(), out, |item, out| write_json(&item?, kind, out))?;
        }
        Value::Object(ref object) => write_list(['{', '}'], ",", object.members()?, out, |(key, member), out| {
            write_json_string(key, out);
            out.push(':');
            write_json(&member, kind, out)
        })?,
        _ => {
            let mut text = String::new();
            write_text(value, None, &mut text)?;
            write_json_string(&text, out);
        }
    }
    Ok(())
}

/// Writes the result of `->>`: JSON, but a string without its quotes and escapes.
pub(crate) fn write_unquoted(value: &Value<'_>, out: &mut String) -> Result<()> {
    match value {
        Value::Decimal { .. } | Value::Float(_) | Value::Double(_) | Value::Array(_) | Value::Object(_) => {
            write_json(value, Json::Extracted, out)
        }
        _ => write_text(value, None, out),
    }
}

/// Writes the result of a cast to `VARCHAR`. Instants are shown in `zone`, or else in UTC.
pub(crate) fn write_text(value: &Value<'_>, zone: Option<Tz>, out: &mut String) -> Result<()> {
    match *value {
        Value::Null => out.push_str("NULL"),
        Value::Bool(value) => put!(out, "{value}"),
        Value::Int(value, _) => put!(out, "{value}"),
        Value::Decimal { digits, precision, scale } => write_decimal(digits, scale, precision > scale, out),
        Value::Float(value) => write_float(value, out),
        Value::Double(value) => write_float(value, out),
        Value::Text(text) => out.push_str(text),
        Value::Bytes(bytes) => bytes.iter().for_each(|&byte| match byte {
            b' '..=b'~' if !b"\\'\"".contains(&byte) => out.push(byte.into()),
            _ => put!(out, "\\x{byte:02X}"),
        }),
        Value::Uuid(bytes) => put!(out, "{}", parquet_variant::Uuid::from_bytes(bytes)),
        Value::Date(_) | Value::Time(_) | Value::Timestamp { .. } => write_time(value, zone, out),
        Value::Array(ref array) => write_list(['[', ']'], ", ", array.items(), out, |item, out| write_part(&item?, zone, out))?,
        Value::Object(ref object) => write_list(['{', '}'], ", ", object.members()?, out, |(key, member), out| {
            write_quoted(key, out);
            out.push_str(": ");
            write_part(&member, zone, out)
        })?,
    }
    Ok(())
}

/// Writes an element of an array or an object as text, and quotes it if it would otherwise be ambiguous.
fn write_part(value: &Value<'_>, zone: Option<Tz>, out: &mut String) -> Result<()> {
    let start = out.len();
    write_text(value, zone, out)?;
    let text = &out[start..];
    let is_space = |c: char| matches!(c, ' ' | '\t'..='\r');
    if !matches!(value, Value::Null | Value::Array(_) | Value::Object(_))
        && (text.is_empty()
            || text.starts_with(is_space)
            || text.ends_with(is_space)
            || text.eq_ignore_ascii_case("null")
            || text.contains(['"', '\'', '(', ')', ',', ':', '=', '[', '\\', ']', '{', '}']))
    {
        let text = out.split_off(start);
        write_quoted(&text, out);
    }
    Ok(())
}

fn write_quoted(text: &str, out: &mut String) {
    put!(out, "'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"));
}

fn write_list<T>(
    [open, close]: [char; 2],
    separator: &str,
    parts: impl IntoIterator<Item = T>,
    out: &mut String,
    mut write: impl FnMut(T, &mut String) -> Result<()>,
) -> Result<()> {
    out.push(open);
    for (at, part) in parts.into_iter().enumerate() {
        out.push_str(if at > 0 { separator } else { "" });
        write(part, out)?;
    }
    out.push(close);
    Ok(())
}

fn write_json_string(text: &str, out: &mut String) {
    out.push('"');
    let mut rest = text;
    while let Some(at) = rest.bytes().position(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        out.push_str(&rest[..at]);
        let byte = rest.as_bytes()[at];
        match b"\"\\\x08\x0c\n\r\t".iter().position(|escaped| *escaped == byte) {
            Some(which) => out.extend(['\\', b"\"\\bfnrt"[which].into()]),
            None => put!(out, "\\u{byte:04X}"),
        }
        rest = &rest[at + 1..];
    }
    out.push_str(rest);
    out.push('"');
}

fn write_decimal(digits: i128, scale: u8, has_whole: bool, out: &mut String) {
    let one = 10_u128.pow(scale.into());
    out.extend((digits < 0).then_some('-'));
    if has_whole || scale == 0 {
        put!(out, "{}", digits.unsigned_abs() / one);
    }
    if scale > 0 {
        put!(out, ".{:01$}", digits.unsigned_abs() % one, usize::from(scale));
    }
}

fn write_json_float(value: f64, kind: Json, out: &mut String) {
    let quote = if kind == Json::Valid { "\"" } else { "" };
    match value.abs() {
        size if size.is_nan() => put!(out, "{quote}NaN{quote}"),
        f64::INFINITY => put!(out, "{quote}{}Infinity{quote}", if value < 0.0 { "-" } else { "" }),
        0.0 | 1e-6..1e21 => put!(out, "{value}{}", if value.fract() == 0.0 { ".0" } else { "" }),
        _ => put!(out, "{value:e}"),
    }
}

fn write_float<F: LowerExp + std::fmt::Display + Into<f64> + Copy>(value: F, out: &mut String) {
    let scientific = format!("{value:e}");
    match scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        None => out.push_str(&scientific.to_lowercase()),
        Some((_, -4..16)) => put!(out, "{value}{}", if value.into().fract() == 0.0 { ".0" } else { "" }),
        Some((digits, exponent)) => put!(out, "{digits}e{exponent:+03}"),
    }
}

/// Writes the result of `variant_typeof`.
pub(crate) fn write_type(value: &Value<'_>, out: &mut String) -> Result<()> {
    match *value {
        Value::Null => out.push_str("VARIANT_NULL"),
        Value::Bool(value) => out.push_str(if value { "BOOL_TRUE" } else { "BOOL_FALSE" }),
        Value::Int(_, bits) => put!(out, "INT{bits}"),
        Value::Decimal { precision, scale, .. } => put!(out, "DECIMAL({precision}, {scale})"),
        Value::Float(_) => out.push_str("FLOAT"),
        Value::Double(_) => out.push_str("DOUBLE"),
        Value::Text(_) => out.push_str("VARCHAR"),
        Value::Bytes(_) => out.push_str("BLOB"),
        Value::Uuid(_) => out.push_str("UUID"),
        Value::Date(_) => out.push_str("DATE"),
        Value::Time(_) => out.push_str("TIME_MICROS"),
        Value::Timestamp { is_nanos, is_instant, .. } => {
            put!(out, "TIMESTAMP_{}{}", if is_nanos { "NANOS" } else { "MICROS" }, if is_instant { "_TZ" } else { "" });
        }
        Value::Array(ref array) => put!(out, "ARRAY({})", array.len()),
        Value::Object(ref object) => {
            put!(out, "OBJECT({})", object.members()?.iter().map(|(key, _)| *key).collect::<Vec<_>>().join(", "));
        }
    }
    Ok(())
}
