//! An index from hashes to key numbers, with open addressing and linear probing.
//!
//! A slot takes 32 bits. Its low bits hold a key's number, and the other bits hold a *tag*, which is a part of the key's hash. At
//! most half of the slots are occupied, so nearly every key is within [`WINDOW`] slots of its home slot. These slots are searched
//! without a branch, because the processor could not predict at which of them a search ends.

use prefetch_index::prefetch_index;

use crate::NONE;
use crate::arrays::PREFETCH_ROWS;

const WINDOW: usize = 4;
const EMPTY: u32 = u32::MAX;
/// Ratio of capacity to keys at which collisions are so rare that nearly every key is in the slot that its hash selects.
pub(super) const SPARSE_CAPACITY: usize = 8;

#[derive(Default)]
pub(super) struct Slots {
    /// The slots that a hash can select, whose count is a power of two, followed by a few extra slots for probing past the last
    /// of them.
    slots: Vec<u32>,
    /// Number of slots that a hash can select, minus one. It is also the mask that extracts the key number from a slot.
    mask: u32,
}

impl Slots {
    /// Creates an empty index with room for at least `keys` keys.
    pub(super) fn with_capacity(keys: usize) -> Self {
        let homes = (2 * keys).next_power_of_two();
        Self { slots: vec![EMPTY; homes + WINDOW - 1], mask: (homes - 1) as u32 }
    }

    pub(super) fn capacity(&self) -> usize {
        self.mask.div_ceil(2) as usize
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.slots[..])
    }

    #[inline]
    fn home(&self, hash: u64) -> usize {
        (hash as u32 & self.mask) as usize
    }

    #[inline]
    fn tag(&self, hash: u64) -> u32 {
        (hash >> 32) as u32 & !self.mask
    }

    #[inline]
    fn window(&self, hash: u64) -> [u32; WINDOW] {
        let window = &self.slots[self.home(hash)..self.home(hash) + WINDOW];
        std::array::from_fn(|at| window[at])
    }

    #[inline]
    fn prefetch(&self, hash: u64) {
        prefetch_index(&self.slots, self.home(hash));
    }

    /// Probes the first few slots for `hash`, and returns the number of a key whose stored hash bits match. If there is none, the
    /// result is greater than any key's number.
    #[inline]
    fn candidate(&self, hash: u64) -> u32 {
        self.window(hash).into_iter().fold(NONE, |least, slot| least.min(slot ^ self.tag(hash)))
    }

    /// Fills `numbers` with a candidate key number for each hash from `first` on. A candidate may be wrong, but is always less
    /// than `len`, the number of keys in the index.
    #[inline(never)]
    pub(super) fn candidates(&self, hashes: &[u64], first: usize, len: usize, numbers: &mut [u32]) {
        let last = len as u32 - 1;
        let later = &hashes[(first + PREFETCH_ROWS).min(hashes.len() - numbers.len())..];
        let rows = numbers.iter_mut().zip(&hashes[first..]);
        if len * SPARSE_CAPACITY <= self.capacity() {
            rows.for_each(|(number, &hash)| *number = (self.slots[self.home(hash)] & self.mask).min(last));
        } else {
            for ((number, &hash), &later) in rows.zip(later) {
                self.prefetch(later);
                *number = self.candidate(hash).min(last);
            }
        }
    }

    /// Probes the first few slots for `hash`, and returns the first free one if these slots prove that no key has this hash.
    #[inline]
    fn vacancy(&self, hash: u64) -> Option<usize> {
        let free = self.window(hash).into_iter().rev().fold(0, |bits, slot| bits << 1 | u32::from(slot == EMPTY));
        (free != 0 && self.candidate(hash) >= self.mask).then(|| self.home(hash) + free.trailing_zeros() as usize)
    }

    /// Returns `Ok` with the number for which `is_key` holds, or `Err` with the free slot where the key belongs.
    #[inline(always)]
    pub(super) fn search(&self, hash: u64, is_key: impl Fn(u32) -> bool) -> Result<u32, usize> {
        if let Some(free) = self.vacancy(hash) {
            return Err(free);
        }
        let mut at = self.home(hash);
        while self.slots[at] != EMPTY {
            let number = self.slots[at] ^ self.tag(hash);
            if number < self.mask && is_key(number) {
                return Ok(number);
            }
            at = if at + 1 < self.slots.len() { at + 1 } else { 0 };
        }
        Err(at)
    }

    #[inline]
    pub(super) fn occupy(&mut self, slot: usize, hash: u64, number: u32) {
        self.slots[slot] = self.tag(hash) | number;
    }

    /// Inserts keys by their hashes, and gives them consecutive ids starting at `first`. The keys must be new and distinct.
    pub(super) fn extend(&mut self, hashes: &[u64], first: usize) {
        for (at, &hash) in hashes.iter().enumerate() {
            self.prefetch(hashes.get(at + PREFETCH_ROWS).copied().unwrap_or(hash));
            if let Err(slot) = self.search(hash, |_| false) {
                self.occupy(slot, hash, (first + at) as u32);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_one_hash_are_found_beyond_the_window_and_the_last_slot() {
        for hash in [0, u64::MAX] {
            let mut slots = Slots::with_capacity(16);
            slots.extend(&[hash; 16], 0);
            for number in 0..16 {
                assert_eq!(slots.search(hash, |found| found == number), Ok(number));
            }
            assert!(slots.search(hash, |found| found >= 16).is_err());
        }
    }
}
