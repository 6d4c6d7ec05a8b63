//! Types that must be read twice, because the Parquet library returns only part of each value in one reading.
//!
//! | Parquet | first reading | second reading | result |
//! |---|---|---|---|
//! | INTERVAL | days and milliseconds | months | months, days and milliseconds |
//! | INT96 as nanoseconds | nanoseconds, which may wrap around | microseconds | nanoseconds, or an error on a mismatch |

use arrow::array::{
    Array as _, ArrayData, ArrayRef, IntervalDayTimeArray, IntervalMonthDayNanoArray, IntervalYearMonthArray,
    TimestampMicrosecondArray, TimestampNanosecondArray, make_array,
};
use arrow::compute::binary;
use arrow::datatypes::{DataType, Field, IntervalMonthDayNano, IntervalUnit, TimeUnit};
use arrow::error::ArrowError;
use arrow::temporal_conversions::timestamp_us_to_datetime;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::basic::Type as PhysicalType;
use parquet::schema::types::SchemaDescriptor;

use crate::leaves::{leaf_types, map_leaves, zip_leaves};

/// Chooses the Arrow types in which to decode a Parquet column, so that converting it to `wanted` loses nothing. `own` is the
/// Parquet library's default field for the column.
///
/// Returns `None` if the default is good enough. Otherwise returns a copy of `own` with new types for its INT96 and INTERVAL
/// leaves. If one pass decodes only part of each value, also returns a field for a second pass.
pub(super) fn readings(own: &Field, wanted: &DataType, parquet: &SchemaDescriptor) -> Option<(Field, Option<Field>)> {
    let wanted = leaf_types(wanted);
    let types_of = |at: usize| match (parquet.columns().get(at)?.physical_type(), *wanted.get(at)?) {
        (PhysicalType::INT96, nanos @ DataType::Timestamp(TimeUnit::Nanosecond, zone)) => {
            Some([nanos.clone(), DataType::Timestamp(TimeUnit::Microsecond, zone.clone())])
        }
        (PhysicalType::INT96, coarser @ DataType::Timestamp(..)) => Some([coarser.clone(), coarser.clone()]),
        (_, DataType::Interval(IntervalUnit::MonthDayNano)) => {
            Some([IntervalUnit::DayTime, IntervalUnit::YearMonth].map(DataType::Interval))
        }
        _ => None,
    };
    (0..wanted.len()).find_map(types_of)?;
    let [first, second] = [0, 1].map(|reading| {
        let mut leaves = 0..;
        map_leaves(own, &mut |leaf| match leaves.next().and_then(types_of) {
            Some(types) => leaf.clone().with_data_type(types[reading].clone()),
            None => leaf.clone(),
        })
    });
    let second = (second != first).then_some(second);
    Some((first, second))
}

/// Combines two arrays that were decoded from the same INTERVAL or INT96 rows, each of which holds only part of every value.
pub(super) fn combined(first: &ArrayRef, second: &ArrayRef) -> Result<ArrayRef> {
    let combined = zip_leaves(first.to_data(), &second.to_data(), &|first, second| match first.data_type() {
        DataType::Interval(_) => with_months(&first.into(), &second.clone().into()),
        _ => check_range(&first.clone().into(), &second.clone().into()).map(|()| first),
    });
    combined.map(make_array).map_err(|error| match error {
        ArrowError::ArithmeticOverflow(message) => Error::new(ErrorKind::Unsupported, message),
        other => Error::new(ErrorKind::Corrupt, other.to_string()),
    })
}

fn with_months(rest: &IntervalDayTimeArray, months: &IntervalYearMonthArray) -> Result<ArrayData, ArrowError> {
    let whole: IntervalMonthDayNanoArray = binary(rest, months, |rest, months| {
        // Parquet's milliseconds are unsigned.
        IntervalMonthDayNano::new(months, rest.days, i64::from(rest.milliseconds.cast_unsigned()) * 1_000_000)
    })?;
    Ok(whole.into_data())
}

fn check_range(nanos: &TimestampNanosecondArray, micros: &TimestampMicrosecondArray) -> Result<(), ArrowError> {
    let mut pairs = nanos.iter().zip(micros).filter_map(|(nanos, micros)| nanos.zip(micros));
    // The nanosecond and microsecond values round differently before 1970, so they may differ by one microsecond.
    let Some((_, micros)) = pairs.find(|(nanos, micros)| (nanos / 1_000).abs_diff(*micros) > 1) else { return Ok(()) };
    let value = timestamp_us_to_datetime(micros).map_or_else(|| format!("{micros} µs"), |time| time.to_string());
    Err(ArrowError::ArithmeticOverflow(format!(
        "the INT96 timestamp {value} is out of range for nanoseconds (years 1677 to 2262); remove int96 = \"ns\" from the source"
    )))
}
