//! Converts timestamps, dates and times to and from integer counts of their unit.

use arrow::array::{Array as _, AsArray as _, make_array};
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use datafusion::common::ScalarValue;

const NANOS_A_DAY: i64 = 86_400_000_000_000;

/// Converts a constant to nanoseconds since 1970, or since midnight if `column` is a time type. A constant without a time zone is
/// read in the column's zone.
pub(super) fn nanos(value: &ScalarValue, column: &DataType) -> Option<i128> {
    if let DataType::Time32(_) | DataType::Time64(_) = column {
        let ScalarValue::Time64Nanosecond(nanos) = value.cast_to(&DataType::Time64(TimeUnit::Nanosecond)).ok()? else {
            return None;
        };
        return nanos.map(i128::from);
    }
    let zone = if let DataType::Timestamp(_, zone) = column { zone.clone() } else { None };
    let own_unit = if let DataType::Timestamp(unit, _) = value.data_type() { Some(unit) } else { None };
    own_unit.into_iter().chain([TimeUnit::Nanosecond, TimeUnit::Microsecond]).find_map(|unit| {
        let to = DataType::Timestamp(unit, zone.clone());
        let count = arrow::compute::cast(&value.cast_to(&to).ok()?.to_array().ok()?, &DataType::Int64).ok()?;
        let count = count.as_primitive_opt::<Int64Type>().filter(|count| count.is_valid(0))?.value(0);
        Some(i128::from(count) * nanos_of_unit(&to))
    })
}

pub fn nanos_of_unit(data_type: &DataType) -> i128 {
    let (DataType::Timestamp(unit, _) | DataType::Time32(unit) | DataType::Time64(unit)) = data_type else {
        return NANOS_A_DAY.into();
    };
    unit_ns(*unit).into()
}

/// Returns the length of a unit in nanoseconds.
pub fn unit_ns(unit: TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    }
}

/// Returns the minimum and maximum of the integer type in which a temporal type is stored.
pub(super) fn range(data_type: &DataType) -> (i64, i64) {
    if data_type.primitive_width() == Some(4) { (i32::MIN.into(), i32::MAX.into()) } else { (i64::MIN, i64::MAX) }
}

/// Builds a temporal value from a `count` of the type's units. Returns `None` if the count is out of range.
pub(super) fn of_type(data_type: &DataType, count: i128) -> Option<ScalarValue> {
    let count = match data_type.primitive_width()? {
        4 => ScalarValue::Int32(Some(count.try_into().ok()?)),
        _ => ScalarValue::Int64(Some(count.try_into().ok()?)),
    };
    let typed = count.to_array().ok()?.to_data().into_builder().data_type(data_type.clone()).build().ok()?;
    ScalarValue::try_from_array(&make_array(typed), 0).ok()
}
