//! Parses and formats dates and times as ISO 8601 text. The proleptic Gregorian calendar repeats every 400 years, so dates are
//! shifted by whole cycles to support years outside `chrono`'s range.

use arrow::array::timezone::Tz;
use chrono::{DateTime, Datelike as _, NaiveDate, Offset as _, TimeZone as _};
use flightcache_datafusion::calendar::offset_of_abbreviation;
use flightcache_datafusion::kernels::digits::write_padded;

use super::{DAY_NS, DAY_S, SECOND_NS};

const CYCLE_YEARS: i64 = 400;
const CYCLE_DAYS: i64 = 146_097;

/// Returns the offset of `zone` at the Unix time `seconds`, in seconds east of UTC.
pub(super) fn offset_at(zone: Tz, seconds: i64) -> i32 {
    DateTime::from_timestamp(seconds, 0).map_or(0, |at| zone.offset_from_utc_datetime(&at.naive_utc()).fix().local_minus_utc())
}

/// Returns the offset of `zone` at a local time, in seconds east of UTC. A time that a daylight saving change repeats uses the
/// offset after the change, and a skipped time uses the offset before it.
fn offset_of_local(zone: Tz, seconds: i64) -> i32 {
    let local =
        DateTime::from_timestamp(seconds, 0).and_then(|local| zone.offset_from_local_datetime(&local.naive_utc()).latest());
    local.map_or_else(|| offset_at(zone, seconds - DAY_S), |offset| offset.fix().local_minus_utc())
}

/// Appends a date, given in days since 1970. Returns the era suffix, which the caller must append after any time and offset. The
/// suffix is empty except for years BC, which start at 1 because there is no year 0.
pub(super) fn write_date(out: &mut Vec<u8>, days: i64) -> &'static [u8] {
    let date = NaiveDate::from_epoch_days(days.rem_euclid(CYCLE_DAYS) as i32).unwrap_or_default();
    let year = i64::from(date.year()) + days.div_euclid(CYCLE_DAYS) * CYCLE_YEARS;
    write_padded(out, if year > 0 { year } else { 1 - year } as u64, 4);
    for part in [date.month(), date.day()] {
        out.extend_from_slice(&[b'-', b'0' + (part / 10) as u8, b'0' + (part % 10) as u8]);
    }
    if year > 0 { b"" } else { b" BC" }
}

/// Appends a time as `HH:MM:SS`, with a fraction if it has one. The hours may exceed 24.
pub(super) fn write_time(out: &mut Vec<u8>, nanoseconds: u64) {
    let seconds = nanoseconds / SECOND_NS as u64;
    write_padded(out, seconds / 3_600, 2);
    for part in [seconds / 60 % 60, seconds % 60] {
        out.extend_from_slice(&[b':', b'0' + (part / 10) as u8, b'0' + (part % 10) as u8]);
    }
    if !nanoseconds.is_multiple_of(SECOND_NS as u64) {
        out.push(b'.');
        write_padded(out, nanoseconds % SECOND_NS as u64, 9);
        while out.pop_if(|digit| *digit == b'0').is_some() {}
    }
}

/// Appends a timestamp, with its UTC offset if it has one. If `is_json` is set, a `T` precedes the time, and the offset includes
/// its minutes even if they are zero.
pub(super) fn write_timestamp(out: &mut Vec<u8>, seconds: i64, nanoseconds: u32, offset: Option<i32>, is_json: bool) {
    let local = seconds.saturating_add(offset.unwrap_or(0).into());
    let era = write_date(out, local.div_euclid(DAY_S));
    out.push(if is_json { b'T' } else { b' ' });
    write_time(out, (local.rem_euclid(DAY_S) * SECOND_NS) as u64 + u64::from(nanoseconds));
    if let Some(offset) = offset {
        out.push(if offset < 0 { b'-' } else { b'+' });
        write_time(out, u64::from(offset.unsigned_abs()) * SECOND_NS as u64);
        for _ in 0..2 - usize::from(is_json) {
            if out.ends_with(b":00") {
                out.truncate(out.len() - 3);
            }
        }
    }
    out.extend_from_slice(era);
}

/// The date, time and zone that were parsed from a text. Each part is optional.
pub(super) struct Moment {
    /// The date, in days since 1970-01-01.
    pub(super) days: Option<i64>,
    /// The time of day, in nanoseconds since midnight.
    pub(super) nanoseconds: Option<i64>,
    offset: Option<i32>,
    zone: Option<Tz>,
}

impl Moment {
    /// Parses text of the form `[2024-02-29][ |T][13:05[:07[.5]]][ ][Z|+01[:00]|CET|Europe/Paris][ BC]`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = if text == "epoch" { "1970-01-01Z" } else { text };
        let before_era = text.strip_suffix(" BC");
        let mut rest = before_era.or_else(|| text.strip_suffix(" AD")).unwrap_or(text);
        let mut days = None;
        let first = take_digits(&mut rest);
        if rest.starts_with(':') {
            rest = text;
        } else {
            let mut part = || {
                rest = rest.strip_prefix(['-', '/'])?;
                Some(take_digits(&mut rest))
            };
            let (year, month, day) =
                if first.len() == 8 { (&first[..4], &first[4..6], &first[6..]) } else { (first, part()?, part()?) };
            let year = i64::from(year.parse::<u32>().ok().filter(|number| year.len() >= 4 && *number > 0)?);
            let year = if before_era.is_some() { 1 - year } else { year };
            let date = NaiveDate::from_ymd_opt(year.rem_euclid(CYCLE_YEARS) as i32, month.parse().ok()?, day.parse().ok()?)?;
            days = Some((date - NaiveDate::default()).num_days() + year.div_euclid(CYCLE_YEARS) * CYCLE_DAYS);
            rest = rest.strip_prefix('T').unwrap_or(rest).trim_start();
        }
        let (clock, zone) = rest.split_at(rest.find(|c: char| !matches!(c, '0'..='9' | ':' | '.')).unwrap_or(rest.len()));
        let nanoseconds = if clock.is_empty() { None } else { Some(parse_clock(clock).filter(|time| *time <= DAY_NS)?) };
        let mut moment = Self { days, nanoseconds, offset: None, zone: None };
        match offset_of_abbreviation(zone.trim()).unwrap_or(zone.trim()) {
            "" => {}
            offset if offset.starts_with(['+', '-']) => {
                let clock = match &offset[1..] {
                    clock if clock.contains(':') => clock.to_owned(),
                    digits if digits.len() == 4 && digits.is_ascii() => format!("{}:{}", &digits[..2], &digits[2..]),
                    hours => format!("{hours}:00"),
                };
                let seconds = (parse_clock(&clock).filter(|offset| *offset < DAY_NS)? / SECOND_NS) as i32;
                moment.offset = Some(if offset.starts_with('-') { -seconds } else { seconds });
            }
            name => moment.zone = Some(name.parse().ok()?),
        }
        Some(moment)
    }

    /// Returns the time since 1970, rounded to microseconds. If `zone` is given, the time is converted to UTC from the text's own
    /// zone, or from `zone` if the text has none.
    pub(super) fn microseconds(&self, zone: Option<Tz>) -> Option<i64> {
        let local = self.days?.checked_mul(DAY_NS / 1_000)?.checked_add((self.nanoseconds.unwrap_or(0) + 500) / 1_000)?;
        let offset =
            |zone| self.offset.unwrap_or_else(|| offset_of_local(self.zone.unwrap_or(zone), local.div_euclid(1_000_000)));
        local.checked_sub(i64::from(zone.map_or(0, offset)) * 1_000_000)
    }
}

fn take_digits<'a>(text: &mut &'a str) -> &'a str {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    *text = rest;
    digits
}

/// Parses `hours:minutes[:seconds[.fraction]]` into nanoseconds.
pub(super) fn parse_clock(text: &str) -> Option<i64> {
    let (hours, rest) = text.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':').unwrap_or((rest, "0"));
    let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));
    let [hours, minutes, seconds] = [hours, minutes, seconds].map(|part| part.parse::<u32>().ok().map(i64::from));
    let whole = hours? * 3_600 + minutes.filter(|minutes| *minutes < 60)? * 60 + seconds.filter(|seconds| *seconds <= 60)?;
    let fraction: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    whole.checked_mul(SECOND_NS)?.checked_add(fraction.into())
}
