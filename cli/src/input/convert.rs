//! Converts text values to an Arrow array of a given type. Arrow's casts silently round, truncate and overflow, so each value is
//! validated and normalised first.

use std::borrow::Cow;
use std::net::Ipv4Addr;

use arrow::array::timezone::Tz;
use arrow::array::{Array as _, ArrayRef, StringArray, StringBuilder, new_null_array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, TimeUnit};
use chrono::{NaiveTime, Offset as _, TimeZone as _, Timelike as _};
use flightcache::{Error, Result};

use super::date::{DateOrder, Moment, time_of_day};
use super::form::Form;
use super::{Place, at_line, quoted};
use flightcache_text::number::{DecimalMark, Number, is_non_finite};

/// The options for parsing the numbers and dates of one column.
#[derive(Clone, Copy)]
pub(super) struct Spelling {
    pub(super) mark: DecimalMark,
    /// The order of day and month in dates. If it is `None`, only unambiguous dates are accepted.
    pub(super) order: Option<DateOrder>,
    /// The time zone to assume for timestamps that have no offset.
    pub(super) zone: Option<Tz>,
    /// Whether to reject values that would lose a digit, or would need a guessed time zone. This is set if the column's type
    /// comes from the target table rather than from a flag.
    pub(super) is_strict: bool,
}

/// Returns whether `text` is a common spelling of NULL. These do not apply in text columns, where `NA` may be the country code of
/// Namibia.
pub(super) fn is_null_word(text: &str) -> bool {
    matches!(text.as_bytes(), b"" | b"NA" | b"N/A" | b"n/a" | b"#N/A" | b"NULL" | b"null" | b"None" | b"\\N")
}

pub(super) fn is_text(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View)
}

/// Parses `texts` into an array of `field`'s type. `lines` holds the input position of each value, for error messages.
pub(super) fn convert(texts: &StringArray, lines: &[Place], field: &Field, spelling: Spelling) -> Result<ArrayRef> {
    let data_type = field.data_type();
    let failed = |e| Error::invalid(format!("column {:?}: {e}", field.name()));
    if is_text(data_type) {
        return cast(texts, data_type).map_err(failed);
    }
    let is_plain = !spelling.is_strict && texts.iter().flatten().all(|text| spelling.is_plain(text, data_type));
    let respelled = if is_plain { texts.clone() } else { spelling.respell_all(texts, lines, field)? };
    if respelled.null_count() == texts.len() {
        return Ok(new_null_array(data_type, texts.len()));
    }
    // The cast turns an out-of-range value into NULL, which is reported as an error below.
    let array = cast(&respelled, data_type).map_err(failed)?;
    let searched_rows = if array.null_count() > respelled.null_count() { texts.len() } else { 0 };
    match (0..searched_rows).find(|&row| array.is_null(row) && respelled.is_valid(row)) {
        Some(row) => Err(misfit(lines[row], &quoted(texts.value(row)), field)),
        None => Ok(array),
    }
}

pub(super) fn misfit(line: Place, value: &str, field: &Field) -> Error {
    at_line(line, format!("{value} does not fit the column {:?} of type {}", field.name(), field.data_type()))
}

/// Returns an error with the input line if `array` contains a NULL but `field` is not nullable.
pub(super) fn check_nulls(array: ArrayRef, lines: &[Place], field: &Field) -> Result<ArrayRef> {
    match array.nulls().filter(|_| !field.is_nullable()).and_then(|nulls| nulls.iter().position(|is_valid| !is_valid)) {
        Some(row) => Err(at_line(lines[row], format!("the column {:?} needs a value", field.name()))),
        None => Ok(array),
    }
}

impl Spelling {
    /// Returns whether Arrow's cast reads `text` exactly as it is written.
    fn is_plain(self, text: &str, data_type: &DataType) -> bool {
        match (Form::of(text), data_type) {
            (Some(Form::Number { scale: 1.., .. }), _) if self.mark != DecimalMark::Point => false,
            (Some(Form::Number { .. }), DataType::Float32 | DataType::Float64) => true,
            (Some(Form::Number { scale, .. }), DataType::Decimal128(_, most)) => i16::from(scale) <= i16::from(*most),
            (Some(Form::Number { scale, .. }), _) => scale == 0 && data_type.is_integer(),
            (Some(Form::Moment { has_time, .. }), DataType::Date32) => !has_time,
            (Some(Form::Moment { has_offset, .. }), DataType::Timestamp(TimeUnit::Microsecond | TimeUnit::Nanosecond, zone)) => {
                has_offset == zone.is_some()
            }
            _ => false,
        }
    }

    fn respell_all(self, texts: &StringArray, lines: &[Place], field: &Field) -> Result<StringArray> {
        let mut respelled = StringBuilder::with_capacity(texts.len(), texts.value_data().len());
        for (written, line) in texts.iter().zip(lines) {
            let Some(text) = written.map(str::trim).filter(|text| !is_null_word(text)) else {
                respelled.append_null();
                continue;
            };
            if let Some(loss) = self.loss(text, field) {
                return Err(at_line(*line, format!("{} in the column {:?} {loss}", quoted(text), field.name())));
            }
            let refuse = || misfit(*line, &quoted(written.unwrap_or(text)), field);
            respelled.append_value(self.respell(text, field.data_type()).ok_or_else(refuse)?);
        }
        Ok(respelled.finish())
    }

    /// Returns an error message if storing `text` in the column would lose information or need a guess. The message says how to
    /// proceed.
    fn loss(self, text: &str, field: &Field) -> Option<String> {
        let data_type = field.data_type();
        if matches!(data_type, DataType::Timestamp(_, Some(_))) {
            let moment = self.moment(text).filter(|moment| moment.offset.is_none())?;
            let Some(zone) = self.zone else {
                return self
                    .is_strict
                    .then(|| "has no offset, and the table has instants: add --time-zone, such as UTC".to_owned());
            };
            let is_unique =
                zone.offset_from_local_datetime(&moment.date.and_time(moment.time.unwrap_or_default())).single().is_some();
            return (!is_unique).then(|| "is skipped or repeated when the clocks change: write it with its offset".to_owned());
        }
        let number = (self.is_strict && data_type.is_numeric()).then(|| Number::parse(text, self.mark))??;
        let is_rounded = match data_type {
            DataType::Float32 => !number.fits::<f32>(),
            DataType::Float64 => !number.fits_f64(),
            _ => false,
        };
        // No flag helps a number that is out of range.
        let is_rounded = is_rounded && self.respell(text, data_type).is_some();
        let is_code =
            number.is_code() || text.parse::<Ipv4Addr>().is_ok() || (number.has_bare_exponent && !data_type.is_floating());
        let loss =
            if is_code { "looks like a code, and would lose its spelling" } else { is_rounded.then_some("would be rounded")? };
        Some(format!("{loss} as the table's {data_type}. --type \"{}={data_type}\" allows that", field.name()))
    }

    /// Rewrites `text` in the form that Arrow's cast parses. Returns `None` if `text` is no value of that kind, or has a
    /// part that `data_type` would lose, such as a fraction or an offset. Booleans, and the ranges of integers, decimals and
    /// timestamps, are left for the cast to check.
    fn respell<'a>(self, text: &'a str, data_type: &DataType) -> Option<Cow<'a, str>> {
        use DataType::{Boolean, Date32, Date64, Decimal32, Decimal64, Decimal128, Decimal256, Float32, Float64, Time32, Time64};

        let number = || Number::parse(text, self.mark);
        let respelled = match data_type {
            _ if self.is_plain(text, data_type) => return Some(text.into()),
            Boolean => return Some(text.into()),
            Float32 | Float64 if is_non_finite(text) => return Some(text.into()),
            _ if data_type.is_integer() => number()?.fixed(0)?,
            Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => {
                number()?.fixed(usize::try_from(*scale).ok()?)?
            }
            Float32 => Some(number()?.to_string()).filter(|text| text.parse().is_ok_and(f32::is_finite))?,
            Float64 => Some(number()?.to_string()).filter(|text| text.parse().is_ok_and(f64::is_finite))?,
            Date32 | Date64 => {
                let is_day = |moment: &Moment| moment.offset.is_none() && moment.time.is_none_or(|time| time == NaiveTime::MIN);
                self.moment(text).filter(is_day)?.date.to_string()
            }
            DataType::Timestamp(unit, zone) => {
                let fits = |moment: &Moment| holds(*unit, moment.nanoseconds()) && (zone.is_some() || moment.offset.is_none());
                let mut moment = self.moment(text).filter(fits)?;
                if let Some(stated) = self.zone.filter(|_| zone.is_some() && moment.offset.is_none()) {
                    let local = moment.date.and_time(moment.time.unwrap_or_default());
                    moment.offset = Some(stated.offset_from_local_datetime(&local).single()?.fix());
                }
                moment.to_string()
            }
            Time32(unit) | Time64(unit) => time_of_day(text).filter(|time| holds(*unit, time.nanosecond()))?.to_string(),
            _ => return None,
        };
        Some(respelled.into())
    }

    fn moment(self, text: &str) -> Option<Moment> {
        if let Some(order) = self.order {
            return Moment::parse(text, order);
        }
        match Moment::parse_both(text, None) {
            [Some(one), Some(other)] => (one == other).then_some(one),
            [one, other] => one.or(other),
        }
    }
}

fn holds(unit: TimeUnit, nanoseconds: u32) -> bool {
    nanoseconds.is_multiple_of(match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1000,
        TimeUnit::Nanosecond => 1,
    })
}
