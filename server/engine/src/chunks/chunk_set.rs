//! Chunk sets: ranges of rows of all output columns, which are sent in their cached encoding.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use flightcache_piece::{Chunk, PIECE_ROWS, PieceList};

use super::row_group::RowGroupRef;
use super::tiers::PinnedChunk;

/// Minimum size of a chunk set in bytes. A smaller set is extended with the following rows.
const MIN_SET_BYTES: usize = 1 << 20;

/// Some rows of a row group, as column chunks.
#[derive(Clone)]
pub struct ChunkSet {
    /// The URL of the object.
    pub url: Arc<str>,
    /// The number of the row group in the object.
    pub row_group: u32,
    /// Number of rows in each chunk.
    pub rows: usize,
    /// Number of leading rows that were already sent.
    pub skipped_rows: usize,
    /// The chunks, in the order of the output columns.
    pub chunks: Vec<Chunk>,
    /// Keeps the memory of the chunks accounted until it is dropped.
    pub held: Arc<dyn Any + Send + Sync>,
    /// Set if the chunk set was not sent in full, because its reader paused and other requests needed the memory.
    pub is_abandoned: Arc<AtomicBool>,
}

impl RowGroupRef {
    /// Splits `chunks` into consecutive chunk sets, or returns `None` if a set would exceed `max_set_bytes`.
    ///
    /// If all chunks are in the cache's own encoding, they are split into small sets, so that the reader can start decoding
    /// early. Otherwise there is a single set.
    pub fn chunk_sets(&self, chunks: &Arc<Vec<PinnedChunk>>, max_set_bytes: u64) -> Option<Vec<ChunkSet>> {
        let set = |chunks_of_set: Vec<Chunk>, rows: usize| {
            let bytes: usize = chunks_of_set.iter().map(Chunk::weight_bytes).sum();
            let set = ChunkSet {
                url: self.footer.object.shared_url(),
                row_group: self.row_group,
                rows,
                skipped_rows: 0,
                chunks: chunks_of_set,
                held: Arc::clone(chunks) as Arc<_>,
                is_abandoned: Arc::default(),
            };
            (bytes as u64 <= max_set_bytes).then_some(set)
        };
        let in_pieces = |chunk: &PinnedChunk| match &**chunk {
            Chunk::Pieces(pieces) => Some(pieces.clone()),
            Chunk::Parquet(_) => None,
        };
        let rows = self.rows();
        let Some(all) = chunks.iter().map(in_pieces).collect::<Option<Vec<PieceList>>>() else {
            return Some(vec![set(chunks.iter().map(|chunk| (**chunk).clone()).collect(), rows)?]);
        };
        let mut sets = Vec::new();
        let mut start = 0;
        while start < rows {
            let mut end = start;
            let mut bytes = 0;
            // Split only at multiples of `PIECE_ROWS`, where the encoded blocks of all columns end.
            while end < rows && bytes < MIN_SET_BYTES {
                let next = (end + PIECE_ROWS).min(rows);
                bytes += all.iter().map(|pieces| pieces.between(end..next).weight_bytes()).sum::<usize>();
                end = next;
            }
            sets.push(set(all.iter().map(|pieces| Chunk::Pieces(pieces.between(start..end))).collect(), end - start)?);
            start = end;
        }
        Some(sets)
    }
}
