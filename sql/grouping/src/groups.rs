//! The loop that finds each row's group and feeds the accumulators.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray};
use datafusion::common::Result;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use crate::keys::GroupKeys;
use crate::states::States;

/// The arguments of an aggregate for a batch of rows, and the values of its filter if it has one.
pub type Inputs = (Vec<ArrayRef>, Option<ArrayRef>);

/// Groups, with the states of some aggregates for each group.
pub struct Groups {
    pub keys: GroupKeys,
    /// The states of each aggregate, and the number of their columns.
    states: Vec<(States, usize)>,
}

impl Groups {
    pub fn new(keys: GroupKeys, aggregates: &[Arc<AggregateFunctionExpr>]) -> Result<Self> {
        let states = aggregates.iter().map(|call| Ok((States::new(call, keys.width() > 0)?, call.state_fields()?.len())));
        Ok(Self { states: states.collect::<Result<_>>()?, keys })
    }

    /// Adds rows, and returns the group of each row. `inputs` is called with the position of each aggregate.
    pub fn update(&mut self, keys: &[ArrayRef], inputs: impl Fn(usize) -> Result<Inputs>) -> Result<Vec<usize>> {
        let ids = self.find(keys)?;
        for (at, (states, _)) in self.states.iter_mut().enumerate() {
            let (arguments, filter) = inputs(at)?;
            states.update(&arguments, &ids, filter.as_ref().map(AsArray::as_boolean), self.keys.count())?;
        }
        Ok(ids)
    }

    /// Adds rows of states. `columns` has the keys, and then the state columns of each aggregate.
    pub fn merge(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let (keys, mut rest) = columns.split_at(self.keys.width());
        let ids = self.find(keys)?;
        for (states, width) in &mut self.states {
            states.merge(&rest[..*width], &ids, self.keys.count())?;
            rest = &rest[*width..];
        }
        Ok(())
    }

    fn find(&mut self, keys: &[ArrayRef]) -> Result<Vec<usize>> {
        Ok(self.keys.add(keys)?.into_iter().map(|number| number as usize).collect())
    }

    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.states.iter().map(|(states, _)| states.bytes()).sum::<usize>()
    }

    /// Returns the columns that [`Groups::merge`] takes, or no columns if there are no groups.
    pub fn into_states(self) -> Result<Vec<ArrayRef>> {
        let (mut keys, states) = self.finish(States::take)?;
        Ok(if keys.count() == 0 { states } else { [keys.take()?, states].concat() })
    }

    /// Returns the keys, and the columns that `take` makes of each aggregate: [`States::take`] or [`States::results`]. There are
    /// no columns if there are no groups.
    pub fn finish(self, take: fn(&mut States) -> Result<Vec<ArrayRef>>) -> Result<(GroupKeys, Vec<ArrayRef>)> {
        let columns = self.states.into_iter().filter(|_| self.keys.count() > 0).map(|(mut states, _)| take(&mut states));
        let columns = columns.collect::<Result<Vec<_>>>()?.concat();
        Ok((self.keys, columns))
    }
}
