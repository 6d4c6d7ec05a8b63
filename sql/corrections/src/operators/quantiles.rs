//! Corrects the accumulators of `percentile_cont` and `median` for floats. `DataFusion` interpolates with a weight of only six
//! digits, and overflows between huge values. With many groups, the accumulator of `percentile_cont` also panics because it
//! receives the fraction as an argument. These accumulators keep all values as their state, so the result is computed from it.

use arrow::array::{ArrayRef, AsArray as _};
use arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use flightcache_grouping::states::{Adapter, Statistic, state_arrays};

/// Returns whether an aggregate's accumulators need the adapter [`Quantile`].
pub(super) fn is_interpolated(aggregate: &str) -> bool {
    matches!(aggregate, "percentile_cont" | "median")
}

/// The quantile to compute. If it is `None`, `DataFusion`'s accumulator computes the result.
#[derive(Debug)]
pub(super) struct Quantile(Option<Statistic>);

impl Quantile {
    pub(super) fn of(aggregate: &str, args: &AccumulatorArgs<'_>) -> Self {
        Self(Statistic::of(aggregate, args.exprs, args.order_bys).filter(|_| args.expr_fields[0].data_type().is_floating()))
    }
}

fn interpolate(states: &[ArrayRef], quantile: Statistic) -> Result<ArrayRef> {
    let lists = states[0].as_list::<i32>();
    quantile.results(lists.offsets(), lists.values(), &[])
}

fn is_finite_or_null(float: &ScalarValue) -> bool {
    matches!(float.cast_to(&DataType::Float64), Ok(ScalarValue::Float64(value)) if value.is_none_or(f64::is_finite))
}

impl Adapter for Quantile {
    fn results(&self, inner: &mut dyn GroupsAccumulator, emit_to: EmitTo) -> Result<ArrayRef> {
        let Some(quantile) = self.0 else { return inner.evaluate(emit_to) };
        interpolate(&inner.state(emit_to)?, quantile)
    }

    fn result(&self, inner: &mut dyn Accumulator) -> Result<ScalarValue> {
        let Some(quantile) = self.0 else { return inner.evaluate() };
        // `DataFusion`'s median is right unless it has overflowed, and needs no copy of the values.
        if quantile == Statistic::Median
            && let Some(median) = Some(inner.evaluate()?).filter(is_finite_or_null)
        {
            return Ok(median);
        }
        // Taking the state empties the accumulator, so put the values back.
        let states = state_arrays(inner)?;
        inner.merge_batch(&states)?;
        ScalarValue::try_from_array(&interpolate(&states, quantile)?, 0)
    }
}
