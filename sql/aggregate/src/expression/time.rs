//! `date_bin`, `date_trunc`, `date_part` and casts to dates, evaluated once for each bucket of time.
//!
//! 1. The function's arguments determine a bucket width such that the function is constant within each bucket. For
//!    `date_part('hour', t)`, the width is an hour in UTC, and a quarter of an hour in other time zones.
//! 2. `DataFusion` evaluates the function at the first and the last instant of each bucket between the step's bounds. If the two
//!    results differ for any bucket, as at the ends of the calendar or in a time zone with an unusual offset, the step is
//!    evaluated row by row.
//! 3. A row's dictionary code is the index of its bucket.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef};
use arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_expr::expressions::{CastExpr, Column, Literal};
use flightcache_grouping::arrays::{Offset, array_of, with_offsets};
use flightcache_piece::{Integers, vectorized};

use super::arithmetic::{digits, power_of_ten};
use super::{Call, Expr};
use crate::vector::{Dictionary, Vector, nulls_of, with_null_appended};

pub(super) const SECOND_NS: i64 = 1_000_000_000;
const MINUTE_NS: i64 = 60 * SECOND_NS;
pub(super) const HOUR_NS: i64 = 60 * MINUTE_NS;
pub(super) const DAY_NS: i64 = 24 * HOUR_NS;
/// Granularity of time zone offsets, in nanoseconds. Since 1980, all offsets are multiples of 15 minutes.
const ZONE_STEP_NS: i64 = 15 * MINUTE_NS;
const YEAR_1980_NS: i64 = 315_532_800 * SECOND_NS;
/// Minimum mean number of rows per time bucket in a batch at which a function is evaluated once per bucket, instead of once per
/// row.
const MIN_ROWS_A_BUCKET: i64 = 2;
/// Maximum ratio of cached time buckets to the buckets that the current batch needs. A larger cached range is dropped, because
/// unused buckets enlarge the table of groups.
const MAX_EXCESS: i64 = 4;

/// Time buckets of equal width: bucket `k` begins at `origin + k * width`. All fields are in the unit of the timestamps.
pub(super) struct Buckets {
    width: i64,
    origin: i64,
    /// Earliest timestamp for which the buckets are valid. A batch with an earlier timestamp is evaluated row by row.
    earliest: i64,
}

/// The cached results of a time function such as `date_trunc`, with one result for each time bucket in a range.
pub(super) struct BucketValues {
    buckets: RangeInclusive<i64>,
    /// The result for each bucket. `None` if the function is not constant within each bucket. The result for NULL is appended only
    /// if a row is NULL, because a NULL entry slows down each use of the dictionary.
    values: Option<ArrayRef>,
}

impl Buckets {
    /// Returns the time intervals (buckets) within which `expr` should be constant, such as hours for `date_trunc('hour', t)`.
    /// Returns `None` for an unsupported function. `expr` must refer to a single column of type `input`.
    pub(super) fn new(expr: &Expr, input: &DataType) -> Option<Self> {
        let DataType::Timestamp(unit, zone) = input else { return None };
        let is_utc = zone.as_deref().is_none_or(|zone| matches!(zone, "UTC" | "+00:00"));
        let local = |width_ns: i64| if is_utc { (width_ns, 0, i64::MIN) } else { (width_ns.min(ZONE_STEP_NS), 0, YEAR_1980_NS) };
        let (width_ns, origin_ns, earliest_ns) = if let Some(cast) = expr.downcast_ref::<CastExpr>() {
            (*cast.cast_type() == DataType::Date32).then(|| local(DAY_NS))?
        } else {
            let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
            let [first, time, rest @ ..] = call.args() else { return None };
            let first = literal(first).filter(|_| time.is::<Column>())?;
            match call.name() {
                "date_bin" => stride(first, rest).map(|(width, origin)| (width, origin, i64::MIN))?,
                "date_trunc" | "date_part" => local(calendar_unit(first.try_as_str()??)?),
                _ => return None,
            }
        };
        let tick_ns = power_of_ten(digits(*unit), 9)?;
        let is_whole = width_ns > tick_ns && width_ns % tick_ns == 0 && origin_ns % tick_ns == 0;
        let width = width_ns / tick_ns;
        is_whole.then(|| Self { width, origin: (origin_ns / tick_ns).rem_euclid(width), earliest: earliest_ns / tick_ns })
    }

    pub(super) fn evaluate(&self, call: &Call, times: &Integers, cache: &mut Option<BucketValues>) -> Option<Vector> {
        let (low, high) = bounds(times).filter(|(low, _)| *low >= self.earliest)?;
        let first = low.checked_sub(self.origin)?.div_euclid(self.width);
        let last = high.checked_sub(self.origin)?.div_euclid(self.width);
        let count = last.checked_sub(first)?.checked_add(1)?;
        let nulls = nulls_of(times);
        cache.take_if(|BucketValues { buckets, values }| {
            let span = buckets.end() - buckets.start();
            let lacks_null = nulls.is_some() && values.as_ref().is_some_and(|values| values.len() as i64 == span + 1);
            !buckets.contains(&first) || !buckets.contains(&last) || span / MAX_EXCESS > count || lacks_null
        });
        if cache.is_none() && count <= (times.len() as i64 / MIN_ROWS_A_BUCKET).max(1) {
            // Add a margin, because the next batches usually have slightly different bounds.
            let buckets = first.checked_sub(count / 16)?..=last.checked_add(count / 16)?;
            let values = self.values(call, &buckets).map(|values| values.slice(0, values.len() - usize::from(nulls.is_none())));
            *cache = Some(BucketValues { buckets, values });
        }
        let BucketValues { buckets, values } = cache.as_ref()?;
        let values = values.as_ref()?;
        if count == 1 && nulls.is_none() {
            return Some(Vector::Constant(values.slice((first - buckets.start()) as usize, 1)));
        }
        let shift = times.base.wrapping_sub(self.start(*buckets.start())?) as u64;
        let mut codes = with_offsets!(&times.offsets, offsets => quotients(offsets, shift, self.width as u64));
        if let Some(nulls) = nulls {
            (!nulls.inner()).set_indices().for_each(|row| codes[row] = values.len() as u32 - 1);
        }
        Some(Vector::Dictionary(Dictionary::of_codes(codes, Arc::clone(values))))
    }

    fn start(&self, bucket: i64) -> Option<i64> {
        bucket.checked_mul(self.width)?.checked_add(self.origin)
    }

    fn values(&self, call: &Call, buckets: &RangeInclusive<i64>) -> Option<ArrayRef> {
        // Check that all instants, and their distances from the first instant, fit in 64 bits.
        let first = self.start(*buckets.start())?;
        self.start(buckets.end().checked_add(1)?)?.checked_sub(first)?;
        let at = |within: i64| {
            let times = (0..=buckets.end() - buckets.start()).map(|bucket| first + bucket * self.width + within);
            let times = with_null_appended(&array_of(times, None, call.schema.field(0).data_type()).ok()?).ok()?;
            let rows = times.len();
            call.evaluate(vec![times], rows).ok()
        };
        let values = at(0)?;
        (values.logical_null_count() <= 1 && *values == *at(self.width - 1)?).then_some(values)
    }
}

pub(super) fn literal(expr: &Expr) -> Option<&ScalarValue> {
    expr.downcast_ref::<Literal>().map(Literal::value)
}

/// Returns the width and origin of the buckets of `date_bin`, in nanoseconds. `date_bin` ignores time zones.
pub(super) fn stride(interval: &ScalarValue, origin: &[Expr]) -> Option<(i64, i64)> {
    let origin = match origin.first().map(literal) {
        None => 0,
        Some(Some(ScalarValue::TimestampNanosecond(origin, _))) => (*origin)?,
        Some(_) => return None,
    };
    let (months, days, nanoseconds) = match interval {
        ScalarValue::IntervalMonthDayNano(Some(interval)) => (interval.months, interval.days, interval.nanoseconds),
        ScalarValue::IntervalDayTime(Some(interval)) => (0, interval.days, i64::from(interval.milliseconds) * 1_000_000),
        _ => return None,
    };
    if months == 0 {
        Some((i64::from(days).checked_mul(DAY_NS)?.checked_add(nanoseconds)?, origin))
    } else {
        (months > 0 && origin % DAY_NS == 0).then_some((DAY_NS, 0))
    }
}

/// Returns the width, in nanoseconds, of the buckets within which the named unit of `date_trunc` or `date_part` is constant.
pub(super) fn calendar_unit(name: &str) -> Option<i64> {
    match name.to_lowercase().as_str() {
        "minute" => Some(MINUTE_NS),
        "hour" => Some(HOUR_NS),
        "day" | "dow" | "isodow" | "doy" | "week" | "month" | "quarter" | "year" | "isoyear" => Some(DAY_NS),
        _ => None,
    }
}

/// Returns the minimum and the maximum value, or `None` if all rows are NULL.
fn bounds(integers: &Integers) -> Option<(i64, i64)> {
    let (low, high) = with_offsets!(&integers.offsets, offsets => match nulls_of(integers) {
        None => offset_bounds(offsets),
        Some(nulls) => nulls.valid_indices().map(|row| offsets[row].wide()).fold((u64::MAX, 0), |(low, high), offset| {
            (low.min(offset), high.max(offset))
        }),
    });
    (low <= high).then(|| (integers.base.wrapping_add(low as i64), integers.base.wrapping_add(high as i64)))
}

fn offset_bounds<T: Offset + Ord>(offsets: &[T]) -> (u64, u64) {
    let Some(&first) = offsets.first() else { return (u64::MAX, 0) };
    vectorized(
        #[inline(always)]
        || {
            let mut low = first;
            let mut high = first;
            for &offset in offsets {
                low = low.min(offset);
                high = high.max(offset);
            }
            (low.wide(), high.wide())
        },
    )
}

/// Returns `(offset + shift) / divisor` for each row. To avoid a division per row, it multiplies by the reciprocal and corrects
/// the estimate, which is too small by at most one.
fn quotients<T: Offset>(offsets: &[T], shift: u64, divisor: u64) -> Vec<u32> {
    let reciprocal = u128::from(u64::MAX / divisor);
    let quotient = |offset: &T| {
        let dividend = offset.wide().wrapping_add(shift);
        let estimate = ((u128::from(dividend) * reciprocal) >> 64) as u64;
        (estimate + u64::from(dividend - estimate * divisor >= divisor)) as u32
    };
    offsets.iter().map(quotient).collect()
}
