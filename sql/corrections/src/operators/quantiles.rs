//! Corrects the accumulators of `percentile_cont` and `median` for floats. `DataFusion` interpolates with a weight of only six
//! digits, and overflows between huge values. With many groups, the accumulator of `percentile_cont` also panics because it
//! receives the fraction as an argument. These accumulators keep all values as their state, so the result is computed from it.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray, Float64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::expressions::Literal;
use flightcache_operators::Quantile;

/// Returns whether an aggregate's accumulators need the wrapper [`Quantiles`].
pub(super) fn is_interpolated(aggregate: &str) -> bool {
    matches!(aggregate, "percentile_cont" | "median")
}

#[derive(Debug)]
pub(super) struct Quantiles<A> {
    inner: A,
    /// The quantile to compute. If it is `None`, `inner` computes the result.
    quantile: Option<Quantile>,
}

impl<A> Quantiles<A> {
    pub(super) fn new(inner: A, args: &AccumulatorArgs<'_>) -> Self {
        let is_descending = args.order_bys.first().is_some_and(|key| key.options.descending);
        let quantile = match args.exprs.get(1).map(|fraction| fraction.downcast_ref::<Literal>().map(Literal::value)) {
            None => Some(Quantile::Median),
            Some(Some(&ScalarValue::Float64(Some(fraction)))) => {
                Some(Quantile::Continuous(if is_descending { 1.0 - fraction } else { fraction }))
            }
            Some(_) => None,
        };
        Self { inner, quantile: quantile.filter(|_| args.expr_fields[0].data_type().is_floating()) }
    }
}

/// Returns the `quantile` of each list.
fn interpolate(lists: &ArrayRef, quantile: Quantile) -> Result<ArrayRef> {
    let lists = lists.as_list::<i32>();
    let values = cast(lists.values(), &DataType::Float64)?;
    let mut values = values.as_primitive::<Float64Type>().values().to_vec();
    let quantiles = lists.offsets().windows(2).map(|ends| quantile.of(&mut values[ends[0] as usize..ends[1] as usize], None));
    Ok(cast(&(Arc::new(quantiles.collect::<Float64Array>()) as ArrayRef), &lists.value_type())?)
}

fn is_finite_or_null(float: &ScalarValue) -> bool {
    matches!(float.cast_to(&DataType::Float64), Ok(ScalarValue::Float64(value)) if value.is_none_or(f64::is_finite))
}

impl Accumulator for Quantiles<Box<dyn Accumulator>> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(values)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.retract_batch(values)
    }

    fn supports_retract_batch(&self) -> bool {
        self.inner.supports_retract_batch()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let Some(quantile) = self.quantile else { return self.inner.evaluate() };
        // `DataFusion`'s median is right unless it has overflowed, and needs no copy of the values.
        if matches!(quantile, Quantile::Median)
            && let Some(median) = Some(self.inner.evaluate()?).filter(is_finite_or_null)
        {
            return Ok(median);
        }
        let lists = self.inner.state()?[0].to_array()?;
        // `state` empties the accumulator. Put the values back, because a window evaluates it repeatedly.
        self.inner.merge_batch(std::slice::from_ref(&lists))?;
        ScalarValue::try_from_array(&interpolate(&lists, quantile)?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.inner.merge_batch(states)
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}

impl GroupsAccumulator for Quantiles<Box<dyn GroupsAccumulator>> {
    fn update_batch(&mut self, values: &[ArrayRef], groups: &[usize], filter: Option<&BooleanArray>, count: usize) -> Result<()> {
        self.inner.update_batch(values, groups, filter, count)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let Some(quantile) = self.quantile else { return self.inner.evaluate(emit_to) };
        interpolate(&self.inner.state(emit_to)?[0], quantile)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner.state(emit_to)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], count: usize) -> Result<()> {
        self.inner.merge_batch(states, groups, count)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.inner.convert_to_state(&values[..1], filter)
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}
