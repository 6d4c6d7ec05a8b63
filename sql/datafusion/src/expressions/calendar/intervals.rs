//! Multiplication and division of intervals, shared by both SQL dialects.

use arrow::datatypes::IntervalMonthDayNano;
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use flightcache_frontend::error::{Because as _, Cause};

/// Number of days in a month, used to convert a fraction of a month to days.
const MONTH_DAYS: f64 = 30.0;
const DAY_SECONDS: f64 = 86_400.0;

/// Multiplies an interval of months, days and nanoseconds by `factor / divisor`.
///
/// Fractions of months become days, and fractions of days become microseconds. Multiplication by a whole number is exact.
pub fn scale_interval([months, days, nanoseconds]: [i64; 3], factor: f64, divisor: f64) -> Result<IntervalMonthDayNano> {
    if divisor == 0.0 {
        return exec_err!("division by zero").because(Cause::DivisionByZero);
    }
    let scale = |count: i64| count as f64 * factor / divisor;
    let rounded = |number: f64| (number * 1e6).round_ties_even() / 1e6;
    let whole = |number: f64| (number.abs() < 2e18).then_some(number as i64);
    let of_months = rounded(scale(months).fract() * MONTH_DAYS);
    let seconds = rounded((scale(days).fract() + of_months.fract()) * DAY_SECONDS);
    let scaled = || {
        let days = whole(scale(days).trunc() + of_months.trunc() + (seconds / DAY_SECONDS).trunc())?;
        let nanoseconds = if (factor / divisor).fract() == 0.0 {
            nanoseconds.checked_mul(whole(factor / divisor)?)?
        } else {
            whole((scale(nanoseconds) / 1e3 + seconds % DAY_SECONDS * 1e6).round_ties_even())?.checked_mul(1_000)?
        };
        Some(IntervalMonthDayNano::new(whole(scale(months))?.try_into().ok()?, days.try_into().ok()?, nanoseconds))
    };
    scaled().ok_or_else(|| exec_datafusion_err!("interval out of range").because(Cause::OutOfRange))
}
