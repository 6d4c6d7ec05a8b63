//! A cache from the codes of a row's keys to its group id.
//!
//! The codes of a row are combined as the digits of one mixed-radix number. With 3 flags and 2 statuses, flag 2 and status 1 give
//! `2 + 1 * 3`. If there are few combinations, this number indexes a table directly. Otherwise a hash table maps the number to a
//! slot of that table.

use datafusion::common::{HashMap, Result};
use flightcache_piece::vectorized;

use super::codes::{Codes, Slot};
use crate::vector::gather;

/// Maximum number of slots in a table that is indexed directly by the keys' codes, without hashing.
pub(super) const MAX_DIRECT_SLOTS: u64 = 5 << 18;
/// Maximum number of slots in a directly indexed table, per row of a batch. The limit bounds the cost of clearing the table,
/// which happens whenever a dictionary changes.
const MAX_SLOTS_A_ROW: u64 = 80;
/// Minimum ratio of a batch's rows to table slots at which the loop uses a branch to find empty slots. Few rows then hit an empty
/// slot, so the branch is well predicted.
const MANY_ROWS_A_SLOT: usize = 16;
/// Marks a slot without a group.
const EMPTY: u32 = u32::MAX;
/// Marks a slot whose group is being looked up.
const PENDING: u32 = u32::MAX - 1;

#[derive(Default)]
pub(super) struct SlotTable {
    /// The group of each slot. Empty if the table is not valid.
    ids: Vec<u32>,
    /// Maps each combination of codes to its slot. `None` for a direct table, in which the combination is the slot.
    packed: Option<HashMap<u64, u32>>,
}

impl SlotTable {
    pub(super) fn clear(&mut self) {
        self.ids.clear();
    }

    /// Returns whether the last batch was grouped without hashing, by using its keys' integer codes as array indices.
    pub(super) fn is_direct(&self) -> bool {
        self.packed.is_none() && !self.ids.is_empty()
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.ids.capacity() * size_of::<u32>() + self.packed.as_ref().map_or(0, |packed| packed.capacity() * 17)
    }

    /// Returns the slot of each row, or `None` if the keys have too many combinations.
    pub(super) fn slots(&mut self, keys: &[Codes], rows: usize, may_pack: bool) -> Option<Vec<u32>> {
        let combinations = keys.iter().try_fold(1_u64, |product, key| product.checked_mul(key.cardinality))?;
        if self.ids.is_empty() || keys.iter().any(|key| key.is_new_domain) {
            self.ids.clear();
            if combinations <= MAX_DIRECT_SLOTS.min(MAX_SLOTS_A_ROW * (rows as u64).max(64)) {
                self.ids.resize(combinations as usize, EMPTY);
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
        self.ids.resize(packed.len(), EMPTY);
        Some(slots)
    }

    /// Returns the group id for each of `slots`. For the slots that have no group yet, `look_up` receives the first row of each
    /// slot and must return the group ids of these rows.
    pub(super) fn groups(&mut self, slots: &[u32], look_up: impl FnOnce(Vec<u32>) -> Result<Vec<u32>>) -> Result<Vec<u32>> {
        if self.ids.len() * MANY_ROWS_A_SLOT <= slots.len() && self.ids[slots[0] as usize] == EMPTY {
            let first_rows = self.first_rows(slots);
            self.fill(&gather(slots, &first_rows), look_up(first_rows)?);
            return Ok(gather(&self.ids, slots));
        }
        let mut ids = gather(&self.ids, slots);
        if !ids.contains(&EMPTY) {
            return Ok(ids);
        }
        let missing_rows = empty_rows(&ids);
        let table = &mut self.ids[..];
        let first_rows =
            retained(missing_rows.clone(), |row| std::mem::replace(&mut table[slots[row] as usize], PENDING) == EMPTY);
        self.fill(&gather(slots, &first_rows), look_up(first_rows)?);
        for row in missing_rows {
            ids[row as usize] = self.ids[slots[row as usize] as usize];
        }
        Ok(ids)
    }

    /// Returns the first row of each slot that has no group, and marks these slots as pending.
    fn first_rows(&mut self, slots: &[u32]) -> Vec<u32> {
        let table = &mut self.ids[..];
        let mut rows = Vec::new();
        for (row, &slot) in (0..).zip(slots) {
            if table[slot as usize] == EMPTY {
                table[slot as usize] = PENDING;
                rows.push(row);
                if rows.len() == table.len() {
                    break;
                }
            }
        }
        rows
    }

    fn fill(&mut self, slots: &[u32], ids: Vec<u32>) {
        slots.iter().zip(ids).for_each(|(&slot, id)| self.ids[slot as usize] = id);
    }
}

/// Returns the rows that have no group.
fn empty_rows(ids: &[u32]) -> Vec<u32> {
    let mut rows = Vec::new();
    vectorized(
        #[inline(always)]
        || {
            for (first, block) in (0..).step_by(32).zip(ids.chunks(32)) {
                let mut bits = (0..).zip(block).fold(0_u32, |bits, (at, &id)| bits | u32::from(id == EMPTY).wrapping_shl(at));
                while bits != 0 {
                    rows.push(first + bits.trailing_zeros());
                    bits &= bits - 1;
                }
            }
        },
    );
    rows
}

/// Keeps the rows for which `keep` holds. The loop has no branch, which would be hard to predict.
fn retained(mut rows: Vec<u32>, mut keep: impl FnMut(usize) -> bool) -> Vec<u32> {
    let mut len = 0;
    for at in 0..rows.len() {
        let row = rows[at];
        rows[len] = row;
        len += usize::from(keep(row as usize));
    }
    rows.truncate(len);
    rows
}

fn numbers<S: Slot>(keys: &[Codes], rows: usize) -> Vec<S> {
    let mut numbers = vec![S::of(0); rows];
    let mut stride = 1;
    for key in keys {
        key.add_to(&mut numbers, stride);
        stride *= key.cardinality;
    }
    numbers
}
