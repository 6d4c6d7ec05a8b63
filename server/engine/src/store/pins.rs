//! The operations of warm rules on chunks and footers: pinning, locating, writing to disk, encoding and evicting.
//!
//! A [`RecordKey`] names a chunk or a footer in either tier.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flightcache_tiers::disk::{RecordKey, RecordPart, WriteReason};

use super::on_disk::{BUSY_PAUSE, FLUSH_TIMEOUT};
use super::{ChunkKey, PinnedChunk, RowGroupRef, Store, Tier};

/// The number of rules that pin each key in each tier. The lock is held while a tier is notified of the first pin or the last
/// unpin, and is taken before the tiers' own locks.
#[derive(Default)]
pub(super) struct PinCounts(Mutex<HashMap<(RecordKey, Tier), u32>>);

impl PinCounts {
    fn lock(&self) -> MutexGuard<'_, HashMap<(RecordKey, Tier), u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that protects a cache entry from eviction, on behalf of one cache warming rule. The entry is unpinned when its last
/// guard is dropped. For an entry in memory, [`Store::keep_in_memory`] must also be called before the pin takes effect.
pub(crate) struct Pin {
    store: Arc<Store>,
    place: (RecordKey, Tier),
}

impl Drop for Pin {
    fn drop(&mut self) {
        let Self { store, place } = self;
        let mut counts = store.pins.lock();
        if let Some(count) = counts.get_mut(place).filter(|count| **count > 1) {
            *count -= 1;
            return;
        }
        counts.remove(place);
        match (place.1, chunk_key(&place.0)) {
            (Tier::Disk, _) => store.disk.set_pinned(&place.0, false),
            (Tier::Memory, Some(chunk)) => store.chunks.unpin(&chunk),
            (Tier::Memory, None) => store.planner.footers().unpin(&place.0.object),
        }
    }
}

/// Converts a record key to a chunk key, or returns `None` for a footer.
fn chunk_key(key: &RecordKey) -> Option<ChunkKey> {
    let RecordPart::Chunk { row_group, column } = key.part else { return None };
    Some(ChunkKey { object: Arc::clone(&key.object), row_group, column, is_preview: false })
}

impl Store {
    pub(crate) fn pin(self: &Arc<Self>, key: RecordKey, tier: Tier) -> Pin {
        let mut counts = self.pins.lock();
        *counts.entry((key.clone(), tier)).or_default() += 1;
        if tier == Tier::Disk {
            self.disk.set_pinned(&key, true);
        }
        Pin { store: Arc::clone(self), place: (key, tier) }
    }

    /// Ensures that the memory cache accepts these columns the next time that they are loaded, regardless of its admission
    /// policy. This is used for warming.
    pub(crate) fn expect(&self, group: &RowGroupRef, columns: &[usize]) {
        let Some(object) = &group.footer.id else { return };
        for &column in columns {
            self.chunks.expect(&group.key(object, column));
        }
    }

    /// Pins a resident chunk or footer if `is_pinned`, and otherwise marks it as used by `request`. Returns whether that
    /// succeeded.
    pub(crate) fn keep_in_memory(&self, key: &RecordKey, is_pinned: bool, request: u64) -> bool {
        match (chunk_key(key), is_pinned) {
            (Some(chunk), true) => self.chunks.pin(&chunk),
            (Some(chunk), false) => self.chunks.refresh(&chunk, request),
            (None, true) => self.planner.footers().pin(&key.object),
            (None, false) => self.planner.footers().touch(&key.object, request),
        }
    }

    /// Returns the size in bytes of a resident chunk or footer, and whether it is pinned.
    pub(crate) fn residency(&self, key: &RecordKey) -> Option<(u64, bool)> {
        chunk_key(key).map_or_else(|| self.planner.footers().residency(&key.object), |chunk| self.chunks.residency(&chunk))
    }

    /// Removes a chunk from memory, unless it is pinned.
    pub(crate) fn evict_unpinned(&self, key: &RecordKey) {
        if let Some(chunk) = chunk_key(key).filter(|chunk| matches!(self.chunks.residency(chunk), Some((_, false)))) {
            self.chunks.remove(&chunk);
        }
    }

    /// Queues chunks to be written to disk, and returns whether the disk accepted all of them. `forget_count` must have been read
    /// before the chunks were found or loaded.
    pub(crate) async fn keep_on_disk(
        &self,
        group: &RowGroupRef,
        columns: &[usize],
        chunks: &[PinnedChunk],
        forget_count: u64,
    ) -> bool {
        let Some(object) = &group.footer.id else { return false };
        let deadline = tokio::time::Instant::now() + FLUSH_TIMEOUT;
        for (&column, chunk) in columns.iter().zip(chunks) {
            let key = group.key(object, column);
            while !self.disk.has_or_expects(&key.to_record()) {
                // Retry a rejected write, because other writers may have filled the disk's queue only temporarily.
                if self.write_to_disk(&key, &chunk.0, WriteReason::Reused, Some(forget_count)) {
                    break;
                }
                if tokio::time::Instant::now() >= deadline {
                    return false;
                }
                tokio::time::sleep(BUSY_PAUSE).await;
            }
        }
        true
    }

    /// Converts the in-memory chunks among `keys` from Parquet to the cache's own encoding. Normally that happens only when a
    /// chunk is used a second time.
    pub(crate) async fn encode_resident(self: &Arc<Self>, keys: Vec<RecordKey>) {
        let begin = |key: RecordKey| {
            let chunk = chunk_key(&key)?;
            let entry = self.chunks.peek(&chunk)?;
            let (footer, _) = self.planner.footers().resident_of(&key.object.url)?;
            (footer.id.as_ref() == Some(&key.object)).then(|| self.settle(&chunk, &entry, &footer.schema))?
        };
        futures::future::join_all(keys.into_iter().filter_map(begin).collect::<Vec<_>>()).await;
    }
}
