//! `mad`, the median absolute deviation. It is exact for decimals, and to the microsecond for times.

use std::cmp::Ordering;

use arrow::array::{ArrayRef, AsArray as _};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type, TimeUnit};
use datafusion::common::{Result, ScalarValue, plan_err};

use crate::arguments::cast;
use crate::forms::TIMESTAMP;

const DAY_US: i128 = 86_400_000_000;

/// Returns the type to which an argument of `mad` is cast, or an error if `mad` does not accept the given type.
pub(super) fn argument_type(given: &DataType) -> Result<DataType> {
    use DataType as T;
    Ok(match given {
        T::Decimal32(digits, scale) | T::Decimal64(digits, scale) | T::Decimal128(digits, scale) => {
            T::Decimal128(*digits, *scale)
        }
        T::Float32 => T::Float32,
        T::Date32 | T::Date64 => TIMESTAMP,
        T::Timestamp(_, zone) => T::Timestamp(TimeUnit::Microsecond, zone.clone()),
        T::Time32(_) | T::Time64(_) => T::Time64(TimeUnit::Microsecond),
        _ if given.is_numeric() || given.is_null() => T::Float64,
        _ => return plan_err!("it takes numbers, dates, times or timestamps"),
    })
}

/// Computes the median absolute deviation from distinct `values` and the number of occurrences of each. `values` must be in
/// ascending order, and must not be empty.
pub(super) fn median_deviation(values: &ArrayRef, counts: &[i64]) -> Result<ScalarValue> {
    // Saturation cannot change the result, because a distance that overflows is greater than the median distance.
    let distance = |a: i128, b| a.saturating_sub(b).saturating_abs();
    match values.data_type() {
        DataType::Decimal128(digits, scale) => {
            let values = values.as_primitive::<Decimal128Type>().values().iter().copied();
            Ok(ScalarValue::Decimal128(Some(mad(values, counts, i128::midpoint, distance, i128::cmp)), *digits, *scale))
        }
        time if time.is_temporal() => {
            let values = cast(values, &DataType::Int64)?;
            let values = values.as_primitive::<Int64Type>().values().iter().map(|us| i128::from(*us));
            let us = mad(values, counts, |a, b| (a + b + 1).div_euclid(2), distance, i128::cmp);
            Ok(ScalarValue::new_interval_mdn(0, (us / DAY_US) as i32, (us % DAY_US) as i64 * 1_000))
        }
        float => {
            let values = cast(values, &DataType::Float64)?;
            let values = values.as_primitive::<Float64Type>().values().iter().copied();
            ScalarValue::from(mad(values, counts, f64::midpoint, |a, b| (a - b).abs(), f64::total_cmp)).cast_to(float)
        }
    }
}

fn mad<T: Copy + Default>(
    values: impl Iterator<Item = T>,
    counts: &[i64],
    midpoint: fn(T, T) -> T,
    distance: fn(T, T) -> T,
    compare: fn(&T, &T) -> Ordering,
) -> T {
    let rows: i64 = counts.iter().sum();
    let median = |sorted: &[(T, i64)]| {
        let at = |mut rank: i64| {
            let found = sorted.iter().find(|(_, count)| {
                rank -= count;
                rank < 0
            });
            found.map_or_else(T::default, |(value, _)| *value)
        };
        midpoint(at((rows - 1) / 2), at(rows / 2))
    };
    let mut counted: Vec<(T, i64)> = values.zip(counts.iter().copied()).collect();
    let middle = median(&counted);
    for (value, _) in &mut counted {
        *value = distance(*value, middle);
    }
    counted.sort_unstable_by(|a, b| compare(&a.0, &b.0));
    median(&counted)
}
