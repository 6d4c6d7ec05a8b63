//! Statistics of the chunks in memory. On a large node they may be older than the request: see [`Survey`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_piece::{Chunk, Piece};
use flightcache_proto::ObjectId;
use flightcache_tiers::disk::RecordKey;
use flightcache_tiers::memory::{Pinned, Survey};

use super::pins::chunk_key;
use super::row_group::RowGroupRef;
use super::tiers::{ChunkKey, PinnedChunk, ResidentChunk, Tiers};

/// The number of chunks in memory, and their total bytes in each storage format.
#[derive(Clone, Copy, Default)]
pub(crate) struct ResidentForms {
    pub(crate) chunks: u64,
    pub(crate) encoded_bytes: u64,
    pub(crate) parquet_bytes: u64,
    pub(crate) arrow_bytes: u64,
}

/// For each object and file column, the number of uses of its resident chunks, and their size in bytes.
type Uses = HashMap<Arc<ObjectId>, HashMap<u32, (u64, u64)>>;

#[derive(Default)]
pub(crate) struct Surveys {
    forms: Survey<ResidentForms>,
    uses: Survey<Arc<Uses>>,
}

impl Tiers {
    pub(crate) fn resident_forms(&self) -> ResidentForms {
        self.surveys.forms.get(&self.chunks, || {
            let mut forms = ResidentForms::default();
            self.for_each_resident(|_, chunk, weight_bytes| {
                forms.chunks += 1;
                *match chunk {
                    Chunk::Parquet(_) => &mut forms.parquet_bytes,
                    Chunk::Pieces(pieces) if pieces.as_slice().iter().any(|piece| matches!(piece, Piece::Encoded(_))) => {
                        &mut forms.encoded_bytes
                    }
                    Chunk::Pieces(_) => &mut forms.arrow_bytes,
                } += weight_bytes;
            });
            forms
        })
    }

    pub(crate) fn uses(&self) -> Arc<Uses> {
        self.surveys.uses.get(&self.chunks, || {
            let mut objects = Uses::new();
            self.chunks.for_each_resident(|key, entry| {
                if !key.is_preview {
                    let columns = objects.entry(Arc::clone(&key.object)).or_default();
                    let (uses, bytes) = columns.entry(key.file_column() as u32).or_default();
                    *uses += u64::from(entry.uses.load(Ordering::Relaxed));
                    *bytes += entry.weight_bytes();
                }
            });
            Arc::new(objects)
        })
    }

    /// Returns a column's chunk if this request holds it or it is cached in memory. If `is_pages` is set, looks for the entry
    /// with the column's individual pages instead. Does not count as a cache access.
    pub(super) fn peek(&self, group: &RowGroupRef, column: usize, is_pages: bool) -> Option<Pinned<ResidentChunk>> {
        group.kept_entry(column, is_pages).or_else(|| {
            let object = group.footer.id.as_ref()?;
            self.chunks.peek(&if is_pages { group.key_of_pages(object, column) } else { group.key(object, column) })
        })
    }

    /// Returns the chunk of each file column if it is resident. Does not count as a cache access.
    pub fn resident(&self, group: &RowGroupRef, columns: &[usize]) -> Vec<Option<PinnedChunk>> {
        let Some(object) = &group.footer.id else { return vec![None; columns.len()] };
        columns.iter().map(|&column| self.chunks.peek(&group.key(object, column)).map(PinnedChunk)).collect()
    }

    /// Returns the keys of the resident chunks, hottest first.
    pub(crate) fn hottest_first(&self) -> Vec<ChunkKey> {
        let mut keys = self.chunks.walk(|| self.chunks.hottest_first());
        keys.retain(|key| !key.is_preview);
        keys
    }

    pub(super) fn has_pages_of(&self, key: &ChunkKey) -> bool {
        self.chunks.peek(key).is_some() || self.disk.is_enabled() && self.part_costs.get(key).is_some()
    }

    /// Ensures that the memory cache accepts these columns the next time that they are loaded, regardless of its admission
    /// policy. This is used for warming.
    pub(crate) fn expect(&self, group: &RowGroupRef, columns: &[usize]) {
        let Some(object) = &group.footer.id else { return };
        for &column in columns {
            self.chunks.expect(&group.key(object, column));
        }
    }

    /// Returns the size in bytes of a resident chunk or footer, and whether it is pinned.
    pub(crate) fn residency(&self, key: &RecordKey) -> Option<(u64, bool)> {
        chunk_key(key).map_or_else(|| self.footers.residency(&key.object), |chunk| self.chunks.residency(&chunk))
    }

    /// Removes a chunk from memory, unless it is pinned.
    pub(crate) fn evict_unpinned(&self, key: &RecordKey) {
        if let Some(chunk) = chunk_key(key).filter(|chunk| matches!(self.chunks.residency(chunk), Some((_, false)))) {
            self.chunks.remove(&chunk);
        }
    }
}
