//! The states of aggregates. Their layouts are `DataFusion`'s, so other nodes and a spilling aggregate can merge them.
//!
//! [`States`] chooses the accumulator of a call. This crate has accumulators for the functions that `DataFusion` gets wrong, or
//! for which it keeps a separate object for each group. [`Counts`], [`Sums`] and [`Extremes`] also take encoded integers.

mod adapted;
mod all_values;
mod buffered;
mod checked_sum;
mod distinct;
mod extremes;
mod first_values;
mod frequencies;
mod lists;
mod moments;
mod statistics;
mod sums;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray};
use arrow::buffer::NullBuffer;
use arrow::compute::filter;
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::GroupsAccumulatorAdapter;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

pub use self::adapted::{Adapted, Adapter};
use self::all_values::AllValues;
use self::buffered::Deferred;
pub use self::checked_sum::{CheckedSum, checked_sum, overflow};
use self::distinct::DistinctValues;
pub use self::extremes::Extremes;
use self::first_values::FirstValues;
pub use self::frequencies::{Frequencies, Summary};
pub use self::moments::{GroupedMoments, Moments, moments_accumulator};
pub use self::statistics::{Statistic, histogram_entries};
pub use self::sums::{Counts, Sums, Total, Totals};

/// The states of one aggregate. The states of an aggregate without group keys may have another layout, and ignore group numbers.
pub enum States {
    Grouped(Box<dyn GroupsAccumulator>),
    Single(Box<dyn Accumulator>),
}

impl States {
    pub fn new(aggregate: &Arc<AggregateFunctionExpr>, is_grouped: bool) -> Result<Self> {
        if is_grouped {
            groups_accumulator(aggregate).map(Self::Grouped)
        } else {
            aggregate.create_accumulator().map(Self::Single)
        }
    }

    /// Adds the rows of `values` that pass the filter `rows` to the groups `ids`.
    pub fn update(&mut self, values: &[ArrayRef], ids: &[usize], rows: Option<&BooleanArray>, groups: usize) -> Result<()> {
        match (self, rows) {
            (Self::Grouped(accumulator), rows) => accumulator.update_batch(values, ids, rows, groups),
            (Self::Single(accumulator), None) => accumulator.update_batch(values),
            (Self::Single(accumulator), Some(rows)) => {
                accumulator.update_batch(&values.iter().map(|values| filter(values, rows)).collect::<Result<Vec<_>, _>>()?)
            }
        }
    }

    pub fn merge(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        match self {
            Self::Grouped(accumulator) => accumulator.merge_batch(states, ids, groups),
            Self::Single(accumulator) => accumulator.merge_batch(states),
        }
    }

    /// Returns the state columns of all groups. The states must not be used afterwards.
    pub fn take(&mut self) -> Result<Vec<ArrayRef>> {
        match self {
            Self::Grouped(accumulator) => accumulator.state(EmitTo::All),
            Self::Single(accumulator) => state_arrays(&mut **accumulator),
        }
    }

    /// Like [`States::take`], but returns the one column of results.
    pub fn results(&mut self) -> Result<Vec<ArrayRef>> {
        match self {
            Self::Grouped(accumulator) => Ok(vec![accumulator.evaluate(EmitTo::All)?]),
            Self::Single(accumulator) => Ok(vec![accumulator.evaluate()?.to_array()?]),
        }
    }

    pub fn bytes(&self) -> usize {
        match self {
            Self::Grouped(accumulator) => accumulator.size(),
            Self::Single(accumulator) => accumulator.size(),
        }
    }
}

/// Returns the state of a single group as arrays of one row.
pub fn state_arrays(accumulator: &mut dyn Accumulator) -> Result<Vec<ArrayRef>> {
    accumulator.state()?.iter().map(ScalarValue::to_array).collect()
}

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
pub fn own_accumulator(aggregate: &AggregateFunctionExpr) -> Option<Box<dyn GroupsAccumulator>> {
    fn erased(accumulator: impl GroupsAccumulator + 'static) -> Box<dyn GroupsAccumulator> {
        Box::new(accumulator)
    }
    (AllValues::of(aggregate).map(erased))
        .or_else(|| DistinctValues::of(aggregate).map(erased))
        .or_else(|| FirstValues::of(aggregate).map(erased))
        .or_else(|| GroupedMoments::of(aggregate.fun().name()).filter(|_| !aggregate.is_distinct()).map(erased))
}

/// Returns a mask of the rows in which `filter` is true and `nulls` marks no NULL, or `None` if neither is given.
fn passing(filter: Option<&BooleanArray>, nulls: Option<&NullBuffer>) -> Option<NullBuffer> {
    let is_true = filter.map(|filter| NullBuffer::new(filter.values().clone()));
    NullBuffer::union(NullBuffer::union(is_true.as_ref(), filter.and_then(BooleanArray::nulls)).as_ref(), nulls)
}

fn check_all(emit_to: EmitTo) -> Result<()> {
    if emit_to == EmitTo::All { Ok(()) } else { internal_err!("unordered groups are emitted all at once") }
}
