//! Casts variant values to dates and times, and formats those as text. All arithmetic uses 128-bit nanoseconds, so no step
//! overflows.

use std::fmt::Write as _;

use arrow::array::timezone::Tz;
use arrow::datatypes::TimeUnit;
use chrono::{DateTime, Datelike as _, NaiveDate, NaiveDateTime, Offset as _, TimeZone as _};

use super::numbers::rescale;
use crate::read::Value;
use crate::text::put;

const SECOND: i128 = 1_000_000_000;
const DAY: i128 = 86_400 * SECOND;
/// The nanosecond count that represents an infinite date or timestamp. `DuckDB` stores `infinity` as the largest value of the
/// type.
const INFINITY: i128 = i128::MAX;
/// Number of days in 400 years, after which the Gregorian calendar repeats.
const CYCLE_DAYS: i128 = 146_097;

/// Converts a date or a timestamp to nanoseconds since 1970, and a time to nanoseconds since midnight.
pub(crate) fn nanos_of(value: &Value<'_>) -> Option<i128> {
    Some(match *value {
        Value::Date(days) if days.unsigned_abs() == i32::MAX as u32 => INFINITY * i128::from(days.signum()),
        Value::Timestamp { ticks, .. } if ticks.unsigned_abs() == i64::MAX as u64 => INFINITY * i128::from(ticks.signum()),
        Value::Date(days) => i128::from(days) * DAY,
        Value::Timestamp { ticks, is_nanos: true, .. } => ticks.into(),
        Value::Timestamp { ticks, .. } | Value::Time(ticks) => i128::from(ticks) * 1_000,
        _ => return None,
    })
}

fn places(unit: TimeUnit) -> i32 {
    match unit {
        TimeUnit::Second => 0,
        TimeUnit::Millisecond => 3,
        TimeUnit::Microsecond => 6,
        TimeUnit::Nanosecond => 9,
    }
}

fn naive(nanos: i128) -> Option<NaiveDateTime> {
    Some(DateTime::from_timestamp(nanos.div_euclid(SECOND).try_into().ok()?, 0)?.naive_utc())
}

/// Returns the UTC offset of `zone` at `instant`, in nanoseconds.
fn offset_at(instant: i128, zone: Option<Tz>) -> i128 {
    let offset = zone.zip(naive(instant)).map(|(zone, instant)| zone.offset_from_utc_datetime(&instant).fix());
    offset.map_or(0, |offset| i128::from(offset.local_minus_utc()) * SECOND)
}

/// Converts a local time in `zone` to UTC. An ambiguous local time resolves to the later instant. A time that a clock change
/// skips uses the offset from before the change.
fn to_instant(local: i128, zone: Option<Tz>) -> i128 {
    let offset = zone.zip(naive(local)).and_then(|(zone, local)| zone.offset_from_local_datetime(&local).latest());
    local - offset.map_or_else(|| offset_at(local - DAY, zone), |offset| i128::from(offset.fix().local_minus_utc()) * SECOND)
}

pub(super) fn to_date(value: &Value<'_>, zone: Option<Tz>) -> Option<i32> {
    let nanos = match *value {
        Value::Text(text) => {
            parse_timestamp(text, TimeUnit::Microsecond)?;
            parse_infinity(text).or_else(|| parse_date(&mut text.trim_ascii()))?
        }
        Value::Time(_) => return None,
        _ => nanos_of(value)?,
    };
    if nanos.abs() == INFINITY {
        return Some(i32::MAX * nanos.signum() as i32);
    }
    let is_instant = matches!(value, Value::Timestamp { is_instant: true, .. });
    (nanos + if is_instant { offset_at(nanos, zone) } else { 0 }).div_euclid(DAY).try_into().ok()
}

pub(super) fn to_time(value: &Value<'_>, unit: TimeUnit) -> Option<i64> {
    let clock_of = |nanos: i128| (nanos.abs() != INFINITY).then(|| nanos.rem_euclid(DAY));
    let nanos = match *value {
        Value::Text(text) => {
            let mut rest = text.trim_ascii();
            let clock = parse_clock(&mut rest, unit).filter(|_| rest.is_empty() || parse_zone(rest).is_some());
            clock.or_else(|| clock_of(parse_timestamp(text, unit)?.0))?
        }
        Value::Time(_) => nanos_of(value)?,
        Value::Timestamp { is_instant: false, .. } => clock_of(nanos_of(value)?)?,
        _ => return None,
    };
    rescale(nanos, places(unit) - 9)?.try_into().ok()
}

/// Casts a value to a timestamp in `unit`: a UTC instant if `wants_instant` is set, and otherwise a local time. `zone` converts
/// between the two. A cast of a string to a local time ignores the string's UTC offset.
pub(super) fn to_timestamp(value: &Value<'_>, unit: TimeUnit, wants_instant: bool, zone: Option<Tz>) -> Option<i64> {
    let (nanos, own_zone) = match *value {
        Value::Text(text) => parse_timestamp(text, unit)?,
        Value::Time(_) => return None,
        _ => (nanos_of(value)?, None),
    };
    let nanos = match (matches!(value, Value::Timestamp { is_instant: true, .. }), wants_instant) {
        _ if nanos.abs() == INFINITY => return Some(i64::MAX * nanos.signum() as i64),
        (true, false) => nanos + offset_at(nanos, zone),
        (false, true) => to_instant(nanos, own_zone.or(zone)),
        _ => nanos,
    };
    rescale(nanos, places(unit) - 9)?.try_into().ok()
}

fn parse_infinity(text: &str) -> Option<i128> {
    let known = [("infinity", INFINITY), ("-infinity", -INFINITY), ("epoch", 0)];
    known.into_iter().find(|(word, _)| text.trim_ascii().eq_ignore_ascii_case(word)).map(|(_, nanos)| nanos)
}

/// Takes up to `most` digits from the start of a text.
fn digits<'a>(rest: &mut &'a str, most: usize) -> &'a str {
    let (digits, after) = rest.split_at(rest.bytes().take(most).take_while(u8::is_ascii_digit).count());
    *rest = after;
    digits
}

fn parse_date(rest: &mut &str) -> Option<i128> {
    let mut year: i32 = Some(digits(rest, 6)).filter(|year| year.len() > 1)?.parse().ok()?;
    let separator = rest.chars().next().filter(|separator| matches!(separator, '-' | '/' | '\\' | ' '))?;
    let mut part = || {
        *rest = rest.strip_prefix(separator)?;
        digits(rest, 2).parse().ok()
    };
    let month = part()?;
    let day = part()?;
    if let Some(after) = rest.strip_prefix(" (BC)") {
        year = 1 - year;
        *rest = after;
    }
    Some(i128::from(NaiveDate::from_ymd_opt(year, month, day)?.to_epoch_days()) * DAY)
}

/// Consumes a time of day from `rest`, and returns it as nanoseconds since midnight. Sub-microsecond digits are dropped, unless
/// `unit` is nanoseconds.
fn parse_clock(rest: &mut &str, unit: TimeUnit) -> Option<i128> {
    let hours: i128 = digits(rest, 2).parse().ok()?;
    *rest = rest.strip_prefix(':')?;
    let sixtieths = |rest: &mut &str| digits(rest, 2).parse::<i128>().ok().filter(|part| *part < 60);
    let mut nanos = (hours * 60 + sixtieths(rest)?) * 60 * SECOND;
    if let Some(after) = rest.strip_prefix(':') {
        *rest = after;
        nanos += sixtieths(rest)? * SECOND;
        if let Some(after) = rest.strip_prefix('.') {
            *rest = after;
            let fraction = digits(rest, usize::MAX).bytes().take(places(unit).max(6) as usize);
            nanos += fraction.zip((0..9).rev()).map(|(digit, power)| i128::from(digit - b'0') * 10_i128.pow(power)).sum::<i128>();
        }
    }
    (nanos <= DAY).then_some(nanos)
}

/// Parses a timestamp. Returns the local time in nanoseconds since 1970, and the offset or time zone that follows it, if any.
fn parse_timestamp(text: &str, unit: TimeUnit) -> Option<(i128, Option<Tz>)> {
    if let Some(nanos) = parse_infinity(text) {
        return Some((nanos, None));
    }
    let mut rest = text.trim_ascii();
    let date = parse_date(&mut rest)?;
    if rest.is_empty() {
        return Some((date, None));
    }
    rest = rest.strip_prefix([' ', 'T'])?.trim_ascii_start();
    let local = date + parse_clock(&mut rest, unit)?;
    Some((local, if rest.is_empty() { None } else { Some(parse_zone(rest)?) }))
}

fn parse_zone(text: &str) -> Option<Tz> {
    match text.trim_ascii_start() {
        "Z" | "UTC" => "+00:00".parse().ok(),
        zone => zone.parse().ok(),
    }
}

/// Appends a date, a time or a timestamp to `out`. A timestamp with a time zone is shown in `zone`, or in UTC by default.
pub(crate) fn write_time(value: &Value<'_>, zone: Option<Tz>, out: &mut String) {
    match (nanos_of(value).unwrap_or_default(), value) {
        (INFINITY, _) => out.push_str("infinity"),
        (nanos, _) if nanos == -INFINITY => out.push_str("-infinity"),
        (nanos, Value::Date(_)) => write_date(nanos, out),
        (nanos, Value::Time(_)) => write_clock(nanos, out),
        (nanos, _) => {
            let offset = matches!(value, Value::Timestamp { is_instant: true, .. }).then(|| offset_at(nanos, zone));
            let local = nanos + offset.unwrap_or(0);
            write_date(local, out);
            out.push(' ');
            write_clock(local.rem_euclid(DAY), out);
            if let Some(offset) = offset {
                let minutes = offset.abs() / SECOND / 60;
                put!(out, "{}{:02}", if offset < 0 { '-' } else { '+' }, minutes / 60);
                if minutes % 60 != 0 {
                    put!(out, ":{:02}", minutes % 60);
                }
            }
        }
    }
}

fn write_date(nanos: i128, out: &mut String) {
    let days = nanos.div_euclid(DAY);
    let date = NaiveDate::from_epoch_days(days.rem_euclid(CYCLE_DAYS) as i32).unwrap_or_default();
    let year = i128::from(date.year()) + days.div_euclid(CYCLE_DAYS) * 400;
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " (BC)") };
    put!(out, "{year:04}-{:02}-{:02}{era}", date.month(), date.day());
}

fn write_clock(nanos: i128, out: &mut String) {
    let seconds = nanos / SECOND;
    put!(out, "{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    if nanos % SECOND != 0 {
        out.push_str(format!(".{:09}", nanos % SECOND).trim_end_matches('0'));
    }
}
