//! `age`: the difference of two times in years, months, days and a time of day.

use arrow::array::{ArrayRef, IntervalMonthDayNanoArray};
use arrow::datatypes::IntervalMonthDayNano;
use chrono::{Datelike as _, NaiveDateTime, TimeDelta};
use datafusion::common::Result;

use super::moments::Moments;
use super::unit::DAY_NS;
use crate::arguments::Arguments;
use crate::forms::Form::Of;
use crate::forms::Gives::Interval;
use crate::forms::Takes::Moment;
use crate::function::Function;

pub(crate) const FUNCTIONS: &[Function] = &[Function::new(
    &["age"],
    "[end, ]start",
    "The months, days and time from one time to another, or to today's midnight.",
    &[Of(&[Moment, Moment], Interval)],
)
.kernel(age)];

fn age(arguments: &Arguments) -> Result<ArrayRef> {
    let ends = Moments::new(arguments.array(0))?;
    let starts = Moments::new(arguments.array(1))?;
    arguments.map::<_, IntervalMonthDayNanoArray>(|row| {
        let (Some(end), Some(start)) = (ends.get(row)?, starts.get(row)?) else { return Ok(None) };
        // Local times in different zones are not comparable, so convert both to UTC.
        let is_mixed = end.zone.zip(start.zone).is_some_and(|(a, b)| a != b);
        let [end, start] =
            [end, start].map(|at| at.local - TimeDelta::seconds(if is_mixed { at.offset_seconds.into() } else { 0 }));
        Ok(Some(if start <= end { between(start, end) } else { between(end, start).wrapping_neg() }))
    })
}

/// Computes `end - start` separately for the months, the days and the time of day. If the days are negative, it borrows the
/// length of `start`'s month, as `PostgreSQL` does.
fn between(start: NaiveDateTime, end: NaiveDateTime) -> IntervalMonthDayNano {
    let nanoseconds = (end.time() - start.time()).num_nanoseconds().unwrap_or_default();
    let days = end.day() as i32 - start.day() as i32 - i32::from(nanoseconds < 0);
    let months = (end.year() - start.year()) * 12 + end.month() as i32 - start.month() as i32 - i32::from(days < 0);
    let borrowed = if days < 0 { start.num_days_in_month().into() } else { 0 };
    IntervalMonthDayNano::new(months, days + borrowed, nanoseconds.rem_euclid(DAY_NS))
}
