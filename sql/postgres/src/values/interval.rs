//! Parses intervals, and formats them in each supported `IntervalStyle`.

use std::io::Write as _;

use arrow::datatypes::IntervalMonthDayNano;
use flightcache_datafusion::calendar::scale_interval;

use super::calendar::{parse_clock, write_time};
use super::{DAY_NS, SECOND_NS};

/// The value of the setting `IntervalStyle`, which decides how intervals are written as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IntervalStyle {
    /// `PostgreSQL`'s default style, such as `1 year 2 mons 3 days 04:05:06`.
    #[default]
    Postgres,
    /// An ISO 8601 duration, such as `P1Y2M3DT4H5M6S`.
    Iso8601,
}

impl IntervalStyle {
    pub(crate) const ISO_8601: &str = "iso_8601";

    /// Returns the style for a value of the setting.
    pub fn of_setting(value: &str) -> Self {
        if value == Self::ISO_8601 { Self::Iso8601 } else { Self::Postgres }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    pub(crate) months: i64,
    pub(crate) days: i64,
    pub(crate) nanoseconds: i64,
}

impl Interval {
    pub(crate) fn to_arrow(self) -> Option<IntervalMonthDayNano> {
        Some(IntervalMonthDayNano::new(self.months.try_into().ok()?, self.days.try_into().ok()?, self.nanoseconds))
    }

    /// Appends the interval in `PostgreSQL`'s default style. A positive part after a negative part has an explicit plus, as in
    /// `-1 days +02:00:00`.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let start = out.len();
        let mut sign = "";
        for (count, unit) in [(self.months / 12, "year"), (self.months % 12, "mon"), (self.days, "day")] {
            if count != 0 {
                let _ = write!(out, "{}{count} {unit}{} ", if count > 0 { sign } else { "" }, if count == 1 { "" } else { "s" });
                sign = if count < 0 { "+" } else { "" };
            }
        }
        if self.nanoseconds == 0 && out.len() > start {
            out.pop();
            return;
        }
        out.extend_from_slice(if self.nanoseconds < 0 { "-" } else { sign }.as_bytes());
        write_time(out, self.nanoseconds.unsigned_abs());
    }

    /// Writes the ISO 8601 form. Each part has its own sign, as in `P-1DT2H`.
    pub(super) fn write_iso_8601(self, out: &mut Vec<u8>) {
        let write_parts = |parts: &[(i64, char)], out: &mut Vec<u8>| {
            for (count, unit) in parts.iter().filter(|(count, _)| *count != 0) {
                let _ = write!(out, "{count}{unit}");
            }
        };
        let minutes = self.nanoseconds / (60 * SECOND_NS);
        let seconds_ns = self.nanoseconds % (60 * SECOND_NS);
        let is_zero = self == Self::default();
        out.push(b'P');
        write_parts(&[(self.months / 12, 'Y'), (self.months % 12, 'M'), (self.days, 'D')], out);
        out.extend((self.nanoseconds != 0 || is_zero).then_some(b'T'));
        write_parts(&[(minutes / 60, 'H'), (minutes % 60, 'M')], out);
        if seconds_ns != 0 || is_zero {
            // The quotient has at most 11 digits, so a double prints it exactly.
            let _ = write!(out, "{}S", seconds_ns as f64 / SECOND_NS as f64);
        }
    }

    /// Parses an interval such as `1 year 2 mons -3 days 04:05:06`, `@ 1.5 hours ago`, `90s`, `1-2`, `3 04:05:06` or
    /// `P1Y2M3DT4H`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        if let Some(period) = text.strip_prefix('p') {
            let (date, time) = period.split_once('t').unwrap_or((period, ""));
            return Self::parse(&format!("{} {time}", date.replace('m', "mon"))).filter(|_| !period.starts_with('p'));
        }
        let before_ago = text.strip_suffix("ago");
        let mut rest = before_ago.unwrap_or(&text).trim_start_matches('@').trim();
        let mut sum = (!rest.is_empty()).then(Self::default)?;
        while !rest.is_empty() {
            let is_negative = rest.starts_with('-');
            rest = rest.strip_prefix(['+', '-']).unwrap_or(rest).trim_start();
            let is_of_number = |at: usize, c: char| matches!(c, '0'..='9' | '.' | ':') || (c == '-' && at > 0);
            let (number, after) = rest.split_at(rest.char_indices().take_while(|(at, c)| is_of_number(*at, *c)).count());
            let after = after.trim_start();
            let (unit, after) = after.split_at(after.bytes().take_while(u8::is_ascii_lowercase).count());
            rest = after.trim_start_matches([' ', ',']);
            let part = match (unit, number.split_once('-')) {
                ("", Some((years, months))) => Self::of(years, "year")?.plus(Self::of(months, "month")?, false)?,
                ("", None) if number.contains(':') => Self { nanoseconds: parse_clock(number)?, ..Self::default() },
                ("", None) => Self::of(number, if rest.is_empty() { "second" } else { "day" })?,
                _ => Self::of(number, unit)?,
            };
            sum = sum.plus(part, is_negative != before_ago.is_some())?;
        }
        Some(sum)
    }

    fn of(number: &str, unit: &str) -> Option<Self> {
        let number: f64 = number.parse().ok()?;
        let years = |count: f64| Some(Self { months: (number * count * 12.0).round_ties_even() as i64, ..Self::default() });
        let (months, days, nanoseconds) = match unit.strip_suffix('s').filter(|one| one.len() > 1).unwrap_or(unit) {
            "millennium" | "millennia" => return years(1_000.0),
            "century" | "centurie" => return years(100.0),
            "decade" => return years(10.0),
            "year" | "yr" | "y" => return years(1.0),
            "month" | "mon" => (1, 0, 0),
            "week" | "w" => (0, 7, 0),
            "day" | "d" => (0, 1, 0),
            "hour" | "hr" | "h" => (0, 0, DAY_NS / 24),
            "minute" | "min" | "m" => (0, 0, 60 * SECOND_NS),
            "second" | "sec" | "s" => (0, 0, SECOND_NS),
            "millisecond" | "msec" | "ms" => (0, 0, 1_000_000),
            "microsecond" | "usec" | "us" => (0, 0, 1_000),
            _ => return None,
        };
        let scaled = scale_interval([months, days, nanoseconds], number, 1.0).ok()?;
        Some(Self { months: scaled.months.into(), days: scaled.days.into(), nanoseconds: scaled.nanoseconds })
    }

    fn plus(self, other: Self, is_subtracted: bool) -> Option<Self> {
        let add = if is_subtracted { i64::checked_sub } else { i64::checked_add };
        Some(Self {
            months: add(self.months, other.months)?,
            days: add(self.days, other.days)?,
            nanoseconds: add(self.nanoseconds, other.nanoseconds)?,
        })
    }
}
