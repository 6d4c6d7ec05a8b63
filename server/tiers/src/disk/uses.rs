//! When the segments of a disk were used. That decides which one is evicted, and which loaded chunks may displace it.
//!
//! The server's index and the model of a disk share this.

use std::collections::{BTreeMap, HashMap};

use crate::memory::DiskAdmission;

/// A record is copied out of an evicted segment if it was read later than this part of all segments.
const STALE_DIVISOR: usize = 8;
/// At most so many segments are spared for their records in memory each time that one is evicted.
pub(crate) const MAX_SPARED: usize = 4;

#[derive(Debug)]
struct SegmentUse {
    bytes: u64,
    used_at: u64,
    /// Bytes that were read of it since `used_at`.
    read_bytes: u64,
    /// Bytes of its records that have a newer copy.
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

    /// Whether a chunk that was loaded from the store is worth writing.
    pub(crate) fn admits(&mut self, key_hash: u64, bytes: u64, has_room: bool) -> bool {
        let victim_used_at = self.order.first_key_value().map_or(0, |((used_at, _), _)| *used_at);
        let loaded_at = self.admission.note_load(key_hash, bytes);
        has_room || loaded_at.is_some_and(|loaded_at| loaded_at > victim_used_at)
    }

    /// Adds a segment that was just written. One of an earlier process is older than all others.
    pub(crate) fn add(&mut self, number: u32, bytes: u64, is_new: bool) {
        let used_at = if is_new { self.admission.tick() } else { 0 };
        self.put(number, SegmentUse { bytes, used_at, read_bytes: 0, superseded_bytes: 0 });
    }

    pub(crate) fn remove(&mut self, number: u32) {
        if let Some(segment) = self.segments.remove(&number) {
            self.order.remove(&(segment.used_at, number));
        }
    }

    /// Notes that a record of a segment was read. Returns the time.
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

    /// Notes that a record of a segment has a newer copy. A segment that is mostly such records is evicted first.
    pub(crate) fn supersede(&mut self, number: u32, bytes: u64) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        segment.superseded_bytes += bytes;
        if segment.superseded_bytes > segment.bytes / 2 {
            self.reorder(number, 0);
        }
    }

    /// Counts a segment as used, since its records are in use in memory.
    pub(crate) fn spare(&mut self, number: u32) {
        let now = self.admission.tick();
        self.reorder(number, now);
    }

    /// Numbers and bytes of the segments, in the order in which they are evicted.
    pub(crate) fn coldest_first(&self) -> impl Iterator<Item = (u32, u64)> {
        self.order.iter().map(|((_, number), bytes)| (*number, *bytes))
    }

    /// Records that were read after this time are worth copying.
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
