//! Computes an upper bound for the groups in each hash bucket, and finds the buckets that may hold the top-k groups.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray, RecordBatch};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::{SortOptions, filter_record_batch};
use arrow::datatypes::{DataType, Decimal128Type, Float64Type};
use datafusion::common::hash_utils::{RandomState, create_hashes};
use datafusion::common::{Result, ScalarValue};
use datafusion::functions_aggregate::{min_max::max_udaf, sum::sum_udaf};
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::lit;
use flightcache_grouping::Groups;
use flightcache_grouping::arrays::{array_of, fill_nulls, has_distinct_words, ordered_words};
use flightcache_grouping::keys::{GroupKeys, MULTIPLIER};
use flightcache_grouping::states::States;

use super::failures::Checks;
use crate::Expr;
use crate::task::evaluate;

const BUCKETS: usize = 1 << u16::BITS;
/// The bound of a bucket without rows.
const EMPTY: i64 = i64::MIN;
/// Minimum number of non-empty hash buckets for pruning to be worthwhile. With fewer groups, the aggregate's table fits in the
/// CPU caches anyway.
const MIN_USED_BUCKETS: usize = BUCKETS / 4;
/// Minimum factor by which pruning must reduce the number of non-empty hash buckets. Otherwise all rows are kept.
const MIN_REDUCTION: usize = 4;
/// Factor that converts floats to fixed-point integers, which are used to bound their sums. For a float below `MAX_FLOAT`, the
/// result fits in 64 bits.
const FLOAT_SCALE: f64 = 65_536.0;
const MAX_FLOAT: f64 = 1e14;
/// Upper bound of the rounding error of a sum of up to 2³⁰ floats in any order, relative to the sum of their magnitudes.
const FLOAT_ERROR: f64 = 1e-6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Measure {
    Count,
    Sum,
    /// `max` in descending order, or `min` in ascending order.
    Extreme,
}

/// Describes how a top-k query ranks an aggregate's groups, using expressions over the aggregate's input.
#[derive(Clone, Debug)]
pub(super) struct Ranking {
    pub(super) keys: Vec<Expr>,
    pub(super) key_types: Vec<DataType>,
    pub(super) value: Expr,
    pub(super) measure: Measure,
    pub(super) options: SortOptions,
    /// Number of top groups that the query needs: the k of top-k.
    pub(super) places: usize,
    pub(super) checks: Checks,
}

/// Buffered rows with the hash bucket of each row, and an upper bound on the aggregate value of the groups in each bucket.
#[derive(Default)]
pub(super) struct BucketedRows {
    pub(super) batches: Vec<(RecordBatch, Vec<u16>)>,
    bounds: Vec<i64>,
    /// The sum of [`Checks::range_share`] over the batches.
    range_share: f64,
}

/// The upper bound of each hash bucket over all partitions.
pub(super) struct MergedBounds {
    bounds: Vec<i64>,
    used_buckets: usize,
    /// For each hash bucket, whether it is among the most promising: those with the highest upper bounds on a group's aggregate
    /// value.
    is_best: Vec<bool>,
}

/// The keys of some groups, and then the aggregated score of each. There are no columns if there are no groups.
pub(super) type GroupTotals = Vec<ArrayRef>;

impl Ranking {
    /// Converts each row's aggregate argument to an integer score, and returns the scores with their null buffer. A group ranks
    /// higher if the sum or maximum of its scores is greater. Returns `None` if a term of a sum does not fit in 64 bits. Float
    /// terms are rounded up if `rounding` is 1, and down if it is -1.
    fn scores(&self, batch: &RecordBatch, rounding: f64) -> Result<Option<(Vec<i64>, Option<NullBuffer>)>> {
        let values = evaluate([&self.value], batch)?.remove(0);
        let scores = match self.measure {
            Measure::Count => vec![1; values.len()],
            Measure::Sum if let Some(floats) = values.as_primitive_opt::<Float64Type>() => {
                if !floats.values().iter().all(|value| value.abs() < MAX_FLOAT) {
                    return Ok(None);
                }
                let scaled = floats.values().iter().map(|value| value * FLOAT_SCALE);
                scaled.map(|value| (value + rounding * (value.abs() * FLOAT_ERROR + 1.0)) as i64).collect()
            }
            Measure::Sum if !has_distinct_words(&values) => return Ok(None),
            // Convert the unsigned sort keys to scores, where greater is better. In descending order, a signed integer's score is
            // the integer itself.
            _ => ordered_words(&values, self.options)?.into_iter().map(|word| word as i64 ^ i64::MAX).collect(),
        };
        Ok(Some((scores, values.logical_nulls())))
    }

    /// Adds a batch to `rows`. Returns false, and adds nothing, if no upper bound can be computed for its values.
    /// Fails if the aggregate would fail for one of the rows.
    pub(super) fn add(&self, rows: &mut BucketedRows, batch: &RecordBatch) -> Result<bool> {
        rows.range_share += self.checks.range_share(batch)?;
        let Some((mut scores, nulls)) = self.scores(batch, 1.0)? else { return Ok(false) };
        // With `NULLS FIRST`, a group that has only NULLs ranks first. So NULL gets the highest score, and its bucket is always
        // kept.
        let of_null = if self.options.nulls_first && self.measure != Measure::Count { i64::MAX } else { i64::MIN };
        fill_nulls(&mut scores, nulls.as_ref(), of_null);
        let mut hashes = vec![0; batch.num_rows()];
        create_hashes(&evaluate(&self.keys, batch)?, &RandomState::with_seed(MULTIPLIER), &mut hashes)?;
        let buckets: Vec<u16> = hashes.iter().map(|hash| (hash.wrapping_mul(MULTIPLIER) >> 48) as u16).collect();
        rows.bounds.resize(BUCKETS, EMPTY);
        let bounds = &mut rows.bounds[..BUCKETS];
        for (&bucket, score) in buckets.iter().zip(scores) {
            bounds[usize::from(bucket)] = self.raised(bounds[usize::from(bucket)], score);
        }
        rows.batches.push((batch.clone(), buckets));
        Ok(true)
    }

    #[inline]
    fn raised(&self, bound: i64, score: i64) -> i64 {
        if self.measure == Measure::Extreme { bound.max(score) } else { bound.max(0).saturating_add(score.max(0)) }
    }

    /// Merges the upper bounds of all `parts`, and picks the buckets with the highest bounds. Returns `None` if there are too few
    /// groups for pruning to pay, or if a sum may overflow.
    pub(super) fn merged_bounds(&self, parts: &[&BucketedRows]) -> Option<MergedBounds> {
        let mut bounds = vec![EMPTY; BUCKETS];
        for part in parts {
            for (bound, &of_part) in bounds.iter_mut().zip(&part.bounds).filter(|(_, of_part)| **of_part != EMPTY) {
                *bound = self.raised(*bound, of_part);
            }
        }
        let mut used: Vec<usize> = (0..BUCKETS).filter(|&bucket| (EMPTY + 1..i64::MAX).contains(&bounds[bucket])).collect();
        if used.len() < MIN_USED_BUCKETS || parts.iter().map(|part| part.range_share).sum::<f64>() >= 1.0 {
            return None;
        }
        let mut is_best = vec![false; BUCKETS];
        for &bucket in &*used.select_nth_unstable_by_key(2 * self.places, |&bucket| Reverse(bounds[bucket])).0 {
            is_best[bucket] = true;
        }
        Some(MergedBounds { bounds, used_buckets: used.len(), is_best })
    }

    fn no_groups(&self) -> Result<Groups> {
        let function = if self.measure == Measure::Extreme { max_udaf() } else { sum_udaf() };
        let total =
            AggregateExprBuilder::new(function, vec![lit(ScalarValue::Decimal128(None, 38, 0))]).alias("score").build()?;
        Groups::new(GroupKeys::of_types(&self.key_types), &[Arc::new(total)])
    }

    /// Aggregates the rows of one partition that lie in the buckets with the highest bounds. Returns `None` if a value is too
    /// large for a score.
    pub(super) async fn totals(&self, part: &BucketedRows, bounds: &MergedBounds) -> Result<Option<GroupTotals>> {
        let mut totals = self.no_groups()?;
        for (batch, buckets) in &part.batches {
            let batch = rows_in(batch, buckets, &bounds.is_best)?;
            let Some((scores, nulls)) = self.scores(&batch, -1.0)? else { return Ok(None) };
            let scores = array_of(scores.into_iter(), nulls, &DataType::Decimal128(38, 0))?;
            totals.update(&evaluate(&self.keys, &batch)?, |_| Ok((vec![Arc::clone(&scores)], None)))?;
            crate::task::checkpoint().await;
        }
        totals.into_states().map(Some)
    }

    /// Returns, for each bucket, whether it may hold one of the top-k groups. `parts` must have the totals of every partition.
    /// Returns `None` if too few buckets can be ruled out.
    pub(super) fn winners_of(&self, bounds: &MergedBounds, parts: &[GroupTotals]) -> Result<Option<Vec<bool>>> {
        let mut all = self.no_groups()?;
        parts.iter().filter(|part| !part.is_empty()).try_for_each(|part| all.merge(part))?;
        let (_, totals) = all.finish(States::results)?;
        let mut scores: Vec<_> = totals.iter().flat_map(AsArray::as_primitive::<Decimal128Type>).collect();
        scores.sort_unstable_by_key(|&total| Reverse(total));
        let Some(&Some(threshold)) = scores.get(self.places - 1) else { return Ok(None) };
        let winners: Vec<bool> = bounds.bounds.iter().map(|&bound| i128::from(bound) >= threshold).collect();
        Ok((winners.iter().filter(|&&wins| wins).count() * MIN_REDUCTION <= bounds.used_buckets).then_some(winners))
    }

    /// Like [`Ranking::winners_of`], but computes the bounds and the totals of all `parts` in the calling task.
    pub(super) async fn winners(&self, parts: &[&BucketedRows]) -> Result<Option<Vec<bool>>> {
        let Some(bounds) = self.merged_bounds(parts) else { return Ok(None) };
        let mut totals = Vec::new();
        for part in parts {
            let Some(of_part) = self.totals(part, &bounds).await? else { return Ok(None) };
            totals.push(of_part);
        }
        self.winners_of(&bounds, &totals)
    }
}

/// Returns the rows of `batch` that lie in the chosen hash buckets. `buckets` holds each row's bucket, and `is_chosen` has one
/// flag per bucket.
pub(super) fn rows_in(batch: &RecordBatch, buckets: &[u16], is_chosen: &[bool]) -> Result<RecordBatch> {
    let is_chosen = &is_chosen[..BUCKETS];
    Ok(filter_record_batch(
        batch,
        &BooleanBuffer::collect_bool(buckets.len(), |row| is_chosen[usize::from(buckets[row])]).into(),
    )?)
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;
    use arrow::datatypes::Int64Type;
    use datafusion::physical_expr::expressions::Column;
    use futures::FutureExt as _;

    use super::*;

    /// Returns the keys that survive pruning for the top two groups. Each of two input partitions has the `special` rows, and
    /// 15,000 groups with the value 1.
    fn kept(measure: Measure, options: SortOptions, special: &[(i64, Option<i64>)]) -> Option<Vec<i64>> {
        let column = |at| Arc::new(Column::new("", at)) as Expr;
        let ranking = Ranking {
            keys: vec![column(0)],
            key_types: vec![DataType::Int64],
            value: column(1),
            measure,
            options,
            places: 2,
            checks: Checks::default(),
        };
        let parts = [100, 20_000].map(|first| {
            let (keys, values): (Vec<_>, Vec<_>) =
                (first..first + 15_000).map(|key| (key, Some(1))).chain(special.to_vec()).unzip();
            let columns = [Int64Array::from(keys), Int64Array::from(values)].map(|column| ("", Arc::new(column) as ArrayRef));
            let mut rows = BucketedRows::default();
            assert!(ranking.add(&mut rows, &RecordBatch::try_from_iter(columns).unwrap()).unwrap());
            rows
        });
        let winners = ranking.winners(&[&parts[0], &parts[1]]).now_or_never().unwrap().unwrap()?;
        let (batch, buckets) = &parts[0].batches[0];
        let mut keys = rows_in(batch, buckets, &winners).unwrap().column(0).as_primitive::<Int64Type>().values().to_vec();
        keys.retain(|&key| key < 100);
        keys.dedup();
        Some(keys)
    }

    #[test]
    fn ties_and_groups_behind_a_high_bound_are_kept() {
        // The first group has the highest bound, but a sum of 0.
        let rows = [(1, Some(900)), (1, Some(-900)), (2, Some(80)), (3, Some(50)), (4, Some(50)), (5, Some(-20)), (6, None)];
        assert_eq!(kept(Measure::Sum, SortOptions::new(true, false), &rows).unwrap(), [1, 2, 3, 4]);
        assert_eq!(kept(Measure::Sum, SortOptions::new(true, true), &rows).unwrap(), [1, 2, 3, 4, 6]);
        assert_eq!(kept(Measure::Extreme, SortOptions::new(true, false), &rows).unwrap(), [1, 2]);
        assert_eq!(kept(Measure::Extreme, SortOptions::new(false, true), &rows).unwrap(), [1, 5, 6]);
    }

    #[test]
    fn equal_groups_rule_nothing_out() {
        assert_eq!(kept(Measure::Count, SortOptions::new(true, true), &[]), None);
    }
}
