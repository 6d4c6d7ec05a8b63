//! Exact quantiles, `mad`, `mode` and `histogram`. Each accumulator that keeps a group's values computes its result here.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, Decimal128Array, Float64Array, IntervalMonthDayNanoArray, MapArray, StructArray,
    UInt64Array, make_comparator,
};
use arrow::buffer::OffsetBuffer;
use arrow::compute::{SortOptions, cast};
use arrow::datatypes::{DataType, Decimal128Type, Field, FieldRef, Fields, Float64Type, Int64Type, IntervalMonthDayNano};
use datafusion::common::{Result, ScalarValue};
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::{PhysicalExpr, PhysicalSortExpr};
use flightcache_frontend::markers;

use super::lists::{non_empty, ranges};
use crate::NONE;
use crate::arrays::{has_words, indices, ordered_words, take};

/// Relative tolerance for rounding errors in the rank of a quantile. For example, `0.07 * 100` is slightly more than 7 in
/// floating point, but must select the 7th row.
const RANK_TOLERANCE: f64 = 1e-15;
const DAY_US: i128 = 86_400_000_000;

/// A statistic of the values of a group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Statistic {
    /// The median of floats.
    Median,
    /// `percentile_cont` of floats, with the fraction for an ascending order.
    Continuous(f64),
    /// The first value in the given order at which the cumulative fraction of the rows reaches the given fraction.
    Discrete(f64, SortOptions),
    /// `mad`, the median of the distances from the median. It is exact for decimals, and to the microsecond for times.
    Deviation,
    /// The most frequent value. A tie goes to the first value in the given order.
    Mode(SortOptions),
    /// A map from each value to its frequency.
    Histogram,
}

impl Statistic {
    /// Returns the statistic of a call, or `None` for another function or a fraction that is not a constant from 0 to 1.
    pub fn of(function: &str, arguments: &[Arc<dyn PhysicalExpr>], order: &[PhysicalSortExpr]) -> Option<Self> {
        let order = order.first().map_or_default(|key| key.options);
        let fraction = || match arguments.get(1)?.downcast_ref::<Literal>()?.value() {
            ScalarValue::Float64(Some(fraction @ 0.0..=1.0)) => Some(*fraction),
            _ => None,
        };
        Some(match function {
            "_plain_median" => Self::Median,
            "_plain_percentile_cont" => Self::Continuous(if order.descending { 1.0 - fraction()? } else { fraction()? }),
            "quantile_disc" => Self::Discrete(fraction()?, order),
            "mad" => Self::Deviation,
            "mode" => Self::Mode(order),
            "histogram" => Self::Histogram,
            _ => return None,
        })
    }

    /// Returns the statistic of each group, or NULL for a group without values.
    ///
    /// `offsets` divides `values` into groups. `counts` says how often each value occurs, and is empty if each occurs once. No
    /// value may be NULL. A mode and a histogram need counts, and distinct values within each group.
    pub fn results(self, offsets: &OffsetBuffer<i32>, values: &ArrayRef, counts: &[i64]) -> Result<ArrayRef> {
        let lists = Lists { offsets, counts: if counts.iter().all(|&count| count == 1) { &[] } else { counts } };
        // Saturation cannot change the result, because a distance that overflows is greater than the median distance.
        let distance = |a: i128, b| a.saturating_sub(b).saturating_abs();
        match (self, values.data_type()) {
            (Self::Mode(order), _) => {
                let (words, compare) = comparable(values, order)?;
                let better = |&a: &usize, &b: &usize| counts[b].cmp(&counts[a]).then_with(|| compare(&words[a], &words[b]));
                take(values, &indices(ranges(offsets).map(|rows| rows.min_by(better).map_or(NONE, |row| row as u32)).collect()))
            }
            (Self::Histogram, key) => {
                let (mut words, compare) = comparable(values, SortOptions::default())?;
                ranges(offsets).for_each(|rows| words[rows].sort_unstable_by(&compare));
                let keys = take(values, &words.iter().map(|&(_, row)| row).collect())?;
                let counts = UInt64Array::from_iter_values(words.iter().map(|&(_, row)| counts[row as usize] as u64));
                let (field, fields) = histogram_entries(key);
                let entries = StructArray::try_new(fields, vec![keys, Arc::new(counts)], None)?;
                Ok(Arc::new(MapArray::try_new(field, offsets.clone(), entries, Some(non_empty(offsets)), false)?))
            }
            (_, float) if float.is_floating() => {
                let doubles = cast(values, &DataType::Float64)?;
                let doubles = doubles.as_primitive::<Float64Type>().values();
                let results = lists.map(doubles, canonical, f64::total_cmp, |group| match self {
                    Self::Continuous(fraction) => {
                        let position = (group.rows - 1) as f64 * fraction;
                        let (low, high) = group.neighbours(position as i64, position.fract() > 0.0)?;
                        Some(interpolate(low, high, position.fract()))
                    }
                    Self::Discrete(fraction, order) => group.discrete(fraction, order),
                    Self::Deviation => group.deviation(f64::midpoint, |a, b| (a - b).abs()),
                    _ => group.median(f64::midpoint),
                });
                Ok(cast(&results.collect::<Float64Array>(), float)?)
            }
            (Self::Discrete(fraction, order), _) => {
                let (words, compare) = comparable(values, SortOptions::default())?;
                let chosen = lists.map(&words, |word| word, compare, |group| group.discrete(fraction, order));
                take(values, &indices(chosen.map(|word| word.map_or(NONE, |(_, row)| row)).collect()))
            }
            (_, decimal @ DataType::Decimal128(..)) => {
                let values = values.as_primitive::<Decimal128Type>().values();
                let results = lists.map(values, |value| value, i128::cmp, |group| group.deviation(i128::midpoint, distance));
                Ok(Arc::new(results.collect::<Decimal128Array>().with_data_type(decimal.clone())))
            }
            _ => {
                let times = cast(values, &DataType::Int64)?;
                let results = lists.map(times.as_primitive::<Int64Type>().values(), i128::from, i128::cmp, |group| {
                    let us = group.deviation(|a, b| (a + b + 1).div_euclid(2), distance)?;
                    Some(IntervalMonthDayNano::new(0, (us / DAY_US) as i32, (us % DAY_US) as i64 * 1_000))
                });
                Ok(Arc::new(results.collect::<IntervalMonthDayNanoArray>()))
            }
        }
    }
}

/// Returns the `entries` field of the map that `histogram` returns, and the key and value fields inside it.
pub fn histogram_entries(key: &DataType) -> (FieldRef, Fields) {
    let fields = Fields::from(vec![Field::new("key", key.clone(), false), Field::new("value", DataType::UInt64, true)]);
    (Arc::new(Field::new_struct("entries", fields.clone(), false)), fields)
}

/// Maps all NaNs to the same value, and both zeros too.
pub(super) fn canonical(value: f64) -> f64 {
    if value.is_nan() { f64::NAN } else { value + 0.0 }
}

/// A value of any type, represented by its [word](crate::arrays::words()) and its row.
type Word = (u64, u32);

/// Returns a [`Word`] for each value, and their order. Only equal words need a comparison of the values.
fn comparable(values: &ArrayRef, order: SortOptions) -> Result<(Vec<Word>, impl Fn(&Word, &Word) -> Ordering)> {
    let keys = markers::canonical(Arc::clone(values));
    let words = if has_words(keys.data_type()) { ordered_words(&keys, order)? } else { vec![0; keys.len()] };
    // A NULL inside a list or a struct is greater than any value, as in `DuckDB` and `PostgreSQL`.
    let of_rows = make_comparator(&keys, &keys, order.with_nulls_first(order.descending))?;
    let compare = move |a: &Word, b: &Word| a.0.cmp(&b.0).then_with(|| of_rows(a.1 as usize, b.1 as usize));
    Ok((words.into_iter().zip(0..).collect(), compare))
}

/// Returns the point at `weight` of the way from `low` to `high`.
fn interpolate(low: f64, high: f64, weight: f64) -> f64 {
    let distance = high - low;
    if low.total_cmp(&high).is_eq() {
        low
    } else if distance.is_finite() {
        low + distance * weight
    } else {
        // The distance has overflowed, or an end is infinite. This form rounds more, but has the right value in both cases.
        low * (1.0 - weight) + high * weight
    }
}

/// The division of values into groups, and the count of each value unless all counts are 1.
struct Lists<'a> {
    offsets: &'a OffsetBuffer<i32>,
    counts: &'a [i64],
}

impl<'a> Lists<'a> {
    /// Calls `result` with the converted values of each group that has any.
    fn map<V: Copy, T, C, R>(
        &self,
        values: &[V],
        convert: impl Fn(V) -> T,
        compare: C,
        result: impl Fn(&mut Group<'a, T, C>) -> Option<R>,
    ) -> impl Iterator<Item = Option<R>> {
        let mut group = Group { values: Vec::new(), counts: None, rows: 0, sorted: Vec::new(), compare };
        ranges(self.offsets).map(move |rows: Range<usize>| {
            group.counts = self.counts.get(rows.clone());
            group.rows = group.counts.map_or(rows.len() as i64, |counts| counts.iter().sum());
            group.values.clear();
            group.values.extend(values[rows].iter().copied().map(&convert));
            if group.rows > 0 { result(&mut group) } else { None }
        })
    }
}

/// A copy of the values of one group.
struct Group<'a, T, C> {
    values: Vec<T>,
    counts: Option<&'a [i64]>,
    rows: i64,
    /// A buffer for sorting the values with their counts.
    sorted: Vec<(T, i64)>,
    compare: C,
}

impl<T: Copy, C: Fn(&T, &T) -> Ordering> Group<'_, T, C> {
    /// Returns the values at `rank` and at `rank + 1` in sorted order, or the value at `rank` twice if `wants_next` is false.
    fn neighbours(&mut self, rank: i64, wants_next: bool) -> Option<(T, T)> {
        let Some(counts) = self.counts else {
            let (_, &mut low, above) = self.values.select_nth_unstable_by(rank as usize, &self.compare);
            return Some((low, if wants_next { above.iter().copied().min_by(&self.compare)? } else { low }));
        };
        self.sorted.clear();
        self.sorted.extend(self.values.iter().copied().zip(counts.iter().copied()));
        self.sorted.sort_unstable_by(|a, b| (self.compare)(&a.0, &b.0));
        let at = |mut rank: i64| {
            self.sorted.iter().find_map(|&(value, count)| {
                rank -= count;
                (rank < 0).then_some(value)
            })
        };
        at(rank).zip(at(rank + i64::from(wants_next)))
    }

    fn discrete(&mut self, fraction: f64, order: SortOptions) -> Option<T> {
        let rank = ((self.rows as f64 * fraction * (1.0 - RANK_TOLERANCE)).ceil() as i64 - 1).max(0);
        Some(self.neighbours(if order.descending { self.rows - 1 - rank } else { rank }, false)?.0)
    }

    fn median(&mut self, midpoint: fn(T, T) -> T) -> Option<T> {
        self.neighbours((self.rows - 1) / 2, self.rows % 2 == 0).map(|(low, high)| midpoint(low, high))
    }

    fn deviation(&mut self, midpoint: fn(T, T) -> T, distance: impl Fn(T, T) -> T) -> Option<T> {
        let middle = self.median(midpoint)?;
        self.values.iter_mut().for_each(|value| *value = distance(*value, middle));
        self.median(midpoint)
    }
}
