//! Parses numbers as spreadsheets write them: `1048576`, `1,048,576`, `1.048.576`, `1 048 576`, `0,5`, `1.048576E+06`.
//!
//! `1,024` means 1024 in a file that uses a decimal point, and 1.024 in a file that uses a decimal comma. Each cell is
//! therefore parsed both ways, and [`DecimalMarks`] chooses between the results once the whole file has been read.

use flightcache_text::number::{self, DecimalMark, is_digits};

/// The limit up to which an `f64` represents every integer exactly.
const MAX_EXACT: f64 = (1_u64 << 53) as f64;

/// A number that is not negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Number {
    Integer(u64),
    Real(f64),
}

impl Number {
    /// Returns the number as an integer, or `None` if it has a fractional part or is too large for an `f64` to be exact.
    pub(super) fn whole(self) -> Option<u64> {
        match self {
            Self::Integer(value) => Some(value),
            Self::Real(value) => (value.fract() == 0.0 && value <= MAX_EXACT).then_some(value as u64),
        }
    }

    /// Multiplies the number by `factor` and rounds to the nearest integer. Returns `None` on overflow.
    pub(super) fn times(self, factor: u64) -> Option<u64> {
        match self {
            Self::Integer(value) => value.checked_mul(factor),
            Self::Real(value) => {
                let product = (value * factor as f64).round();
                (product < u64::MAX as f64).then_some(product as u64)
            }
        }
    }
}

/// The two possible values of a cell: parsed with a decimal point, and parsed with a decimal comma. At least one is `Some`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Readings {
    with_point: Option<Number>,
    with_comma: Option<Number>,
}

impl Readings {
    pub(super) fn of(cell: &str) -> Option<Self> {
        let (with_point, with_comma) = match cell.parse() {
            Ok(value) => (Some(Number::Integer(value)), Some(Number::Integer(value))),
            Err(_) => (parse(cell, DecimalMark::Point), parse(cell, DecimalMark::Comma)),
        };
        with_point.or(with_comma).map(|_| Self { with_point, with_comma })
    }
}

/// Records which decimal marks the unambiguous numbers of a file use or imply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DecimalMarks {
    has_point: bool,
    has_comma: bool,
}

/// How to interpret an ambiguous number if no other number in the file shows the decimal mark.
#[derive(Clone, Copy, Debug)]
pub(super) enum Assume {
    /// `1.024` is read as a decimal fraction, and `1,024` is rejected.
    PointIsDecimal,
    /// `1,024` is read as 1024, and `1.024` is rejected.
    CommaIsThousands,
    /// Both `1.024` and `1,024` are rejected.
    Nothing,
}

impl DecimalMarks {
    pub(super) fn observe(&mut self, readings: Readings) {
        self.has_point |= readings.with_comma.is_none();
        self.has_comma |= readings.with_point.is_none();
    }

    /// Returns the value of a cell according to the decimal marks seen in the file, or `None` if the cell remains ambiguous.
    pub(super) fn choose(self, readings: Readings, assume: Assume) -> Option<Number> {
        let (Some(with_point), Some(with_comma)) = (readings.with_point, readings.with_comma) else {
            return readings.with_point.or(readings.with_comma);
        };
        match (self.has_point, self.has_comma, assume, with_point) {
            _ if with_point == with_comma => Some(with_point),
            (true, false, ..)
            | (false, false, Assume::PointIsDecimal, Number::Real(_))
            | (false, false, Assume::CommaIsThousands, Number::Integer(_)) => Some(with_point),
            (false, true, ..) => Some(with_comma),
            _ => None,
        }
    }
}

/// Returns whether a spreadsheet seems to have dropped digits from this number. The *General* format does so for numbers of
/// 12 or more digits (`1.63305E+12`), and the *Scientific* format keeps only two decimals (`1.05E+06`).
pub(super) fn is_rounded(cell: &str) -> bool {
    let Some((mantissa, exponent)) = cell.split_once("E+") else { return false };
    let (whole, fraction) = mantissa.split_once(['.', ',']).unwrap_or((mantissa, ""));
    let is_number = whole.len() == 1 && is_digits(whole) && is_digits(fraction);
    is_number
        && exponent.parse().is_ok_and(|exponent: usize| exponent > fraction.len() && (exponent >= 11 || fraction.len() == 2))
}

fn parse(cell: &str, mark: DecimalMark) -> Option<Number> {
    let number = number::Number::parse(cell, mark)?;
    let text = Some(number.to_string()).filter(|text| !text.starts_with('-'))?;
    if number.is_integer() {
        text.parse().ok().map(Number::Integer)
    } else {
        text.parse().ok().filter(|value: &f64| value.is_finite()).map(Number::Real)
    }
}
