//! Runs `DataFusion`'s own accumulators with the group ids that this crate assigns.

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

/// Maximum size of the bitmap of seen (group, dictionary code) pairs, in bits per row of a batch. The limit bounds the cost of
/// clearing the bitmap, which happens whenever a dictionary changes.
const MAX_PAIRS_A_ROW: u64 = 512;

/// A `DataFusion` accumulator, of the kind that `DataFusion` itself would choose. The kind matters because grouped and ungrouped
/// accumulators may have different state formats.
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

/// The (group, value) pairs that an accumulator has already seen. Used for aggregates whose state does not change when a value
/// repeats, such as `count(DISTINCT)`.
#[derive(Default)]
pub(super) struct SeenPairs {
    pub(super) domain: Domain,
    /// Bitmap of the pairs seen so far, indexed by `group * cardinality + code`.
    bits: Vec<u64>,
}

impl SeenPairs {
    pub(super) fn weight_bytes(&self) -> usize {
        self.bits.capacity() * size_of::<u64>()
    }

    /// Returns the indices of the selected `rows` whose (group, value) pair is new, and marks these pairs as seen. Returns `None`
    /// if the argument cannot be represented as small integer codes, or if there are too many possible pairs.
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
        // A branch on whether a pair is new would be hard to predict. So every row index is written, and `len` advances only for
        // a new pair.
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
