//! A hash table that numbers distinct keys, in the order in which they first appear. NULL equals NULL.
//!
//! A look-up reads a slot, then the key that the slot refers to, then the bytes of the key's strings. In a large table, each of
//! these reads misses the CPU caches and depends on the previous read. So each kind of read is a loop of its own over a few
//! hundred rows, which prefetches for the next loop. Only the rows that these loops do not find are searched one by one.
//!
//! Two kinds of keys need fewer look-ups or none: those that come in runs (`runs.rs`), and narrow integers (`direct.rs`).

mod direct;
mod group_values;
mod layout;
mod runs;
mod slots;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use prefetch_index::prefetch_index;

use self::direct::DirectIndex;
pub use self::group_values::group_values;
use self::layout::{Layout, PackedKeys, long_length};
use self::runs::by_runs;
pub(crate) use self::runs::changes;
use self::slots::Slots;
use crate::NONE;
use crate::gather::{fill_nulls, take};

/// Number of rows that are looked up together.
const STEP_ROWS: usize = 256;
/// Number of words up to which the keys are assumed to be in the CPU caches.
const CACHED_WORDS: usize = 32 << 10;
/// Number of keys up to which a table keeps its index sparse.
const FEW_KEYS: usize = 2 << 10;
/// Number of keys that are hashed at a time when the index grows.
const REHASHED_KEYS: usize = 4 << 10;
/// Size at which the blocks that store long strings stop doubling, in bytes.
const MAX_BLOCK_BYTES: usize = 2 << 20;
const MIN_BLOCK_BYTES: usize = 8 << 10;
/// 2^64 divided by the golden ratio, which spreads consecutive numbers evenly.
pub(crate) const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

pub(crate) struct KeyTable {
    layout: Layout,
    /// Random hash seed, which prevents an attacker from choosing keys that collide.
    seed: u64,
    slots: Slots,
    /// The index that replaces `slots` while it is in use, or `None` if the keys can never be indexed directly.
    direct: Option<DirectIndex>,
    /// The keys, in the order of their numbers. Each key's packed words are followed by one word per string column, which holds
    /// the location of a long string in `blocks`.
    keys: Vec<u64>,
    len: usize,
    blocks: Vec<Vec<u8>>,
    block_bytes: usize,
}

/// Calls a method with the number of words per key as its first argument. Small numbers are passed as constants, so that the
/// compiler can specialize the method.
macro_rules! with_words {
    ($table:ident.$method:ident($($argument:expr),*)) => {
        match $table.layout.words {
            1 => $table.$method(1, $($argument),*),
            2 => $table.$method(2, $($argument),*),
            3 => $table.$method(3, $($argument),*),
            4 => $table.$method(4, $($argument),*),
            5 => $table.$method(5, $($argument),*),
            words => $table.$method(words, $($argument),*),
        }
    };
}

#[expect(clippy::inline_always, reason = "`with_words` relies on it")]
impl KeyTable {
    pub(crate) fn supports(types: &[DataType]) -> bool {
        !types.is_empty() && types.iter().all(layout::is_supported)
    }

    /// Creates an empty table for keys of the given column types, which must be [supported](Self::supports).
    pub(crate) fn new(types: &[DataType]) -> Self {
        let seed = RandomState::new().hash_one(0);
        let layout = Layout::new(types, false);
        let direct = layout.texts.is_empty().then(|| DirectIndex::new(types.len()));
        Self { layout, seed, slots: Slots::default(), direct, keys: Vec::new(), len: 0, blocks: Vec::new(), block_bytes: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.slots.bytes()
            + self.keys.capacity() * size_of::<u64>()
            + self.block_bytes
            + self.direct.as_ref().map_or(0, DirectIndex::bytes)
    }

    /// Returns whether the keys are currently numbered without hashing.
    pub(crate) fn is_direct(&self) -> bool {
        self.direct.as_ref().is_some_and(DirectIndex::is_in_use)
    }

    /// Creates a table that supports [`KeyTable::find`], with capacity for `keys` keys.
    pub(crate) fn searchable(types: &[DataType], keys: usize) -> Self {
        let mut table = Self { direct: None, ..Self::new(types) };
        table.keys.reserve(keys * table.stride());
        table.reserve_slots(keys.max(keys.clamp(1, FEW_KEYS) * slots::SPARSE_CAPACITY));
        table
    }

    /// Returns the number assigned to each row's key, and inserts the keys that are new.
    pub(crate) fn add(&mut self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        by_runs(columns, |columns| {
            if self.layout.packable(columns).is_some() {
                self.widen()?;
            }
            if let Some(numbers) = self.add_directly(columns)? {
                return Ok(numbers);
            }
            let packed = self.layout.pack(columns, self.seed)?;
            Ok(with_words!(self.add_packed(&packed)))
        })
    }

    /// Packs the keys again, in the layout that can hold all values.
    fn widen(&mut self) -> Result<()> {
        let layout = Layout::new(&self.layout.types(), true);
        let mut keys = Vec::new();
        for first in (0..self.len).step_by(REHASHED_KEYS) {
            let packed = layout.pack(&self.columns(first..self.len.min(first + REHASHED_KEYS))?, self.seed)?;
            for (words, old) in packed.words.chunks(layout.words).zip(self.keys[first * self.stride()..].chunks(self.stride())) {
                keys.extend(words.iter().chain(&old[self.layout.words..]));
            }
        }
        (self.layout, self.keys) = (layout, keys);
        if self.slots.capacity() > 0 {
            self.rehash(self.slots.capacity());
        }
        Ok(())
    }

    /// Like [`KeyTable::add`], but returns `None` and adds nothing if the keys have to be hashed.
    fn add_directly(&mut self, columns: &[ArrayRef]) -> Result<Option<Vec<u32>>> {
        let Some(mut direct) = self.direct.take() else { return Ok(None) };
        let Some(mut numbers) = direct.slots(columns)? else { return Ok(None) };
        if !direct.is_in_use() && direct.allocate(self.len) {
            self.slots = Slots::default();
            let Some(mut known) = direct.slots(&self.columns(0..self.len)?)? else { return Ok(None) };
            direct.number(&mut known, 0);
        }
        let direct = self.direct.insert(direct);
        if !direct.is_in_use() {
            return Ok(None);
        }
        let first_rows = UInt32Array::from(direct.number(&mut numbers, self.len));
        if !first_rows.is_empty() {
            let new = columns.iter().map(|column| take(column, &first_rows)).collect::<Result<Vec<_>>>()?;
            self.keys.extend(self.layout.pack(&new, self.seed)?.words);
            self.len += first_rows.len();
        }
        Ok(Some(numbers))
    }

    /// Returns the number assigned to each row's key, or [`NONE`] for a key that is not in the table. The table must be
    /// [searchable](KeyTable::searchable).
    pub(crate) fn find(&self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        by_runs(columns, |columns| {
            let packed = self.layout.pack(columns, self.seed)?;
            let mut numbers = with_words!(self.find_packed(&packed));
            fill_nulls(&mut numbers, self.layout.packable(columns).as_ref(), NONE);
            Ok(numbers)
        })
    }

    /// Like [`KeyTable::columns`], for numbers in any order.
    pub(crate) fn take(&self, numbers: &[u32]) -> Result<Vec<ArrayRef>> {
        let mut keys = Vec::with_capacity(numbers.len() * self.stride());
        for &number in numbers {
            keys.extend_from_slice(&self.keys[number as usize * self.stride()..][..self.stride()]);
        }
        self.layout.unpack(&keys, |key, text| self.long_text(key, text))
    }

    /// Returns the keys with the given `numbers` as columns. Strings have 64-bit offsets, and booleans are returned as `UInt8`.
    pub(crate) fn columns(&self, numbers: Range<usize>) -> Result<Vec<ArrayRef>> {
        self.layout
            .unpack(&self.keys[numbers.start * self.stride()..numbers.end * self.stride()], |key, text| self.long_text(key, text))
    }

    #[inline(always)]
    fn add_packed(&mut self, words: usize, packed: &PackedKeys) -> Vec<u32> {
        let hashes = self.hashes(words, words, &packed.words);
        let mut numbers = vec![NONE; hashes.len()];
        for (first, numbers) in (0..).step_by(STEP_ROWS).zip(numbers.chunks_mut(STEP_ROWS)) {
            self.reserve_slots(numbers.len());
            for at in self.find_most(words, packed, &hashes, first, numbers) {
                let row = first + at;
                numbers[at] = match self.search(words, packed, row, hashes[row]) {
                    Ok(number) => number,
                    Err(slot) => self.insert(words, packed, row, hashes[row], slot),
                };
            }
        }
        numbers
    }

    #[inline(always)]
    fn find_packed(&self, words: usize, packed: &PackedKeys) -> Vec<u32> {
        let hashes = self.hashes(words, words, &packed.words);
        let mut numbers = vec![NONE; hashes.len()];
        for (first, numbers) in (0..).step_by(STEP_ROWS).zip(numbers.chunks_mut(STEP_ROWS)) {
            for at in self.find_most(words, packed, &hashes, first, numbers) {
                numbers[at] = self.search(words, packed, first + at, hashes[first + at]).unwrap_or(NONE);
            }
        }
        numbers
    }

    /// Returns the hash of the first `words` words of each key. The keys are `stride` words apart.
    #[inline(always)]
    fn hashes(&self, words: usize, stride: usize, keys: &[u64]) -> Vec<u64> {
        let mix = |hash: u64, word: &u64| {
            let product = u128::from(hash ^ word) * u128::from(MULTIPLIER);
            product as u64 ^ (product >> 64) as u64
        };
        let mut hashes = vec![0; keys.len() / stride];
        // The high bits of a product are the best mixed, and the low bits of a hash choose the slot.
        for (hash, key) in hashes.iter_mut().zip(keys.chunks_exact(stride)) {
            *hash = key[..words].iter().fold(self.seed, mix).wrapping_mul(MULTIPLIER).swap_bytes();
        }
        hashes
    }

    /// Fast path of a look-up for the rows from `first` on, which finds most existing keys and writes their ids to `numbers`.
    /// Returns the positions in `numbers` of the unresolved rows, in ascending order.
    #[inline(always)]
    fn find_most(
        &self,
        words: usize,
        packed: &PackedKeys,
        hashes: &[u64],
        first: usize,
        numbers: &mut [u32],
    ) -> impl Iterator<Item = usize> + use<> {
        let mut others: [u8; STEP_ROWS] = std::array::from_fn(|at| at as u8);
        let mut count = numbers.len();
        if self.len > 0 {
            let (keys, stride) = (&self.keys[..], self.stride());
            self.slots.candidates(hashes, first, self.len, numbers);
            if keys.len() > CACHED_WORDS {
                for &number in &*numbers {
                    prefetch_index(keys, number as usize * stride);
                }
            }
            let mut differences = [0; STEP_ROWS];
            let rows = packed.words[first * words..].chunks_exact(words);
            for ((difference, &number), key) in differences.iter_mut().zip(&*numbers).zip(rows) {
                *difference = differing_bits(&keys[number as usize * stride..][..words], key);
            }
            self.compare_texts(packed, first, numbers, &mut differences);
            count = 0;
            if differences != [0; STEP_ROWS] {
                for (at, &difference) in differences.iter().enumerate() {
                    others[count % STEP_ROWS] = at as u8;
                    count += usize::from(difference != 0);
                }
            }
        }
        (0..count).map(move |at| usize::from(others[at]))
    }

    /// Compares each row's long (not inlined) strings with those of its candidate key in `numbers`. Makes the row's entry in
    /// `differences` non-zero if they differ.
    fn compare_texts(&self, packed: &PackedKeys, first: usize, numbers: &[u32], differences: &mut [u64]) {
        for (text, values) in packed.texts.iter().enumerate() {
            let mut known = [None; STEP_ROWS];
            for (known, &number) in known.iter_mut().zip(numbers) {
                *known = self.long_text(&self.keys[number as usize * self.stride()..], text).inspect(|&bytes| {
                    prefetch_index(bytes, 0);
                    prefetch_index(bytes, bytes.len() - 1);
                });
            }
            for ((difference, known), row) in differences.iter_mut().zip(&known).zip(first..) {
                *difference |= u64::from(known.is_some_and(|bytes| bytes != values.value(row)));
            }
        }
    }

    /// Looks up a row's key. Returns `Ok` with the key's number, or `Err` with the index of the free slot where the key belongs.
    #[inline(always)]
    fn search(&self, words: usize, packed: &PackedKeys, row: usize, hash: u64) -> Result<u32, usize> {
        self.slots.search(hash, |number| {
            let known = &self.keys[number as usize * self.stride()..];
            differing_bits(&known[..words], &packed.words[row * words..][..words]) == 0 && self.has_same_texts(known, packed, row)
        })
    }

    #[inline]
    fn has_same_texts(&self, known: &[u64], packed: &PackedKeys, row: usize) -> bool {
        for (text, values) in packed.texts.iter().enumerate() {
            if matches!(self.long_text(known, text), Some(bytes) if bytes != values.value(row)) {
                return false;
            }
        }
        true
    }

    #[inline(always)]
    fn long_text(&self, key: &[u64], text: usize) -> Option<&[u8]> {
        let length = long_length(key[self.layout.texts[text]])?;
        let location = key[self.layout.words + text];
        Some(&self.blocks[location as u32 as usize][(location >> 32) as usize..][..length])
    }

    #[inline(always)]
    fn insert(&mut self, words: usize, packed: &PackedKeys, row: usize, hash: u64, slot: usize) -> u32 {
        let key = &packed.words[row * words..][..words];
        self.keys.extend_from_slice(key);
        for text in 0..self.layout.texts.len() {
            let location = long_length(key[self.layout.texts[text]]).map_or(0, |_| self.store(packed.texts[text].value(row)));
            self.keys.push(location);
        }
        self.slots.occupy(slot, hash, self.len as u32);
        self.len += 1;
        self.len as u32 - 1
    }

    /// Copies a long string into a block, and returns its location: the offset in the high 32 bits, and the block index in the
    /// low 32 bits.
    fn store(&mut self, bytes: &[u8]) -> u64 {
        if self.blocks.last().is_none_or(|block| block.capacity() - block.len() < bytes.len()) {
            let capacity = self.block_bytes.clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES).max(bytes.len());
            self.blocks.push(Vec::with_capacity(capacity));
            self.block_bytes += capacity;
        }
        let number = self.blocks.len() - 1;
        let block = &mut self.blocks[number];
        let offset = block.len();
        block.extend_from_slice(bytes);
        (offset as u64) << 32 | number as u64
    }

    #[inline]
    fn reserve_slots(&mut self, keys: usize) {
        let capacity = (self.len + keys).max(self.len.min(FEW_KEYS) * slots::SPARSE_CAPACITY);
        if capacity > self.slots.capacity() {
            self.rehash(capacity);
        }
    }

    /// Builds the index again, with room for at least `capacity` keys.
    fn rehash(&mut self, capacity: usize) {
        self.slots = Slots::with_capacity(capacity);
        for (first, keys) in (0..).step_by(REHASHED_KEYS).zip(self.keys.chunks(REHASHED_KEYS * self.stride())) {
            self.slots.extend(&with_words!(self.hashes(self.stride(), keys)), first);
        }
    }

    #[inline]
    fn stride(&self) -> usize {
        self.layout.words + self.layout.texts.len()
    }
}

/// Returns 0 if two keys have the same words.
#[inline]
fn differing_bits(key: &[u64], other: &[u64]) -> u64 {
    key.iter().zip(other).fold(0, |difference, (a, b)| difference | (a ^ b))
}
