//! The in-memory index of a cache directory: which records exist, and where they are stored.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use flightcache_proto::{ObjectId, Version};

use super::segment::{ALIGNMENT, Record};
use super::tombstones::Tombstone;
use super::uses::SegmentUses;
use super::{RecordKey, RecordPart};
use crate::memory::Charge;

/// Estimated bytes of memory per indexed record: its location, and its share of a hash table.
const RECORD_OVERHEAD_BYTES: u64 = 96;
/// Estimated bytes of memory per indexed object, excluding its URL and version.
const OBJECT_OVERHEAD_BYTES: u64 = 320;

/// The location of a record on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u32,
    pub(super) position: u64,
    pub(super) bytes: u32,
    pub(super) checksum: u64,
    /// When the record was last read, on the clock of [`SegmentUses`]. 0 if it has not been read.
    pub(super) read_at: u64,
}

/// The indexed records of one object. They all belong to the version that was written last.
struct StoredObject {
    id: Arc<ObjectId>,
    records: HashMap<RecordPart, Location>,
    /// The segments that hold any record of the object, including other versions and records that are no longer
    /// indexed. Such records can reappear after a restart, so the object stays in the index until the last of these
    /// segments is removed.
    segments: BTreeSet<u32>,
    /// Whether those segments may hold records of another version, which no tombstone covers.
    has_other_version: bool,
}

/// The locations of records, grouped by the URL of their object.
#[derive(Default)]
struct RecordMap(HashMap<Arc<str>, StoredObject>);

/// What the index tracks about a finished segment.
struct SegmentSummary {
    bytes: u64,
    /// The lowest record number in the segment, or 0 until the segment's index has been read.
    first_record: u64,
    /// Counts the segment's index entries against the memory budget. `None` until the segment's index has been read.
    charge: Option<Charge>,
    /// Whether the segment's file is being removed.
    is_leaving: bool,
}

/// The in-memory index of a directory's records and segments.
#[derive(Default)]
pub(super) struct Index {
    /// Records of finished segments.
    finished: RecordMap,
    /// Records of the open segment, which is still being written. They can be read, but would be lost in a crash.
    open: RecordMap,
    segments: BTreeMap<u32, SegmentSummary>,
    pub(super) uses: SegmentUses,
    /// Records that are queued for writing, with their record numbers. They cannot be read yet.
    pending: HashMap<RecordKey, u64>,
    /// The number of the next record.
    next_record: u64,
    /// Total bytes of all finished segments.
    segment_bytes: u64,
    /// Bytes of the records that have moved to other nodes, by segment.
    released: BTreeMap<u32, u64>,
}

impl Index {
    /// Creates an empty index that numbers new records starting at `next_record`.
    pub(super) fn new(next_record: u64, uses: SegmentUses) -> Self {
        Self { uses, next_record, ..Self::default() }
    }

    /// Returns the estimated bytes of memory needed to index the records of a segment.
    pub(super) fn overhead_bytes(records: &[Record]) -> u64 {
        let objects = records.chunk_by(|a, b| Arc::ptr_eq(&a.key.object, &b.key.object));
        let of_object = |records: &[Record]| OBJECT_OVERHEAD_BYTES + 2 * records[0].key.object.url.len() as u64;
        records.len() as u64 * RECORD_OVERHEAD_BYTES + objects.map(of_object).sum::<u64>()
    }

    /// Returns the total bytes of all finished segments.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the number and the size in bytes of each finished segment, oldest first.
    pub(super) fn segments(&self) -> impl Iterator<Item = (u32, u64)> {
        self.segments.iter().map(|(number, segment)| (*number, segment.bytes))
    }

    /// Adds a segment whose records are not known yet, such as a segment that an earlier process wrote.
    pub(super) fn add_unread_segment(&mut self, segment: u32, bytes: u64) {
        self.add_segment(segment, SegmentSummary { bytes, first_record: 0, charge: None, is_leaving: false });
    }

    fn add_segment(&mut self, number: u32, mut segment: SegmentSummary) {
        segment.bytes = segment.bytes.next_multiple_of(ALIGNMENT);
        self.segment_bytes += segment.bytes;
        if !self.segments.contains_key(&number) {
            self.uses.add(number, segment.bytes, segment.charge.is_some());
        }
        if let Some(replaced) = self.segments.insert(number, segment) {
            self.segment_bytes -= replaced.bytes;
        }
    }

    /// Returns whether the index has this finished segment, and the segment is not being removed.
    pub(super) fn has_segment(&self, segment: u32) -> bool {
        self.segments.get(&segment).is_some_and(|segment| !segment.is_leaving)
    }

    /// Marks whether a segment's file is being removed. The segment's records stay indexed until the file is gone, so
    /// that invalidating their objects still writes tombstones.
    pub(super) fn set_leaving(&mut self, segment: u32, is_leaving: bool) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.is_leaving = is_leaving;
        }
    }

    fn forget_segment(&mut self, segment: u32) {
        self.uses.remove(segment);
        self.released.remove(&segment);
        if let Some(removed) = self.segments.remove(&segment) {
            self.segment_bytes -= removed.bytes;
        }
    }

    /// Returns a lower bound on the numbers of all records in finished segments.
    pub(super) fn first_record(&self) -> u64 {
        self.segments.values().map(|segment| segment.first_record).min().unwrap_or(0)
    }

    /// Returns the location of a readable record. A copy in the open segment takes precedence, because it is newer and
    /// may be better encoded.
    pub(super) fn get(&self, key: &RecordKey) -> Option<Location> {
        self.open.get(key).or_else(|| self.finished.get(key))
    }

    /// Returns the location of a record that `segment` lists, or `None` if the record was invalidated or has a newer
    /// copy.
    pub(super) fn live(&self, segment: u32, record: &Record) -> Option<Location> {
        self.get(&record.key).filter(|location| (location.segment, location.position) == (segment, record.position))
    }

    /// Like [`Self::get`], but also records the read for the eviction order.
    pub(super) fn touch(&mut self, key: &RecordKey) -> Option<Location> {
        let location = self.open.get_mut(key).or_else(|| self.finished.get_mut(key))?;
        location.read_at = self.uses.read(location.segment, location.bytes.into());
        Some(*location)
    }

    /// Returns the version of the object at `url` whose records are indexed, which is the version that was written
    /// last.
    pub(super) fn version_of(&self, url: &str) -> Option<&Arc<ObjectId>> {
        self.open.version_of(url).or_else(|| self.finished.version_of(url))
    }

    /// Returns whether a record is readable or queued for writing.
    pub(super) fn has_or_expects(&self, key: &RecordKey) -> bool {
        self.pending.contains_key(key) || self.get(key).is_some()
    }

    /// Registers a record as queued for writing, and returns its record number.
    pub(super) fn expect(&mut self, key: RecordKey) -> u64 {
        let number = self.next_record;
        self.next_record += 1;
        self.pending.insert(key, number);
        number
    }

    /// Registers a copy of the record at `found` as queued for writing, and returns the copy's record number. Returns
    /// `None` if the record is no longer at `found`, or a replacement is already queued.
    pub(super) fn expect_copy(&mut self, key: &RecordKey, found: Location) -> Option<u64> {
        // A replacement that is already queued is better than a copy of the old record.
        let is_there = !self.pending.contains_key(key) && self.get(key).is_some_and(|location| location.is_at(found));
        is_there.then(|| self.expect(key.clone()))
    }

    /// Returns whether the queued record `number` should still be written. It may have been invalidated or queued again
    /// since.
    pub(super) fn is_expected(&self, key: &RecordKey, number: u64) -> bool {
        self.pending.get(key) == Some(&number)
    }

    /// Unregisters a queued record that cannot be written.
    pub(super) fn abandon(&mut self, key: &RecordKey, number: u64) {
        if self.is_expected(key, number) {
            self.pending.remove(key);
        }
    }

    /// Indexes a record that was just written to the open segment, unless the record was invalidated in the meantime.
    pub(super) fn add_open(&mut self, record: &Record, segment: u32) {
        if self.is_expected(&record.key, record.number) {
            self.pending.remove(&record.key);
            if let Some(old) = self.finished.get(&record.key) {
                self.uses.supersede(old.segment, old.bytes.into());
            }
            self.open.object_in(segment, &record.key.object).records.insert(record.key.part, Location::of(record, segment));
        }
    }

    /// Returns whether a record of the open segment is still indexed there. It may have been invalidated or rewritten
    /// since.
    pub(super) fn has_open(&self, record: &Record) -> bool {
        self.open.get(&record.key).is_some_and(|location| location.position == record.position)
    }

    /// Removes all segments from the index, after their files were deleted. Records that are queued for writing are
    /// kept.
    pub(super) fn clear(&mut self) {
        let mut uses = std::mem::take(&mut self.uses);
        self.segments.keys().for_each(|&number| uses.remove(number));
        *self = Self { pending: std::mem::take(&mut self.pending), ..Self::new(self.next_record, uses) };
    }

    /// Removes the records of the open segment from the index.
    pub(super) fn abandon_open(&mut self) {
        self.open = RecordMap::default();
    }

    /// Registers the open segment as finished and moves its records to the finished records, except those that were
    /// invalidated in the meantime.
    pub(super) fn publish(&mut self, segment: u32, records: &[Record], bytes: u64, charge: Charge) {
        let open = std::mem::take(&mut self.open);
        for record in records {
            let RecordKey { object, part } = &record.key;
            let Some(written) = open.0.get(&object.url).filter(|written| written.id == *object) else { continue };
            let stored = self.finished.object_in(segment, object);
            // The record may have been removed from the index after a failed read, and then it is not added back. Its object is
            // tracked regardless, because the record's bytes are still in the file.
            if let Some(location) = written.records.get(part).filter(|location| location.position == record.position) {
                stored.records.insert(*part, *location);
            }
        }
        let first_record = records.iter().map(|record| record.number).min().unwrap_or(0);
        self.add_segment(segment, SegmentSummary { bytes, first_record, charge: Some(charge), is_leaving: false });
    }

    /// Indexes the records of a segment that an earlier process wrote. Records that are already indexed are newer, and
    /// take precedence. `first_record` is the segment's lowest record number, including invalidated records.
    pub(super) fn restore(&mut self, segment: u32, first_record: u64, records: &[Record], charge: Charge) {
        let Some(bytes) = self.segments.get(&segment).map(|segment| segment.bytes) else { return };
        // If several records have the same key, the last one written wins.
        for record in records.iter().rev() {
            let object = &record.key.object;
            let stored = self.finished.0.entry(Arc::clone(&object.url)).or_insert_with(|| StoredObject::new(object));
            stored.segments.insert(segment);
            if stored.id == *object {
                stored.records.entry(record.key.part).or_insert_with(|| Location::of(record, segment));
            } else {
                stored.has_other_version = true;
            }
        }
        self.add_segment(segment, SegmentSummary { bytes, first_record, charge: Some(charge), is_leaving: false });
    }

    /// Removes a segment and its `records` from the index.
    pub(super) fn remove_segment(&mut self, segment: u32, records: &[Record]) {
        for record in records {
            self.finished.remove_from(segment, &record.key);
        }
        self.forget_segment(segment);
    }

    /// Removes a segment whose list of records cannot be read, by searching all indexed objects for its records.
    pub(super) fn remove_damaged_segment(&mut self, segment: u32) {
        self.finished.0.retain(|_, stored| {
            stored.records.retain(|_, location| location.segment != segment);
            stored.segments.remove(&segment);
            !stored.segments.is_empty()
        });
        self.forget_segment(segment);
    }

    /// Removes a record from the index if it is still at `found`, for example after a failed read. Its object stays
    /// indexed, because the record can reappear after a restart unless the object is invalidated.
    pub(super) fn remove_at(&mut self, key: &RecordKey, found: Location) {
        for records in [&mut self.finished, &mut self.open] {
            let Some(stored) = records.0.get_mut(&key.object.url).filter(|stored| stored.id == key.object) else { continue };
            if stored.records.get(&key.part).is_some_and(|location| location.is_at(found)) {
                stored.records.remove(&key.part);
            }
        }
    }

    /// Removes a record that has moved to another node, and counts its bytes as reclaimable.
    pub(super) fn release(&mut self, key: &RecordKey) {
        while let Some(location) = self.get(key) {
            self.uses.supersede(location.segment, location.bytes.into());
            *self.released.entry(location.segment).or_default() += u64::from(location.bytes);
            self.remove_at(key, location);
        }
    }

    /// Finds a finished segment in which at least a quarter of the bytes have moved to other nodes. Returns the segment's
    /// number and its size in bytes.
    pub(super) fn sparse_segment(&self) -> Option<(u32, u64)> {
        self.released.iter().find_map(|(&number, &released)| {
            self.segments.get(&number).map(|segment| (number, segment.bytes)).filter(|(_, bytes)| released >= bytes / 4)
        })
    }

    /// Returns all readable records. A record that is in both a finished segment and the open segment is returned
    /// twice.
    pub(super) fn locations(&self) -> impl Iterator<Item = (RecordKey, Location)> {
        self.finished.0.values().chain(self.open.0.values()).flat_map(|stored| {
            stored.records.iter().map(|(&part, &location)| (RecordKey { object: Arc::clone(&stored.id), part }, location))
        })
    }

    /// Returns the objects whose footers a later process may find, each with its version. The version is `None` if that process
    /// may find one of several versions.
    pub(super) fn footer_versions(&self) -> impl Iterator<Item = (Arc<str>, Option<Version>)> {
        let objects = self.finished.0.values().chain(self.open.0.values());
        let stored = objects.filter(|stored| stored.has_other_version || stored.records.contains_key(&RecordPart::Footer));
        let queued = self.pending.keys().filter(|key| key.part == RecordPart::Footer).map(|key| (&key.object, true));
        let all = stored.map(|stored| (&stored.id, !stored.has_other_version)).chain(queued);
        all.map(|(id, is_only_version)| (Arc::clone(&id.url), is_only_version.then(|| id.version.clone())))
    }

    /// Invalidates the matching objects, and returns tombstones that cover their records on disk in every version. If
    /// `urls` is given, only those objects are examined, which avoids scanning an index of perhaps a million objects.
    ///
    /// If an object was overwritten, the records of its new version may already be queued for writing. Those records
    /// are kept.
    pub(super) fn forget(&mut self, urls: Option<&[&str]>, matches: impl Fn(&ObjectId) -> bool) -> Vec<Tombstone> {
        let mut forgotten = HashSet::new();
        let mut is_left = |object: &ObjectId| {
            let is_forgotten = matches(object);
            if is_forgotten {
                forgotten.insert(Arc::clone(&object.url));
            }
            !is_forgotten
        };
        for records in [&mut self.finished.0, &mut self.open.0] {
            let Some(urls) = urls else {
                records.retain(|_, stored| is_left(&stored.id));
                continue;
            };
            for &url in urls {
                if records.get(url).is_some_and(|stored| !is_left(&stored.id)) {
                    records.remove(url);
                }
            }
        }
        self.pending.retain(|key, _| is_left(&key.object));
        let pending = self.pending.keys().map(|key| &key.object);
        let left: HashMap<&Arc<str>, &Arc<ObjectId>> = pending.map(|object| (&object.url, object)).collect();
        let tombstone = |url: Arc<str>| {
            let left = left.get(&url).copied().or_else(|| self.version_of(&url));
            Tombstone { before: self.next_record, except: left.map(|object| object.version.to_string()), url }
        };
        forgotten.into_iter().map(tombstone).collect()
    }

    /// Returns whether any segment's index could not be read. Such a segment's records are unknown, and may reappear
    /// after a restart.
    pub(super) fn has_unread(&self) -> bool {
        self.segments.values().any(|segment| segment.charge.is_none())
    }

    /// Returns the number of records in finished segments.
    pub(super) fn records(&self) -> u64 {
        self.finished.0.values().map(|stored| stored.records.len() as u64).sum()
    }
}

impl RecordMap {
    fn get(&self, key: &RecordKey) -> Option<Location> {
        self.0.get(&key.object.url).filter(|stored| stored.id == key.object)?.records.get(&key.part).copied()
    }

    fn get_mut(&mut self, key: &RecordKey) -> Option<&mut Location> {
        self.0.get_mut(&key.object.url).filter(|stored| stored.id == key.object)?.records.get_mut(&key.part)
    }

    fn version_of(&self, url: &str) -> Option<&Arc<ObjectId>> {
        self.0.get(url).map(|stored| &stored.id)
    }

    /// Returns the entry of `object`, creating it if necessary, and notes that `segment` holds records of the object.
    /// The records of any other version of the object are removed from the index.
    fn object_in(&mut self, segment: u32, object: &Arc<ObjectId>) -> &mut StoredObject {
        let stored = self.0.entry(Arc::clone(&object.url)).or_insert_with(|| StoredObject::new(object));
        if stored.id != *object {
            stored.id = Arc::clone(object);
            stored.records = HashMap::new();
            stored.has_other_version = true;
        }
        stored.segments.insert(segment);
        stored
    }

    /// Removes a record of a deleted segment, and also the record's object once no segment holds it.
    fn remove_from(&mut self, segment: u32, key: &RecordKey) {
        let Some(stored) = self.0.get_mut(&key.object.url) else { return };
        if stored.records.get(&key.part).is_some_and(|location| location.segment == segment) {
            stored.records.remove(&key.part);
        }
        stored.segments.remove(&segment);
        if stored.segments.is_empty() {
            self.0.remove(&key.object.url);
        }
    }
}

impl StoredObject {
    fn new(id: &Arc<ObjectId>) -> Self {
        Self { id: Arc::clone(id), records: HashMap::new(), segments: BTreeSet::new(), has_other_version: false }
    }
}

impl Location {
    /// Returns whether both locations have the same segment and position.
    pub(super) fn is_at(&self, other: Self) -> bool {
        (self.segment, self.position) == (other.segment, other.position)
    }

    fn of(record: &Record, segment: u32) -> Self {
        let Record { position, bytes, checksum, .. } = *record;
        Self { segment, position, bytes: bytes as u32, checksum, read_at: 0 }
    }
}
