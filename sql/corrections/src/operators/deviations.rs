//! Computes `stddev(DISTINCT)` and `stddev_pop(DISTINCT)`, for which `DataFusion` has no accumulator, from the variance.

use std::sync::Arc;

use datafusion::common::{Result, ScalarValue};
use datafusion::functions_aggregate::variance::{var_pop_udaf, var_samp_udaf};
use datafusion::logical_expr::{Accumulator, AggregateUDF};
use flightcache_grouping::states::Adapter;

/// Returns the variance whose square root is `aggregate`, or `None` if `aggregate` is not a standard deviation.
pub(super) fn variance_of(aggregate: &str) -> Option<Arc<AggregateUDF>> {
    match aggregate {
        "stddev" => Some(var_samp_udaf()),
        "stddev_pop" => Some(var_pop_udaf()),
        _ => None,
    }
}

/// Returns the square root of a single group's variance.
#[derive(Debug)]
pub(super) struct Deviation;

impl Adapter for Deviation {
    fn result(&self, inner: &mut dyn Accumulator) -> Result<ScalarValue> {
        Ok(match inner.evaluate()? {
            ScalarValue::Float64(variance) => ScalarValue::Float64(variance.map(f64::sqrt)),
            null => null,
        })
    }
}
