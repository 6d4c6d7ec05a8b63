//! Encodes an index for another node of the same program version. The encoding is never stored.

use super::ChunkIndex;

impl ChunkIndex {
    /// Serializes the index as five byte buffers: its row count, and the fields `buckets`, `fingerprints`, `lists` and `gaps`.
    pub fn to_parts(&self) -> Vec<Vec<u8>> {
        vec![
            (self.rows as u32).to_le_bytes().to_vec(),
            self.buckets.iter().flat_map(|offset| offset.to_le_bytes()).collect(),
            self.fingerprints.iter().flat_map(|fingerprint| fingerprint.to_le_bytes()).collect(),
            self.lists.iter().flat_map(|offset| offset.to_le_bytes()).collect(),
            self.gaps.to_vec(),
        ]
    }

    /// Reads the result of [`ChunkIndex::to_parts`]. Returns `None` if the parts do not form an index of a chunk with `rows` rows.
    pub fn from_parts(parts: &[Vec<u8>], rows: usize) -> Option<Self> {
        let [stated_rows, buckets, fingerprints, lists, gaps] = parts else { return None };
        let buckets = numbers(buckets, u32::from_le_bytes)?;
        let bucket_count = buckets.len().checked_sub(1).filter(|count| count.is_power_of_two() && *count <= Self::MAX_ROWS)?;
        let index = Self {
            rows,
            shift: u64::BITS - u16::BITS - bucket_count.ilog2(),
            buckets,
            fingerprints: numbers(fingerprints, u16::from_le_bytes)?,
            lists: numbers(lists, u32::from_le_bytes)?,
            gaps: gaps.as_slice().into(),
        };
        (*stated_rows == u32::try_from(rows).ok()?.to_le_bytes() && index.is_consistent()).then_some(index)
    }

    /// Returns whether all offsets and block numbers are in bounds, so that no look-up can panic.
    fn is_consistent(&self) -> bool {
        let divides = |offsets: &[u32], length: usize| offsets.is_sorted() && offsets.last() == Some(&(length as u32));
        let has_valid_blocks = |list: &[u32]| {
            let gaps = self.gaps[list[0] as usize..list[1] as usize].split_inclusive(|&byte| byte < 0x80);
            let gap = |bytes: &[u8]| bytes.iter().rev().fold(0, |high, &byte| high << 7 | usize::from(byte & 0x7f));
            let last_block = gaps.map(|bytes| (bytes.len() <= 4).then(|| gap(bytes))).sum::<Option<usize>>();
            last_block.is_some_and(|block| block < self.rows.div_ceil(64))
        };
        let has_valid_lists = || {
            self.lists.len() == self.fingerprints.len() + 1
                && divides(&self.lists, self.gaps.len())
                && self.lists.windows(2).all(has_valid_blocks)
        };
        divides(&self.buckets, self.fingerprints.len()) && (self.lists.is_empty() || has_valid_lists())
    }
}

/// Parses numbers of `N` bytes each. Returns `None` if bytes are left over.
fn numbers<T, const N: usize>(bytes: &[u8], parse: fn([u8; N]) -> T) -> Option<Box<[T]>> {
    let (numbers, rest) = bytes.as_chunks();
    rest.is_empty().then(|| numbers.iter().copied().map(parse).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array};

    use super::*;
    use crate::SoughtValues;

    #[test]
    fn a_copy_finds_the_same_rows_and_a_damaged_copy_never_panics() {
        let all = SoughtValues::of(&Int64Array::from_iter_values(0..300)).unwrap();
        let one = SoughtValues::of(&Int64Array::from(vec![7])).unwrap();
        for distinct in [40, 300] {
            let column: ArrayRef = Arc::new(Int64Array::from_iter_values((0..300).map(|row| row % distinct)));
            let index = ChunkIndex::build(300, &mut std::iter::once(column)).unwrap();
            let parts = index.to_parts();
            let copy = ChunkIndex::from_parts(&parts, 300).unwrap();
            assert!(!copy.rules_out(&one) && copy.rules_out(&SoughtValues::of(&Int64Array::from(vec![-1])).unwrap()));
            assert_eq!(copy.candidates(&one), index.candidates(&one));
            assert!(ChunkIndex::from_parts(&parts, 301).is_none());
            for (part, at) in parts.iter().enumerate().flat_map(|(part, bytes)| (0..bytes.len()).map(move |at| (part, at))) {
                let mut damaged = parts.clone();
                damaged[part][at] ^= 0x85;
                if let Some(damaged) = ChunkIndex::from_parts(&damaged, 300) {
                    assert!(!damaged.rules_out(&all) && damaged.candidates(&all).is_none_or(|rows| rows.len() == 300));
                }
            }
        }
    }
}
