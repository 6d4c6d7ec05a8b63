//! Estimates the distinct count of a column from the distinct counts of its parts, which are row groups or objects.

use datafusion::common::stats::Precision;
use datafusion::common::{ScalarValue, Statistics};

/// Ratio of distinct values to rows at which a column is treated as unique within a row group or object. It is below 1 because
/// the distinct counts are estimates too.
const UNIQUE: f64 = 0.9;
/// Number of bisection steps, enough to find a number up to 2⁶⁴ with a relative error of a millionth.
const STEPS: usize = 26;

/// Estimates a column's distinct count from the counts of its parts (row groups or objects), which are added in order.
///
/// 1. A part whose range does not overlap that of the part before it has new values, and begins a new *run*. A range that has
///    moved by a third of its width counts as a third of a run, as with dates of shipping in the order of sales.
/// 2. The parts of a run are random samples of the same values. How often a part repeats its values tells how many there are.
///
/// For example, ten row groups of 100,000 rows with 63,000 distinct values each give an estimate of 630,000 if the column is
/// sorted, and 100,000 otherwise.
#[derive(Debug, Default)]
pub struct DistinctCount {
    parts: f64,
    runs: f64,
    /// Total number of non-NULL values in all row groups or objects added so far. The next field totals their distinct counts.
    values: f64,
    distinct: f64,
    /// Weighted sums of the distinct counts and of the value counts. Each row group or object is weighted by its value count, so
    /// that large ones count more.
    weighted: [f64; 2],
    largest: f64,
    last_bounds: Option<(ScalarValue, ScalarValue)>,
    is_unknown: bool,
}

impl DistinctCount {
    /// Adds the statistics of one row group or object. `values` is the number of its non-NULL values.
    pub fn add(&mut self, values: u64, distinct: Option<u64>, bounds: Option<(ScalarValue, ScalarValue)>) {
        if values == 0 {
            return;
        }
        let Some(distinct) = distinct else {
            self.is_unknown = true;
            return;
        };
        let is_apart = bounds.as_ref().zip(self.last_bounds.as_ref()).is_some_and(|(this, last)| {
            // In sorted data, one range may end with the value that starts the next, which does not count as an overlap.
            this != last && (this.0 >= last.1 || this.1 <= last.0)
        });
        let moved = || bounds.as_ref().zip(self.last_bounds.as_ref()).and_then(|(this, last)| moved_share(this, last));
        self.runs += if is_apart || self.parts == 0.0 { 1.0 } else { moved().unwrap_or(0.0) };
        self.last_bounds = bounds;
        let distinct = distinct.clamp(1, values) as f64;
        let values = values as f64;
        self.parts += 1.0;
        self.values += values;
        self.distinct += distinct;
        self.weighted[0] += distinct * values;
        self.weighted[1] += values * values;
        self.largest = self.largest.max(distinct);
    }

    /// Returns the estimated distinct count of a column with these bounds. The estimate is absent if any row group or object
    /// lacks a distinct count.
    pub fn estimate(&self, min: &Precision<ScalarValue>, max: &Precision<ScalarValue>) -> Precision<usize> {
        if self.is_unknown {
            return Precision::Absent;
        }
        let [distinct, values] = self.weighted.map(|sum| sum / self.values.max(1.0));
        let estimate = if self.runs >= self.parts || distinct >= UNIQUE * values {
            self.distinct
        } else {
            let of_run = drawn(population(distinct, values), self.values / self.runs);
            (of_run * self.runs).clamp(self.largest, self.distinct)
        };
        let possible = min.get_value().zip(max.get_value()).and_then(|(min, max)| values_between(min, max));
        Precision::Inexact((estimate.round() as u64).min(possible.unwrap_or(u64::MAX)) as usize)
    }
}

/// Returns how far both ends of a range have moved in the same direction, as a fraction of the range's width.
fn moved_share((min, max): &(ScalarValue, ScalarValue), (last_min, last_max): &(ScalarValue, ScalarValue)) -> Option<f64> {
    let distance = |a, b| values_between(a, b).map(|values| values - 1);
    let moved = distance(min, last_min)?.min(distance(max, last_max)?);
    ((min > last_min) == (max > last_max)).then_some((moved as f64 / values_between(min, max)? as f64).min(1.0))
}

/// Returns the number of integers, dates or decimals from `min` to `max`, inclusive. For other types, returns 1 if the two are
/// equal, and `None` otherwise.
pub fn values_between(min: &ScalarValue, max: &ScalarValue) -> Option<u64> {
    let distance = match (min, max) {
        _ if min == max => 0,
        (ScalarValue::Date32(Some(min)), ScalarValue::Date32(Some(max))) => u64::from(max.abs_diff(*min)),
        (ScalarValue::Decimal128(Some(min), ..), ScalarValue::Decimal128(Some(max), ..)) => max.abs_diff(*min).try_into().ok()?,
        _ if min.data_type().is_integer() => max.distance_u64(min)?,
        _ => return None,
    };
    distance.checked_add(1)
}

/// Sets a table's distinct counts from the counts of its objects. The table's bounds must already be merged.
pub(super) fn merge_distinct_counts(table: &mut Statistics, objects: &[Statistics]) {
    for (at, column) in table.column_statistics.iter_mut().enumerate() {
        let mut count = DistinctCount::default();
        for object in objects {
            let Some(part) = object.column_statistics.get(at) else { continue };
            let rows = object.num_rows.get_value().copied().unwrap_or(0);
            let values = rows.saturating_sub(part.null_count.get_value().copied().unwrap_or(0));
            let bounds = part.min_value.get_value().cloned().zip(part.max_value.get_value().cloned());
            count.add(values as u64, part.distinct_count.get_value().map(|&distinct| distinct as u64), bounds);
            if count.is_unknown {
                break;
            }
        }
        column.distinct_count = count.estimate(&column.min_value, &column.max_value);
    }
}

/// Returns the expected number of distinct values in `draws` draws from `population` equally likely values.
fn drawn(population: f64, draws: f64) -> f64 {
    population * -(-draws / population).exp_m1()
}

/// Returns the population size for which [`drawn`] yields `distinct`.
fn population(distinct: f64, draws: f64) -> f64 {
    let mut low = distinct;
    let mut high = u64::MAX as f64;
    for _ in 0..STEPS {
        let middle = (low * high).sqrt();
        if drawn(middle, draws) < distinct {
            low = middle;
        } else {
            high = middle;
        }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimate for ten parts of 100,000 values each. `bounds` maps a part's number to its bounds.
    fn estimate(distinct: u64, bounds: impl Fn(i64) -> (i64, i64)) -> usize {
        let mut count = DistinctCount::default();
        for (min, max) in (0..10).map(&bounds) {
            count.add(100_000, Some(distinct), Some((min.into(), max.into())));
        }
        let [min, max] = [bounds(0).0, bounds(9).1].map(|bound| Precision::Exact(bound.into()));
        let Precision::Inexact(estimate) = count.estimate(&min, &max) else { panic!("no inexact estimate") };
        estimate
    }

    #[test]
    fn parts_add_up_as_their_ranges_and_repeats_say() {
        let wide = |_| (0, i64::MAX);
        assert_eq!(estimate(63_000, |part| (part * 1_000_000, (part + 1) * 1_000_000)), 630_000, "sorted");
        assert_eq!(estimate(63_212, wide).div_ceil(1_000), 100, "samples of 100,000 values");
        assert_eq!(estimate(200, |part| (part * 100, part * 100 + 199)), 1_100, "ranges that overlap by half");
        assert_eq!(estimate(7, wide), 7, "every part has all values");
        assert_eq!(estimate(100_000, wide), 1_000_000, "unique");
        assert_eq!(estimate(100_000, |_| (1, 200_000)), 200_000, "no more than the range has");
        assert_eq!(estimate(1, |part| (part / 5 * 100, part / 5 * 100)), 2, "partition values");
    }

    #[test]
    fn a_part_without_a_count_makes_all_unknown_unless_it_is_empty() {
        let mut count = DistinctCount::default();
        count.add(10, Some(3), None);
        count.add(0, None, None);
        assert_eq!(count.estimate(&Precision::Absent, &Precision::Absent), Precision::Inexact(3));
        count.add(1, None, None);
        assert_eq!(count.estimate(&Precision::Absent, &Precision::Absent), Precision::Absent);
    }
}
