//! Builds a key set whose bounds are not known in advance.

use arrow::array::Array;

use super::{KeySet, insert, words_between};
use crate::keys::{Keys, bounds_of};

/// Collects keys that arrive batch by batch. Its bitmap takes at most `max_bytes`, and twice that while it is reallocated.
#[derive(Debug)]
pub struct KeySetBuilder {
    max_bytes: usize,
    has_given_up: bool,
    bounds: Option<(i64, i64)>,
    first_word: i64,
    words: Vec<u64>,
}

impl KeySetBuilder {
    /// Creates a builder that gives up when the bitmap would take more than `max_bytes` or [`KeySet::MAX_BYTES`].
    pub fn new(max_bytes: usize) -> Self {
        Self { max_bytes: max_bytes.min(KeySet::MAX_BYTES), has_given_up: false, bounds: None, first_word: 0, words: Vec::new() }
    }

    /// Adds the non-NULL keys of an array. Returns false if the builder has given up, after which it accepts no more keys.
    pub fn add(&mut self, array: &dyn Array) -> bool {
        if self.has_given_up {
            return false;
        }
        let Some(keys) = Keys::of(array).filter(|keys| !keys.has_wide) else { return self.give_up() };
        let keys = keys.present();
        let Some((min, max)) = bounds_of(&keys) else { return true };
        if !self.extend_to(min, max) {
            return self.give_up();
        }
        for &key in &keys {
            insert(&mut self.words, self.first_word, key);
        }
        true
    }

    /// Returns the set, or `None` if the builder has given up.
    pub fn finish(self) -> Option<KeySet> {
        if self.has_given_up {
            return None;
        }
        let Some((min, max)) = self.bounds else { return Some(KeySet::empty()) };
        Some(KeySet::of_words([self.used(min, max), &[0]].concat(), min, max))
    }

    fn give_up(&mut self) -> bool {
        self.has_given_up = true;
        self.words = Vec::new();
        false
    }

    fn used(&self, min: i64, max: i64) -> &[u64] {
        &self.words[((min >> 6) - self.first_word) as usize..=((max >> 6) - self.first_word) as usize]
    }

    /// Grows the bitmap to cover `min..=max`. Returns false if the bitmap would exceed its size limit.
    fn extend_to(&mut self, min: i64, max: i64) -> bool {
        let (min, max) = self.bounds.map_or((min, max), |(least, greatest)| (min.min(least), max.max(greatest)));
        let Some(needed) = words_between(min, max, self.max_bytes) else { return false };
        if min >> 6 < self.first_word || max >> 6 >= self.first_word + self.words.len() as i64 {
            // Grow the bitmap to twice the needed size, within the limit, to avoid frequent reallocations. Later keys may be
            // smaller or larger, so put half of the spare room at each end.
            let spare = if self.bounds.is_some() { needed.min(self.max_bytes / 8 - needed) } else { 0 };
            let first_word = (min >> 6) - (spare / 2) as i64;
            let mut words = vec![0; needed + spare];
            if let Some((least, greatest)) = self.bounds {
                let used = self.used(least, greatest);
                words[((least >> 6) - first_word) as usize..][..used.len()].copy_from_slice(used);
            }
            self.first_word = first_word;
            self.words = words;
        }
        self.bounds = Some((min, max));
        true
    }
}
