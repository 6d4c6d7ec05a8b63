//! Finds groups without hashing, for keys that map to small integers (slots).

use datafusion::common::Result;

use crate::NONE;
use crate::arrays::{gather, mask_of};

/// Minimum ratio of a batch's rows to slots at which a branch finds the empty slots. Few rows then hit an empty slot, so the
/// branch is well predicted.
const MANY_ROWS_A_SLOT: usize = 16;

/// An array with the group number of each slot, or [`NONE`].
#[derive(Default)]
pub struct DirectIndex {
    numbers: Vec<u32>,
    /// Whether nearly all rows of the last batch hit an empty slot. A branch is then well predicted too.
    is_filling: bool,
}

impl DirectIndex {
    pub fn slots(&self) -> usize {
        self.numbers.len()
    }

    /// Changes the number of slots. New slots have no group.
    pub fn resize(&mut self, slots: usize) {
        self.numbers.resize(slots, NONE);
    }

    pub fn bytes(&self) -> usize {
        self.numbers.capacity() * size_of::<u32>()
    }

    /// Returns the group of each row, given the rows' `slots` and the number of `groups` so far.
    ///
    /// `look_up` receives the first row of each slot that has no group yet, and returns the groups of these rows. They are
    /// usually new groups, so the slots get the next numbers beforehand, and are corrected only if that guess was wrong.
    pub fn groups(&mut self, slots: &[u32], groups: usize, look_up: impl FnOnce(&[u32]) -> Result<Vec<u32>>) -> Result<Vec<u32>> {
        let is_fresh = (self.is_filling || self.slots() * MANY_ROWS_A_SLOT < slots.len())
            && slots.first().is_some_and(|&slot| self.numbers[slot as usize] == NONE);
        let mut numbers = if is_fresh { Vec::new() } else { gather(&self.numbers, slots) };
        let first_rows = if is_fresh { self.claim_all(slots, groups) } else { self.claim_missing(slots, groups, &mut numbers) };
        self.is_filling = first_rows.len() > slots.len() / 8 * 7;
        if first_rows.is_empty() {
            return Ok(numbers);
        }
        let found = look_up(&first_rows)?;
        let is_guessed = found.iter().copied().eq(groups as u32..(groups + found.len()) as u32);
        if !is_guessed {
            first_rows.iter().zip(&found).for_each(|(&row, &number)| self.numbers[slots[row as usize] as usize] = number);
        }
        if is_fresh {
            return Ok(if found.len() == slots.len() { found } else { gather(&self.numbers, slots) });
        }
        if !is_guessed {
            let guessed = mask_of(&numbers, &numbers, |number, _| number >= groups as u32);
            guessed.set_indices().for_each(|row| numbers[row] = found[numbers[row] as usize - groups]);
        }
        Ok(numbers)
    }

    /// Numbers the empty slots among `slots` from `next` on, and returns the first row of each.
    pub(super) fn claim_all(&mut self, slots: &[u32], next: usize) -> Vec<u32> {
        let table = &mut self.numbers[..];
        let mut rows = Vec::with_capacity(slots.len().min(table.len()));
        for (row, &slot) in (0..).zip(slots) {
            if table[slot as usize] == NONE {
                table[slot as usize] = (next + rows.len()) as u32;
                rows.push(row);
                if rows.len() == table.len() {
                    break;
                }
            }
        }
        rows
    }

    /// Like [`DirectIndex::claim_all`], but visits and completes only the rows whose entry in `numbers` is [`NONE`]. The loop has
    /// no branch, which would be hard to predict.
    fn claim_missing(&mut self, slots: &[u32], next: usize, numbers: &mut [u32]) -> Vec<u32> {
        if !numbers.contains(&NONE) {
            return Vec::new();
        }
        let missing = mask_of(numbers, numbers, |number, _| number == NONE);
        let table = &mut self.numbers[..];
        let mut rows = vec![0; missing.count_set_bits()];
        let mut len = 0;
        for row in missing.set_indices() {
            let known = table[slots[row] as usize];
            numbers[row] = known.min((next + len) as u32);
            table[slots[row] as usize] = numbers[row];
            rows[len] = row as u32;
            len += usize::from(known == NONE);
        }
        rows.truncate(len);
        rows
    }
}
