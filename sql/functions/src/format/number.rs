//! `PostgreSQL`'s templates for numbers, such as `FM999,990.00`.

use datafusion::common::{Result, exec_err, not_impl_err};

use super::template::literal;

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Digit,
    Group,
    Point,
    Literal(char),
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Sign {
    /// A minus or a space before the first digit.
    #[default]
    Minus,
    /// A plus or a minus before the digits, selected by a leading `S` in the template.
    Leading,
    /// A plus or a minus after the digits, selected by a trailing `S` in the template.
    Trailing,
    /// A minus or a space after the digits, selected by a trailing `MI` in the template.
    TrailingMinus,
}

#[derive(Default)]
pub(super) struct NumberTemplate {
    places: Vec<Place>,
    sign: Sign,
    /// Whether the template has `FM`, which suppresses padding spaces, and trailing zeros in positions written as `9`.
    is_unpadded: bool,
    whole_digits: usize,
    pub(super) fraction_digits: usize,
    /// Minimum number of digits to print before the decimal point, even if they are zeros. It counts from the template's first
    /// `0`. Likewise, `least_fraction_digits` counts the digits after the point, up to the last `0`.
    least_whole_digits: usize,
    least_fraction_digits: usize,
}

impl NumberTemplate {
    pub(super) fn new(text: &str) -> Result<Self> {
        let mut template = Self::default();
        let mut has_point = false;
        let mut rest = text;
        while let Some(letter) = rest.chars().next() {
            let starts_with = |keyword: &str| rest.get(..keyword.len()).is_some_and(|start| start.eq_ignore_ascii_case(keyword));
            let has_digits = template.whole_digits > 0 || has_point;
            let has_ended = matches!(template.sign, Sign::Trailing | Sign::TrailingMinus);
            let mut length = 1;
            match letter.to_ascii_uppercase() {
                '9' | '0' if !has_ended => template.add_digit(letter == '0', has_point),
                '.' | 'D' if !has_point && !has_ended => {
                    has_point = true;
                    template.places.push(Place::Point);
                }
                ',' | 'G' if has_digits && !has_point => template.places.push(Place::Group),
                'F' if starts_with("FM") => {
                    template.is_unpadded = true;
                    length = 2;
                }
                'M' if starts_with("MI") && has_digits && template.sign == Sign::Minus => {
                    template.sign = Sign::TrailingMinus;
                    length = 2;
                }
                'S' if !starts_with("SG") && template.sign == Sign::Minus => {
                    template.sign = if has_digits { Sign::Trailing } else { Sign::Leading };
                }
                other if other.is_ascii_alphabetic() || has_ended || matches!(other, '.' | ',') => {
                    return not_impl_err!(
                        "'{letter}' at this place of a template for numbers, which takes 9 0 . , D G S MI FM and quoted text"
                    );
                }
                _ => length = rest.len() - literal(rest, |letter| template.places.push(Place::Literal(letter))).len(),
            }
            rest = &rest[length..];
        }
        if template.whole_digits == 0 {
            return exec_err!("a template for numbers needs a 9 or a 0 before its point");
        }
        Ok(template)
    }

    fn add_digit(&mut self, is_zero: bool, is_of_fraction: bool) {
        self.places.push(Place::Digit);
        if is_of_fraction {
            self.fraction_digits += 1;
            if is_zero {
                self.least_fraction_digits = self.fraction_digits;
            }
        } else {
            self.whole_digits += 1;
            self.least_whole_digits += usize::from(is_zero || self.least_whole_digits > 0);
        }
    }

    /// Formats `number`, a plain decimal string such as `-12.5`, and appends it to `text`. A number that does not fit the
    /// template, or is not finite, is written as `#` characters.
    pub(super) fn write(&self, number: &str, text: &mut String) {
        let digits = self.digits(number.trim_start_matches('-'));
        let is_negative = number.starts_with('-') && digits.iter().any(|digit| !matches!(digit, b'0' | b' '));
        let mut digits = digits.into_iter();
        let mut has_begun = false;
        for place in &self.places {
            let shown = match *place {
                Place::Literal(letter) => {
                    text.push(letter);
                    continue;
                }
                Place::Digit => digits.next().map_or(' ', char::from),
                Place::Group if has_begun => ',',
                Place::Group => ' ',
                Place::Point if self.fraction_digits == 0 => continue,
                Place::Point => '.',
            };
            if shown != ' ' && !std::mem::replace(&mut has_begun, true) {
                self.write_sign(&[Sign::Minus, Sign::Leading], is_negative, text);
            }
            if shown != ' ' || !self.is_unpadded {
                text.push(shown);
            }
        }
        self.write_sign(&[Sign::Trailing, Sign::TrailingMinus], is_negative, text);
    }

    fn write_sign(&self, due: &[Sign], is_negative: bool, text: &mut String) {
        match self.sign {
            sign if !due.contains(&sign) => {}
            _ if is_negative => text.push('-'),
            Sign::Leading | Sign::Trailing => text.push('+'),
            _ if self.is_unpadded => {}
            _ => text.push(' '),
        }
    }

    /// Rounds `magnitude` half away from zero, and returns one ASCII byte for each digit position of the template. A suppressed
    /// zero is returned as a space.
    fn digits(&self, magnitude: &str) -> Vec<u8> {
        let places = self.whole_digits + self.fraction_digits;
        let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
        let whole = whole.trim_start_matches('0');
        if whole.len() > self.whole_digits || !whole.bytes().all(|digit| digit.is_ascii_digit()) {
            return vec![b'#'; places];
        }
        let mut digits = vec![b'0'; self.whole_digits - whole.len()];
        digits.extend(whole.bytes().chain(fraction.bytes().chain(std::iter::repeat(b'0')).take(self.fraction_digits)));
        if fraction.as_bytes().get(self.fraction_digits).is_some_and(|next| *next >= b'5') {
            let Some(raised) = digits.iter().rposition(|digit| *digit != b'9') else { return vec![b'#'; places] };
            digits[raised] += 1;
            digits[raised + 1..].fill(b'0');
        }
        let is_zero = digits.iter().all(|digit| *digit == b'0');
        let (whole, fraction) = digits.split_at_mut(self.whole_digits);
        let least_fraction_digits = if self.is_unpadded { self.least_fraction_digits } else { self.fraction_digits };
        // The number zero is printed with at least one digit.
        let least_whole_digits = self.least_whole_digits.max(usize::from(is_zero && least_fraction_digits == 0));
        let leading = whole.iter_mut().take(self.whole_digits.saturating_sub(least_whole_digits));
        leading.take_while(|digit| **digit == b'0').for_each(|digit| *digit = b' ');
        fraction[least_fraction_digits..].iter_mut().rev().take_while(|digit| **digit == b'0').for_each(|digit| *digit = b' ');
        digits
    }
}
