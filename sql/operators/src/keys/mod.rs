//! A hash table that numbers distinct keys, in the order in which they first appear. NULL equals NULL.
//!
//! A look-up reads a slot, then the key that the slot refers to, then the bytes of the key's strings. In a large table, each of
//! these reads misses the CPU caches and depends on the previous read. So while one row is looked up, the slot, key and strings
//! of later rows are prefetched.
//!
//! Two kinds of keys need fewer look-ups or none: those that come in runs (`runs.rs`), and narrow integers (`direct.rs`).

mod direct;
mod group_values;
mod layout;
mod runs;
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
use crate::NONE;
use crate::gather::take;

/// Base distance between the stages of prefetching, in rows.
const DISTANCE: usize = 8;
/// Number of rows for which the table reserves slots at a time.
const STEP_ROWS: usize = 256;
/// Number of keys below which a table is assumed to fit in the CPU caches.
const CACHED_KEYS: usize = 16 << 10;
/// Size at which the blocks that store long strings stop doubling, in bytes.
const MAX_BLOCK_BYTES: usize = 2 << 20;
const MIN_BLOCK_BYTES: usize = 8 << 10;
/// 2^64 divided by the golden ratio, which spreads consecutive numbers evenly.
pub(crate) const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

pub(crate) struct KeyTable {
    layout: Layout,
    /// Random hash seed, which prevents an attacker from choosing keys that collide.
    seed: u64,
    /// The hash slots, of which at most half are occupied. A slot holds a key's hash in its high 32 bits and the key's number
    /// plus one in its low 32 bits, or is 0 if empty. The highest bits of the hash select the slot where linear probing begins.
    slots: Vec<u64>,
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
        let layout = Layout::new(types);
        let direct = layout.texts.is_empty().then(|| DirectIndex::new(types.len()));
        Self { layout, seed, slots: Vec::new(), direct, keys: Vec::new(), len: 0, blocks: Vec::new(), block_bytes: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.slots.capacity() + self.keys.capacity()) * size_of::<u64>()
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
        table.reserve_slots(keys.max(1));
        table
    }

    /// Returns the number assigned to each row's key, and inserts the keys that are new.
    pub(crate) fn add(&mut self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        by_runs(columns, |columns| {
            if let Some(numbers) = self.add_directly(columns)? {
                return Ok(numbers);
            }
            let packed = self.layout.pack(columns, self.seed)?;
            Ok(with_words!(self.add_packed(&packed)))
        })
    }

    /// Like [`KeyTable::add`], but returns `None` and adds nothing if the keys have to be hashed.
    fn add_directly(&mut self, columns: &[ArrayRef]) -> Result<Option<Vec<u32>>> {
        let Some(mut direct) = self.direct.take() else { return Ok(None) };
        let Some(mut numbers) = direct.slots(columns)? else { return Ok(None) };
        if !direct.is_in_use() && direct.allocate(self.len) {
            self.slots = Vec::new();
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
            Ok(with_words!(self.find_packed(&packed)))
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
        // Each element holds the row's hash at first, and is then overwritten with the key's number.
        let mut numbers = self.hashes(words, &packed.words);
        for start in (0..numbers.len()).step_by(STEP_ROWS) {
            let rows = start..numbers.len().min(start + STEP_ROWS);
            self.reserve_slots(rows.len());
            let is_large = self.len >= CACHED_KEYS;
            for row in rows {
                if is_large {
                    self.prefetch(&numbers[row..], packed);
                }
                let hash = numbers[row];
                numbers[row] = match self.search(words, packed, row, hash) {
                    Ok(number) => number,
                    Err(slot) => self.insert(words, packed, row, hash, slot),
                };
            }
        }
        numbers
    }

    #[inline(always)]
    fn find_packed(&self, words: usize, packed: &PackedKeys) -> Vec<u32> {
        let mut numbers = self.hashes(words, &packed.words);
        for row in 0..numbers.len() {
            if self.len >= CACHED_KEYS {
                self.prefetch(&numbers[row..], packed);
            }
            numbers[row] = self.search(words, packed, row, numbers[row]).unwrap_or(NONE);
        }
        numbers
    }

    #[inline(always)]
    fn hashes(&self, words: usize, keys: &[u64]) -> Vec<u32> {
        let mix = |hash: u64, word: &u64| {
            let product = u128::from(hash ^ word) * u128::from(MULTIPLIER);
            product as u64 ^ (product >> 64) as u64
        };
        let hash = |key: &[u64]| (key.iter().fold(self.seed, mix).wrapping_mul(MULTIPLIER) >> 32) as u32;
        keys.chunks_exact(words).map(hash).collect()
    }

    /// Looks up a row's key. Returns `Ok` with the key's number, or `Err` with the index of the free slot where the key belongs.
    #[inline(always)]
    fn search(&self, words: usize, packed: &PackedKeys, row: usize, hash: u32) -> Result<u32, usize> {
        let key = &packed.words[row * words..][..words];
        let mut at = self.home(hash);
        loop {
            let slot = self.slots[at];
            if (slot >> 32) as u32 == hash && slot != 0 {
                let number = slot as u32 - 1;
                let known = &self.keys[number as usize * self.stride()..];
                let difference = known[..words].iter().zip(key).fold(0, |difference, (a, b)| difference | (a ^ b));
                if difference == 0 && (packed.texts.is_empty() || self.has_same_texts(known, packed, row)) {
                    return Ok(number);
                }
            } else if slot == 0 {
                return Err(at);
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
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
    fn insert(&mut self, words: usize, packed: &PackedKeys, row: usize, hash: u32, slot: usize) -> u32 {
        let key = &packed.words[row * words..][..words];
        self.keys.extend(key.iter().copied());
        for text in 0..self.layout.texts.len() {
            let location = long_length(key[self.layout.texts[text]]).map_or(0, |_| self.store(packed.texts[text].value(row)));
            self.keys.push(location);
        }
        self.len += 1;
        self.slots[slot] = u64::from(hash) << 32 | self.len as u64;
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

    /// Prefetches the slots, keys and strings of later rows. `hashes` starts with the hash of the current row.
    #[inline(always)]
    fn prefetch(&self, hashes: &[u32], packed: &PackedKeys) {
        let Some(hashes) = hashes.first_chunk::<{ 4 * DISTANCE + 1 }>() else { return };
        prefetch_index(&self.slots, self.home(hashes[4 * DISTANCE]));
        prefetch_index(&self.keys, self.likely_key(hashes[2 * DISTANCE]));
        if !packed.texts.is_empty() {
            let key = &self.keys[self.likely_key(hashes[DISTANCE])..];
            for text in 0..packed.texts.len() {
                let Some(bytes) = self.long_text(key, text) else { continue };
                prefetch_index(bytes, 0);
                prefetch_index(bytes, bytes.len() - 1);
            }
        }
    }

    /// Returns the offset in `keys` of the key with this hash, if the key is in its home slot or the next slot. Otherwise returns
    /// 0, which saves the caller a branch.
    #[inline(always)]
    fn likely_key(&self, hash: u32) -> usize {
        let home = self.home(hash);
        let number = |slot: u64| if (slot >> 32) as u32 == hash { slot as u32 } else { 0 };
        number(self.slots[home]).max(number(self.slots[(home + 1) & (self.slots.len() - 1)])).saturating_sub(1) as usize
            * self.stride()
    }

    #[inline]
    fn reserve_slots(&mut self, keys: usize) {
        if 2 * (self.len + keys) > self.slots.len() {
            // A small table gets a lower load factor, which reduces collisions.
            let room = if self.len + keys < CACHED_KEYS { 8 } else { 2 };
            self.rehash((room * (self.len + keys)).next_power_of_two());
        }
    }

    /// Resizes the table to `slots` slots. Slots are nearly sorted by hash, so this reads and writes memory sequentially.
    fn rehash(&mut self, slots: usize) {
        let mut old = std::mem::replace(&mut self.slots, vec![0; slots]);
        if old.is_empty() {
            // The keys so far were indexed directly, and so have no strings.
            old = (1..)
                .zip(self.hashes(self.layout.words, &self.keys))
                .map(|(count, hash)| u64::from(hash) << 32 | count)
                .collect();
        }
        for slot in old.into_iter().filter(|&slot| slot != 0) {
            let mut at = self.home((slot >> 32) as u32);
            while self.slots[at] != 0 {
                at = (at + 1) & (slots - 1);
            }
            self.slots[at] = slot;
        }
    }

    #[inline]
    fn home(&self, hash: u32) -> usize {
        ((u64::from(hash) * self.slots.len() as u64) >> 32) as usize
    }

    #[inline]
    fn stride(&self) -> usize {
        self.layout.words + self.layout.texts.len()
    }
}
