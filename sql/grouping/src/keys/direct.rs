//! Finds groups without hashing, for keys that map to small integers (slots).

use datafusion::common::Result;

use crate::NONE;
use crate::arrays::{gather, mask_of};

/// Minimum ratio of a batch's rows to slots at which a branch finds the empty slots. Few rows then hit an empty slot, so the
/// branch is well predicted.
const MANY_ROWS_A_SLOT: usize = 16;

/// An array with the group number of each slot, or [`NONE`].
#[derive(Default)]
pub struct DirectIndex(Vec<u32>);

impl DirectIndex {
    pub fn slots(&self) -> usize {
        self.0.len()
    }

    /// Changes the number of slots. New slots have no group.
    pub fn resize(&mut self, slots: usize) {
        self.0.resize(slots, NONE);
    }

    pub fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<u32>()
    }

    /// Returns the group of each row, given the rows' `slots` and the number of `groups` so far.
    ///
    /// `look_up` receives the first row of each slot that has no group yet, and returns the groups of these rows. They are
    /// usually new groups, so the slots get the next numbers beforehand, and are corrected only if that guess was wrong.
    pub fn groups(&mut self, slots: &[u32], groups: usize, look_up: impl FnOnce(&[u32]) -> Result<Vec<u32>>) -> Result<Vec<u32>> {
        let is_fresh = self.0.len() * MANY_ROWS_A_SLOT < slots.len() && self.0[slots[0] as usize] == NONE;
        let mut numbers = if is_fresh { Vec::new() } else { gather(&self.0, slots) };
        let first_rows = if is_fresh { self.claim_few(slots, groups) } else { self.claim_missing(slots, groups, &mut numbers) };
        if first_rows.is_empty() {
            return Ok(numbers);
        }
        let found = look_up(&first_rows)?;
        if !is_fresh && found.iter().zip(groups as u32..).all(|(&found, guess)| found == guess) {
            return Ok(numbers);
        }
        first_rows.iter().zip(&found).for_each(|(&row, &number)| self.0[slots[row as usize] as usize] = number);
        if is_fresh {
            return Ok(gather(&self.0, slots));
        }
        let guessed = mask_of(&numbers, &numbers, |number, _| number >= groups as u32);
        guessed.set_indices().for_each(|row| numbers[row] = found[numbers[row] as usize - groups]);
        Ok(numbers)
    }

    /// Numbers the empty slots among `slots` from `next` on, and returns the first row of each.
    fn claim_few(&mut self, slots: &[u32], next: usize) -> Vec<u32> {
        let table = &mut self.0[..];
        let mut rows = Vec::new();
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

    /// Like [`DirectIndex::claim_few`], but visits and completes only the rows whose entry in `numbers` is [`NONE`]. The loop has
    /// no branch, which would be hard to predict.
    fn claim_missing(&mut self, slots: &[u32], next: usize, numbers: &mut [u32]) -> Vec<u32> {
        let missing = mask_of(numbers, numbers, |number, _| number == NONE);
        let table = &mut self.0[..];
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
