//! Corrects an accumulator of `DataFusion` that has one argument, and keeps the layout of its states.

use std::fmt::Debug;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};

use super::state_arrays;

/// Describes how an aggregate differs from the accumulator that keeps its states. It serves one group and many groups alike.
pub trait Adapter: Debug + Send + Sync + 'static {
    /// Converts the argument, or a column of states, to the form that the accumulator takes.
    fn encode(&self, values: &ArrayRef) -> Result<ArrayRef> {
        Ok(Arc::clone(values))
    }

    /// Reverses [`Adapter::encode`].
    fn decode(&self, values: &ArrayRef) -> Result<ArrayRef> {
        Ok(Arc::clone(values))
    }

    /// Computes the result of each group.
    fn results(&self, inner: &mut dyn GroupsAccumulator, emit_to: EmitTo) -> Result<ArrayRef> {
        self.decode(&inner.evaluate(emit_to)?)
    }

    /// Computes the result of a single group. The accumulator must keep its state, because a window evaluates it repeatedly.
    fn result(&self, inner: &mut dyn Accumulator) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&self.decode(&inner.evaluate()?.to_array()?)?, 0)
    }
}

/// An accumulator with its [`Adapter`].
#[derive(Debug)]
pub struct Adapted<I: ?Sized, A>(pub Box<I>, pub A);

impl<A: Adapter> Accumulator for Adapted<dyn Accumulator, A> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.update_batch(&[self.1.encode(&values[0])?])
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.retract_batch(&[self.1.encode(&values[0])?])
    }

    fn supports_retract_batch(&self) -> bool {
        self.0.supports_retract_batch()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(&states.iter().map(|state| self.1.encode(state)).collect::<Result<Vec<_>>>()?)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        state_arrays(&mut *self.0)?.iter().map(|state| ScalarValue::try_from_array(&self.1.decode(state)?, 0)).collect()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.1.result(&mut *self.0)
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.0.size()
    }
}

impl<A: Adapter> GroupsAccumulator for Adapted<dyn GroupsAccumulator, A> {
    fn update_batch(&mut self, values: &[ArrayRef], ids: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.0.update_batch(&[self.1.encode(&values[0])?], ids, filter, groups)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        self.0.merge_batch(&states.iter().map(|state| self.1.encode(state)).collect::<Result<Vec<_>>>()?, ids, groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.0.convert_to_state(&[self.1.encode(&values[0])?], filter)?.iter().map(|state| self.1.decode(state)).collect()
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.0.state(emit_to)?.iter().map(|state| self.1.decode(state)).collect()
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        self.1.results(&mut *self.0, emit_to)
    }

    fn size(&self) -> usize {
        self.0.size()
    }
}
