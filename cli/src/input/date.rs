//! Parses dates with an optional time, such as `2026-12-31`, `2026/12/31`, `31.12.2026`, `31/12/2026`, `12/31/2026 9:30` and
//! `2026-12-31T09:30:00.5+01:00`.

use std::fmt;

use chrono::{FixedOffset, NaiveDate, NaiveTime, Timelike as _};
use clap::ValueEnum;

use flightcache_text::number::{after_digits, is_digits};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum DateOrder {
    /// The day comes first.
    Dmy,
    /// The month comes first.
    Mdy,
    /// The month comes first, as inferred from the data. Dates with dots, such as 31.12.2026, still begin with the day.
    #[value(skip)]
    InferredMdy,
}

/// A parsed date, with an optional time and UTC offset. `Display` formats it as ISO 8601.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    pub(super) date: NaiveDate,
    pub(super) time: Option<NaiveTime>,
    pub(super) offset: Option<FixedOffset>,
    /// The separator between the day and the month, or `None` if the year comes first.
    pub(super) separator: Option<char>,
}

impl Moment {
    /// Parses a date with the day first and with the month first, or twice in `order` if that is given.
    pub(super) fn parse_both(text: &str, order: Option<DateOrder>) -> [Option<Self>; 2] {
        let first = Self::parse(text, order.unwrap_or(DateOrder::Dmy));
        let is_settled = order.is_some() || first.is_some_and(|moment| moment.separator.is_none());
        [first, if is_settled { first } else { Self::parse(text, DateOrder::InferredMdy) }]
    }

    /// Parses a date with an optional time. The year must have four digits. If it comes last, `order` gives the order of day and
    /// month.
    pub(super) fn parse(text: &str, order: DateOrder) -> Option<Self> {
        let (first, rest) = after_digits(text);
        let separator = rest.chars().next().filter(|c| matches!(c, '-' | '/' | '.'))?;
        let (second, rest) = after_digits(&rest[1..]);
        let (third, rest) = after_digits(rest.strip_prefix(|next| next == separator)?);
        let rest = if rest.is_empty() { None } else { Some(rest.strip_prefix([' ', 'T'])?) };
        let [year, month, day] = match (first.len(), third.len(), order) {
            (4, ..) if separator != '.' => [first, second, third],
            (_, 4, DateOrder::InferredMdy) if separator == '.' => [third, second, first],
            (_, 4, DateOrder::Dmy) => [third, second, first],
            (_, 4, _) => [third, first, second],
            _ => return None,
        };
        let date = NaiveDate::from_ymd_opt(digits(year, 4)? as i32, digits(month, 2)?, digits(day, 2)?)?;
        let separator = (first.len() != 4).then_some(separator);
        let Some(rest) = rest else { return Some(Self { date, time: None, offset: None, separator }) };
        let (time, zone) = rest.split_at(rest.find(['+', '-', 'Z', 'U']).unwrap_or(rest.len()));
        let offset = match (zone, zone.len()) {
            ("", _) => None,
            ("Z" | "UTC", _) => FixedOffset::east_opt(0),
            (_, 3) => Some(format!("{zone}:00").parse().ok()?),
            (_, 5) => Some(zone.parse().ok()?),
            (_, 6) if zone.as_bytes()[3] == b':' => Some(zone.parse().ok()?),
            _ => return None,
        };
        Some(Self { date, time: Some(time_of_day(time.trim_end())?), offset, separator })
    }

    /// Returns whether the time fits a 64-bit nanosecond timestamp, which spans the years 1677 to 2262.
    pub(super) fn fits_nanoseconds(&self) -> bool {
        let local = self.date.and_time(self.time.unwrap_or_default());
        let utc = self.offset.map_or(Some(local), |offset| local.checked_sub_offset(offset));
        utc.and_then(|utc| utc.and_utc().timestamp_nanos_opt()).is_some()
    }

    /// Returns the fraction of the second, in nanoseconds.
    pub(super) fn nanoseconds(&self) -> u32 {
        self.time.map_or(0, |time| time.nanosecond())
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}T{}", self.date, self.time.unwrap_or_default())?;
        self.offset.map_or(Ok(()), |offset| write!(f, "{offset}"))
    }
}

/// Parses a time of day such as `9:30`, `09:30:15.25` or `9:30 PM`.
pub(super) fn time_of_day(text: &str) -> Option<NaiveTime> {
    let (text, half) = text.split_once(' ').unwrap_or((text, ""));
    let (hour, rest) = text.split_once(':')?;
    let (minute, rest) = rest.split_once(':').unwrap_or((rest, "0"));
    let (second, fraction) = rest.split_once('.').unwrap_or((rest, "0"));
    let hour = match (digits(hour, 2)?, half) {
        (hour, "") => hour,
        (hour @ 1..=12, "AM" | "am") => hour % 12,
        (hour @ 1..=12, "PM" | "pm") => hour % 12 + 12,
        _ => return None,
    };
    let nanoseconds = digits(fraction, 9)? * 10_u32.pow(9 - fraction.len() as u32);
    NaiveTime::from_hms_nano_opt(hour, digits(minute, 2)?, digits(second, 2)?, nanoseconds)
}

fn digits(text: &str, most: usize) -> Option<u32> {
    text.parse().ok().filter(|_| text.len() <= most && is_digits(text))
}
