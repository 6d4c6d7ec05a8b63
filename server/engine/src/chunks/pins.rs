//! The operations of warm rules on chunks and footers: pinning, locating, writing to disk, encoding and evicting.
//!
//! A [`RecordKey`] names a chunk or a footer in either tier.

use std::collections::HashMap;
use std::sync::Arc;

use flightcache_tiers::disk::{RecordKey, RecordPart, WriteReason};
use parking_lot::Mutex;

use super::on_disk::{BUSY_PAUSE, FLUSH_TIMEOUT};
use super::row_group::RowGroupRef;
use super::tiers::{ChunkKey, PinnedChunk, Tiers};
use super::written::Tier;

/// The number of rules that pin each key in each tier. The lock is held while a tier is notified of the first pin or the last
/// unpin, and is taken before the tiers' own locks.
pub(crate) struct Pins {
    counts: Mutex<HashMap<(RecordKey, Tier), u32>>,
    tiers: Arc<Tiers>,
}

impl Pins {
    pub(super) fn new(tiers: &Arc<Tiers>) -> Arc<Self> {
        Arc::new(Self { counts: Mutex::default(), tiers: Arc::clone(tiers) })
    }
}

/// A guard that protects a cache entry from eviction, on behalf of one cache warming rule. The entry is unpinned when its last
/// guard is dropped. For an entry in memory, [`Pins::keep_in_memory`] must also be called before the pin takes effect.
pub(crate) struct Pin {
    pins: Arc<Pins>,
    place: (RecordKey, Tier),
}

impl Drop for Pin {
    fn drop(&mut self) {
        let Self { pins, place } = self;
        let mut counts = pins.counts.lock();
        if let Some(count) = counts.get_mut(place).filter(|count| **count > 1) {
            *count -= 1;
            return;
        }
        counts.remove(place);
        match (place.1, chunk_key(&place.0)) {
            (Tier::Disk, _) => pins.tiers.disk.set_pinned(&place.0, false),
            (Tier::Memory, Some(chunk)) => pins.tiers.chunks.unpin(&chunk),
            (Tier::Memory, None) => pins.tiers.footers.unpin(&place.0.object),
        }
    }
}

/// Converts a record key to a chunk key, or returns `None` for a footer.
pub(super) fn chunk_key(key: &RecordKey) -> Option<ChunkKey> {
    let RecordPart::Chunk { row_group, column } = key.part else { return None };
    Some(ChunkKey { object: Arc::clone(&key.object), row_group, column, is_preview: false })
}

impl Pins {
    pub(crate) fn pin(self: &Arc<Self>, key: RecordKey, tier: Tier) -> Pin {
        let mut counts = self.counts.lock();
        *counts.entry((key.clone(), tier)).or_default() += 1;
        if tier == Tier::Disk {
            self.tiers.disk.set_pinned(&key, true);
        }
        Pin { pins: Arc::clone(self), place: (key, tier) }
    }

    /// Pins a resident chunk or footer if `is_pinned`, and otherwise marks it as used by `request`. Returns whether that
    /// succeeded.
    pub(crate) fn keep_in_memory(&self, key: &RecordKey, is_pinned: bool, request: u64) -> bool {
        match (chunk_key(key), is_pinned) {
            (Some(chunk), true) => self.tiers.chunks.pin(&chunk),
            (Some(chunk), false) => self.tiers.chunks.refresh(&chunk, request),
            (None, true) => self.tiers.footers.pin(&key.object),
            (None, false) => self.tiers.footers.touch(&key.object, request),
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
            while !self.tiers.disk.has_or_expects(&key.to_record()) {
                // Retry a rejected write, because other writers may have filled the disk's queue only temporarily.
                if self.tiers.write_to_disk(&key, &chunk.0, WriteReason::Reused, Some(forget_count)) {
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
}
