//! Parses the placeholders (*fields*) of a format string, in one of two syntaxes:
//!
//! - `%[position$][flags][width][.precision]type`, where `*` takes the width or precision from an argument.
//! - `{[index][:[[fill]align][flags][width][.precision][type]]}`, where a nested `{}` takes it from an argument.

use super::spec::{Align, Spec, Value};

/// Maximum width or precision of a placeholder.
const MAX_DIGITS: usize = 10_000;
/// Maximum size of one formatted string, in bytes. A limit is needed because a pattern can repeat a value many times.
const MAX_RESULT_BYTES: usize = 64 << 20;

/// A result whose error is a message that describes the problem with the format string or its arguments.
type Result<T> = std::result::Result<T, String>;

pub(super) struct Fields<'a> {
    /// The part of the format string that has not been parsed yet.
    rest: &'a str,
    values: &'a [Value],
    /// Index in `values` for the next placeholder that has no explicit position.
    next: usize,
}

impl<'a> Fields<'a> {
    pub(super) fn new(pattern: &'a str, values: &'a [Value]) -> Self {
        Self { rest: pattern, values, next: 0 }
    }

    pub(super) fn write(mut self, is_printf: bool, text: &mut String) -> Result<()> {
        while let Some(letter) = self.take(|_| true) {
            let is_special = if is_printf { letter == '%' } else { matches!(letter, '{' | '}') };
            if !is_special || self.skip(letter) {
                text.push(letter);
                continue;
            }
            let (spec, value) = match letter {
                '%' => self.percent()?,
                '{' => self.braces()?,
                _ => return Err("the pattern has a single }. Write }} for one".to_owned()),
            };
            spec.write(value, text)?;
            if text.len() > MAX_RESULT_BYTES {
                return Err(format!("the result is longer than {} MiB", MAX_RESULT_BYTES >> 20));
            }
        }
        Ok(())
    }

    fn percent(&mut self) -> Result<(Spec, &'a Value)> {
        let mut spec = Spec { is_printf: true, align: Some(Align::Right), ..Spec::default() };
        let start = self.rest;
        let position = self.number().filter(|_| self.skip('$'));
        if position.is_none() {
            self.rest = start;
        }
        while self.flag(&mut spec) || self.skip('-').then(|| spec.align = Some(Align::Left)).is_some() {}
        if self.skip('*') {
            let width = self.integer(None)?;
            spec.align = if width < 0 { Some(Align::Left) } else { spec.align };
            spec.width = bounded(width.abs())?;
        } else {
            spec.width = bounded(self.number().unwrap_or(0))?;
        }
        if self.skip('.') {
            let digits = if self.skip('*') { Some(self.integer(None)?) } else { self.number() };
            // `%.d` uses a dot as the thousands separator.
            spec.separator = if digits.is_none() && self.rest.starts_with('d') { Some('.') } else { spec.separator };
            spec.precision = Some(bounded(digits.unwrap_or(0))?);
        }
        self.rest = self.rest.trim_start_matches(['l', 'L', 'j', 'z', 't']);
        spec.kind = Some(self.take(|_| true).ok_or("the pattern ends within a field. Write %% for a percent sign")?);
        Ok((spec, self.value(position.map(|position| position - 1))?))
    }

    fn braces(&mut self) -> Result<(Spec, &'a Value)> {
        let mut spec = Spec::default();
        let index = self.number();
        let value = self.value(index)?;
        if self.skip(':') {
            if self.rest.chars().nth(1).and_then(Align::of).is_some() {
                spec.fill = self.take(|fill| fill != '}');
            }
            spec.align = self.take(|letter| Align::of(letter).is_some()).and_then(Align::of);
            while self.flag(&mut spec) {}
            if self.skip('t') {
                spec.separator = self.take(|_| true);
            }
            spec.width = self.count()?.unwrap_or(0);
            self.flag(&mut spec);
            if self.skip('.') {
                spec.precision = Some(self.count()?.ok_or("a precision must follow the point in a field")?);
            }
            spec.kind = self.take(|letter| letter != '}');
        }
        if self.skip('}') {
            Ok((spec, value))
        } else {
            Err("a field is written like {}, {0} or {:>8.2f}. Write {{ for a brace".to_owned())
        }
    }

    /// Consumes the next character if it is a flag such as `+` or `#`, and records it in `spec`. Returns whether there was a
    /// flag.
    fn flag(&mut self, spec: &mut Spec) -> bool {
        match self.take(|letter| "+ #0,_'".contains(letter)) {
            Some('+') => spec.plus = "+",
            Some(' ') if spec.plus.is_empty() => spec.plus = " ",
            Some(' ') => {}
            Some('#') => spec.is_alternate = true,
            Some('0') => spec.has_zeros = true,
            Some(separator) => spec.separator = Some(separator),
            None => return false,
        }
        true
    }

    /// Parses the width or precision of a `{…}` placeholder. It is either a number, or a nested `{}` that refers to an argument.
    fn count(&mut self) -> Result<Option<usize>> {
        let mut count = self.number();
        if count.is_none() && self.skip('{') {
            let index = self.number();
            let argument = self.integer(index)?;
            count = self.skip('}').then_some(argument);
        }
        count.map(bounded).transpose()
    }

    fn value(&mut self, index: Option<i128>) -> Result<&'a Value> {
        let at = index.map_or(Some(self.next), |index| usize::try_from(index).ok());
        self.next += usize::from(index.is_none());
        at.and_then(|at| self.values.get(at)).ok_or_else(|| format!("a field has no value among the {} given", self.values.len()))
    }

    fn integer(&mut self, index: Option<i128>) -> Result<i128> {
        if let Value::Integer(integer) = self.value(index)? {
            Ok(*integer)
        } else {
            Err("a width or precision must be an integer".to_owned())
        }
    }

    fn number(&mut self) -> Option<i128> {
        let (digits, rest) = self.rest.split_at(self.rest.bytes().take_while(u8::is_ascii_digit).count());
        self.rest = rest;
        (!digits.is_empty()).then(|| digits.parse().unwrap_or(i128::MAX))
    }

    fn take(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let letter = self.rest.chars().next().filter(|letter| is_wanted(*letter))?;
        self.rest = &self.rest[letter.len_utf8()..];
        Some(letter)
    }

    fn skip(&mut self, letter: char) -> bool {
        self.take(|next| next == letter).is_some()
    }
}

fn bounded(count: i128) -> Result<usize> {
    let count = usize::try_from(count).ok().filter(|count| *count <= MAX_DIGITS);
    count.ok_or_else(|| format!("a width or precision must be from 0 to {MAX_DIGITS}"))
}
