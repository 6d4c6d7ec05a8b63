//! `PostgreSQL`'s text format for values, with `DateStyle = ISO` and `bytea_output = hex`.

use std::fmt::LowerExp;
use std::io::Write as _;

use super::{IntervalStyle, Numbers, Value, calendar};
use crate::types::{Scalar, Type};

impl Value<'_> {
    /// Appends the value in the text format of the type `sent_as`. Appends nothing for NULL.
    pub fn write_text(self, sent_as: Type, out: &mut Vec<u8>) {
        match self {
            Self::Null => {}
            _ if sent_as == Scalar::Json.into() => self.write_json(Numbers::Plain, out),
            Self::List(items, from, to) => {
                let items = items.values(from..to).map(|item| item.text(sent_as.scalar.into()));
                write_array(items, out);
            }
            _ => self.write_scalar(out),
        }
    }

    pub(crate) fn text(self, sent_as: Type) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        self.write_text(sent_as, &mut text);
        (!matches!(self, Self::Null)).then_some(text)
    }

    pub(super) fn write_scalar(self, out: &mut Vec<u8>) {
        match self {
            Self::Null | Self::List(..) | Self::Map(..) | Self::Struct(..) => self.write_json(Numbers::Plain, out),
            Self::Bool(value) => out.push(if value { b't' } else { b'f' }),
            Self::Int(value) => out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes()),
            Self::Float4(value) => write_float(out, value, 1e6),
            Self::Float8(value) => write_float(out, value, 1e15),
            Self::Numeric(digits, scale) => match digits.to_i128() {
                Some(digits) => write_scaled(out, itoa::Buffer::new().format(digits), scale),
                None => write_scaled(out, &digits.to_string(), scale),
            },
            Self::Text(text) | Self::Json(text) => out.extend_from_slice(text.as_bytes()),
            Self::Bytes(bytes) => {
                out.extend_from_slice(b"\\x");
                write_hex(out, bytes);
            }
            Self::Uuid(bytes) => {
                for group in [0..4, 4..6, 6..8, 8..10, 10..16] {
                    out.extend((group.start > 0).then_some(b'-'));
                    write_hex(out, &bytes[group]);
                }
            }
            Self::Date(days) => {
                let era = calendar::write_date(out, days);
                out.extend_from_slice(era);
            }
            Self::Time(nanoseconds) => calendar::write_time(out, nanoseconds.unsigned_abs()),
            Self::Timestamp(seconds, nanoseconds, offset) => calendar::write_timestamp(out, seconds, nanoseconds, offset, false),
            Self::Infinite { is_negative } => out.extend_from_slice(if is_negative { b"-infinity" } else { b"infinity" }),
            Self::Interval(interval, IntervalStyle::Postgres) => interval.write(out),
            Self::Interval(interval, IntervalStyle::Iso8601) => interval.write_iso_8601(out),
        }
    }
}

/// Appends an array in `PostgreSQL`'s text format, such as `{1,NULL,"a b"}`.
pub(super) fn write_array(items: impl Iterator<Item = Option<Vec<u8>>>, out: &mut Vec<u8>) {
    out.push(b'{');
    for (at, item) in items.enumerate() {
        out.extend((at > 0).then_some(b','));
        let is_special = |byte: &u8| b"{},\"\\ \t\n\r\x0b\x0c".contains(byte);
        match item {
            None => out.extend_from_slice(b"NULL"),
            Some(text) if text.is_empty() || text.eq_ignore_ascii_case(b"null") || text.iter().any(is_special) => {
                out.push(b'"');
                for byte in text {
                    out.extend(matches!(byte, b'"' | b'\\').then_some(b'\\'));
                    out.push(byte);
                }
                out.push(b'"');
            }
            Some(text) => out.extend_from_slice(&text),
        }
    }
    out.push(b'}');
}

/// Appends the shortest decimal text that parses back to the same float. It uses an exponent if the magnitude is below 0.0001, or
/// at least `plain_below`.
fn write_float<F: ryu::Float + LowerExp + Into<f64>>(out: &mut Vec<u8>, value: F, plain_below: f64) {
    let wide: f64 = value.into();
    if wide == 0.0 || (1e-4..plain_below).contains(&wide.abs()) {
        let mut digits = ryu::Buffer::new();
        let digits = digits.format_finite(value);
        out.extend_from_slice(digits.strip_suffix(".0").unwrap_or(digits).as_bytes());
        return;
    }
    let _ = match format!("{value:e}").split_once('e') {
        Some(("1" | "-1", "-4")) => write!(out, "{}", 1e-4_f64.copysign(wide)),
        Some((digits, exponent)) => write!(out, "{digits}e{:+03}", exponent.parse::<i32>().unwrap_or_default()),
        None if wide.is_nan() => write!(out, "NaN"),
        None => write!(out, "{}Infinity", if wide < 0.0 { "-" } else { "" }),
    };
}

fn write_scaled(out: &mut Vec<u8>, integer: &str, scale: i8) {
    let digits = integer.trim_start_matches('-').as_bytes();
    out.extend((digits.len() < integer.len()).then_some(b'-'));
    let places = usize::from(scale.unsigned_abs());
    if scale <= 0 {
        out.extend_from_slice(digits);
        out.resize(out.len() + if digits == b"0" { 0 } else { places }, b'0');
        return;
    }
    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
    out.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
    out.push(b'.');
    out.resize(out.len() + places - fraction.len(), b'0');
    out.extend_from_slice(fraction);
}

fn write_hex(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| b"0123456789abcdef"[usize::from(digit)]));
}
