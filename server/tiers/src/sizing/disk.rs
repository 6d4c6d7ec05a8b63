//! A model of the disk tier that stores no data. It admits and evicts by the server's rules (`disk/uses.rs`,
//! `disk/writer.rs`).

use std::collections::HashMap;

use crate::disk::{MAX_SEGMENT_BYTES, MAX_SPARED, MIN_SEGMENTS, SegmentUses};
use crate::memory::DiskAdmission;

#[derive(Clone, Copy, Debug)]
struct Record {
    segment: u32,
    bytes: u64,
    read_at: u64,
}

/// Simulates which records a disk would hold. Each record is identified by a hash of its key.
#[derive(Debug)]
pub struct DiskModel {
    capacity_bytes: u64,
    segment_bytes: u64,
    used_bytes: u64,
    written_bytes: u64,
    uses: SegmentUses,
    records: HashMap<u64, Record>,
    /// The keys in each segment, by segment number. The segment being written has the number `open` and holds
    /// `open_bytes`.
    segments: HashMap<u32, Vec<u64>>,
    open: u32,
    open_bytes: u64,
}

impl DiskModel {
    /// Creates an empty model for records that are typically at least `record_bytes` large.
    pub fn new(capacity_bytes: u64, record_bytes: u64) -> Self {
        Self {
            capacity_bytes,
            segment_bytes: MAX_SEGMENT_BYTES.max(record_bytes).min(capacity_bytes / MIN_SEGMENTS),
            used_bytes: 0,
            written_bytes: 0,
            uses: SegmentUses::new(DiskAdmission::remembering(4 * (capacity_bytes / record_bytes.max(1)), capacity_bytes)),
            records: HashMap::new(),
            segments: HashMap::new(),
            open: 0,
            open_bytes: 0,
        }
    }

    pub fn contains(&self, key: u64) -> bool {
        self.records.contains_key(&key)
    }

    /// Simulates reading a record. Returns whether the record exists.
    pub fn read(&mut self, key: u64) -> bool {
        self.records.get_mut(&key).map(|record| record.read_at = self.uses.read(record.segment, record.bytes)).is_some()
    }

    /// Returns whether there is room for another segment besides the one being written.
    pub fn has_room(&self) -> bool {
        self.used_bytes + 2 * self.segment_bytes < self.capacity_bytes
    }

    /// Records a load from the store, and returns whether the loaded chunk should be written to disk.
    pub fn admits(&mut self, key: u64, bytes: u64, has_room: bool) -> bool {
        self.uses.admits(key, bytes, has_room)
    }

    /// Simulates writing a record unless it already exists, and evicts segments to make room. Records for which
    /// `in_memory` returns `true` count as recently used.
    pub fn write(&mut self, key: u64, bytes: u64, in_memory: impl Fn(u64) -> bool) {
        if self.contains(key) || bytes > self.capacity_bytes / 2 {
            return;
        }
        if self.open_bytes > 0 && self.open_bytes + bytes > self.segment_bytes {
            self.uses.add(self.open, std::mem::take(&mut self.open_bytes), true);
            self.open = self.open.wrapping_add(1);
        }
        if self.open_bytes == 0 {
            self.make_room(bytes, in_memory);
        }
        self.append(key, bytes);
    }

    /// Returns the total bytes written so far, including records copied out of evicted segments.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    fn make_room(&mut self, first_bytes: u64, in_memory: impl Fn(u64) -> bool) {
        let room = self.segment_bytes.max(first_bytes);
        let stale_at = self.uses.stale_at();
        let mut spared = 0;
        while self.used_bytes - self.open_bytes + room + self.segment_bytes > self.capacity_bytes {
            let Some((number, bytes)) = self.uses.coldest_first().next() else { return };
            let keys = self.segments.get(&number).into_iter().flatten();
            let resident_bytes: u64 = keys.filter(|key| in_memory(**key)).map(|key| self.records[key].bytes).sum();
            if resident_bytes > bytes / 2 && spared < MAX_SPARED {
                spared += 1;
                self.uses.spare(number);
                continue;
            }
            self.uses.remove(number);
            self.used_bytes -= bytes;
            for key in self.segments.remove(&number).unwrap_or_default() {
                let Some(record) = self.records.remove(&key) else { continue };
                let fits = self.open_bytes + record.bytes <= (room / 2).min(room - first_bytes);
                if fits && (record.read_at > stale_at || in_memory(key)) {
                    self.append(key, record.bytes);
                }
            }
        }
    }

    fn append(&mut self, key: u64, bytes: u64) {
        self.records.insert(key, Record { segment: self.open, bytes, read_at: 0 });
        self.segments.entry(self.open).or_default().push(key);
        self.open_bytes += bytes;
        self.used_bytes += bytes;
        self.written_bytes += bytes;
    }
}
