//! Corrects the accumulators of `percentile_cont`. `DataFusion` interpolates with a weight of only six digits. With many groups,
//! its grouped accumulator also panics because it receives the fraction as an argument. Both accumulators keep all values as
//! their state, so the result is computed from that state.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray, Float64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::expressions::Literal;

#[derive(Debug)]
pub(super) struct Quantiles<A> {
    inner: A,
    /// The quantile to compute, from 0 to 1, for values in ascending order. If it is `None`, `inner` computes the result.
    fraction: Option<f64>,
}

impl<A> Quantiles<A> {
    pub(super) fn new(inner: A, args: &AccumulatorArgs<'_>) -> Self {
        let is_descending = args.order_bys.first().is_some_and(|key| key.options.descending);
        let fraction = match args.exprs.get(1).and_then(|fraction| fraction.downcast_ref::<Literal>()).map(Literal::value) {
            Some(ScalarValue::Float64(fraction)) if args.expr_fields[0].data_type().is_floating() => *fraction,
            _ => None,
        };
        Self { inner, fraction: fraction.map(|fraction| if is_descending { 1.0 - fraction } else { fraction }) }
    }
}

/// Returns the quantile `fraction` of each list, with linear interpolation.
fn interpolate(lists: &ArrayRef, fraction: f64) -> Result<ArrayRef> {
    let lists = lists.as_list::<i32>();
    let values = cast(lists.values(), &DataType::Float64)?;
    let mut values = values.as_primitive::<Float64Type>().values().to_vec();
    let quantiles = lists.offsets().windows(2).map(|ends| {
        let values = &mut values[ends[0] as usize..ends[1] as usize];
        let position = values.len().checked_sub(1)? as f64 * fraction;
        let (_, &mut low, above) = values.select_nth_unstable_by(position as usize, f64::total_cmp);
        let high =
            above.iter().copied().min_by(f64::total_cmp).filter(|high| position.fract() > 0.0 && high.total_cmp(&low).is_ne());
        Some(high.map_or(low, |high| low + (high - low) * position.fract()))
    });
    Ok(cast(&(Arc::new(quantiles.collect::<Float64Array>()) as ArrayRef), &lists.value_type())?)
}

impl Accumulator for Quantiles<Box<dyn Accumulator>> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(values)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let Some(fraction) = self.fraction else { return self.inner.evaluate() };
        let lists = self.inner.state()?[0].to_array()?;
        // `state` empties the accumulator. Put the values back, because a window evaluates it repeatedly.
        self.inner.merge_batch(std::slice::from_ref(&lists))?;
        ScalarValue::try_from_array(&interpolate(&lists, fraction)?, 0)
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
        let Some(fraction) = self.fraction else { return self.inner.evaluate(emit_to) };
        interpolate(&self.inner.state(emit_to)?[0], fraction)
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
