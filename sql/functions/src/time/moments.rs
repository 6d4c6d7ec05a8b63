//! Row-by-row access to arrays of dates, times and timestamps, in any unit and time zone.

use std::sync::Arc;

use arrow::array::Array;
use arrow::array::timezone::Tz;
use arrow::datatypes::DataType;
use chrono::{DateTime, NaiveDateTime, Offset as _, TimeDelta, TimeZone as _};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use flightcache_frontend::literals::unit_ns;

use super::unit::{DAY_NS, SECOND_NS};
use crate::arguments::{Integers, cast};

#[derive(Clone, Copy)]
pub(crate) struct Moment<'a> {
    /// The local date and time in the value's zone. A value of type `TIME` has the date 1970-01-01.
    pub(crate) local: NaiveDateTime,
    pub(crate) offset_seconds: i32,
    pub(crate) zone: Option<&'a str>,
}

pub(crate) struct Moments {
    ticks: Integers,
    tick_ns: i64,
    zone: Option<(Arc<str>, Tz)>,
}

/// Returns the length in nanoseconds of the unit in which a date, time, timestamp or duration type is stored.
pub(super) fn tick_ns(data_type: &DataType) -> Result<i64> {
    match data_type {
        DataType::Date32 => Ok(DAY_NS),
        DataType::Timestamp(unit, _) | DataType::Time32(unit) | DataType::Time64(unit) | DataType::Duration(unit) => {
            Ok(unit_ns(*unit))
        }
        other => exec_err!("{other} is no date or time"),
    }
}

impl Moments {
    pub(crate) fn new(array: &dyn Array) -> Result<Self> {
        let zone = match array.data_type() {
            DataType::Timestamp(_, Some(zone)) => Some((Arc::clone(zone), zone.parse()?)),
            _ => None,
        };
        let ticks = match array.data_type() {
            DataType::Time32(_) => Integers::new(&cast(array, &DataType::Int32)?)?,
            _ => Integers::new(array)?,
        };
        Ok(Self { ticks, tick_ns: tick_ns(array.data_type())?, zone })
    }

    /// Returns a row's value in nanoseconds since the Unix epoch, or `None` for NULL.
    pub(crate) fn instant_ns(&self, row: usize) -> Option<i128> {
        self.ticks.get(row).map(|ticks| i128::from(ticks) * i128::from(self.tick_ns))
    }

    #[inline]
    pub(crate) fn get(&self, row: usize) -> Result<Option<Moment<'_>>> {
        let Some(ticks) = self.ticks.get(row) else { return Ok(None) };
        self.moment(ticks)
            .map(Some)
            .ok_or_else(|| exec_datafusion_err!("a date lies beyond the calendar: it is stored as {ticks}"))
    }

    #[inline]
    fn moment(&self, ticks: i64) -> Option<Moment<'_>> {
        // A division by a constant takes far less time than one by a variable.
        let split = |per_second: i64| (ticks.div_euclid(per_second), ticks.rem_euclid(per_second) * self.tick_ns);
        let (seconds, nanoseconds) = match self.tick_ns {
            1 => split(SECOND_NS),
            1_000 => split(1_000_000),
            1_000_000 => split(1_000),
            _ => (ticks.checked_mul(self.tick_ns / SECOND_NS)?, 0),
        };
        let utc = DateTime::from_timestamp(seconds, nanoseconds as u32)?.naive_utc();
        let offset_seconds =
            self.zone.as_ref().map_or(0, |(_, zone)| zone.offset_from_utc_datetime(&utc).fix().local_minus_utc());
        let local = if offset_seconds == 0 { utc } else { utc.checked_add_signed(TimeDelta::seconds(offset_seconds.into()))? };
        Some(Moment { local, offset_seconds, zone: self.zone.as_ref().map(|(name, _)| &**name) })
    }
}
