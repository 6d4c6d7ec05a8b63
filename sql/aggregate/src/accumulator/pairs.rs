//! Removes repeated values before they reach an accumulator.

use arrow::array::UInt32Array;
use arrow::buffer::BooleanBuffer;
use datafusion::common::Result;
use flightcache_grouping::Targets;

use crate::expression::{NodeId, Step};
use crate::groups::Domain;

/// Maximum size of the bitmap of seen (group, dictionary code) pairs, in bits per row of a batch. The limit bounds the cost of
/// clearing the bitmap, which happens whenever a dictionary changes.
const MAX_PAIRS_A_ROW: u64 = 512;

/// The (group, value) pairs that an accumulator has already seen. Used for aggregates whose state does not change when a value
/// repeats, such as `count(DISTINCT)`.
#[derive(Default)]
pub(crate) struct SeenPairs {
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
