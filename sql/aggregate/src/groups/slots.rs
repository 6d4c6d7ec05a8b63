//! A cache from the codes of a row's keys to its group id.
//!
//! The codes of a row are combined as the digits of one mixed-radix number. With 3 flags and 2 statuses, flag 2 and status 1 give
//! `2 + 1 * 3`. If there are few combinations, this number indexes a table directly. Otherwise a hash table maps the number to a
//! slot of that table.

use arrow::array::ArrowNativeTypeOp;
use datafusion::common::HashMap;
use flightcache_grouping::keys::DirectIndex;

use super::codes::Codes;

/// Maximum number of slots in a table that is indexed directly by the keys' codes, without hashing.
pub(super) const MAX_DIRECT_SLOTS: u64 = 5 << 18;
/// Maximum number of slots in a directly indexed table, per row of a batch. The limit bounds the cost of clearing the table,
/// which happens whenever a dictionary changes.
const MAX_SLOTS_A_ROW: u64 = 80;

#[derive(Default)]
pub(super) struct SlotTable {
    /// The group of each slot. Empty if the table is not valid.
    pub(super) index: DirectIndex,
    /// Maps each combination of codes to its slot. `None` for a direct table, in which the combination is the slot.
    packed: Option<HashMap<u64, u32>>,
}

impl SlotTable {
    /// Returns whether the last batch was grouped without hashing, by using its keys' integer codes as array indices.
    pub(super) fn is_direct(&self) -> bool {
        self.packed.is_none() && self.index.slots() > 0
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.index.bytes() + self.packed.as_ref().map_or(0, |packed| packed.capacity() * 17)
    }

    /// Returns the slot of each row, or `None` if the keys have too many combinations.
    pub(super) fn slots(&mut self, keys: &[Codes], rows: usize, may_pack: bool) -> Option<Vec<u32>> {
        let combinations = keys.iter().try_fold(1_u64, |product, key| product.checked_mul(key.cardinality))?;
        if self.index.slots() == 0 || keys.iter().any(|key| key.is_new_domain) {
            self.index.resize(0);
            if combinations <= MAX_DIRECT_SLOTS.min(MAX_SLOTS_A_ROW * (rows as u64).max(64)) {
                self.index.resize(combinations as usize);
                self.packed = None;
            } else {
                self.packed.get_or_insert_default().clear();
            }
        }
        let Some(packed) = &mut self.packed else { return Some(numbers(keys, rows)) };
        if !may_pack {
            return None;
        }
        let mut previous = None;
        let slot = |number: u64| match previous {
            Some((same, slot)) if same == number => slot,
            _ => {
                let next = packed.len() as u32;
                previous.insert((number, *packed.entry(number).or_insert(next))).1
            }
        };
        let slots = numbers(keys, rows).into_iter().map(slot).collect();
        self.index.resize(packed.len());
        Some(slots)
    }
}

fn numbers<S: ArrowNativeTypeOp>(keys: &[Codes], rows: usize) -> Vec<S> {
    let mut numbers = vec![S::ZERO; rows];
    let mut stride = 1;
    for key in keys {
        key.add_to(&mut numbers, stride);
        stride *= key.cardinality;
    }
    numbers
}
