//! Parses a timestamp from text according to a format pattern.

use arrow::array::timezone::Tz;
use chrono::{NaiveDate, NaiveDateTime, TimeDelta, TimeZone as _, Weekday};
use datafusion::common::{Result, not_impl_err};

use super::{Item, Length, Name, Number, Pattern, Style};

/// The fields that a numeric pattern may have. It must have the first three.
const PLAIN_NUMBERS: [Number; 6] = [Number::Year, Number::Month, Number::Day, Number::Hour, Number::Minute, Number::Second];

/// The date and time fields that have been parsed so far.
#[derive(Default)]
struct Fields {
    year: Option<u32>,
    month: Option<u32>,
    day: Option<u32>,
    day_of_year: Option<u32>,
    iso_year: Option<u32>,
    iso_week: Option<u32>,
    iso_weekday: Option<u32>,
    hour: u32,
    is_of_12_hours: bool,
    is_afternoon: Option<bool>,
    minute: u32,
    second: u32,
    nanosecond: u32,
    is_west: bool,
    offset_minutes: u32,
    zone: Option<Tz>,
}

impl Pattern {
    /// Checks that the pattern can be used for parsing. Some fields, such as the quarter, can only be formatted.
    pub(super) fn for_reading(self) -> Result<Self> {
        let is_unknown = |number: &Number| Fields::default().set(*number, 1, self.style).is_none();
        match self.items.iter().find(|item| matches!(item, Item::Number(number, _) if is_unknown(number))) {
            Some(_) => {
                not_impl_err!("reading centuries, quarters, Julian days, short ISO years, or weeks other than ISO's from text")
            }
            None => Ok(Self { is_numeric: is_numeric(&self.items), ..self }),
        }
    }

    /// Parses a text in which each number of a numeric pattern has its full width. Returns `None` for any other text.
    fn read_full_numbers(&self, mut text: &[u8]) -> Option<NaiveDateTime> {
        let pair = |tens: u8, ones: u8| {
            (tens.is_ascii_digit() && ones.is_ascii_digit()).then(|| u32::from((tens - b'0') * 10 + (ones - b'0')))
        };
        let mut values = [0; PLAIN_NUMBERS.len()];
        for item in &self.items {
            text = match (item, text) {
                (Item::Literal(letter), [found, rest @ ..]) if char::from(*found) == *letter => rest,
                (Item::Number(Number::Year, _), [thousands, hundreds, tens, ones, rest @ ..]) => {
                    values[0] = pair(*thousands, *hundreds)? * 100 + pair(*tens, *ones)?;
                    rest
                }
                (Item::Number(number, _), [tens, ones, rest @ ..]) if *number != Number::Year => {
                    values[PLAIN_NUMBERS.iter().position(|plain| plain == number)?] = pair(*tens, *ones)?;
                    rest
                }
                _ => return None,
            };
        }
        let [year, month, day, hour, minute, second] = values;
        NaiveDate::from_ymd_opt(year as i32, month, day).filter(|_| text.is_empty())?.and_hms_opt(hour, minute, second)
    }

    /// Parses `text`, and converts the time to UTC if the text has a zone or an offset. Returns `None` if the text does not match
    /// the pattern, or is not a valid date and time.
    pub(super) fn read(&self, text: &str) -> Option<NaiveDateTime> {
        if self.is_numeric
            && let Some(time) = self.read_full_numbers(text.as_bytes())
        {
            return Some(time);
        }
        let is_lenient = self.style == Style::PostgreSql;
        let mut fields = Fields::default();
        let mut rest = text.trim();
        for (at, item) in self.items.iter().enumerate() {
            // If the text ends early, PostgreSQL leaves the remaining fields at their defaults.
            if is_lenient && rest.is_empty() {
                break;
            }
            if is_lenient && !matches!(item, Item::Literal(_)) {
                rest = rest.trim_start();
            }
            rest = match *item {
                Item::Literal(letter) if is_lenient && !letter.is_alphanumeric() => {
                    let is_before_sign = matches!(self.items.get(at + 1), Some(Item::Offset | Item::OffsetHours));
                    let is_separator = |found: char| !(found.is_alphanumeric() || is_before_sign && matches!(found, '+' | '-'));
                    rest.trim_start().strip_prefix(is_separator).unwrap_or(rest)
                }
                Item::Literal(letter) if letter.is_whitespace() => rest.strip_prefix(char::is_whitespace)?.trim_start(),
                Item::Literal(letter) => rest.strip_prefix(letter)?,
                Item::Number(number, _) => {
                    let (digits, rest) = digits(rest, most_digits(number))?;
                    fields.set(number, digits.parse().ok()?, self.style)?;
                    rest
                }
                Item::Fraction(most) => {
                    let (digits, rest) = digits(rest, most as usize)?;
                    fields.nanosecond = digits.parse::<u32>().ok()? * 10_u32.pow(9 - digits.len() as u32);
                    rest
                }
                Item::Ordinal(_) => rest.get(2..)?,
                Item::Name { of, length, .. } => fields.read_name(of, length, rest)?,
                Item::Offset | Item::OffsetHours => fields.read_offset(rest, *item == Item::Offset)?,
                Item::Zone(_) => {
                    let (zone, rest) = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
                    fields.zone = Some(zone.parse().ok()?);
                    rest
                }
            };
        }
        rest.is_empty().then(|| fields.time(self.style))?
    }
}

/// Returns whether a pattern has a whole date, and consists of `PLAIN_NUMBERS` with at most one ASCII character between any two.
fn is_numeric(items: &[Item]) -> bool {
    let has = |wanted: &Number| items.iter().any(|item| matches!(item, Item::Number(number, _) if number == wanted));
    let is_plain = |item: &Item| matches!(item, Item::Number(number, _) if PLAIN_NUMBERS.contains(number));
    let mut runs = items.split(|item| matches!(item, Item::Literal(letter) if letter.is_ascii()));
    PLAIN_NUMBERS[..3].iter().all(has) && runs.all(|run| !run.is_empty() && run.iter().all(is_plain))
}

fn most_digits(number: Number) -> usize {
    match number {
        Number::Year | Number::IsoYear => 4,
        Number::DayOfYear => 3,
        Number::Weekday(_) | Number::IsoWeekday => 1,
        _ => 2,
    }
}

/// Splits `text` into its leading digits, up to `most` of them, and the remainder. Returns `None` if there is no leading digit.
fn digits(text: &str, most: usize) -> Option<(&str, &str)> {
    let count = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    (count > 0).then(|| text.split_at(count))
}

impl Fields {
    /// Stores the parsed value of a numeric field. Returns `None` if parsing that field is not supported.
    fn set(&mut self, number: Number, value: u32, style: Style) -> Option<()> {
        match number {
            Number::Year => self.year = Some(value),
            Number::YearEnd(2) => {
                let first_of_1900s = if style == Style::DuckDb { 69 } else { 70 };
                self.year = Some(value + if value < first_of_1900s { 2_000 } else { 1_900 });
            }
            Number::Month => self.month = Some(value),
            Number::Day => self.day = Some(value),
            Number::DayOfYear => self.day_of_year = Some(value),
            Number::IsoYear => self.iso_year = Some(value),
            Number::IsoWeek => self.iso_week = Some(value),
            Number::IsoWeekday => self.iso_weekday = Some(value),
            Number::Weekday(sunday) => self.iso_weekday = Some((value + 13 - sunday) % 7 + 1),
            Number::Hour | Number::Hour12 => {
                self.hour = value;
                self.is_of_12_hours = number == Number::Hour12;
            }
            Number::Minute => self.minute = value,
            Number::Second => self.second = value,
            Number::OffsetMinutes => self.offset_minutes += value,
            _ => return None,
        }
        Some(())
    }

    fn read_name<'a>(&mut self, of: Name, length: Length, text: &'a str) -> Option<&'a str> {
        let (index, rest) = (0_u32..).zip(of.all()).find_map(|(index, name)| {
            let name = if length == Length::Short { &name[..3] } else { name };
            let (start, rest) = text.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name).then_some((index, rest))
        })?;
        match of {
            Name::Month => self.month = Some(index + 1),
            Name::Day => self.iso_weekday = Some((index + 6) % 7 + 1),
            Name::Meridiem | Name::DottedMeridiem => self.is_afternoon = Some(index == 1),
        }
        Some(rest)
    }

    fn read_offset<'a>(&mut self, text: &'a str, may_have_minutes: bool) -> Option<&'a str> {
        if let Some(rest) = text.strip_prefix('Z') {
            return Some(rest);
        }
        self.is_west = text.starts_with('-');
        let (hours, mut rest) = digits(text.strip_prefix(['+', '-'])?, 2)?;
        self.offset_minutes = hours.parse::<u32>().ok()? * 60;
        if let Some((minutes, after)) = digits(rest.strip_prefix(':').unwrap_or(rest), 2).filter(|_| may_have_minutes) {
            self.offset_minutes += minutes.parse::<u32>().ok()?;
            rest = after;
        }
        Some(rest)
    }

    fn date(&self, style: Style) -> Option<NaiveDate> {
        let default_year = match style {
            Style::DuckDb => 1_900,
            Style::Athena => 1_970,
            Style::PostgreSql => 0,
        };
        let year = self.year.or(self.iso_year).unwrap_or(default_year) as i32;
        if self.day.is_none() && (self.iso_year.is_some() || self.iso_week.is_some()) {
            let weekday = Weekday::try_from(self.iso_weekday.unwrap_or(1).checked_sub(1)? as u8).ok()?;
            return NaiveDate::from_isoywd_opt(year, self.iso_week.unwrap_or(1), weekday);
        }
        match self.day_of_year.filter(|_| self.day.is_none()) {
            Some(day) => NaiveDate::from_yo_opt(year, day),
            None => NaiveDate::from_ymd_opt(year, self.month.unwrap_or(1), self.day.unwrap_or(1)),
        }
    }

    fn time(&self, style: Style) -> Option<NaiveDateTime> {
        if (self.is_of_12_hours || self.is_afternoon.is_some()) && !(1..=12).contains(&self.hour) {
            return None;
        }
        // On a 12-hour clock without AM or PM, the hour 12 is noon in DuckDB, and midnight in the other dialects.
        let is_afternoon = self.is_afternoon.or((self.is_of_12_hours && style != Style::DuckDb).then_some(false));
        let hour = is_afternoon.map_or(self.hour, |is_afternoon| self.hour % 12 + 12 * u32::from(is_afternoon));
        let local = self.date(style)?.and_hms_nano_opt(hour, self.minute, self.second, self.nanosecond)?;
        if let Some(zone) = self.zone {
            return zone.from_local_datetime(&local).latest().map(|time| time.naive_utc());
        }
        let offset = TimeDelta::minutes(self.offset_minutes.into());
        local.checked_add_signed(if self.is_west { offset } else { -offset })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_patterns_read_damaged_texts_as_other_patterns_do() {
        for (style, source, valid) in [
            (Style::DuckDb, "%Y-%m-%d %H:%M:%S", "2024-02-29 23:59:50"),
            (Style::DuckDb, "%d%m%YT%H", "29022024T23"),
            (Style::Athena, "%e.%c.%Y %k:%i", "29.02.2024 23:00"),
            (Style::PostgreSql, "YYYY-MM-DD HH24", "2024-02-29 23"),
        ] {
            let general = Pattern::new(style, source).unwrap();
            let numeric = Pattern::new(style, source).unwrap().for_reading().unwrap();
            assert!(numeric.is_numeric, "{source}");
            let day = numeric.read_full_numbers(valid.as_bytes()).unwrap().date();
            assert_eq!(Some(day), NaiveDate::from_ymd_opt(2_024, 2, 29));
            for at in 0..=valid.len() {
                for other in ["", " ", "0", "3", "6", "-", "x", "é"] {
                    for end in [at, valid.len().min(at + 1), valid.len()] {
                        let text = [&valid[..at], other, &valid[end..]].concat();
                        assert_eq!(numeric.read(&text), general.read(&text), "{text}");
                    }
                }
            }
        }
        for source in ["%Y-%m", "%Y-%m-%d ", "%Y-%m  %d", "%Y-%m-%d %I", "%Y年%m月%d"] {
            assert!(!Pattern::new(Style::DuckDb, source).unwrap().for_reading().unwrap().is_numeric, "{source}");
        }
    }
}
