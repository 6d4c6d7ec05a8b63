//! Formats a date or time as text according to a format pattern.

use std::fmt::Write as _;

use chrono::{Datelike as _, Timelike as _};
use datafusion::common::{Result, not_impl_err};

use super::{Item, Length, Letters, Name, Number, Pattern, Style};
use crate::time::moments::Moment;

/// Length of the longest month and day names, `September` and `Wednesday`.
const LONGEST_NAME: usize = 9;
/// The Julian day before January 1 of the year 1.
const JULIAN_DAY_OF_ERA: i32 = 1_721_425;

/// The two digits of each number below 100.
const PAIRS: &str = "0001020304050607080910111213141516171819202122232425262728293031323334353637383940414243444546474849\
                     5051525354555657585960616263646566676869707172737475767778798081828384858687888990919293949596979899";

impl Pattern {
    pub(super) fn write(&self, moment: Moment<'_>, text: &mut String) -> Result<()> {
        let offset_minutes = moment.offset_seconds.abs() / 60;
        let mut last_number = 0;
        for item in &self.items {
            match *item {
                Item::Literal(letter) => text.push(letter),
                Item::Number(number, width) => {
                    last_number = value(number, moment);
                    push_number(text, last_number, width)?;
                }
                Item::Fraction(digits) => {
                    push_number(text, (moment.local.nanosecond() / 10_u32.pow(9 - digits)) as i32, digits as usize)?;
                }
                Item::Ordinal(letters) => push(text, ordinal(last_number), letters),
                Item::Name { of, letters, length } => {
                    let name = of.all()[index(of, moment) as usize];
                    push(text, if length == Length::Short { &name[..3] } else { name }, letters);
                    if length == Length::Padded {
                        text.extend(std::iter::repeat_n(' ', LONGEST_NAME - name.len()));
                    }
                }
                Item::Offset | Item::OffsetHours => {
                    write!(text, "{}{:02}", if moment.offset_seconds < 0 { '-' } else { '+' }, offset_minutes / 60)?;
                    if *item == Item::Offset && offset_minutes % 60 != 0 {
                        write!(text, ":{:02}", offset_minutes % 60)?;
                    }
                }
                Item::Zone(letters) => match moment.zone {
                    None => {}
                    Some("UTC" | "+00:00" | "Etc/UTC") => push(text, "UTC", letters),
                    Some(zone) if self.style == Style::PostgreSql => return not_impl_err!("TZ for the zone {zone}: use OF"),
                    Some(zone) => text.push_str(zone),
                },
            }
        }
        Ok(())
    }
}

/// Appends a number with at least `width` digits. The usual widths avoid `core::fmt`, which takes several times as long.
#[inline]
fn push_number(text: &mut String, number: i32, width: usize) -> std::fmt::Result {
    let mut pair = |pair: i32| text.push_str(&PAIRS[2 * pair as usize..][..2]);
    match (number, width) {
        (0..100, 2) => pair(number),
        (0..10_000, 4) => [number / 100, number % 100].into_iter().for_each(pair),
        (0..1_000_000, 6) => [number / 10_000, number / 100 % 100, number % 100].into_iter().for_each(pair),
        _ => return write!(text, "{number:0width$}"),
    }
    Ok(())
}

fn push(text: &mut String, name: &str, letters: Letters) {
    text.extend(name.chars().map(|letter| match letters {
        Letters::Upper => letter.to_ascii_uppercase(),
        Letters::Lower => letter.to_ascii_lowercase(),
        Letters::Capitalised => letter,
    }));
}

fn ordinal(number: i32) -> &'static str {
    match (number / 10 % 10, number % 10) {
        (1, _) | (_, 0 | 4..) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        _ => "rd",
    }
}

fn index(name: Name, moment: Moment<'_>) -> u32 {
    match name {
        Name::Month => moment.local.month0(),
        Name::Day => moment.local.weekday().num_days_from_sunday(),
        Name::Meridiem | Name::DottedMeridiem => moment.local.hour() / 12,
    }
}

fn value(number: Number, moment: Moment<'_>) -> i32 {
    let time = moment.local;
    let unsigned = match number {
        Number::Century => return (time.year() + 99) / 100,
        Number::Year => return time.year(),
        Number::IsoYear => return time.iso_week().year(),
        Number::JulianDay => return time.num_days_from_ce() + JULIAN_DAY_OF_ERA,
        Number::YearEnd(digits) => time.year().unsigned_abs() % 10_u32.pow(digits),
        Number::IsoYearEnd(digits) => time.iso_week().year().unsigned_abs() % 10_u32.pow(digits),
        Number::Quarter => time.quarter(),
        Number::Month => time.month(),
        Number::IsoWeek => time.iso_week().week(),
        Number::SundayWeek => (time.ordinal0() + 7 - time.weekday().num_days_from_sunday()) / 7,
        Number::MondayWeek => (time.ordinal0() + 7 - time.weekday().num_days_from_monday()) / 7,
        Number::WeekOfYear => time.ordinal0() / 7 + 1,
        Number::WeekOfMonth => time.day0() / 7 + 1,
        Number::Day => time.day(),
        Number::DayOfYear => time.ordinal(),
        Number::IsoDayOfYear => time.iso_week().week0() * 7 + time.weekday().number_from_monday(),
        Number::Weekday(sunday) => time.weekday().num_days_from_sunday() + sunday,
        Number::IsoWeekday => time.weekday().number_from_monday(),
        Number::Hour => time.hour(),
        Number::Hour12 => time.hour12().1,
        Number::Minute => time.minute(),
        Number::Second => time.second(),
        Number::SecondOfDay => time.num_seconds_from_midnight(),
        Number::OffsetMinutes => moment.offset_seconds.unsigned_abs() / 60 % 60,
    };
    unsigned as i32
}
