//! Changes of a time zone's UTC offset, near which instants and local times sort differently.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type, TimeUnit};

use flightcache_frontend::literals::{is_utc, nanos_of_unit};

pub(super) const SECOND_NS: i128 = 1_000_000_000;
pub(super) const DAY_SECONDS: i64 = 86_400;

/// Returns whether a zone is a named zone, whose UTC offset may change.
pub(super) fn is_named(zone: &str) -> bool {
    !is_utc(zone) && !zone.starts_with(['+', '-'])
}

/// Returns the zone of a timestamp type, if the zone's offset may change.
pub(super) fn named_zone(data_type: &DataType) -> Option<&str> {
    if let DataType::Timestamp(_, zone) = data_type { zone.as_deref().filter(|zone| is_named(zone)) } else { None }
}

/// Converts seconds to the unit of a date or timestamp type, rounding up.
pub(super) fn in_unit_of(seconds: i64, data_type: &DataType) -> Option<i64> {
    let unit_ns = nanos_of_unit(data_type);
    ((i128::from(seconds) * SECOND_NS + unit_ns - 1) / unit_ns).try_into().ok()
}

/// Returns by how much a zone's offset varies within two days of a time, in the unit of `result`. The time is `count` units of
/// `data_type` since the epoch.
pub(super) fn clock_change(count: i64, data_type: &DataType, zone: &str, result: &DataType) -> Option<i64> {
    let seconds = i64::try_from(i128::from(count) * nanos_of_unit(data_type) / SECOND_NS).ok()?;
    let samples = (-2..=2).map(|days| seconds.checked_add(days * DAY_SECONDS)).collect::<Option<Vec<_>>>()?;
    // Arrow may panic on a local time beyond the calendar.
    let is_in_calendar = seconds.unsigned_abs() < 1 << 40;
    let instants = cast(&Int64Array::from(samples.clone()), &DataType::Timestamp(TimeUnit::Second, Some(Arc::from(zone))));
    let instants = instants.ok().filter(|_| is_in_calendar)?;
    let days = counts(&cast(&instants, &DataType::Date32).ok()?)?;
    let times = counts(&cast(&instants, &DataType::Time32(TimeUnit::Second)).ok()?)?;
    let offsets = (0..samples.len()).map(|at| days[at] * DAY_SECONDS + times[at] - samples[at]);
    in_unit_of(offsets.clone().max()? - offsets.min()?, result)
}

/// Returns the raw integer values of dates or times, or `None` if any value is NULL.
pub(super) fn counts(times: &ArrayRef) -> Option<Vec<i64>> {
    cast(times, &DataType::Int64).ok()?.as_primitive::<Int64Type>().iter().collect()
}
