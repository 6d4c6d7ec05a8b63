//! A hash table that numbers distinct keys, in the order in which they first appear. NULL equals NULL.
//!
//! A look-up reads a slot, then the key that the slot refers to, then the bytes of the key's strings. In a large table, each of
//! these reads misses the CPU caches and depends on the previous read. So each kind of read is a loop of its own over a few
//! hundred rows, which prefetches for the next loop. Only the rows that these loops do not find are searched one by one.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::datatypes::DataType;
use datafusion::common::Result;
use prefetch_index::prefetch_index;

use super::layout::{self, Layout, PackedKeys, long_length};
use super::slots::{self, Slots};
use super::{DirectIndex, KeyRanges, Runs, changes};
use crate::NONE;
use crate::arrays::{fill_nulls, take};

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
/// Minimum number of rows in a batch that is searched for runs.
const MIN_ROWS_FOR_RUNS: usize = 1 << 10;
/// Number of slots up to which keys may have a direct index, however few of its slots are occupied.
const SMALL_SLOTS: usize = 512 << 10;
/// Maximum number of slots per key of a larger direct index, which then takes about as much memory as a hash table.
const MAX_SLOTS_PER_KEY: usize = 16;
/// Maximum number of slots of a direct index per row seen so far. This bounds the cost of clearing the index.
const MAX_SLOTS_PER_ROW: usize = 32;
/// 2^64 divided by the golden ratio, which spreads consecutive numbers evenly.
pub const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

#[derive(Default)]
pub struct KeyTable {
    layout: Layout,
    /// Random hash seed, which prevents an attacker from choosing keys that collide.
    seed: u64,
    slots: Slots,
    /// The ranges of the keys, or `None` if the keys can never be indexed directly.
    ranges: Option<KeyRanges>,
    /// The index that replaces `slots`, unless it is empty.
    direct: DirectIndex,
    seen_rows: usize,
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

#[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
impl KeyTable {
    pub fn supports(types: &[DataType]) -> bool {
        !types.is_empty() && types.iter().all(layout::is_supported)
    }

    /// Creates an empty table for keys of the given column types, which must be [supported](Self::supports).
    pub fn new(types: &[DataType]) -> Self {
        let seed = RandomState::new().hash_one(0);
        let layout = Layout::new(types, false);
        Self { ranges: layout.texts.is_empty().then(|| KeyRanges::new(types.len())), layout, seed, ..Self::default() }
    }

    /// Creates a table with a direct index, and with room for a key in each of its slots.
    pub(super) fn with_ranges(types: &[DataType], ranges: KeyRanges) -> Self {
        let mut table = Self::new(types);
        table.direct.resize(ranges.width());
        table.keys.reserve(ranges.width() * table.stride());
        Self { ranges: Some(ranges), ..table }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn bytes(&self) -> usize {
        self.slots.bytes()
            + self.keys.capacity() * size_of::<u64>()
            + self.block_bytes
            + self.direct.bytes()
            + self.ranges.as_ref().map_or(0, KeyRanges::bytes)
    }

    /// Returns whether the keys are currently numbered without hashing.
    pub fn is_direct(&self) -> bool {
        self.direct.slots() > 0
    }

    /// Creates a table that supports [`KeyTable::find`], with capacity for `keys` keys.
    pub fn searchable(types: &[DataType], keys: usize) -> Self {
        let mut table = Self { ranges: None, ..Self::new(types) };
        table.keys.reserve(keys * table.stride());
        table.reserve_slots(keys.max(keys.clamp(1, FEW_KEYS) * slots::SPARSE_CAPACITY));
        table
    }

    /// Returns the number assigned to each row's key, and inserts the keys that are new.
    pub fn add(&mut self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        by_runs(columns, |columns| {
            if self.layout.packable(columns).is_some() {
                self.widen()?;
            }
            if let Some(numbers) = self.add_directly(columns)? {
                return Ok(numbers);
            }
            self.direct = DirectIndex::default();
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
        let Some(mut ranges) = self.ranges.take() else { return Ok(None) };
        let Some(slots) = ranges.slots(columns)? else { return Ok(None) };
        self.seen_rows += slots.len();
        let width = ranges.width();
        if width != self.direct.slots()
            && width <= SMALL_SLOTS.max(MAX_SLOTS_PER_KEY * self.len).min(MAX_SLOTS_PER_ROW * self.seen_rows)
        {
            self.slots = Slots::default();
            self.direct = DirectIndex::default();
            self.direct.resize(width);
            let Some(known) = ranges.slots(&self.columns(0..self.len)?)? else { return Ok(None) };
            self.direct.claim_all(&known, 0);
        }
        self.ranges = Some(ranges);
        let known = self.len;
        let insert = |rows: &[u32]| {
            self.keys.extend(self.layout.pack(&rows_of(columns, rows)?, self.seed)?.words);
            self.len += rows.len();
            Ok((known as u32..self.len as u32).collect())
        };
        (width == self.direct.slots()).then(|| self.direct.groups(&slots, known, insert)).transpose()
    }

    /// Returns the number assigned to each row's key, or [`NONE`] for a key that is not in the table. The table must be
    /// [searchable](KeyTable::searchable).
    pub fn find(&self, columns: &[ArrayRef]) -> Result<Vec<u32>> {
        by_runs(columns, |columns| {
            let packed = self.layout.pack(columns, self.seed)?;
            let mut numbers = with_words!(self.find_packed(&packed));
            fill_nulls(&mut numbers, self.layout.packable(columns).as_ref(), NONE);
            Ok(numbers)
        })
    }

    /// Like [`KeyTable::columns`], for numbers in any order.
    pub fn take(&self, numbers: &[u32]) -> Result<Vec<ArrayRef>> {
        let mut keys = Vec::with_capacity(numbers.len() * self.stride());
        for &number in numbers {
            keys.extend_from_slice(&self.keys[number as usize * self.stride()..][..self.stride()]);
        }
        self.layout.unpack(&keys, |key, text| self.long_text(key, text))
    }

    /// Returns the keys with the given `numbers` as columns. Strings have 64-bit offsets, and booleans are returned as `UInt8`.
    pub fn columns(&self, numbers: Range<usize>) -> Result<Vec<ArrayRef>> {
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

/// Numbers the rows of `keys` by calling `number`. Of long runs of equal keys, only the first rows are passed to `number`.
pub(super) fn by_runs(keys: &[ArrayRef], number: impl FnOnce(&[ArrayRef]) -> Result<Vec<u32>>) -> Result<Vec<u32>> {
    let rows = Some(keys[0].len()).filter(|&rows| rows >= MIN_ROWS_FOR_RUNS);
    let Some(runs) = rows.and_then(|rows| Runs::long(rows, |rows| changes(keys, rows).ok())) else { return number(keys) };
    Ok(runs.spread(number(&rows_of(keys, runs.starts())?)?))
}

/// Returns the given rows of `columns`. The rows must be distinct and in ascending order.
fn rows_of(columns: &[ArrayRef], rows: &[u32]) -> Result<Vec<ArrayRef>> {
    let rows = UInt32Array::from(rows.to_vec());
    if rows.len() == columns[0].len() { Ok(columns.to_vec()) } else { columns.iter().map(|column| take(column, &rows)).collect() }
}

/// Returns 0 if two keys have the same words.
#[inline]
fn differing_bits(key: &[u64], other: &[u64]) -> u64 {
    key.iter().zip(other).fold(0, |difference, (a, b)| difference | (a ^ b))
}
