//! The units that `date_diff`, `date_sub` and `date_add` count in.

use datafusion::common::{Result, plan_err};

pub(super) const SECOND_NS: i64 = 1_000_000_000;
pub(super) const DAY_NS: i64 = 86_400 * SECOND_NS;

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Months(i64),
    Days(i64),
    /// A unit shorter than a day: its length in nanoseconds, and its name in `date_trunc`.
    Nanoseconds(i64, &'static str),
}

impl Unit {
    pub(super) fn parse(function: &str, name: &str) -> Result<Self> {
        Ok(match name.to_lowercase().as_str() {
            "millennium" | "millennia" | "millenniums" => Self::Months(12_000),
            "century" | "centuries" => Self::Months(1_200),
            "decade" | "decades" => Self::Months(120),
            "year" | "years" | "y" | "yr" | "yrs" => Self::Months(12),
            "quarter" | "quarters" => Self::Months(3),
            "month" | "months" | "mon" | "mons" => Self::Months(1),
            "week" | "weeks" | "w" => Self::Days(7),
            "day" | "days" | "d" => Self::Days(1),
            "hour" | "hours" | "h" | "hr" | "hrs" => Self::Nanoseconds(3_600 * SECOND_NS, "hour"),
            "minute" | "minutes" | "m" | "min" | "mins" => Self::Nanoseconds(60 * SECOND_NS, "minute"),
            "second" | "seconds" | "s" | "sec" | "secs" => Self::Nanoseconds(SECOND_NS, "second"),
            "millisecond" | "milliseconds" | "ms" | "msec" | "msecs" => Self::Nanoseconds(1_000_000, "millisecond"),
            "microsecond" | "microseconds" | "us" | "usec" | "usecs" => Self::Nanoseconds(1_000, "microsecond"),
            _ => {
                return plan_err!(
                    "{function} has no unit '{name}'. It has millennium, century, decade, year, quarter, month, week, day, hour, minute, \
                     second, millisecond and microsecond"
                );
            }
        })
    }
}
