//! `DataFusion`'s own accumulators, driven with our group ids.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use flightcache_operators::groups_accumulator;

use super::targets::Targets;
use crate::expression::{NodeId, Step};
use crate::groups::Domain;

/// Pairs of group and code that are tracked at most, for each row of a step: their bitmap is cleared whenever a dictionary changes.
const MAX_PAIRS_A_ROW: u64 = 512;

/// The kind that `DataFusion` itself would use: the states of the two may differ.
pub(crate) enum Foreign {
    Grouped(Box<dyn GroupsAccumulator>),
    Ungrouped(Box<dyn Accumulator>),
}

impl Foreign {
    pub(crate) fn new(aggregate: &Arc<AggregateFunctionExpr>, is_grouped: bool) -> Result<Self> {
        Ok(if is_grouped {
            Self::Grouped(groups_accumulator(aggregate)?)
        } else {
            Self::Ungrouped(aggregate.create_accumulator()?)
        })
    }

    pub(super) fn update(
        &mut self,
        values: &[ArrayRef],
        ids: &[usize],
        rows: Option<BooleanBuffer>,
        groups: usize,
    ) -> Result<()> {
        let rows = rows.map(|rows| BooleanArray::new(rows, None));
        match (self, rows) {
            (Self::Grouped(accumulator), rows) => accumulator.update_batch(values, ids, rows.as_ref(), groups),
            (Self::Ungrouped(accumulator), None) => accumulator.update_batch(values),
            (Self::Ungrouped(accumulator), Some(rows)) => {
                accumulator.update_batch(&values.iter().map(|values| filter(values, &rows)).collect::<Result<Vec<_>, _>>()?)
            }
        }
    }

    pub(crate) fn merge(&mut self, states: &[ArrayRef], ids: &[usize], groups: usize) -> Result<()> {
        match self {
            Self::Grouped(accumulator) => accumulator.merge_batch(states, ids, groups),
            Self::Ungrouped(accumulator) => accumulator.merge_batch(states),
        }
    }

    pub(crate) fn state(&mut self) -> Result<Vec<ArrayRef>> {
        match self {
            Self::Grouped(accumulator) => accumulator.state(EmitTo::All),
            Self::Ungrouped(accumulator) => accumulator.state()?.iter().map(ScalarValue::to_array).collect(),
        }
    }

    pub(crate) fn weight_bytes(&self) -> usize {
        match self {
            Self::Grouped(accumulator) => accumulator.size(),
            Self::Ungrouped(accumulator) => accumulator.size(),
        }
    }
}

/// The pairs of group and value that an accumulator has seen, for one whose state does not change when it sees a value again.
#[derive(Default)]
pub(super) struct SeenPairs {
    pub(super) domain: Domain,
    /// Bit `group * cardinality + code`.
    bits: Vec<u64>,
}

impl SeenPairs {
    pub(super) fn weight_bytes(&self) -> usize {
        self.bits.capacity() * size_of::<u64>()
    }

    /// Those of `rows` whose pair is new; `None` if the argument has no codes, or too many.
    pub(super) fn new_rows(
        &mut self,
        step: &mut Step<'_>,
        argument: NodeId,
        rows: Option<&BooleanBuffer>,
        targets: &mut Targets,
    ) -> Result<Option<UInt32Array>> {
        let Some(codes) = self.domain.encode(step, argument)? else { return Ok(None) };
        if codes.is_new_domain {
            self.bits.clear();
        }
        let pairs = codes.cardinality.saturating_mul(targets.groups as u64);
        if pairs > MAX_PAIRS_A_ROW * step.rows as u64 {
            return Ok(None);
        }
        self.bits.resize(pairs.div_ceil(64) as usize, 0);
        let mut pairs: Vec<u32> =
            targets.indices().iter().map(|&id| (id as u32).wrapping_mul(codes.cardinality as u32)).collect();
        codes.add_to(&mut pairs, 1);
        // Whether a pair is new is hard to predict. So each row is written, and kept only if it is.
        let mut new = vec![0_u32; step.rows];
        let mut len = 0;
        let bits = &mut self.bits[..];
        let visit = |row: usize| {
            let word = &mut bits[pairs[row] as usize / 64];
            let bit = 1 << (pairs[row] % 64);
            new[len] = row as u32;
            len += usize::from(*word & bit == 0);
            *word |= bit;
        };
        match rows {
            Some(rows) => rows.set_indices().for_each(visit),
            None => (0..step.rows).for_each(visit),
        }
        new.truncate(len);
        Ok(Some(new.into()))
    }
}
