//! Tracks when each segment of a disk was last used. That decides which segment is evicted, and which loaded chunks are
//! admitted.
//!
//! The server's index and the simulated disk in `sizing` share this code.

use std::collections::{BTreeMap, HashMap};

use crate::memory::DiskAdmission;

/// Determines which records survive when their segment file is evicted. Take the least recently used `1 / STALE_DIVISOR` of all
/// segments. A record survives if it was read more recently than all of those segments were used.
const STALE_DIVISOR: usize = 8;
/// Maximum number of segments that one round of eviction skips because most of their records are in memory.
pub(crate) const MAX_SPARED: usize = 4;

#[derive(Debug)]
struct SegmentUse {
    bytes: u64,
    used_at: u64,
    /// Bytes read from the segment since `used_at`.
    read_bytes: u64,
    /// Bytes of the segment's records that have a newer copy.
    superseded_bytes: u64,
}

/// Segments in the order of their use. A segment counts as used when it is written, and whenever half of its bytes have been read.
#[derive(Debug)]
pub(crate) struct SegmentUses {
    admission: DiskAdmission,
    segments: HashMap<u32, SegmentUse>,
    order: BTreeMap<(u64, u32), u64>,
}

impl Default for SegmentUses {
    fn default() -> Self {
        Self::new(DiskAdmission::new(0))
    }
}

impl SegmentUses {
    pub(crate) fn new(admission: DiskAdmission) -> Self {
        Self { admission, segments: HashMap::new(), order: BTreeMap::new() }
    }

    /// Records that a chunk was loaded from the object store, and returns whether to write the chunk to disk.
    ///
    /// If the disk `has_room`, the chunk is always written. Otherwise, writing would evict the least recently used segment. The
    /// chunk is then written only if its previous load is more recent than that segment's last use.
    pub(crate) fn admits(&mut self, key_hash: u64, bytes: u64, has_room: bool) -> bool {
        let victim_used_at = self.order.first_key_value().map_or(0, |((used_at, _), _)| *used_at);
        let loaded_at = self.admission.note_load(key_hash, bytes);
        has_room || loaded_at.is_some_and(|loaded_at| loaded_at > victim_used_at)
    }

    /// Adds a segment. A new segment counts as just used, and a segment of an earlier process as older than all others.
    pub(crate) fn add(&mut self, number: u32, bytes: u64, is_new: bool) {
        let used_at = if is_new { self.admission.tick() } else { 0 };
        self.put(number, SegmentUse { bytes, used_at, read_bytes: 0, superseded_bytes: 0 });
    }

    pub(crate) fn remove(&mut self, number: u32) {
        if let Some(segment) = self.segments.remove(&number) {
            self.order.remove(&(segment.used_at, number));
        }
    }

    /// Records a read of `bytes` from a segment. Returns the current tick of the logical clock.
    pub(crate) fn read(&mut self, number: u32, bytes: u64) -> u64 {
        let now = self.admission.tick();
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.read_bytes += bytes;
            if segment.read_bytes >= segment.bytes / 2 {
                self.reorder(number, now);
            }
        }
        now
    }

    /// Notes that a record of `bytes` has a newer copy. A segment that consists mostly of superseded records is evicted
    /// first.
    pub(crate) fn supersede(&mut self, number: u32, bytes: u64) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        segment.superseded_bytes += bytes;
        if segment.superseded_bytes > segment.bytes / 2 {
            self.reorder(number, 0);
        }
    }

    /// Marks a segment as just used, so that eviction skips it, for example because its records are in use in memory.
    pub(crate) fn spare(&mut self, number: u32) {
        let now = self.admission.tick();
        self.reorder(number, now);
    }

    /// Returns the number and the size in bytes of each segment, in eviction order.
    pub(crate) fn coldest_first(&self) -> impl Iterator<Item = (u32, u64)> {
        self.order.iter().map(|((_, number), bytes)| (*number, *bytes))
    }

    /// Returns the cutoff on the logical clock for preserving records. When a segment is evicted, its records that were read
    /// after this time are copied to a new segment.
    pub(crate) fn stale_at(&self) -> u64 {
        self.order.keys().nth(self.order.len() / STALE_DIVISOR).map_or(0, |(used_at, _)| *used_at)
    }

    fn reorder(&mut self, number: u32, used_at: u64) {
        let Some(&SegmentUse { bytes, superseded_bytes, .. }) = self.segments.get(&number) else { return };
        self.put(number, SegmentUse { bytes, used_at, read_bytes: 0, superseded_bytes });
    }

    fn put(&mut self, number: u32, segment: SegmentUse) {
        self.remove(number);
        self.order.insert((segment.used_at, number), segment.bytes);
        self.segments.insert(number, segment);
    }
}
