//! Exact sets of integer-like keys, such as those of a join's build side.

mod builder;
mod bytes;

use std::hash::{Hash, Hasher};

use arrow::array::{Array, ArrayRef};
use arrow::buffer::BooleanBuffer;

pub use self::builder::KeySetBuilder;
use crate::bits;
use crate::instructions::vectorized;
use crate::keys::Keys;
use crate::lane::Lane;
use crate::rows::STEP_ROWS;

/// A set of [keys](crate::is_integer_like), stored as a bitmap from the minimum to the maximum key. The set does not record the
/// keys' unit or scale.
#[derive(Clone, PartialEq, Eq)]
pub struct KeySet {
    len: usize,
    /// The least and the greatest key.
    bounds: Option<(i64, i64)>,
    /// Key `k` is bit `k & 63` of word `(k >> 6) - first_word`.
    first_word: i64,
    /// The bitmap, followed by one extra word of zeros. A lookup of an out-of-range key reads that extra word, and so finds no
    /// match.
    words: Vec<u64>,
}

impl std::fmt::Debug for KeySet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.bounds {
            Some((min, max)) => write!(f, "{} keys in {min}..={max}", self.len),
            None => write!(f, "no keys"),
        }
    }
}

/// The hash omits the bitmap, because query plans hash their expressions often.
impl Hash for KeySet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.len, self.bounds).hash(state);
    }
}

impl KeySet {
    /// Maximum size of a bitmap in bytes, which is enough for a range of 134 million keys.
    pub const MAX_BYTES: usize = 16 << 20;

    /// Builds a set from the non-NULL keys of arrays. Returns `None` if an array is not integer-like, a value does not fit in
    /// `i64`, or the bitmap would take more than `max_bytes`.
    pub fn from_arrays(arrays: &[ArrayRef], max_bytes: usize) -> Option<Self> {
        let mut builder = KeySetBuilder::new(max_bytes);
        arrays.iter().all(|array| builder.add(array)).then(|| builder.finish())?
    }

    /// Builds a set from keys. Returns `None` if the bitmap would take more than `max_bytes`.
    pub fn from_keys(keys: impl Iterator<Item = i64> + Clone, max_bytes: usize) -> Option<Self> {
        let Some((min, max)) = keys.clone().min().zip(keys.clone().max()) else { return Some(Self::empty()) };
        let mut words = vec![0; words_between(min, max, max_bytes)? + 1];
        for key in keys {
            insert(&mut words, min >> 6, key);
        }
        Some(Self::of_words(words, min, max))
    }

    fn empty() -> Self {
        Self { len: 0, bounds: None, first_word: 0, words: vec![0] }
    }

    /// Wraps a bitmap. `words` must begin with the word that holds `min`, and end with a word of zeros after the word that holds
    /// `max`.
    fn of_words(words: Vec<u64>, min: i64, max: i64) -> Self {
        Self { len: bits::count(&words), bounds: Some((min, max)), first_word: min >> 6, words }
    }

    /// Returns the number of distinct keys.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the set has no keys.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the smallest key, or `None` if the set is empty.
    pub fn min(&self) -> Option<i64> {
        self.bounds.map(|(min, _)| min)
    }

    /// Returns the largest key, or `None` if the set is empty.
    pub fn max(&self) -> Option<i64> {
        self.bounds.map(|(_, max)| max)
    }

    /// Returns the bytes of memory that the set occupies.
    pub fn weight_bytes(&self) -> usize {
        size_of::<Self>() + self.words.capacity() * 8
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = i64> {
        self.words.iter().zip(self.first_word..).flat_map(|(&word, at)| {
            let rests = std::iter::successors(Some(word), |rest| Some(rest & rest.wrapping_sub(1)));
            rests.take_while(|&rest| rest != 0).map(move |rest| at << 6 | i64::from(rest.trailing_zeros()))
        })
    }

    /// Returns whether `key` is in the set.
    #[inline]
    pub fn contains_key(&self, key: i64) -> bool {
        let word = self.words.get((key >> 6).wrapping_sub(self.first_word) as usize);
        word.is_some_and(|word| word >> (key & 63) & 1 == 1)
    }

    /// Returns a mask of the rows whose key is in the set. NULL rows never match. If the array is not integer-like, the set
    /// cannot test it, and all its non-NULL rows match.
    pub fn contains(&self, array: &dyn Array) -> BooleanBuffer {
        let Some(keys) = Keys::of(array) else {
            return array.logical_nulls().map_or_else(|| BooleanBuffer::new_set(array.len()), |nulls| nulls.inner().clone());
        };
        let mut words = keys.nulls.map_or_else(|| bits::ones(array.len()), |nulls| bits::words_of(nulls.inner()));
        let mut flags = [0; STEP_ROWS];
        for (keys, words) in keys.values.inner().typed_data::<u64>().chunks(STEP_ROWS).zip(words.chunks_mut(STEP_ROWS / 64)) {
            self.flag(0, keys, &mut flags);
            bits::keep_flagged(words, &flags);
        }
        bits::mask_of(words, array.len())
    }

    /// Sets `flags[i]` to 1 if `base + offsets[i]` is in the set, and to 0 otherwise.
    pub(crate) fn flag<T: Lane>(&self, base: i64, offsets: &[T], flags: &mut [u8]) {
        let words = self.words.as_slice();
        let base = base.wrapping_sub(self.first_word << 6) as u64;
        vectorized(
            #[inline(always)]
            move || {
                let Some(outside) = words.len().checked_sub(1) else { return };
                for (flag, offset) in flags.iter_mut().zip(offsets) {
                    let bit = base.wrapping_add(offset.widen_unsigned());
                    *flag = (words[(bit >> 6).min(outside as u64) as usize] >> (bit & 63)) as u8 & 1;
                }
            },
        );
    }

    /// Returns whether any key of the set lies in `min..=max`.
    pub fn overlaps(&self, min: i64, max: i64) -> bool {
        let Some((least, greatest)) = self.bounds else { return false };
        let from = min.max(least);
        let to = max.min(greatest);
        from <= to && (to == greatest || self.words_of(from, to).any(|(word, inside)| word & inside != 0))
    }

    /// Returns whether every integer in `min..=max` is in the set.
    pub fn covers(&self, min: i64, max: i64) -> bool {
        let is_inside = self.bounds.is_some_and(|(least, greatest)| least <= min && max <= greatest);
        min > max || is_inside && self.words_of(min, max).all(|(word, inside)| word & inside == inside)
    }

    /// Returns the bitmap's words for `from..=to`, each with a mask of its bits in that range. The range must lie within the
    /// set's bounds.
    fn words_of(&self, from: i64, to: i64) -> impl Iterator<Item = (u64, u64)> {
        (from >> 6..=to >> 6).map(move |at| {
            let low = if at == from >> 6 { u64::MAX << (from & 63) } else { u64::MAX };
            let high = if at == to >> 6 { u64::MAX >> (63 - (to & 63)) } else { u64::MAX };
            (self.words[(at - self.first_word) as usize], low & high)
        })
    }
}

/// Returns the number of words in a bitmap over `min..=max`, or `None` if they would take more than `max_bytes`.
fn words_between(min: i64, max: i64, max_bytes: usize) -> Option<usize> {
    usize::try_from((max >> 6) - (min >> 6) + 1).ok().filter(|&words| words <= max_bytes.min(KeySet::MAX_BYTES) / 8)
}

#[inline]
fn insert(words: &mut [u64], first_word: i64, key: i64) {
    words[(key >> 6).wrapping_sub(first_word) as usize] |= 1 << (key & 63);
}
