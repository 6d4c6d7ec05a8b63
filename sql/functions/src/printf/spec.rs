//! Formats one value according to a placeholder of `printf` or `format`.

use std::iter::repeat_n;

pub(super) enum Value {
    Boolean(bool),
    Integer(i128),
    Float(f64),
    Text(String),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Align {
    Left,
    Center,
    Right,
    /// The padding goes between a number's sign and its digits.
    AfterSign,
}

impl Align {
    pub(super) fn of(letter: char) -> Option<Self> {
        Some(match letter {
            '<' => Self::Left,
            '^' => Self::Center,
            '>' => Self::Right,
            '=' => Self::AfterSign,
            _ => return None,
        })
    }
}

#[derive(Default)]
pub(super) struct Spec {
    pub(super) is_printf: bool,
    pub(super) fill: Option<char>,
    pub(super) align: Option<Align>,
    /// The sign to print before a non-negative number: a plus, a space or nothing.
    pub(super) plus: &'static str,
    /// Whether the flag `#` is set. It adds a prefix such as `0x`, or keeps a float's decimal point and trailing zeros.
    pub(super) is_alternate: bool,
    pub(super) has_zeros: bool,
    /// The thousands separator.
    pub(super) separator: Option<char>,
    /// Minimum width of the output, in characters.
    pub(super) width: usize,
    pub(super) precision: Option<usize>,
    pub(super) kind: Option<char>,
}

impl Spec {
    pub(super) fn write(&self, value: &Value, text: &mut String) -> Result<(), String> {
        let is_text = matches!(self.kind, None | Some('s'));
        let (written, name) = match value {
            Value::Text(value) => (is_text.then(|| self.text(value)), "text"),
            Value::Boolean(value) if is_text => (Some(self.text(&value.to_string())), "a boolean"),
            Value::Boolean(value) => (self.integer((*value).into()), "a boolean"),
            Value::Integer(value) => (self.integer(*value), "an integer"),
            Value::Float(value) => (self.float(*value), "a float or a decimal"),
        };
        let Some((sign, mut body)) = written else {
            let field = self.kind.map_or("a precision".to_owned(), |kind| format!("this field of the type {kind}"));
            return Err(format!("{field} does not take {name}. Cast the value, or change the pattern"));
        };
        if matches!(self.kind, Some('X' | 'E' | 'F' | 'G')) {
            body.make_ascii_uppercase();
        }
        let (fill, align) = match sign {
            Some(_) if self.has_zeros => ('0', Align::AfterSign),
            Some(_) => (self.fill.unwrap_or(' '), self.align.unwrap_or(Align::Right)),
            None => (self.fill.unwrap_or(' '), self.align.unwrap_or(Align::Left)),
        };
        let sign = sign.unwrap_or_default();
        let missing = self.width.saturating_sub(sign.len() + body.chars().count());
        let (before, within) = match align {
            Align::Left => (0, 0),
            Align::Center => (missing / 2, 0),
            Align::Right => (missing, 0),
            Align::AfterSign => (0, missing),
        };
        let filled = |count| repeat_n(fill, count);
        text.extend(filled(before).chain(sign.chars()).chain(filled(within)));
        text.push_str(&body);
        text.extend(filled(missing - before - within));
        Ok(())
    }

    fn text(&self, text: &str) -> Written {
        (None, self.precision.map_or_else(|| text.to_owned(), |count| text.chars().take(count).collect()))
    }

    fn integer(&self, value: i128) -> Option<Written> {
        if self.precision.is_some() && !self.is_printf {
            return None;
        }
        let kind = self.kind.unwrap_or('d');
        // As in C, an unsigned conversion such as `%x` reinterprets the bits of a negative number.
        let value = if self.is_printf && !matches!(kind, 'd' | 'i') { i128::from(value as u64) } else { value };
        let size = value.unsigned_abs();
        let (prefix, digits) = match kind {
            'd' | 'i' | 'u' | 'n' => ("", self.grouped(&size.to_string())),
            _ if self.separator.is_some() => return None,
            'x' => ("0x", format!("{size:x}")),
            'X' => ("0X", format!("{size:x}")),
            'b' => ("0b", format!("{size:b}")),
            'o' if size == 0 || self.precision.is_some_and(|digits| digits > size.ilog(8) as usize + 1) => {
                ("", format!("{size:o}"))
            }
            'o' => ("0", format!("{size:o}")),
            'c' => return Some((None, char::from(u8::try_from(value).ok().filter(u8::is_ascii)?).into())),
            _ => return None,
        };
        let prefix = if self.is_alternate && !(self.is_printf && size == 0) { prefix } else { "" };
        let sign = if value < 0 { "-" } else { self.plus };
        Some((Some(format!("{sign}{prefix}")), format!("{digits:0>0$}", self.precision.unwrap_or(0))))
    }

    fn float(&self, value: f64) -> Option<Written> {
        let size = value.abs();
        let places = self.precision.unwrap_or(6);
        let mut digits = match self.kind.map(|kind| kind.to_ascii_lowercase()) {
            Some(kind) if !"efg".contains(kind) => return None,
            _ if !size.is_finite() => size.to_string().to_lowercase(),
            Some('f') => format!("{size:.places$}"),
            Some('e') => format!("{size:.places$e}"),
            Some(_) => general(size, places.max(1), self.is_alternate),
            None if self.precision.is_some_and(|digits| digits > 0) => general(size, places, !(1e-4..1.0).contains(&size)),
            None => format!("{size:?}"),
        };
        let exponent = digits.find('e').map(|at| digits.split_off(at)[1..].parse::<i32>().unwrap_or_default());
        if size.is_finite() && !digits.contains('.') {
            digits.push_str(if self.kind.is_none() && exponent.is_none() {
                ".0"
            } else if self.is_alternate {
                "."
            } else {
                ""
            });
        }
        let (whole, fraction) = digits.split_at(digits.find('.').unwrap_or(digits.len()));
        let fraction = if self.separator == Some('.') { fraction.replace('.', ",") } else { fraction.to_owned() };
        let exponent = exponent.map_or_default(|exponent| format!("e{exponent:+03}"));
        let sign = if value.is_sign_negative() && !value.is_nan() { "-" } else { self.plus };
        Some((Some(sign.to_owned()), format!("{}{fraction}{exponent}", self.grouped(whole))))
    }

    fn grouped(&self, digits: &str) -> String {
        let separator = |at: usize| self.separator.filter(|_| at > 0 && (digits.len() - at).is_multiple_of(3));
        digits.char_indices().flat_map(|(at, digit)| separator(at).into_iter().chain([digit])).collect()
    }
}

/// A formatted value before padding: its sign and radix prefix (`None` unless it is a number), and the remaining text.
type Written = (Option<String>, String);

/// Formats a number with `digits` significant digits, like C's `%g`. Only very small and very large numbers get an exponent.
fn general(size: f64, digits: usize, keeps_zeros: bool) -> String {
    let scientific = format!("{size:.0$e}", digits - 1);
    let (mantissa, exponent) = scientific.split_at(scientific.find('e').unwrap_or_default());
    let (mantissa, exponent) = match exponent[1..].parse::<i32>() {
        Ok(power) if (-4..digits as i32).contains(&power) => (format!("{size:.0$}", (digits as i32 - 1 - power) as usize), ""),
        _ => (mantissa.to_owned(), exponent),
    };
    let kept =
        if keeps_zeros || !mantissa.contains('.') { &mantissa } else { mantissa.trim_end_matches('0').trim_end_matches('.') };
    format!("{kept}{exponent}")
}
