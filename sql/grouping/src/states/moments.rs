//! Variances, `corr`, `covar_*` and `regr_*` for many groups or for one, with the states of `DataFusion`'s accumulators for a
//! single group.
//!
//! A state holds means and sums of products of deviations (Welford, 1962; Chan et al., 1979). Unlike sums of raw
//! products, these keep their digits if the values are large and close together.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Float64Array, UInt64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{Float64Type, UInt64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use prefetch_index::prefetch_index;

use super::passing;
use crate::arrays::{BLOCK_ROWS, PREFETCH_ROWS, only_value};

/// The moments of pairs of values. As in SQL, `y` is the first argument and `x` is the second.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moments {
    count: f64,
    mean_y: f64,
    mean_x: f64,
    yy: f64,
    xx: f64,
    xy: f64,
}

impl Moments {
    #[inline]
    #[must_use]
    pub fn with_pair(mut self, y: f64, x: f64) -> Self {
        let dy = y - self.mean_y;
        let dx = x - self.mean_x;
        self.count += 1.0;
        self.mean_y += dy / self.count;
        self.mean_x += dx / self.count;
        self.yy += dy * (y - self.mean_y);
        self.xx += dx * (x - self.mean_x);
        self.xy += dy * (x - self.mean_x);
        self
    }

    /// Like [`Moments::with_pair`], for a function that has only the argument `y`.
    #[inline]
    fn add_value(&mut self, y: f64) {
        let dy = y - self.mean_y;
        self.count += 1.0;
        self.mean_y += dy / self.count;
        self.yy += dy * (y - self.mean_y);
    }

    /// Computes the means and the sums of products of deviations for a full block of rows. Two passes avoid a division per row.
    ///
    /// Returns `None` if a sum is infinite or NaN, because the row-by-row algorithm might then give a different result.
    #[inline]
    fn of_block(y: &[f64], x: Option<&[f64]>) -> Option<Self> {
        let count = BLOCK_ROWS as f64;
        // Subtracting the first value makes the mean of equal values exact.
        let mean = |of: &Block| of[0] + block_sum(|row| of[row] - of[0]) / count;
        let products = |a: &Block, mean_a: f64, b: &Block, mean_b: f64| block_sum(|row| (a[row] - mean_a) * (b[row] - mean_b));
        let y = y.first_chunk()?;
        let mean_y = mean(y);
        let mut block = Self { count, mean_y, yy: products(y, mean_y, y, mean_y), ..Self::default() };
        if let Some(x) = x.and_then(<[f64]>::first_chunk) {
            block.mean_x = mean(x);
            block.xx = products(x, block.mean_x, x, block.mean_x);
            block.xy = products(x, block.mean_x, y, mean_y);
        }
        (block.yy + block.xx).is_finite().then_some(block)
    }

    #[inline]
    #[must_use]
    pub fn merged(self, other: Self) -> Self {
        if self.count == 0.0 || other.count == 0.0 {
            return if other.count == 0.0 { self } else { other };
        }
        let count = self.count + other.count;
        let dy = other.mean_y - self.mean_y;
        let dx = other.mean_x - self.mean_x;
        let weight = self.count * other.count / count;
        Self {
            count,
            mean_y: self.mean_y + dy * other.count / count,
            mean_x: self.mean_x + dx * other.count / count,
            yy: self.yy + other.yy + dy * dy * weight,
            xx: self.xx + other.xx + dx * dx * weight,
            xy: self.xy + other.xy + dx * dy * weight,
        }
    }

    fn correlation(&self) -> Option<f64> {
        let [of_y, of_x] = [self.yy, self.xx].map(|squares| (squares / self.count).sqrt());
        (of_y != 0.0 && of_x != 0.0).then(|| self.xy / self.count / of_y / of_x)
    }

    fn sample_variance(&self) -> Option<f64> {
        (self.count > 1.0).then(|| self.yy / (self.count - 1.0))
    }

    fn slope(&self) -> Option<f64> {
        (self.count > 1.0 && self.xx != 0.0).then(|| self.xy / self.xx)
    }

    /// Returns the coefficient of determination. A horizontal line fits a constant `y` perfectly, so the result is then 1.
    fn determination(&self) -> Option<f64> {
        let squares = self.xx * self.yy;
        self.slope().map(|_| {
            if self.yy == 0.0 {
                1.0
            } else if squares.is_normal() {
                self.xy * self.xy / squares
            } else {
                (self.xy / self.xx.sqrt() / self.yy.sqrt()).powi(2)
            }
        })
    }
}

type Block = [f64; BLOCK_ROWS];

/// Sums a term of each row of a block. Several partial sums let the compiler use vector instructions.
#[inline]
fn block_sum(term: impl Fn(usize) -> f64) -> f64 {
    const LANES: usize = 8;
    let mut sums = [0.0; LANES];
    for step in 0..BLOCK_ROWS / LANES {
        for (lane, sum) in sums.iter_mut().enumerate() {
            *sum += term(step * LANES + lane);
        }
    }
    sums.iter().sum()
}

type StateColumn = fn(&mut Moments) -> &mut f64;

/// The columns of a variance's partial result, apart from the leading row count. The following constants list the same for
/// covariance, correlation and regression.
const VARIANCE: &[StateColumn] = &[|of| &mut of.mean_y, |of| &mut of.yy];
const COVARIANCE: &[StateColumn] = &[|of| &mut of.mean_y, |of| &mut of.mean_x, |of| &mut of.xy];
const CORRELATION: &[StateColumn] =
    &[|of| &mut of.mean_y, |of| &mut of.yy, |of| &mut of.mean_x, |of| &mut of.xx, |of| &mut of.xy];
const REGRESSION: &[StateColumn] = &[|of| &mut of.mean_x, |of| &mut of.mean_y, |of| &mut of.xx, |of| &mut of.yy, |of| &mut of.xy];

/// The moments of each group, and the function that is computed from them.
#[derive(Clone, Debug)]
pub struct GroupedMoments {
    columns: &'static [StateColumn],
    /// Computes the result of a group that has rows. It is `None` for `regr_count`.
    result: Option<fn(&Moments) -> Option<f64>>,
    groups: Vec<Moments>,
}

impl GroupedMoments {
    pub fn of(function: &str) -> Option<Self> {
        let new = |columns, result: fn(&Moments) -> Option<f64>| Self { columns, result: Some(result), groups: Vec::new() };
        Some(match function {
            // The planner renames `corr` to `_plain_corr`, because the `GroupsAccumulator` of `DataFusion`'s own `corr` loses the
            // digits of large values. That accumulator also has a different state format, so `corr` is not matched here.
            // It also renames `regr_*`, whose accumulator in `DataFusion` loses a constant argument when it merges states.
            "_plain_corr" => new(CORRELATION, Moments::correlation),
            "var" => new(VARIANCE, Moments::sample_variance),
            "stddev" => new(VARIANCE, |of| of.sample_variance().map(f64::sqrt)),
            "var_pop" => new(VARIANCE, |of| Some(of.yy / of.count)),
            "stddev_pop" => new(VARIANCE, |of| Some((of.yy / of.count).sqrt())),
            "covar_pop" => new(COVARIANCE, |of| Some(of.xy / of.count)),
            "covar_samp" => new(COVARIANCE, |of| (of.count > 1.0).then(|| of.xy / (of.count - 1.0))),
            "_plain_regr_slope" => new(REGRESSION, Moments::slope),
            "_plain_regr_intercept" => new(REGRESSION, |of| Some(of.mean_y - of.slope()? * of.mean_x)),
            "_plain_regr_r2" => new(REGRESSION, Moments::determination),
            "_plain_regr_sxx" => new(REGRESSION, |of| Some(of.xx)),
            "_plain_regr_syy" => new(REGRESSION, |of| Some(of.yy)),
            "_plain_regr_sxy" => new(REGRESSION, |of| Some(of.xy)),
            "_plain_regr_count" => Self { columns: REGRESSION, result: None, groups: Vec::new() },
            _ => return None,
        })
    }

    /// Returns the function's result for each of `groups`, which may also be the frames of a window.
    pub fn results(&self, groups: &[Moments]) -> ArrayRef {
        let Some(result) = self.result else { return counts(groups) };
        Arc::new(groups.iter().map(|group| result(group).filter(|_| group.count > 0.0)).collect::<Float64Array>())
    }
}

fn counts(groups: &[Moments]) -> ArrayRef {
    Arc::new(UInt64Array::from_iter_values(groups.iter().map(|group| group.count as u64)))
}

impl GroupsAccumulator for GroupedMoments {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.groups.resize(groups, Moments::default());
        let groups = &mut self.groups[..];
        let doubles = |at: usize| values.get(at).map(|values| &values.as_primitive::<Float64Type>().values()[..]);
        let y = doubles(0).unwrap_or_default();
        let x = doubles(1);
        let mask = passing(filter, NullBuffer::union(values[0].nulls(), values.get(1).and_then(|x| x.nulls())).as_ref());
        let mask = mask.unwrap_or_else(|| NullBuffer::new_valid(ids.len()));
        for (first, mut bits) in (0..).step_by(BLOCK_ROWS).zip(mask.inner().bit_chunks().iter_padded()) {
            if bits == u64::MAX
                && let Some(id) = only_value(&ids[first..first + BLOCK_ROWS])
                && let Some(block) = Moments::of_block(&y[first..], x.map(|x| &x[first..]))
            {
                groups[id] = groups[id].merged(block);
                continue;
            }
            while bits != 0 {
                let row = first + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                prefetch_index(&*groups, ids.get(row + PREFETCH_ROWS).copied().unwrap_or(0));
                let group = &mut groups[ids[row]];
                match x {
                    Some(x) => *group = group.with_pair(y[row], x[row]),
                    None => group.add_value(y[row]),
                }
            }
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.groups.resize(groups, Moments::default());
        let with_count = |count: Option<u64>| Moments { count: count.unwrap_or(0) as f64, ..Moments::default() };
        let mut rows: Vec<Moments> = states[0].as_primitive::<UInt64Type>().iter().map(with_count).collect();
        for (column, values) in self.columns.iter().zip(&states[1..]) {
            rows.iter_mut().zip(values.as_primitive::<Float64Type>().values()).for_each(|(row, &value)| *column(row) = value);
        }
        for (at, (&id, row)) in ids.iter().zip(rows).enumerate() {
            prefetch_index(&self.groups, ids.get(at + PREFETCH_ROWS).copied().unwrap_or(id));
            self.groups[id] = self.groups[id].merged(row);
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let groups = emit_to.take_needed(&mut self.groups);
        Ok(self.results(&groups))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let mut groups = emit_to.take_needed(&mut self.groups);
        let mut states = vec![counts(&groups)];
        for column in self.columns {
            states.push(Arc::new(Float64Array::from_iter_values(groups.iter_mut().map(|group| *column(group)))));
        }
        Ok(states)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let ids: Vec<usize> = (0..values[0].len()).collect();
        let mut rows = Self { groups: Vec::new(), ..*self };
        rows.update_batch(values, &ids, filter, ids.len())?;
        rows.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.groups.capacity() * size_of::<Moments>()
    }
}

/// Creates the accumulator of a single group, if `function` is one of this module's aggregates.
pub fn moments_accumulator(function: &str) -> Option<Box<dyn Accumulator>> {
    let moments = GroupedMoments { groups: vec![Moments::default()], ..GroupedMoments::of(function)? };
    Some(Box::new(OneGroup(moments)))
}

/// The moments of a single group. States are taken from a copy, because a window evaluates its accumulator repeatedly.
#[derive(Debug)]
struct OneGroup(GroupedMoments);

impl Accumulator for OneGroup {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.update_batch(values, &vec![0; values[0].len()], None, 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&self.0.results(&self.0.groups), 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.clone().state(EmitTo::All)?.iter().map(|column| ScalarValue::try_from_array(column, 0)).collect()
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.0.size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result of `function` over the merged states of `parts`, each of which is a list of pairs `(y, x)`.
    fn merged(function: &str, parts: &[&[(f64, f64)]]) -> ScalarValue {
        let mut whole = moments_accumulator(function).unwrap();
        for pairs in parts {
            let (y, x): (Vec<f64>, Vec<f64>) = pairs.iter().copied().unzip();
            let mut part = moments_accumulator(function).unwrap();
            part.update_batch(&[y, x].map(|values| Arc::new(Float64Array::from(values)) as ArrayRef)).unwrap();
            whole.merge_batch(&part.state().unwrap().iter().map(|value| value.to_array().unwrap()).collect::<Vec<_>>()).unwrap();
        }
        whole.evaluate().unwrap()
    }

    #[test]
    fn a_constant_argument_stays_constant_when_states_are_merged() {
        let constant_y: [&[_]; 3] = [&[(0.1, 1.0), (0.1, 2.0), (0.1, 3.0)], &[], &[(0.1, 4.0)]];
        assert_eq!(merged("_plain_regr_r2", &constant_y), ScalarValue::from(1.0));
        assert_eq!(merged("_plain_corr", &constant_y), ScalarValue::Float64(None));
        let constant_x: [&[_]; 2] = [&[(1.0, 0.1), (2.0, 0.1), (3.0, 0.1)], &[(4.0, 0.1)]];
        assert_eq!(merged("_plain_regr_slope", &constant_x), ScalarValue::Float64(None));
    }

    #[test]
    fn the_determination_does_not_depend_on_the_scale() {
        for scale in [1.0, 1e80, 1e-100] {
            // The sums of squares are 2 and 2, and the sum of products is 1.
            let pairs = [(1.0, 1.0), (3.0, 2.0), (2.0, 3.0)].map(|(y, x)| (y * scale, x * scale));
            let ScalarValue::Float64(Some(found)) = merged("_plain_regr_r2", &[&pairs]) else { panic!("NULL at {scale}") };
            assert!((found - 0.25).abs() < 1e-12, "{found} at {scale}");
        }
    }
}
