//! Parses numbers as programs and spreadsheets write them: `-1234.5`, `1,234.5`, `1.234,5`, `1 234,5`, `1.2E+03`, `NaN`. The
//! digits are kept as text, so that none is lost before a type is chosen.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

/// The thousands separators that are accepted with either decimal mark: four kinds of spaces, and apostrophes.
const GROUP_MARKS: [char; 6] = [' ', '\u{a0}', '\u{2009}', '\u{202f}', '\'', '\u{2019}'];
/// Minimum number of digits for which an integer with a plus sign is treated as a telephone number.
const TELEPHONE_DIGITS: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecimalMark {
    Point,
    Comma,
}

/// A finite number, stored as its digits. `Display` formats it in the syntax that Rust and Arrow parse.
#[derive(PartialEq, Eq)]
pub struct Number<'a> {
    sign: Option<char>,
    /// The digits before the decimal mark.
    pub whole: Cow<'a, str>,
    pub fraction: &'a str,
    pub exponent: Option<i16>,
    /// Whether the text is only digits around an `e`, such as `1e5` or `12E3`, and so could be an identifier.
    pub has_bare_exponent: bool,
}

impl<'a> Number<'a> {
    pub fn parse(text: &'a str, mark: DecimalMark) -> Option<Self> {
        let (sign, text) = match text.as_bytes() {
            [sign @ (b'-' | b'+'), ..] => (Some(char::from(*sign)), &text[1..]),
            _ => text.strip_prefix('\u{2212}').map_or((None, text), |rest| (Some('-'), rest)),
        };
        let [decimal_mark, group_mark] = if mark == DecimalMark::Point { ['.', ','] } else { [',', '.'] };
        let (whole, rest) = after_digits(text);
        let (whole, rest) = if whole.len() <= 3 && rest.starts_with(|next| next == group_mark || GROUP_MARKS.contains(&next)) {
            let (grouped, rest) = text.split_at(text.find(decimal_mark).unwrap_or(text.len()));
            (Cow::Owned(ungroup(grouped, group_mark)?), rest)
        } else {
            (Cow::Borrowed(whole), rest)
        };
        // An empty fraction is a slice of the text too, because `memcmp` is very slow on the dangling pointer of `""`.
        let (fraction, rest) = after_digits(rest.strip_prefix(|next| next == decimal_mark).unwrap_or(rest));
        let exponent = match rest.as_bytes() {
            _ if whole.is_empty() && fraction.is_empty() => return None,
            [] => None,
            [b'e' | b'E', ..] if matches!(whole, Cow::Borrowed(_)) => Some(rest[1..].parse().ok()?),
            _ => return None,
        };
        let has_bare_exponent = exponent.is_some() && sign.is_none() && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        Some(Self { sign, whole, fraction, exponent, has_bare_exponent })
    }

    pub fn is_integer(&self) -> bool {
        self.fraction.is_empty() && self.exponent.is_none()
    }

    /// Returns whether the number was written with thousands separators.
    pub fn is_grouped(&self) -> bool {
        matches!(self.whole, Cow::Owned(_))
    }

    /// Returns whether the text looks like an identifier rather than a number, such as `007`, `+41446681800` or `12E3`.
    pub fn is_code(&self) -> bool {
        (self.whole.len() > 1 && (self.whole.starts_with('0') || self.has_bare_exponent))
            || (self.sign == Some('+') && self.is_integer() && self.whole.len() >= TELEPHONE_DIGITS)
    }

    pub fn fits_i64(&self) -> bool {
        self.is_integer() && (self.whole.len() <= 18 || self.to_string().parse::<i64>().is_ok())
    }

    /// Returns whether the number survives a round trip through `f64` with all its digits.
    pub fn fits_f64(&self) -> bool {
        (self.whole.len() + self.fraction.len() <= f64::DIGITS as usize && self.exponent.is_none()) || self.fits::<f64>()
    }

    /// Returns whether the number survives a round trip through the float type `F` with all its digits. An integer must be exact.
    pub fn fits<F: FromStr + fmt::LowerExp>(&self) -> bool {
        let digits = [&self.whole, self.fraction].concat();
        let digits = digits.trim_matches('0');
        let Some(decimals) = digits.len().checked_sub(1) else { return true };
        let (Ok(value), ..1000) = (self.to_string().parse::<F>(), decimals) else { return false };
        let has_digits = |text: String, digits: &str| {
            text.bytes().take_while(|byte| *byte != b'e').filter(u8::is_ascii_digit).eq(digits.bytes())
        };
        if self.is_integer() {
            let whole = self.whole.trim_start_matches('0');
            return has_digits(format!("{value:.*e}", whole.len() - 1), whole);
        }
        has_digits(format!("{value:e}"), digits) || has_digits(format!("{value:.decimals$e}"), digits)
    }

    /// Formats the number without an exponent, and with at most `scale` fractional digits. Returns `None` if that would round it.
    pub fn fixed(&self, scale: usize) -> Option<String> {
        let digits = [&self.whole, self.fraction].concat();
        let point = self.whole.len() as isize + isize::from(self.exponent.unwrap_or(0));
        let zeros = |count: isize| "0".repeat(count.max(0) as usize);
        let padded = [zeros(1 - point), digits.clone(), zeros(point - digits.len() as isize)].concat();
        let (whole, fraction) = padded.split_at(point.max(1) as usize);
        let fraction = fraction.trim_end_matches('0');
        let mark = if fraction.is_empty() { "" } else { "." };
        (fraction.len() <= scale).then(|| [if self.sign == Some('-') { "-" } else { "" }, whole, mark, fraction].concat())
    }
}

impl fmt::Display for Number<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", String::from_iter(self.sign), if self.whole.is_empty() { "0" } else { &self.whole })?;
        if !self.fraction.is_empty() {
            write!(f, ".{}", self.fraction)?;
        }
        self.exponent.map_or(Ok(()), |exponent| write!(f, "e{exponent}"))
    }
}

/// Returns whether `text` spells NaN or an infinity.
pub fn is_non_finite(text: &str) -> bool {
    let word = text.strip_prefix(['+', '-']).unwrap_or(text);
    ["nan", "inf", "infinity"].iter().any(|known| word.eq_ignore_ascii_case(known))
}

/// Splits `text` after its leading digits.
#[inline]
pub fn after_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

pub fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Removes the thousands separators from `1,234,567`, or from the Indian form `12,34,567`. Returns `None` if the grouping is
/// invalid.
fn ungroup(whole: &str, group_mark: char) -> Option<String> {
    let mark = whole.chars().find(|c| !c.is_ascii_digit()).filter(|c| *c == group_mark || GROUP_MARKS.contains(c))?;
    let mut middle = whole.split(|next| next == mark || (mark.is_whitespace() && GROUP_MARKS[..4].contains(&next)));
    let (first, last) = (middle.next()?, middle.next_back()?);
    let has_groups_of = |digits: usize| (1..=digits).contains(&first.len()) && middle.clone().all(|group| group.len() == digits);
    let is_grouped_well = !first.starts_with('0') && last.len() == 3 && (has_groups_of(3) || (mark == ',' && has_groups_of(2)));
    is_grouped_well
        .then(|| [first].into_iter().chain(middle).chain([last]).collect::<String>())
        .filter(|digits| is_digits(digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_integer_fits_a_float_only_exactly() {
        let fits = |text| Number::parse(text, DecimalMark::Point).unwrap().fits_f64();
        // The first number is 2^60, and the second is the shortest text that is parsed as that float.
        assert!(fits("-1152921504606846976") && !fits("1152921504606847000"));
        assert!(fits("100000000000000000000") && !fits("100000000000000000000000") && fits("1.152921504606847e18"));
    }
}
