//! Computes `stddev(DISTINCT)` and `stddev_pop(DISTINCT)`, for which `DataFusion` has no accumulator, from the variance.

use std::sync::Arc;

use arrow::array::ArrayRef;
use datafusion::common::{Result, ScalarValue};
use datafusion::functions_aggregate::variance::{var_pop_udaf, var_samp_udaf};
use datafusion::logical_expr::{Accumulator, AggregateUDF};

/// Returns the variance whose square root is `aggregate`, or `None` if `aggregate` is not a standard deviation.
pub(super) fn variance_of(aggregate: &str) -> Option<Arc<AggregateUDF>> {
    match aggregate {
        "stddev" => Some(var_samp_udaf()),
        "stddev_pop" => Some(var_pop_udaf()),
        _ => None,
    }
}

/// An accumulator that has the states of a variance, and returns its square root.
#[derive(Debug)]
pub(super) struct Deviation(pub(super) Box<dyn Accumulator>);

impl Accumulator for Deviation {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.update_batch(values)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(match self.0.evaluate()? {
            ScalarValue::Float64(variance) => ScalarValue::Float64(variance.map(f64::sqrt)),
            null => null,
        })
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.state()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(states)
    }

    fn size(&self) -> usize {
        self.0.size()
    }
}
