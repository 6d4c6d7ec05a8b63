//! Chooses the accumulator of an aggregate that has group keys.
//!
//! This crate has accumulators for the functions for which `DataFusion` keeps a separate object for each group. Their states are
//! `DataFusion`'s, so other nodes and a spilling aggregate can merge them.

use std::sync::Arc;

use arrow::array::{Array as _, BooleanArray};
use arrow::buffer::NullBuffer;
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::{EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::Literal;

use super::all_values::AllValues;
use super::buffered::Deferred;
use super::distinct::DistinctValues;
use super::first_values::FirstValues;
use super::moments::GroupedMoments;

/// Creates an accumulator for unordered groups: this crate's if it has one, and `DataFusion`'s otherwise. Callers must emit all
/// groups at once.
pub fn groups_accumulator(aggregate: &Arc<AggregateFunctionExpr>) -> Result<Box<dyn GroupsAccumulator>> {
    if let Some(own) = own_accumulator(aggregate) {
        return Ok(own);
    }
    if aggregate.groups_accumulator_supported() {
        return aggregate.create_groups_accumulator();
    }
    let aggregate = Arc::clone(aggregate);
    Ok(Box::new(Deferred::new(GroupsAccumulatorAdapter::new(move || aggregate.create_accumulator()))))
}

/// Returns this crate's accumulator for `aggregate`. None of them needs sorted rows, even if the call has an `ORDER BY`.
pub(super) fn own_accumulator(aggregate: &AggregateFunctionExpr) -> Option<Box<dyn GroupsAccumulator>> {
    fn erased(accumulator: impl GroupsAccumulator + 'static) -> Box<dyn GroupsAccumulator> {
        Box::new(accumulator)
    }
    (AllValues::of(aggregate).map(erased))
        .or_else(|| DistinctValues::of(aggregate).map(erased))
        .or_else(|| FirstValues::of(aggregate).map(erased))
        .or_else(|| GroupedMoments::of(aggregate.fun().name()).filter(|_| !aggregate.is_distinct()).map(erased))
}

/// Returns a mask of the rows in which `filter` is true and `nulls` marks no NULL, or `None` if neither is given.
pub(super) fn passing(filter: Option<&BooleanArray>, nulls: Option<&NullBuffer>) -> Option<NullBuffer> {
    let is_true = filter.map(|filter| NullBuffer::new(filter.values().clone()));
    NullBuffer::union(NullBuffer::union(is_true.as_ref(), filter.and_then(BooleanArray::nulls)).as_ref(), nulls)
}

/// Returns the second argument of a quantile, if it is a valid fraction.
pub(super) fn fraction_of(aggregate: &AggregateFunctionExpr) -> Option<f64> {
    match aggregate.expressions().get(1)?.downcast_ref::<Literal>()?.value() {
        ScalarValue::Float64(Some(fraction @ 0.0..=1.0)) => Some(*fraction),
        _ => None,
    }
}

pub(super) fn check_all(emit_to: EmitTo) -> Result<()> {
    if emit_to == EmitTo::All { Ok(()) } else { internal_err!("unordered groups are emitted all at once") }
}
