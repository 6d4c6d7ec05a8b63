//! A column's type, from all of its values.
//!
//! `1,024` is 1024 or 1.024, and `01/02/2026` is in February or January. So numbers and dates are read both ways:
//!
//! 1. A way is out once a value of the column does not fit it, as `0,5` does not fit a decimal point.
//! 2. If both remain and give different values, the way that the file's other columns show counts.
//! 3. Otherwise the column is ambiguous.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, TimeUnit};

use super::convert::{is_null_word, null_word};
use super::date::{DateOrder, Moment};
use super::number::{DecimalMark, Number, is_digits, is_non_finite};
use super::quoted;

pub(super) const MARKS: [DecimalMark; 2] = [DecimalMark::Point, DecimalMark::Comma];
pub(super) const ORDERS: [DateOrder; 2] = [DateOrder::Dmy, DateOrder::InferredMdy];
/// A column of more distinct fractions is not searched for two spellings of one number.
const MAX_VERSIONS: usize = 256;

/// The first value of some kind: its line, and its text for a message.
#[derive(Default)]
pub(super) struct Example(pub(super) Option<(u64, String)>);

impl Example {
    pub(super) fn note(&mut self, is_one: bool, line: u64, text: &str) {
        if is_one && self.0.is_none() {
            self.0 = Some((line, quoted(text)));
        }
    }
}

/// How a column's values fit two ways to read them.
#[derive(Default)]
pub(super) struct Ways {
    pub(super) fitting: [u64; 2],
    pub(super) misfit: [Example; 2],
    /// A value that fits both, with different results.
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

    /// The way that fits, if the other does not.
    pub(super) fn only(&self) -> Option<usize> {
        (0..2).find(|&way| self.fits(way) && !self.fits(1 - way))
    }

    /// The way that most values fit. `None` if the column is ambiguous.
    pub(super) fn best(&self) -> Option<usize> {
        let is_ambiguous = self.fits(0) && self.fits(1) && self.ambiguous.0.is_some();
        (!is_ambiguous).then_some(usize::from(self.fitting[1] > self.fitting[0]))
    }
}

/// What a type has to hold of some numbers.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct NumberRange {
    whole_digits: usize,
    scale: usize,
    exceeds_i64: bool,
    exceeds_f64: bool,
    is_real: bool,
    /// NaN or an infinity.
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

    /// The first of `Int64`, `Float64`, a decimal and text that keeps every digit. Integers alone never become floats.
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

/// Whether zeros at the end of fractions mean something, as in the versions 1.1 and 1.10.
#[derive(Default)]
pub(super) struct TrailingZeros {
    /// The digits of each short fraction, by its value.
    lengths: HashMap<(u16, u16), usize>,
    /// A second spelling of a number.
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

    /// A value whose last zero is no padding to a fixed width, as another one is shorter.
    pub(super) fn doubtful(&self) -> Option<&Example> {
        (self.shortest? < self.longest_padded).then_some(&self.padded)
    }
}

/// `xxx-xxx` for an identifier such as `SKU-001`. `None` for a text without digits.
pub(super) fn shape(text: &str) -> Option<String> {
    text.contains(|c: char| c.is_ascii_digit()).then(|| text.replace(char::is_alphanumeric, "x"))
}

/// What the cells of one column of CSV have shown.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Evidence {
    /// Cells that are neither empty nor a word for NULL.
    pub(super) values: u64,
    pub(super) null_word: Example,
    /// Every word for NULL that a cell has.
    pub(super) null_words: BTreeSet<&'static str>,
    /// A cell that equals the first one of its column.
    pub(super) repeated_name: Example,
    /// The [`shape`] of the first value.
    pub(super) shape: Option<String>,
    booleans: u64,
    /// By [`MARKS`].
    pub(super) numbers: Ways,
    ranges: [NumberRange; 2],
    /// A number with marks between its thousands.
    pub(super) grouped: [Example; 2],
    pub(super) zeros: [TrailingZeros; 2],
    has_code: bool,
    /// Such as `1E5`. That is a code, unless another value is a float beyond doubt.
    has_bare_exponent: bool,
    has_float: bool,
    /// Such as 192.168.100.200, which could have points between its thousands, and the dialling code +41.
    addresses: u64,
    /// By [`ORDERS`].
    pub(super) dates: Ways,
    /// That of the first date whose order matters.
    pub(super) separator: Option<char>,
    has_time: bool,
    has_nanoseconds: bool,
    beyond_nanoseconds: Example,
    offsets: u64,
    /// A time with an offset after one without, or the reverse.
    pub(super) mixed_offset: Example,
}

impl Evidence {
    /// `text` is trimmed. A stated `order` is the only way to read dates.
    pub(super) fn observe(&mut self, line: u64, text: &str, order: Option<DateOrder>) {
        if is_null_word(text) {
            self.null_words.extend(null_word(text));
            return self.null_word.note(!text.is_empty(), line, text);
        }
        if self.values == 0 {
            self.shape = shape(text);
        }
        self.values += 1;
        self.booleans += u64::from(text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false"));
        let is_word = text.starts_with(char::is_alphabetic);
        let numbers = MARKS.map(|mark| if is_word { None } else { Number::parse(text, mark) });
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
        let dates = ORDERS.map(|way| if is_word || is_number { None } else { Moment::parse(text, order.unwrap_or(way)) });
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

    /// Whether the values are identifiers that only look like numbers.
    pub(super) fn is_code(&self) -> bool {
        self.has_code || (self.has_bare_exponent && !self.has_float) || self.addresses == self.values
    }

    /// A time that only microseconds reach, in a column that needs nanoseconds.
    pub(super) fn unreachable_time(&self) -> Option<&Example> {
        (self.has_nanoseconds && self.beyond_nanoseconds.0.is_some()).then_some(&self.beyond_nanoseconds)
    }

    /// The type for one way to read numbers and one to read dates.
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
