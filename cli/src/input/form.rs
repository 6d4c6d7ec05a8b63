//! Recognises the plain forms in which programs write values, without parsing them.
//!
//! Nearly all cells of a large file have one of a few forms. Type inference parses only a column's first value of each form, and
//! Arrow's casts read such values as they are.

use chrono::NaiveDate;
use flightcache_text::number::{after_digits, is_non_finite};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Text that begins with a letter, or ends in one that ends no time, and is no Boolean, NaN or infinity.
    Word,
    /// A number such as `-12.50`, without an exponent or a thousands separator. `whole` and `scale` count its digits.
    Number { is_negative: bool, starts_with_zero: bool, whole: u8, scale: u8, trailing_zeros: u8 },
    /// A valid ISO 8601 date of the years 1900 to 2099, which may have a time with up to six decimal places, and an offset of zero.
    Moment { has_time: bool, has_offset: bool },
}

impl Form {
    /// Returns a number that differs for each form, and is quicker to compare.
    #[inline]
    pub(super) fn key(self) -> u32 {
        let flags = |first, second| u8::from(first) << 2 | u8::from(second) << 3;
        u32::from_le_bytes(match self {
            Self::Word => [0; 4],
            Self::Moment { has_time, has_offset } => [1 | flags(has_time, has_offset), 0, 0, 0],
            Self::Number { is_negative, starts_with_zero, whole, scale, trailing_zeros } => {
                [2 | flags(is_negative, starts_with_zero), whole, scale, trailing_zeros]
            }
        })
    }

    #[expect(clippy::inline_always, reason = "the callers' checks of the form merge with its branches")]
    #[inline(always)]
    pub(super) fn of(text: &str) -> Option<Self> {
        match text.as_bytes() {
            [.., b'e' | b'E' | b'n' | b'N' | b'f' | b'F' | b'y' | b'Y'] if (3..=9).contains(&text.len()) && is_special(text) => {
                None
            }
            [b'a'..=b'z' | b'A'..=b'Z', ..] => Some(Self::Word),
            [.., last] if last.is_ascii_alphabetic() && !matches!(last, b'Z' | b'C' | b'M' | b'm') => Some(Self::Word),
            [b'1', b'9', _, _, b'-', ..] | [b'2', b'0', _, _, b'-', ..] => Self::of_moment(text),
            [b'-', digits @ ..] => Self::of_number(digits, true),
            digits => Self::of_number(digits, false),
        }
    }

    #[inline]
    fn of_number(bytes: &[u8], is_negative: bool) -> Option<Self> {
        let (whole, rest) = bytes.split_at(bytes.iter().take_while(|byte| byte.is_ascii_digit()).count());
        let fraction = match rest {
            [] => rest,
            [b'.', fraction @ ..] if !fraction.is_empty() && fraction.iter().all(u8::is_ascii_digit) => fraction,
            _ => return None,
        };
        // A number of this length is finite as a float.
        (bytes.len() <= f32::MAX_10_EXP as usize).then_some(Self::Number {
            is_negative,
            starts_with_zero: *whole.first()? == b'0',
            whole: whole.len() as u8,
            scale: fraction.len() as u8,
            trailing_zeros: fraction.iter().rev().take_while(|digit| **digit == b'0').count() as u8,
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

fn is_special(word: &str) -> bool {
    is_non_finite(word) || word.eq_ignore_ascii_case("true") || word.eq_ignore_ascii_case("false")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_and_valid_values_have_a_form() {
        for plain in ["F", "tree", "5-LOW", "0", "-12.50", "2024-02-29", "1999-12-31T23:59:59.123456Z", "2026-01-01 00:00:00+00"]
        {
            assert!(Form::of(plain).is_some(), "{plain}");
        }
        let numbers = ["", "-", "1.", ".5", "+1", "1e5", "1,5", "1.2.3", " 1", "True", "nan", "-Infinity"];
        let moments = ["2023-02-29", "2024-1-011", "20x4-01-01", "2024-01-01 24:00:00", "2024-01-01 00:00:00.", "2024-01-é"];
        for other in
            numbers.iter().chain(&moments).chain(&["2024-01-01 00:00:00.1234567", "2024-01-01 00:00:00+01", "1/2/2024 9:30 pm"])
        {
            assert_eq!(Form::of(other), None, "{other}");
        }
    }
}
