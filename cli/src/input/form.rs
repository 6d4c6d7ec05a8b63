//! Recognises the plain forms in which programs write values, without parsing them.
//!
//! Nearly all cells of a large file have one of a few forms. Type inference parses only a column's first value of each form, and
//! Arrow's casts read such values as they are.

use chrono::NaiveDate;
use flightcache_text::number::after_digits;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Text that begins with a letter, and is no Boolean, NaN or infinity.
    Word,
    /// A number such as `-12.50`, without an exponent or a thousands separator. `whole` and `scale` count its digits.
    Number { is_negative: bool, starts_with_zero: bool, whole: u8, scale: u8, trailing_zeros: u8 },
    /// A valid ISO 8601 date of the years 1900 to 2099, which may have a time with up to six decimal places, and an offset of zero.
    Moment { has_time: bool, has_offset: bool },
}

impl Form {
    #[inline]
    pub(super) fn of(text: &str) -> Option<Self> {
        match text.as_bytes() {
            [b't' | b'T' | b'f' | b'F' | b'n' | b'N' | b'i' | b'I', ..] if (3..=8).contains(&text.len()) => None,
            [b'a'..=b'z' | b'A'..=b'Z', ..] => Some(Self::Word),
            [b'1', b'9', _, _, b'-', ..] | [b'2', b'0', _, _, b'-', ..] => Self::of_moment(text),
            _ => Self::of_number(text),
        }
    }

    #[inline]
    fn of_number(text: &str) -> Option<Self> {
        let (whole, rest) = after_digits(text.strip_prefix('-').unwrap_or(text));
        let (fraction, end) = after_digits(rest.strip_prefix('.').unwrap_or(rest));
        // A number of this length is finite as a float.
        let is_short = text.len() <= f32::MAX_10_EXP as usize;
        (is_short && !whole.is_empty() && end.is_empty() && rest.is_empty() == fraction.is_empty()).then(|| Self::Number {
            is_negative: text.starts_with('-'),
            starts_with_zero: whole.starts_with('0'),
            whole: whole.len() as u8,
            scale: fraction.len() as u8,
            trailing_zeros: fraction.bytes().rev().take_while(|digit| *digit == b'0').count() as u8,
        })
    }

    fn of_moment(text: &str) -> Option<Self> {
        let bytes = text.as_bytes();
        // Reads the two digits at an offset, if one of `separators` precedes them.
        let pair = |at: usize, separators: &[u8]| match *bytes.get(at - 1..at + 2)? {
            [before, tens @ b'0'..=b'9', ones @ b'0'..=b'9'] if separators.contains(&before) => {
                Some(u32::from(tens - b'0') * 10 + u32::from(ones - b'0'))
            }
            _ => None,
        };
        let century = if bytes[0] == b'1' { 1900 } else { 2000 };
        NaiveDate::from_ymd_opt(century + pair(2, b"90")? as i32, pair(5, b"-")?, pair(8, b"-")?)?;
        if bytes.len() == 10 {
            return Some(Self::Moment { has_time: false, has_offset: false });
        }
        (pair(11, b" T")? < 24 && pair(14, b":")? < 60 && pair(17, b":")? < 60).then_some(())?;
        let (fraction, offset) = text[19..].strip_prefix('.').map_or(("0", &text[19..]), after_digits);
        ((1..=6).contains(&fraction.len()) && matches!(offset.as_bytes(), [] | b"Z" | b"+00" | b"+00:00"))
            .then_some(Self::Moment { has_time: true, has_offset: !offset.is_empty() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_and_valid_values_have_a_form() {
        for plain in ["F", "north-east", "0", "-12.50", "2024-02-29", "1999-12-31T23:59:59.123456Z", "2026-01-01 00:00:00+00"] {
            assert!(Form::of(plain).is_some(), "{plain}");
        }
        let numbers = ["", "-", "1.", ".5", "+1", "1e5", "1,5", "1.2.3", " 1", "True", "nan", "Infinity"];
        let moments = ["2023-02-29", "2024-1-011", "20x4-01-01", "2024-01-01 24:00:00", "2024-01-01 00:00:00.", "2024-01-é"];
        for other in numbers.iter().chain(&moments).chain(&["2024-01-01 00:00:00.1234567", "2024-01-01 00:00:00+01"]) {
            assert_eq!(Form::of(other), None, "{other}");
        }
    }
}
