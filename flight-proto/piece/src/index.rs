//! An index of one chunk, for `=` and `IN`.
//!
//! The index stores only hashes of values. It may therefore return rows that do not match, and the caller must still evaluate the
//! filter on the returned rows.
//!
//! 1. The first bits of a hash choose a bucket of up to 32 values on average, and the next 16 bits are the value's fingerprint.
//!    That takes 18 bits for each distinct value, and mistakes at most one absent value in 2,000 for a present one.
//! 2. Where values repeat, each fingerprint also lists the blocks of 64 rows that have it. That takes about a byte for each row.

mod bytes;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::buffer::BooleanBuffer;
use arrow::compute::cast;
use arrow::datatypes::DataType;
use xxhash_rust::xxh3::xxh3_64;

use crate::bits;
use crate::keys::Keys;

/// The low bits of an index entry, which hold its block number. The other bits come from the value's hash.
const BLOCK_MASK: u64 = (1 << 24) - 1;
const BUCKET_VALUES: usize = 32;
/// If the chunk averages at least this many rows per distinct value, the index also records which blocks of rows contain each
/// value.
const MIN_ROWS_PER_VALUE: usize = 4;

/// The hashes of the values that a filter looks for.
#[derive(Debug)]
pub struct SoughtValues(Vec<u64>);

impl SoughtValues {
    /// Hashes the values, or returns `None` if an index cannot look up all of them. Indexes support strings, binary values, and
    /// integer-like values that fit in `i64`.
    pub fn of(values: &dyn Array) -> Option<Self> {
        let mut hashes = Vec::with_capacity(values.len());
        for_each_hash(values, &mut |_, hash| hashes.push(hash))?;
        (hashes.len() + values.logical_null_count() == values.len()).then_some(Self(hashes))
    }
}

/// Calls `visit` with the position and the hash of each row that has a hash. Returns `None` if the type cannot be hashed.
fn for_each_hash(values: &dyn Array, visit: &mut dyn FnMut(usize, u64)) -> Option<()> {
    if let Some(keys) = Keys::of(values) {
        let rows = (0..values.len()).filter(|&row| keys.nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)));
        rows.for_each(|row| visit(row, xxh3_64(&keys.values[row].to_le_bytes())));
        return Some(());
    }
    let data_type = values.as_any_dictionary_opt().map_or(values.data_type(), |dictionary| dictionary.values().data_type());
    if !data_type.is_string() && !data_type.is_binary() {
        return None;
    }
    for (row, bytes) in cast(values, &DataType::Binary).ok()?.as_binary::<i32>().iter().enumerate() {
        if let Some(bytes) = bytes {
            visit(row, xxh3_64(bytes));
        }
    }
    Some(())
}

/// An index that reports which rows of a chunk may contain a given value.
#[derive(Debug)]
pub struct ChunkIndex {
    rows: usize,
    /// Number of low bits of a hash that the index discards. Of the remaining bits, the lowest 16 are the fingerprint, and the
    /// others are the bucket number.
    shift: u32,
    /// The start of each hash bucket in `fingerprints`. Bucket `b` is `fingerprints[buckets[b]..buckets[b + 1]]`, which is
    /// sorted.
    buckets: Box<[u32]>,
    fingerprints: Box<[u16]>,
    /// Offsets into `gaps`. The list of row blocks that contain the value with fingerprint number `f` is
    /// `gaps[lists[f]..lists[f + 1]]`. Both fields are empty if values rarely repeat.
    lists: Box<[u32]>,
    /// For each indexed value, the list of row blocks that contain it. Each block number is stored as its distance from the
    /// previous block, in LEB128.
    gaps: Box<[u8]>,
}

impl ChunkIndex {
    /// Maximum number of rows in an indexed chunk. Building an index takes eight bytes of memory for each row.
    pub const MAX_ROWS: usize = 4 << 20;

    /// Builds the index of a chunk of `rows` rows, which `arrays` yields in order. Returns `None` if the chunk is too large, if
    /// the arrays have a different number of rows, or if their type cannot be hashed.
    pub fn build(rows: usize, arrays: &mut dyn Iterator<Item = ArrayRef>) -> Option<Self> {
        let mut entries = (rows <= Self::MAX_ROWS).then(|| Vec::with_capacity(rows))?;
        let mut first = 0;
        for array in arrays {
            for_each_hash(&array, &mut |row, hash| entries.push(hash & !BLOCK_MASK | ((first + row) / 64) as u64))?;
            first += array.len();
        }
        (first == rows).then(|| Self::of_entries(rows, entries))
    }

    fn of_entries(rows: usize, mut entries: Vec<u64>) -> Self {
        entries.sort_unstable();
        let distinct = entries.chunk_by(|a, b| a ^ b <= BLOCK_MASK).count();
        let bucket_count = distinct.div_ceil(BUCKET_VALUES).next_power_of_two();
        let shift = u64::BITS - u16::BITS - bucket_count.ilog2();
        let mut buckets = Vec::with_capacity(bucket_count + 1);
        let mut fingerprints = Vec::with_capacity(distinct);
        let mut lists = Vec::from_iter((distinct * MIN_ROWS_PER_VALUE <= rows).then_some(0));
        let mut gaps = Vec::new();
        for alike in entries.chunk_by_mut(|a, b| a >> shift == b >> shift) {
            let key = alike[0] >> shift;
            buckets.resize((key >> u16::BITS) as usize + 1, fingerprints.len() as u32);
            fingerprints.push(key as u16);
            if !lists.is_empty() {
                write_blocks(alike, &mut gaps);
                lists.push(gaps.len() as u32);
            }
        }
        buckets.resize(bucket_count + 1, fingerprints.len() as u32);
        Self { rows, shift, buckets: buckets.into(), fingerprints: fingerprints.into(), lists: lists.into(), gaps: gaps.into() }
    }

    /// Returns the bytes of memory that the index occupies.
    pub fn weight_bytes(&self) -> usize {
        size_of::<Self>() + 4 * (self.buckets.len() + self.lists.len()) + 2 * self.fingerprints.len() + self.gaps.len()
    }

    /// Returns true if the index proves that no row has any of the sought values.
    pub fn rules_out(&self, sought: &SoughtValues) -> bool {
        sought.0.iter().all(|&hash| self.find(hash).is_none())
    }

    /// Returns a mask that includes every row with a sought value, and possibly other rows. Returns `None` if the index records
    /// only which values exist, and not where.
    pub fn candidates(&self, sought: &SoughtValues) -> Option<BooleanBuffer> {
        self.lists.first()?;
        let mut words = vec![0; self.rows.div_ceil(64)];
        for at in sought.0.iter().filter_map(|&hash| self.find(hash)) {
            let mut block = 0;
            for gap in self.gaps[self.lists[at] as usize..self.lists[at + 1] as usize].split_inclusive(|&byte| byte < 0x80) {
                block += gap.iter().rev().fold(0, |high, &byte| high << 7 | usize::from(byte & 0x7f));
                words[block] = u64::MAX >> (64 * (block + 1)).saturating_sub(self.rows);
            }
        }
        Some(bits::mask_of(words, self.rows))
    }

    /// Returns the position of a hash's fingerprint in `fingerprints`, or `None` if it is absent.
    fn find(&self, hash: u64) -> Option<usize> {
        let key = hash >> self.shift;
        let bucket = (key >> u16::BITS) as usize;
        let start = self.buckets[bucket] as usize;
        Some(start + self.fingerprints[start..self.buckets[bucket + 1] as usize].binary_search(&(key as u16)).ok()?)
    }
}

/// Sorts and deduplicates the row block numbers in `entries`, and appends their differences to `gaps` as varints. For example,
/// the blocks 3, 7, 7 and 8 are written as 3, 4 and 1. Sorting is needed because the entries may come from different values
/// with the same hash fingerprint.
fn write_blocks(entries: &mut [u64], gaps: &mut Vec<u8>) {
    entries.sort_unstable_by_key(|entry| entry & BLOCK_MASK);
    let mut last = 0;
    for block in entries.chunk_by(|a, b| (a ^ b) & BLOCK_MASK == 0).map(|same| same[0] & BLOCK_MASK) {
        let mut gap = block - std::mem::replace(&mut last, block);
        while gap >= 0x80 {
            gaps.push(gap as u8 | 0x80);
            gap >>= 7;
        }
        gaps.push(gap as u8);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Float64Array, Int64Array, UInt64Array};
    use proptest::prelude::*;

    use super::*;

    fn index_of(column: &ArrayRef) -> Option<ChunkIndex> {
        let rows = column.len();
        ChunkIndex::build(rows, &mut (0..rows).step_by(1_000).map(|start| column.slice(start, 1_000.min(rows - start))))
    }

    fn sought(value: i64) -> SoughtValues {
        SoughtValues::of(&Int64Array::from(vec![value])).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_row_is_found(
            values in (1..3_000_i64).prop_flat_map(|span| prop::collection::vec(prop::option::of(-span / 4..span / 4 + 1), 0..3_000)),
            data_type in prop::sample::select(vec![DataType::Int16, DataType::Decimal128(30, 2), DataType::Utf8View, DataType::LargeUtf8]),
        ) {
            let column = cast(&Int64Array::from(values), &data_type).unwrap();
            let index = index_of(&column).unwrap();
            for row in 0..column.len() {
                let sought = SoughtValues::of(&column.slice(row, 1)).unwrap();
                prop_assert_eq!(index.rules_out(&sought), column.is_null(row));
                prop_assert!(index.candidates(&sought).is_none_or(|rows| rows.value(row) == column.is_valid(row)));
            }
        }
    }

    #[test]
    fn distinct_values_take_18_bits_and_rule_out_nearly_all_others() {
        let index = index_of(&(Arc::new(Int64Array::from_iter_values(0..60_000)) as _)).unwrap();
        assert!(index.weight_bytes() <= 60_000 * 18 / 8);
        assert!((60_000..80_000).filter(|&absent| !index.rules_out(&sought(absent))).count() < 20);
    }

    #[test]
    fn repeated_values_are_found_by_their_blocks() {
        let index = index_of(&(Arc::new(Int64Array::from_iter_values((0..60_010).map(|row| row % 10_000))) as _)).unwrap();
        let blocks: Vec<usize> = (0..7).map(|nth| (nth * 10_000 + 5) / 64).collect();
        assert!(index.candidates(&sought(5)).unwrap().set_indices().eq((0..60_010).filter(|row| blocks.contains(&(row / 64)))));
    }

    #[test]
    fn floats_wide_integers_and_missing_rows_are_refused() {
        assert!(index_of(&(Arc::new(Float64Array::from(vec![0.0])) as _)).is_none());
        assert!(SoughtValues::of(&UInt64Array::from(vec![1, u64::MAX])).is_none());
        assert!(ChunkIndex::build(1, &mut std::iter::empty()).is_none());
    }
}
