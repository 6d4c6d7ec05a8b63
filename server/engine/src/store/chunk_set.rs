//! Chunks on their way out, as they rest: some rows of all columns at a time.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use flightcache_piece::{Chunk, PIECE_ROWS, PieceList};

use super::{PinnedChunk, RowGroupRef};

/// Smaller sets are sent together with what follows them.
const MIN_SET_BYTES: usize = 1 << 20;

/// Some rows of a row group, as column chunks.
#[derive(Clone)]
pub struct ChunkSet {
    /// The object that it is of.
    pub url: Arc<str>,
    /// Its number there.
    pub row_group: u32,
    /// Rows of each chunk.
    pub rows: usize,
    /// Of them, so many at the beginning were sent before.
    pub skipped_rows: usize,
    /// In the order of the answer's columns.
    pub chunks: Vec<Chunk>,
    /// What keeps their memory accounted.
    pub held: Arc<dyn Any + Send + Sync>,
    /// Set if not all of it is sent: its reader paused, and others needed the memory.
    pub is_abandoned: Arc<AtomicBool>,
}

impl RowGroupRef {
    /// The chunks of some of its columns as sets that follow each other: where all of them are in pieces, of few pieces each, so that a reader
    /// can begin with the first. `None` where a set would have more than `max_set_bytes`.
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
            // At multiples of so many rows, pieces of all columns end.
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
