//! Sends columns that are cached as Arrow arrays without copying them, by slicing the cached arrays.
//!
//! A slice keeps its whole array in memory, which is several times the size of a batch, and memory that a socket holds cannot
//! be reclaimed. Slices are therefore used only while all readers together hold little memory. Otherwise rows are copied, so
//! that a paused reader holds only its own batch.

use arrow::array::ArrayRef;
use flightcache_piece::{Chunk, PIECE_ROWS, Piece, Selection};
use flightcache_tiers::memory::Memory;

/// Maximum number of bytes that the slices of one batch may keep in memory.
const MAX_HELD_BYTES: u64 = 32 << 20;
/// Zero-copy slices of cached arrays are returned only while all readers together hold at most `1 / RESERVE_SHARE` of the
/// memory reserve.
const RESERVE_SHARE: u64 = 2;

/// Rounds the batch size `rows` down, so that no batch spans two of a chunk's cached arrays. Returns `rows` unchanged if no
/// chunk is cached as arrays that can be sliced.
pub(super) fn aligned_batch_rows<'a>(mut chunks: impl Iterator<Item = &'a Chunk>, rows: usize) -> usize {
    let has_array = |chunk: &Chunk| match chunk {
        Chunk::Pieces(pieces) => pieces.as_slice().iter().any(|piece| matches!(piece, Piece::Arrow(_))),
        Chunk::Parquet(_) => false,
    };
    if chunks.any(has_array) { 1 << rows.clamp(1, PIECE_ROWS).ilog2() } else { rows }
}

/// Returns the `rows` of each chunk as a slice, if they lie in one array. The caller must account for all bytes that the slices
/// hold.
pub(super) fn piece_slices<'a>(
    chunks: impl Iterator<Item = &'a Chunk>,
    rows: &Selection,
    memory: &Memory,
) -> Vec<Option<ArrayRef>> {
    let mut held_bytes = 0;
    let mut slice = |chunk: &Chunk| {
        let Chunk::Pieces(pieces) = chunk else { return None };
        let range = rows.range();
        let at = pieces.starts().partition_point(|&start| start <= range.start).checked_sub(1)?;
        let piece = pieces.as_slice().get(at).filter(|_| rows.len() == range.len() && range.end <= pieces.starts()[at + 1])?;
        let Piece::Arrow(array) = piece else { return None };
        held_bytes += array.get_buffer_memory_size() as u64;
        Some(array.slice(range.start - pieces.starts()[at], range.len()))
    };
    let mut slices: Vec<Option<ArrayRef>> = chunks.map(&mut slice).collect();
    if held_bytes > MAX_HELD_BYTES || memory.usage().streaming + held_bytes > memory.reserve_bytes() / RESERVE_SHARE {
        slices.fill(None);
    }
    slices
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use arrow::array::{AsArray as _, Int64Array};
    use arrow::datatypes::Int64Type;

    use super::*;

    /// Returns a chunk of two arrays, each with 1,000 rows and 8,000 bytes. Each value equals its row number.
    fn chunk() -> Chunk {
        let piece = |start: i64| Piece::Arrow(Arc::new(Int64Array::from_iter_values(start..start + 1_000)));
        Chunk::Pieces([piece(0), piece(1_000)].into_iter().collect())
    }

    fn memory(reserve_bytes: u64) -> Arc<Memory> {
        Memory::new(1 << 20, reserve_bytes, Duration::from_secs(1), 0.8)
    }

    fn rows(start: usize, len: usize) -> Selection {
        let mut rest = Selection::all(2_000);
        let _before = rest.split_front(start);
        rest.split_front(len)
    }

    #[test]
    fn consecutive_rows_of_one_piece_share_its_memory() {
        let chunk = chunk();
        let memory = memory(1 << 20);
        let slice = |rows: &Selection| piece_slices([&chunk].into_iter(), rows, &memory).remove(0);
        let found = slice(&rows(1_500, 500)).unwrap();
        let values = found.as_primitive::<Int64Type>().values();
        assert!(values.iter().copied().eq(1_500..2_000));
        assert_eq!(values.inner().ptr_offset(), 500 * size_of::<i64>());
        assert!(slice(&rows(900, 101)).is_none());
        assert!(slice(&Selection::of_rows([3, 5, 9], 2_000).split_front(2)).is_none());
    }

    #[test]
    fn rows_are_copied_once_readers_hold_half_the_reserve() {
        let chunk = chunk();
        let memory = memory(40_000);
        let is_sliced = || piece_slices([&chunk].into_iter(), &rows(0, 10), &memory)[0].is_some();
        assert!(is_sliced());
        let paused_readers = memory.charge(13_000);
        assert!(!is_sliced());
        drop(paused_readers);
        assert!(is_sliced());
    }

    #[test]
    fn batches_divide_a_piece() {
        let chunk = chunk();
        assert_eq!(
            [24_576, 8_192, 1 << 20].map(|rows| aligned_batch_rows([&chunk].into_iter(), rows)),
            [16_384, 8_192, PIECE_ROWS]
        );
        assert_eq!(aligned_batch_rows(std::iter::empty(), 24_576), 24_576);
    }
}
