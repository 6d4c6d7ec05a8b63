//! Casts to numbers and booleans. Each returns `None` for a value that cannot be cast.

use std::borrow::Cow;

use crate::read::Value;

/// All integers up to this bound are exact in an `f32`. `EXACT_DOUBLES` is the same bound for an `f64`.
const EXACT_FLOATS: u128 = 1 << 24;
const EXACT_DOUBLES: u128 = 1 << 53;

pub(super) fn to_boolean(value: &Value<'_>) -> Option<bool> {
    match *value {
        Value::Text(text) => {
            let is_any = |words: [&str; 5]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
            if is_any(["true", "t", "yes", "y", "1"]) {
                Some(true)
            } else {
                is_any(["false", "f", "no", "n", "0"]).then_some(false)
            }
        }
        _ => to_double(value).map(|number| number != 0.0),
    }
}

/// Casts a value to an integer. Floats round half to even, and decimals and strings round half away from zero.
pub(super) fn to_integer(value: &Value<'_>) -> Option<i128> {
    match *value {
        Value::Bool(value) => Some(value.into()),
        Value::Int(value, _) => Some(value.into()),
        Value::Decimal { digits, scale, .. } => rescale(digits, -i32::from(scale)),
        Value::Float(_) | Value::Double(_) => {
            to_double(value).filter(|number| number.is_finite()).map(|number| number.round_ties_even() as i128)
        }
        Value::Text(text) => {
            let text = text.trim_ascii();
            let (digits, radix) = match text.split_at_checked(2) {
                Some(("0x" | "0X", digits)) => (digits, 16),
                Some(("0b" | "0B", digits)) => (digits, 2),
                _ => return parse_decimal(text, 0),
            };
            i128::from_str_radix(&without_underscores(digits, radix)?, radix).ok().filter(|_| !digits.starts_with(['+', '-']))
        }
        _ => None,
    }
}

/// Removes the underscores from a number. Returns `None` unless each of them stands between two digits.
fn without_underscores(text: &str, radix: u32) -> Option<Cow<'_, str>> {
    let is_digit = |character: char| character.is_digit(radix);
    let is_between = |(at, _): (usize, &str)| text[..at].ends_with(is_digit) && text[at + 1..].starts_with(is_digit);
    let plain = if text.contains('_') { text.replace('_', "").into() } else { text.into() };
    text.match_indices('_').all(is_between).then_some(plain)
}

pub(crate) fn to_double(value: &Value<'_>) -> Option<f64> {
    match *value {
        Value::Bool(value) => Some(value.into()),
        Value::Int(value, _) => Some(value as f64),
        Value::Decimal { digits, scale, .. } => {
            let one = 10_i128.pow(scale.into());
            let (whole, rest) = if digits.unsigned_abs() <= EXACT_DOUBLES { (0, digits) } else { (digits / one, digits % one) };
            Some(whole as f64 + rest as f64 / one as f64)
        }
        Value::Float(value) => Some(value.into()),
        Value::Double(value) => Some(value),
        Value::Text(text) => without_underscores(text.trim_ascii(), 10)?.parse().ok(),
        _ => None,
    }
}

pub(super) fn to_float(value: &Value<'_>) -> Option<f32> {
    match *value {
        Value::Int(value, _) => Some(value as f32),
        Value::Decimal { digits, scale, .. } => {
            let one = 10_i128.pow(scale.into());
            let (whole, rest) = if digits.unsigned_abs() <= EXACT_FLOATS { (0, digits) } else { (digits / one, digits % one) };
            Some(whole as f32 + rest as f32 / one as f32)
        }
        Value::Text(text) => without_underscores(text.trim_ascii(), 10)?.parse().ok(),
        _ => to_double(value).filter(|wide| (*wide as f32).is_finite() == wide.is_finite()).map(|wide| wide as f32),
    }
}

pub(super) fn to_decimal(value: &Value<'_>, precision: u8, scale: u8) -> Option<i128> {
    let digits = match *value {
        Value::Bool(_) | Value::Int(..) => rescale(to_integer(value)?, scale.into()),
        Value::Decimal { digits, scale: own, .. } => rescale(digits, i32::from(scale) - i32::from(own)),
        Value::Text(text) => parse_decimal(text.trim_ascii(), scale),
        _ => to_double(value)
            .filter(|number| number.is_finite())
            .map(|number| (number * 10_i128.pow(scale.into()) as f64).round() as i128),
    };
    digits.filter(|digits| digits.unsigned_abs() < 10_u128.pow(precision.into()))
}

/// Multiplies `digits` by ten to the `power`, rounding half away from zero. Returns `None` on overflow.
pub(super) fn rescale(digits: i128, power: i32) -> Option<i128> {
    match 10_i128.checked_pow(power.unsigned_abs()) {
        Some(factor) if power >= 0 => digits.checked_mul(factor),
        Some(divisor) => Some(digits / divisor + digits % divisor / (divisor / 2)),
        None => (power < 0 || digits == 0).then_some(0),
    }
}

fn parse_decimal(text: &str, scale: u8) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (number, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let [whole, fraction] = [without_underscores(whole, 10)?, without_underscores(fraction, 10)?];
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(&whole) || !is_digits(&fraction) || whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let digits = |part: &str| part.bytes().map(|digit| i128::from(digit - b'0')).collect::<Vec<_>>();
    let whole = digits(&whole);
    // `kept` is the number of leading digits in the result. The digit after them decides the rounding.
    let kept = whole.len() as i64 + i64::from(exponent.parse::<i16>().ok()?) + i64::from(scale);
    let Ok(kept) = usize::try_from(kept) else { return Some(0) };
    let mut all = whole.into_iter().chain(digits(&fraction)).chain(std::iter::repeat(0));
    let size = all.by_ref().take(kept).try_fold(0_i128, |size, digit| size.checked_mul(10)?.checked_add(digit))?;
    let size = size.checked_add((all.next()? >= 5).into())?;
    Some(if text.starts_with('-') { -size } else { size })
}
