//! Kernels of `date_part`, `date_trunc`, casts to dates and the addition of intervals, mostly for times in UTC or without a zone.
//!
//! Arrow builds and validates a whole date and time for each row. These kernels compute only the part that is needed, with
//! divisions by constants.

// `vectorized` compiles only inlined code for the CPU's vector instructions.
#![allow(clippy::inline_always)]

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array, PrimitiveArray};
use arrow::compute::cast;
use arrow::datatypes::{ArrowPrimitiveType, DataType, Int32Type, Int64Type, IntervalMonthDayNano, TimeUnit};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{ColumnarValue, Operator};
use flightcache_frontend::literals::{is_utc, unit_ns};
use flightcache_piece::vectorized;

use super::{Call, Kernel, unary};
use crate::expressions::checked::as_binary;

/// Length of a day, in seconds.
const DAY: i64 = 86_400;
/// Number of days from the origin, 1600-03-01, to 1970-01-01. Years that begin in March have their leap day at their end.
const EPOCH_DAYS: u32 = 135_080;
/// The days after the origin that the kernels accept: the years 1700 to 2199. All results then fit nanosecond timestamps.
const ACCEPTED_DAYS: Range<u32> = 36_465..219_086;
/// Maximum number of months that are added or subtracted, for the same reason.
const MAX_MONTHS: u32 = 240;
/// Number of days before and after 1970 that is safely within the range of Arrow's calendar.
const MAX_DAYS: i64 = 90_000_000;

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    // The origin is a Wednesday.
    let monday = |day: u32| day - (day + 2) % 7;
    let new_year = |day: u32| Date { month: 1, day: 1, ..Date::of(day) }.number();
    match (call.name, call.text(0).map(str::to_ascii_lowercase).as_deref()) {
        ("date_part", Some("year")) => part(call, |day, _| Date::of(day).year),
        ("date_part", Some("quarter")) => part(call, |day, _| Date::of(day).month.div_ceil(3)),
        ("date_part", Some("month")) => part(call, |day, _| Date::of(day).month),
        // A week belongs to the year of its Thursday.
        ("date_part", Some("week")) => part(call, move |day, _| (monday(day) + 3 - new_year(monday(day) + 3)) / 7 + 1),
        ("date_part", Some("day")) => part(call, |day, _| Date::of(day).day),
        ("date_part", Some("dow")) => part(call, |day, _| (day + 3) % 7),
        ("date_part", Some("isodow")) => part(call, |day, _| (day + 2) % 7 + 1),
        ("date_part", Some("hour")) => part(call, |_, second| second / 3_600),
        ("date_part", Some("minute")) => part(call, |_, second| second / 60 % 60),
        ("date_part", Some("second")) => part(call, |_, second| second % 60),
        ("date_trunc", Some("year")) => truncation(call, move |day, _| (new_year(day), 0)),
        ("date_trunc", Some("month")) => truncation(call, |day, _| (day + 1 - Date::of(day).day, 0)),
        ("date_trunc", Some("week")) => truncation(call, move |day, _| (monday(day), 0)),
        ("date_trunc", Some("day")) => truncation(call, |day, _| (day, 0)),
        ("date_trunc", Some("hour")) => truncation(call, |day, second| (day, second - second % 3_600)),
        ("date_trunc", Some("minute")) => truncation(call, |day, second| (day, second - second % 60)),
        ("CAST", _) => day(call),
        _ => later(call),
    }
}

/// A date of the Gregorian calendar. Months and days count from 1.
#[derive(Clone, Copy)]
pub(super) struct Date {
    pub(super) year: u32,
    pub(super) month: u32,
    pub(super) day: u32,
}

impl Date {
    /// Returns the date that is `number` days after the origin.
    #[inline(always)]
    pub(super) fn of(number: u32) -> Self {
        // In quarters of a day, all centuries have the same length, and so have all years of a century.
        let quarters = 4 * number + 3;
        let of_century = (quarters % 146_097) | 3;
        let of_year = of_century % 1_461 / 4;
        // From March on, each five months have 153 days.
        let since_march = (5 * of_year + 2) / 153;
        Self {
            year: 1_600 + quarters / 146_097 * 100 + of_century / 1_461 + since_march / 10,
            month: (since_march + 2) % 12 + 1,
            day: of_year - (153 * since_march + 2) / 5 + 1,
        }
    }

    /// Returns the number of days after the origin. The month may exceed 12.
    #[inline(always)]
    fn number(self) -> u32 {
        let months = (self.year - 1_600) * 12 + self.month - 3;
        let years = months / 12;
        years * 365 + years / 4 - years / 100 + years / 400 + (153 * (months % 12) + 2) / 5 + self.day - 1
    }

    /// Returns the date's midnight in seconds since 1970, or `None` if the date does not exist or its year is not accepted.
    #[inline]
    pub(super) fn midnight(self) -> Option<i64> {
        let is_plausible = (1_700..2_200).contains(&self.year) && (1..=12).contains(&self.month) && self.day > 0;
        let exists = is_plausible && (self.day <= 28 || self.number() < Self { month: self.month + 1, day: 1, ..self }.number());
        exists.then(|| since_1970(self.number(), 0))
    }
}

/// Converts a day after the origin, and a second of that day, to seconds since 1970.
#[inline(always)]
fn since_1970(day: u32, second: u32) -> i64 {
    (i64::from(day) - i64::from(EPOCH_DAYS)) * DAY + i64::from(second)
}

/// Returns the number of ticks in a second.
pub(super) fn per_second(unit: TimeUnit) -> i64 {
    1_000_000_000 / unit_ns(unit)
}

/// The rows of an array of dates or timestamps. Days and seconds have 32 bits, so that vector instructions can divide them.
pub(super) struct Times {
    /// The values as they are stored.
    pub(super) ticks: Int64Array,
    /// Each row's days after the origin.
    pub(super) days: Vec<u32>,
    /// Each row's second of its day.
    pub(super) seconds: Vec<u32>,
    /// Number of ticks in a second, which is 0 for dates.
    pub(super) per_second: i64,
}

impl Times {
    pub(super) fn supports(data_type: &DataType) -> bool {
        matches!(data_type, DataType::Date32)
            || matches!(data_type, DataType::Timestamp(_, zone) if zone.as_deref().is_none_or(is_utc))
    }

    /// Returns `None` if a value lies outside `ACCEPTED_DAYS`, even under a NULL.
    pub(super) fn of(array: &ArrayRef) -> Option<Self> {
        /// Splits ticks into days and seconds of the day. `PER_DAY` is a constant, so that each division is a multiplication.
        fn split<const PER_DAY: i64>(ticks: &[i64]) -> Option<(Vec<u32>, Vec<u32>)> {
            let first = (i64::from(ACCEPTED_DAYS.start) - i64::from(EPOCH_DAYS)) * PER_DAY;
            let mut days = vec![0; ticks.len()];
            let mut seconds = vec![0; ticks.len()];
            let mut latest = 0;
            for ((day, second), tick) in days.iter_mut().zip(&mut seconds).zip(ticks) {
                let after = tick.wrapping_sub(first) as u64;
                latest = latest.max(after);
                *day = ((after / PER_DAY as u64) as u32).wrapping_add(ACCEPTED_DAYS.start);
                *second = (after % PER_DAY as u64 / (PER_DAY / DAY).max(1) as u64) as u32;
            }
            (latest < ACCEPTED_DAYS.len() as u64 * PER_DAY as u64).then_some((days, seconds))
        }
        let ticks = cast(array, &DataType::Int64).ok()?.as_primitive::<Int64Type>().clone();
        let per_second = if let DataType::Timestamp(unit, _) = array.data_type() { per_second(*unit) } else { 0 };
        let split = match per_second {
            0 => split::<1>,
            1 => split::<DAY>,
            1_000 => split::<{ DAY * 1_000 }>,
            1_000_000 => split::<{ DAY * 1_000_000 }>,
            _ => split::<{ DAY * 1_000_000_000 }>,
        };
        let (days, seconds) = split(ticks.values())?;
        Some(Self { ticks, days, seconds, per_second })
    }

    /// Converts a day after the origin, and a second of that day, to the ticks of a timestamp.
    #[inline(always)]
    pub(super) fn ticks_at(&self, day: u32, second: u32) -> i64 {
        since_1970(day, second) * self.per_second
    }

    /// Builds an array from a function of each row's day, second and ticks.
    fn map<T: ArrowPrimitiveType>(&self, function: impl Fn(u32, u32, i64) -> T::Native) -> ArrayRef {
        let mut results = vec![T::Native::default(); self.days.len()];
        vectorized(
            #[inline(always)]
            || {
                let rows = self.days.iter().zip(&self.seconds).zip(self.ticks.values());
                for (result, ((&day, &second), &tick)) in results.iter_mut().zip(rows) {
                    *result = function(day, second, tick);
                }
            },
        );
        Arc::new(PrimitiveArray::<T>::new(results.into(), self.ticks.nulls().cloned()))
    }
}

/// Makes the kernel of a call whose operand at index `at` has dates or timestamps. The result is cast to the call's type.
pub(super) fn of_times(
    call: &Call<'_>,
    at: usize,
    kernel: impl Fn(&Times) -> Option<ArrayRef> + Send + Sync + 'static,
) -> Option<Kernel> {
    Times::supports(call.types()?.get(at)?).then_some(())?;
    let returns = call.return_type()?;
    Some(Arc::new(move |operands| {
        let ColumnarValue::Array(times) = &operands[at] else { return None };
        cast(&kernel(&Times::of(times)?)?, &returns).ok()
    }))
}

/// Makes the kernel of a call whose first operand has timestamps. It declines those within `margin` ticks of the calendar's ends.
fn of_ticks(
    call: &Call<'_>,
    unit: TimeUnit,
    margin: i64,
    kernel: impl Fn(&Int64Array) -> ArrayRef + Send + Sync + 'static,
) -> Option<Kernel> {
    let limit = (DAY * per_second(unit)).saturating_mul(MAX_DAYS).unsigned_abs().checked_sub(margin.unsigned_abs())?;
    let returns = call.return_type()?;
    Some(unary(move |times| {
        let ticks = cast(times, &DataType::Int64).ok()?;
        let ticks = ticks.as_primitive::<Int64Type>();
        ticks.values().iter().all(|tick| tick.unsigned_abs() <= limit).then(|| cast(&kernel(ticks), &returns).ok())?
    }))
}

/// Makes the kernel that casts timestamps to dates.
fn day(call: &Call<'_>) -> Option<Kernel> {
    /// `PER_DAY` is a constant, so that each division is a multiplication.
    fn days<const PER_DAY: i64>(ticks: &Int64Array) -> ArrayRef {
        Arc::new(ticks.unary::<_, Int32Type>(|tick| tick.div_euclid(PER_DAY) as i32))
    }
    let from = (call.return_type()? == DataType::Date32).then(|| call.types()?.pop())?.filter(Times::supports)?;
    let DataType::Timestamp(unit, _) = from else { return None };
    let days = match unit {
        TimeUnit::Second => days::<DAY>,
        TimeUnit::Millisecond => days::<{ DAY * 1_000 }>,
        TimeUnit::Microsecond => days::<{ DAY * 1_000_000 }>,
        TimeUnit::Nanosecond => days::<{ DAY * 1_000_000_000 }>,
    };
    of_ticks(call, unit, 0, days)
}

fn part(call: &Call<'_>, part_of: impl Fn(u32, u32) -> u32 + Send + Sync + 'static) -> Option<Kernel> {
    of_times(call, 1, move |times| Some(times.map::<Int32Type>(|day, second, _| part_of(day, second) as i32)))
}

fn truncation(call: &Call<'_>, start_of: impl Fn(u32, u32) -> (u32, u32) + Send + Sync + 'static) -> Option<Kernel> {
    matches!(call.types()?.get(1)?, DataType::Timestamp(..)).then_some(())?;
    of_times(call, 1, move |times| {
        Some(times.map::<Int64Type>(|day, second, _| {
            let (day, second) = start_of(day, second);
            times.ticks_at(day, second)
        }))
    })
}

/// Makes the kernel that adds a constant interval to timestamps, or subtracts it. The interval is either whole months, or has
/// no months.
fn later(call: &Call<'_>) -> Option<Kernel> {
    let &ScalarValue::IntervalMonthDayNano(Some(IntervalMonthDayNano { months, days, nanoseconds })) = call.constant(1)? else {
        return None;
    };
    let DataType::Timestamp(unit, _) = call.types()?[0] else { return None };
    let sign = match as_binary(call.expr)?.0 {
        Operator::Plus => 1,
        Operator::Minus => -1,
        _ => return None,
    };
    if months == 0 {
        let length = i128::from(days) * i128::from(DAY) * 1_000_000_000 + i128::from(nanoseconds);
        let tick = i128::from(unit_ns(unit));
        // Only in UTC does every day have 24 hours.
        (length % tick == 0 && (days == 0 || Times::supports(&call.types()?[0]))).then_some(())?;
        let added = i64::try_from(i128::from(sign) * length / tick).ok()?;
        return of_ticks(call, unit, added, move |ticks| Arc::new(ticks.unary::<_, Int64Type>(|tick| tick + added)));
    }
    (months.unsigned_abs() <= MAX_MONTHS && days == 0 && nanoseconds == 0).then_some(())?;
    of_times(call, 0, move |times| {
        Some(times.map::<Int64Type>(|number, _, tick| {
            let Date { year, month, day } = Date::of(number);
            // Count from 1600, so that the month is positive. A day that the new month lacks becomes its last.
            let month = ((year - 1_600) * 12 + month).wrapping_add_signed(sign * months);
            let last = Date { year: 1_600, month: month + 1, day: 1 }.number() - 1;
            let moved = Date { year: 1_600, month, day }.number().min(last);
            tick + (i64::from(moved) - i64::from(number)) * DAY * times.per_second
        }))
    })
}

#[cfg(test)]
pub(super) mod tests {
    use arrow::array::Date32Array;

    use super::super::harness::{assert_declined, assert_taken};
    use super::*;

    pub(in super::super) fn dates(days: impl IntoIterator<Item = i32>) -> [ArrayRef; 1] {
        [Arc::new(days.into_iter().map(Some).chain([None]).collect::<Date32Array>())]
    }

    /// Returns a column for each unit. Each has times all over the accepted years, and the ticks around some midnights.
    pub(in super::super) fn timestamps(zone: Option<&str>) -> [[ArrayRef; 1]; 4] {
        [(TimeUnit::Second, 0), (TimeUnit::Millisecond, 3), (TimeUnit::Microsecond, 6), (TimeUnit::Nanosecond, 9)].map(
            |(unit, digits)| {
                let per_second = 10_i64.pow(digits);
                let spread = (-8_520_336_000..7_258_118_400_i64).step_by(9_876_543).map(|second| second * per_second);
                let spread = spread.zip((0..4).cycle()).map(|(tick, zeros)| tick + 7 * 1_000_i64.pow(zeros) % per_second);
                // These days are 1900-03-01, 1970-01-01, 2000-02-01 and 2000-03-01.
                let midnights = [-25_508, 0, 10_988, 11_017].map(|day| day * 86_400 * per_second);
                let ticks = spread.chain(midnights.into_iter().flat_map(|tick| [tick - 1, tick]));
                let ticks: Int64Array = ticks.map(Some).chain([None]).collect();
                [cast(&ticks, &DataType::Timestamp(unit, zone.map(Into::into))).unwrap()]
            },
        )
    }

    #[test]
    fn the_calendar_counts_each_day_of_five_centuries() {
        let mut day_number = ACCEPTED_DAYS.start;
        for year in 1_700..2_200_u32 {
            let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
            for (month, days) in (1..).zip([31, 28 + u32::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]) {
                for day in 1..=days {
                    let date = Date::of(day_number);
                    assert_eq!([date.year, date.month, date.day, date.number()], [year, month, day, day_number]);
                    day_number += 1;
                }
            }
        }
        assert_eq!(day_number, ACCEPTED_DAYS.end);
        assert_eq!(Date { year: 1_970, month: 1, day: 1 }.number(), EPOCH_DAYS);
    }

    #[test]
    fn times_have_the_results_of_datafusion() {
        let columns = [timestamps(None), timestamps(Some("UTC"))].concat();
        for part in ["year", "quarter", "MONTH", "week", "day", "dow", "isodow", "hour", "minute", "second"] {
            for column in columns.iter().chain([&dates(-400..400)]) {
                assert_taken(&format!("date_part('{part}', a)"), column);
            }
        }
        for column in &columns {
            for unit in ["year", "month", "week", "day", "hour", "minute"] {
                assert_taken(&format!("date_trunc('{unit}', a)"), column);
            }
            for sql in
                ["a + INTERVAL '1 month'", "a - INTERVAL '13 months'", "a - INTERVAL '20 years'", "a + INTERVAL '20 years'"]
            {
                assert_taken(sql, column);
            }
            for sql in ["a + INTERVAL '7000 days'", "a - INTERVAL '3 days 5 seconds'", "a + INTERVAL '-90 minutes'"] {
                assert_taken(sql, column);
            }
        }
    }

    #[test]
    fn zones_and_distant_times_are_left_to_datafusion() {
        assert_declined("date_part('hour', a)", &timestamps(Some("+05:45"))[2]);
        assert_declined("a + INTERVAL '1 day'", &timestamps(Some("+05:45"))[2]);
        assert_taken("a - INTERVAL '90.5 seconds'", &timestamps(Some("+05:45"))[2]);
        for column in timestamps(None) {
            assert_taken("CAST(a AS DATE)", &column);
        }
        assert_taken("a + INTERVAL '8000 days'", &timestamps(None)[2]);
        assert_declined("a + INTERVAL '0.5 seconds'", &timestamps(None)[0]);
        assert_declined("a + INTERVAL '21 years'", &timestamps(None)[2]);
        assert_declined("a + INTERVAL '1 month 1 day'", &timestamps(None)[2]);
        for day in [-98_616, 84_006, i32::MIN, i32::MAX] {
            assert_declined("date_part('year', a)", &dates([0, day]));
        }
    }
}
