//! The UTC offsets of time zones, and the functions that depend on them. Operators, series and window frames all add intervals
//! with [`add_interval`].

use arrow::array::timezone::Tz;
use arrow::array::{ArrayRef, AsArray as _, Int64Array};
use arrow::datatypes::{DataType, IntervalMonthDayNano, IntervalMonthDayNanoType, TimeUnit};
use chrono::{DateTime, LocalResult, Months, NaiveDateTime, Offset as _, TimeDelta, TimeZone as _};
use datafusion::common::{Result, exec_datafusion_err, plan_err};
use datafusion::logical_expr::simplify::ExprSimplifyResult;
use flightcache_frontend::error::{Because as _, Cause};

use super::super::moments::{Moments, tick_ns};
use super::super::unit::SECOND_NS;
use super::{casts, parse_zone, zone_name};
use crate::arguments::{Arguments, cast, position};
use crate::forms::Form::{self, Of};
use crate::forms::Takes::{Interval, Text, Timestamp};
use crate::forms::{Gives, INTERVAL, Resolved};
use crate::function::{Call, Function, becomes};

const DAY: TimeDelta = TimeDelta::days(1);
const OFFSET: Form = Of(&[Timestamp], Gives::BigInt);

/// The functions that return a timestamp's UTC offset. `date_part` and `EXTRACT` also accept their names as fields.
pub(crate) const PARTS: &[Function] = &[
    Function::new(
        &["timezone"],
        "'zone', time) or timezone(instant",
        "The local time of an instant in a zone, or the instant of a local time. Without a zone, the seconds east of UTC.",
        &[OFFSET, Form::Computed(at_zone_types)],
    )
    .rewrite(at_zone)
    .kernel(offset_part),
    Function::new(&["timezone_hour"], "instant", "The hours of the offset from UTC.", &[OFFSET]).kernel(offset_part),
    Function::new(&["timezone_minute"], "instant", "The minutes of the offset from UTC.", &[OFFSET]).kernel(offset_part),
];

pub(crate) const ADD: Function = Function::new(
    &["add_in_zone"],
    "instant, interval",
    "Adds months and days to the local time of an instant, and then the rest of an interval.",
    &[Of(&[Timestamp, Interval], Gives::Like(0))],
)
.kernel(add);

/// Returns whether `zone` is UTC or a numeric offset, and so never changes its offset.
pub(crate) fn is_fixed(zone: &str) -> bool {
    zone == "UTC" || zone.starts_with(['+', '-'])
}

pub(super) fn offset_at(zone: Tz, utc: NaiveDateTime) -> TimeDelta {
    TimeDelta::seconds(zone.offset_from_utc_datetime(&utc).fix().local_minus_utc().into())
}

/// Converts a local time in `zone` to UTC. A time that a daylight saving change skips uses the offset before the change. A time
/// that occurs twice uses the offset after the change, unless `preferred` is the earlier offset.
pub(super) fn to_utc(zone: Tz, local: NaiveDateTime, preferred: Option<TimeDelta>) -> Option<NaiveDateTime> {
    let offset =
        match zone.offset_from_local_datetime(&local).map(|offset| TimeDelta::seconds(offset.fix().local_minus_utc().into())) {
            LocalResult::Ambiguous(before, _) if preferred == Some(before) => before,
            LocalResult::Single(offset) | LocalResult::Ambiguous(_, offset) => offset,
            LocalResult::None => offset_at(zone, local.checked_sub_signed(DAY)?),
        };
    local.checked_sub_signed(offset)
}

/// Returns whether `utc` is far enough from any change of the zone's offset that the conversion to local time preserves order
/// around it.
pub(super) fn is_steady(zone: Tz, utc: NaiveDateTime) -> bool {
    let change = |within| {
        Some((offset_at(zone, utc.checked_add_signed(within)?) - offset_at(zone, utc.checked_sub_signed(within)?)).abs())
    };
    change(DAY).and_then(change).is_some_and(|change| change.is_zero())
}

pub(super) fn nanoseconds(time: NaiveDateTime) -> i128 {
    let time = time.and_utc();
    i128::from(time.timestamp()) * i128::from(SECOND_NS) + i128::from(time.timestamp_subsec_nanos())
}

pub(super) fn from_nanoseconds(time_ns: i128) -> Option<NaiveDateTime> {
    let seconds = time_ns.div_euclid(SECOND_NS.into()).try_into().ok()?;
    Some(DateTime::from_timestamp(seconds, time_ns.rem_euclid(SECOND_NS.into()) as u32)?.naive_utc())
}

/// Returns the time since the Unix epoch in units of `tick_ns` nanoseconds, rounded down. Returns `None` on overflow.
pub(super) fn ticks(time: NaiveDateTime, tick_ns: i64) -> Option<i64> {
    nanoseconds(time).div_euclid(tick_ns.into()).try_into().ok()
}

fn at_zone_types(given: &[DataType]) -> Resolved {
    let (types, time) = Of(&[Text, Timestamp], Gives::Like(1)).resolve(given)?;
    let DataType::Timestamp(unit, label) = time else { return None };
    Some((types, DataType::Timestamp(unit.max(TimeUnit::Microsecond), label.is_none().then(|| "UTC".into()))))
}

fn at_zone(mut call: Call<'_>) -> Result<ExprSimplifyResult> {
    let Some((_, to)) = at_zone_types(call.types) else { return call.keep() };
    let Some(zone) = call.text(0).map(str::to_owned) else { return plan_err!("a time zone must be a constant, such as 'UTC'") };
    let zone = if zone.parse::<Tz>().is_ok() { zone.into() } else { zone_name(&zone)? };
    becomes(casts::call(call.take(1), &to, &zone, false))
}

fn offset_part(arguments: &Arguments) -> Result<ArrayRef> {
    if arguments.count() > 1 {
        // Constant folding ignores this error and leaves the call unchanged, so that `at_zone` can still rewrite it.
        return plan_err!("a time zone must be a constant, such as 'UTC'");
    }
    let times = Moments::new(arguments.array(0))?;
    let part = |seconds: i64| match arguments.name {
        "timezone_hour" => seconds / 3_600,
        "timezone_minute" => seconds / 60 % 60,
        _ => seconds,
    };
    arguments.map::<_, Int64Array>(|row| Ok(times.get(row)?.map(|time| part(time.offset_seconds.into()))))
}

fn add(arguments: &Arguments) -> Result<ArrayRef> {
    let data_type = arguments.array(0).data_type();
    let zone = zone_of(data_type)?;
    let tick_ns = tick_ns(data_type)?;
    let times = Moments::new(arguments.array(0))?;
    let intervals = cast(arguments.array(1), &INTERVAL)?;
    let intervals = intervals.as_primitive::<IntervalMonthDayNanoType>();
    arguments.map::<_, Int64Array>(|row| {
        let (Some(time), Some(at)) = (times.instant_ns(row), position(intervals, row)) else { return Ok(None) };
        let sum = add_interval(zone, time, intervals.value(at), 1).and_then(|sum| sum.div_euclid(tick_ns.into()).try_into().ok());
        sum.map(Some)
            .ok_or_else(|| exec_datafusion_err!("a timestamp plus an interval is out of range").because(Cause::OutOfRange))
    })
}

/// Returns the time zone of a timestamp type, or `None` if the type has no zone.
pub(crate) fn zone_of(data_type: &DataType) -> Result<Option<Tz>> {
    if let DataType::Timestamp(_, Some(zone)) = data_type { parse_zone(zone).map(Some) } else { Ok(None) }
}

/// Returns whether an interval has days or months, whose length depends on the calendar.
pub(crate) fn has_days(interval: IntervalMonthDayNano) -> bool {
    interval.months != 0 || interval.days != 0
}

/// Adds `interval`, multiplied by a `sign` of 1 or -1, to a time in nanoseconds since the Unix epoch. Returns `None` if the
/// result is outside the supported range of dates.
///
/// The months and then the days are added to the local time, and the rest is added as elapsed time. As in `DuckDB`, if adding
/// whole days lands in an hour that occurs twice, the result keeps the original UTC offset.
pub(crate) fn add_interval(zone: Option<Tz>, mut time_ns: i128, interval: IntervalMonthDayNano, sign: i32) -> Option<i128> {
    if has_days(interval) {
        let utc = from_nanoseconds(time_ns)?;
        let offset = zone.map_or(TimeDelta::zero(), |zone| offset_at(zone, utc));
        let local = utc.checked_add_signed(offset)?;
        let months = Months::new(interval.months.unsigned_abs());
        let is_earlier = interval.months.signum() * sign < 0;
        let local = if is_earlier { local.checked_sub_months(months) } else { local.checked_add_months(months) }?;
        let local = local.checked_add_signed(TimeDelta::days(i64::from(interval.days) * i64::from(sign)))?;
        time_ns = nanoseconds(zone.map_or(Some(local), |zone| to_utc(zone, local, (interval.months == 0).then_some(offset)))?);
    }
    Some(time_ns + i128::from(interval.nanoseconds) * i128::from(sign))
}
