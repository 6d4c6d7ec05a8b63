//! Infers a column's type from all of its values.
//!
//! `1,024` can mean 1024 or 1.024, and `01/02/2026` can be in February or January. Each number and date is therefore parsed under
//! both conventions, which the code calls *ways*:
//!
//! 1. A convention is ruled out if any value of the column fails to parse under it. For example, `0,5` rules out a decimal point.
//! 2. If both conventions remain and give different values, the convention of the file's other columns is used.
//! 3. If the other columns do not settle it, the column is ambiguous.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, TimeUnit};

use super::convert::is_null_word;
use super::date::{DateOrder, Moment};
use super::form::Form;
use super::quoted;
use flightcache_text::number::{DecimalMark, Number, is_digits, is_non_finite};

pub(super) const MARKS: [DecimalMark; 2] = [DecimalMark::Point, DecimalMark::Comma];
pub(super) const ORDERS: [DateOrder; 2] = [DateOrder::Dmy, DateOrder::InferredMdy];
/// Maximum number of distinct values per column that are tracked to detect version numbers, such as 1.1 and 1.10.
const MAX_VERSIONS: usize = 256;
/// Maximum number of forms per column whose values are counted without parsing.
const MAX_FORMS: usize = 64;

/// The line number and quoted text of the first value that met some condition, for use in a warning or an error.
#[derive(Default)]
pub(super) struct Example(pub(super) Option<(u64, String)>);

impl Example {
    #[inline]
    pub(super) fn note(&mut self, is_one: bool, line: u64, text: &str) {
        if is_one && self.0.is_none() {
            self.0 = Some((line, quoted(text)));
        }
    }
}

/// Records how a column's values parse under two alternative conventions, such as a decimal point and a decimal comma.
#[derive(Default)]
pub(super) struct Ways {
    pub(super) fitting: [u64; 2],
    pub(super) misfit: [Example; 2],
    /// The first value that parses under both conventions, but with different results.
    pub(super) ambiguous: Example,
}

impl Ways {
    fn observe<T: PartialEq>(&mut self, readings: &[Option<T>; 2], line: u64, text: &str) {
        for (way, reading) in readings.iter().enumerate() {
            self.fitting[way] += u64::from(reading.is_some());
            self.misfit[way].note(reading.is_none(), line, text);
        }
        self.ambiguous.note(matches!(readings, [Some(one), Some(other)] if one != other), line, text);
    }

    pub(super) fn fits(&self, way: usize) -> bool {
        self.misfit[way].0.is_none()
    }

    /// Returns the index of the convention under which all values parse, if there is exactly one.
    pub(super) fn only(&self) -> Option<usize> {
        (0..2).find(|&way| self.fits(way) && !self.fits(1 - way))
    }

    /// Returns the index of the convention under which more values parse, or `None` if the column is ambiguous.
    pub(super) fn best(&self) -> Option<usize> {
        let is_ambiguous = self.fits(0) && self.fits(1) && self.ambiguous.0.is_some();
        (!is_ambiguous).then_some(usize::from(self.fitting[1] > self.fitting[0]))
    }
}

/// The magnitude and precision of the numbers seen in a column, which determine the type that can hold them all.
#[derive(Clone, Default, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct NumberRange {
    whole_digits: usize,
    scale: usize,
    exceeds_i64: bool,
    exceeds_f64: bool,
    is_real: bool,
    /// Whether any value is NaN or infinite.
    pub(super) has_non_finite: bool,
}

impl NumberRange {
    pub(super) fn observe(&mut self, number: &Number<'_>) {
        let exponent = isize::from(number.exponent.unwrap_or(0));
        self.whole_digits = self.whole_digits.max(number.whole.len().saturating_add_signed(exponent));
        self.scale = self.scale.max(number.fraction.len().saturating_add_signed(-exponent));
        self.exceeds_i64 = self.exceeds_i64 || !number.fits_i64();
        self.exceeds_f64 = self.exceeds_f64 || !number.fits_f64();
        self.is_real |= !number.is_integer();
    }

    /// Returns the first of `Int64`, `Float64`, decimal and text that preserves every digit. A column of only integers never
    /// becomes a float.
    pub(super) fn data_type(&self) -> DataType {
        if !self.exceeds_i64 && !self.has_non_finite {
            DataType::Int64
        } else if (self.is_real || self.has_non_finite) && !self.exceeds_f64 {
            DataType::Float64
        } else if !self.has_non_finite && self.whole_digits + self.scale <= usize::from(DECIMAL128_MAX_PRECISION) {
            DataType::Decimal128(DECIMAL128_MAX_PRECISION, self.scale as i8)
        } else {
            DataType::Utf8
        }
    }
}

/// Detects whether trailing zeros in a column's fractions are significant, as in the version numbers 1.1 and 1.10.
#[derive(Default)]
pub(super) struct TrailingZeros {
    /// Maps each distinct number to the count of fractional digits with which it was first written. The key is the integer part
    /// and the fraction in ten-thousandths. For example, `1.10` maps `(1, 1000)` to 2.
    lengths: HashMap<(u16, u16), usize>,
    /// The first value that differs from an earlier value only in its trailing zeros.
    pub(super) twin: Example,
    padded: Example,
    longest_padded: usize,
    shortest: Option<usize>,
}

impl TrailingZeros {
    fn observe(&mut self, number: &Number<'_>, line: u64, text: &str) {
        let length = number.fraction.len();
        let significant = number.fraction.trim_end_matches('0');
        if significant.is_empty() || number.exponent.is_some() {
            return;
        }
        self.shortest = Some(self.shortest.map_or(length, |shortest| shortest.min(length)));
        if significant.len() < length {
            self.padded.note(true, line, text);
            self.longest_padded = self.longest_padded.max(length);
        }
        if self.lengths.len() < MAX_VERSIONS
            && length <= 4
            && text.starts_with(|first: char| first.is_ascii_digit())
            && let (Ok(whole), Ok(fraction)) = (number.whole.parse(), number.fraction.parse::<u16>())
        {
            let first = *self.lengths.entry((whole, fraction * 10_u16.pow(4 - length as u32))).or_insert(length);
            self.twin.note(first != length, line, text);
        }
    }

    /// Returns a value whose trailing zero may be significant, such as the version number `1.10` in a column that also has
    /// `1.2`. Returns `None` if the zeros could be mere padding, as in `1.10` and `1.25`.
    pub(super) fn doubtful(&self) -> Option<&Example> {
        (self.shortest? < self.longest_padded).then_some(&self.padded)
    }
}

/// Returns `text` with each letter and digit replaced by `x`, so `SKU-001` becomes `xxx-xxx`. Returns `None` if it has no digits.
pub(super) fn character_pattern(text: &str) -> Option<String> {
    text.contains(|c: char| c.is_ascii_digit()).then(|| text.replace(char::is_alphanumeric, "x"))
}

/// Statistics about the cells of one CSV column, from which its type is inferred.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Evidence {
    /// Number of cells that are neither empty nor a spelling of NULL.
    pub(super) values: u64,
    pub(super) null_word: Example,
    /// The spellings of NULL, such as `N/A`, that occur in the column.
    pub(super) null_words: BTreeSet<String>,
    /// The first cell that equals the column's header, which suggests that the header is really data.
    pub(super) repeated_name: Example,
    /// The [`character_pattern`] of the first value, such as `xxx-xxx` for `SKU-001`.
    pub(super) character_pattern: Option<String>,
    booleans: u64,
    /// How the values parse as numbers, for each decimal mark in [`MARKS`].
    pub(super) numbers: Ways,
    ranges: [NumberRange; 2],
    /// For each decimal mark, the first number that has thousands separators.
    pub(super) grouped: [Example; 2],
    pub(super) zeros: [TrailingZeros; 2],
    has_code: bool,
    /// Whether a value looks like `1E5`. Such a value is treated as an identifier, unless another value is clearly a float.
    has_bare_exponent: bool,
    has_float: bool,
    /// Number of values that parse as numbers but look like IPv4 addresses (192.168.100.200) or dialling codes (+41).
    addresses: u64,
    /// How the values parse as dates, for each order of day and month in [`ORDERS`].
    pub(super) dates: Ways,
    /// The separator (`/` or `-`) of the column's first date with an ambiguous format, in which either the day or the month
    /// could come first.
    pub(super) separator: Option<char>,
    has_time: bool,
    has_nanoseconds: bool,
    beyond_nanoseconds: Example,
    offsets: u64,
    /// The first timestamp that shows that the column mixes values with and without a UTC offset.
    pub(super) mixed_offset: Example,
    /// The keys of the forms that have occurred, each with what one of its values adds to [`Self::counts`].
    forms: Vec<(u32, [u64; 6])>,
}

impl Evidence {
    /// Updates the statistics with one cell, whose `text` must be trimmed. If `order` is given, dates are parsed only in that
    /// order.
    #[inline]
    pub(super) fn observe(&mut self, line: u64, text: &str, order: Option<DateOrder>) {
        if is_null_word(text) {
            if !text.is_empty() && !self.null_words.contains(text) {
                self.null_words.insert(text.to_owned());
            }
            return self.null_word.note(!text.is_empty(), line, text);
        }
        let form = Form::of(text).filter(|form| !self.needs_digits(*form)).map(Form::key);
        match self.forms.iter().find(|(known, _)| Some(*known) == form) {
            Some(&(_, added)) => self.counts().into_iter().zip(added).for_each(|(count, added)| *count += added),
            None => self.parse_form(form, line, text, order),
        }
    }

    /// Parses a value, and records what it adds to the counters as the effect of its form.
    #[inline(never)]
    fn parse_form(&mut self, form: Option<u32>, line: u64, text: &str, order: Option<DateOrder>) {
        let before = self.counts().map(|count| *count);
        self.parse(line, text, order);
        let added = self.counts().map(|count| *count);
        let added = std::array::from_fn(|at| added[at] - before[at]);
        self.forms.extend(form.filter(|_| self.forms.len() < MAX_FORMS).map(|form| (form, added)));
    }

    /// Returns the counters that a value of a known form can change. All else was noted for the first value of that form.
    fn counts(&mut self) -> [&mut u64; 6] {
        let [with_point, with_comma] = &mut self.numbers.fitting;
        let [day_first, month_first] = &mut self.dates.fitting;
        [&mut self.values, with_point, with_comma, day_first, month_first, &mut self.offsets]
    }

    /// Returns whether values of a form can differ in what they show: a float may round them, or they may be version numbers.
    fn needs_digits(&self, form: Form) -> bool {
        let Form::Number { whole, scale, .. } = form else { return false };
        u32::from(whole + scale) > f64::DIGITS || ((1..=4).contains(&scale) && self.zeros[0].lengths.len() < MAX_VERSIONS)
    }

    fn parse(&mut self, line: u64, text: &str, order: Option<DateOrder>) {
        if self.values == 0 {
            self.character_pattern = character_pattern(text);
        }
        self.values += 1;
        self.booleans += u64::from(text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false"));
        let is_word = text.starts_with(char::is_alphabetic);
        let numbers = if is_word { [None, None] } else { [Number::parse(text, MARKS[0]), Number::parse(text, MARKS[1])] };
        let is_number = numbers.iter().any(Option::is_some);
        if !is_number && is_non_finite(text) {
            for range in &mut self.ranges {
                range.has_non_finite = true;
            }
        } else {
            self.numbers.observe(&numbers, line, text);
        }
        for (way, number) in numbers.iter().enumerate() {
            let Some(number) = number else { continue };
            self.ranges[way].observe(number);
            self.grouped[way].note(number.is_grouped(), line, text);
            self.zeros[way].observe(number, line, text);
            self.has_code |= number.is_code();
            self.has_bare_exponent |= number.has_bare_exponent;
            self.has_float |= !number.is_integer() && !number.has_bare_exponent;
            self.addresses += u64::from(number.is_grouped() && text.parse::<Ipv4Addr>().is_ok());
            self.addresses += u64::from(way == 0 && text.strip_prefix('+').is_some_and(is_digits));
        }
        let dates = if is_word || is_number { [None, None] } else { Moment::parse_both(text, order) };
        self.dates.observe(&dates, line, text);
        if let Some(moment) = dates.iter().flatten().next() {
            self.separator = self.separator.or(moment.separator.filter(|separator| *separator != '.'));
            self.beyond_nanoseconds.note(!moment.fits_nanoseconds(), line, text);
            self.has_time |= moment.time.is_some();
            self.has_nanoseconds |= !moment.nanoseconds().is_multiple_of(1000);
            self.offsets += u64::from(moment.offset.is_some());
            self.mixed_offset.note(self.offsets > 0 && self.offsets < self.values, line, text);
        }
    }

    /// Returns whether the values are identifiers that only look like numbers, such as `007`.
    pub(super) fn is_code(&self) -> bool {
        self.has_code || (self.has_bare_exponent && !self.has_float) || self.addresses == self.values
    }

    /// Returns a value that is out of range for nanosecond timestamps, if the column also needs nanosecond precision.
    pub(super) fn unreachable_time(&self) -> Option<&Example> {
        (self.has_nanoseconds && self.beyond_nanoseconds.0.is_some()).then_some(&self.beyond_nanoseconds)
    }

    /// Returns the column's inferred type for a decimal mark and a date order, given as indexes into `MARKS` and `ORDERS`.
    pub(super) fn data_type(&self, mark: usize, order: usize) -> DataType {
        let unit = if self.has_nanoseconds { TimeUnit::Nanosecond } else { TimeUnit::Microsecond };
        if self.values == 0 || self.is_code() || self.zeros[mark].twin.0.is_some() || self.unreachable_time().is_some() {
            DataType::Utf8
        } else if self.booleans == self.values {
            DataType::Boolean
        } else if self.numbers.fits(mark) {
            self.ranges[mark].data_type()
        } else if self.dates.fits(order) && !self.has_time {
            DataType::Date32
        } else if self.dates.fits(order) && (self.offsets == 0 || self.offsets == self.values) {
            DataType::Timestamp(unit, (self.offsets > 0).then(|| "UTC".into()))
        } else {
            DataType::Utf8
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_a_known_form_are_counted_as_parsing_would_count_them() {
        let texts = |row: u32| {
            let day = format!("20{:02}-02-{:02}", row % 100, row % 30 + 1);
            [row.to_string(), format!("{row}.{:03}", row % 1000), format!("x{row}"), format!("{day}T01:02:03Z"), day]
        };
        let mut counted = Evidence::default();
        let mut parsed = Evidence::default();
        for text in (0..2000).flat_map(texts) {
            counted.observe(1, &text, None);
            parsed.parse(1, &text, None);
        }
        assert_eq!(counted.counts(), parsed.counts());
        assert!((10..MAX_FORMS).contains(&counted.forms.len()), "{}", counted.forms.len());
    }
}
