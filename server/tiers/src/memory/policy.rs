//! What goes when space is needed, and what is written to disk: the one place that decides it, for the server and for simulations.

use std::ops::RangeInclusive;

/// Where an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Segment {
    /// Used by one request so far.
    Probation,
    /// Used again.
    Protected,
}

impl Segment {
    pub(super) const ALL: [Self; 2] = [Self::Probation, Self::Protected];
}

/// What a victim is chosen by.
#[derive(Clone, Copy, Debug)]
pub struct EvictionCandidates {
    /// When the entry on probation that was not used for longest was used, on a clock of uses.
    pub on_probation: Option<u64>,
    /// The same of the protected.
    pub protected: Option<u64>,
    /// Bytes of all protected entries.
    pub protected_bytes: u64,
    /// Bytes that may be resident.
    pub capacity_bytes: u64,
}

/// Decides which segment an entry is in, and which segment has the next victim.
pub trait Policy: Send + Sync + std::fmt::Debug {
    /// Where a new entry goes. It `is_returned` if another request had used it and it has earned protection.
    fn on_insert(&self, is_returned: bool) -> Segment;

    /// Where an entry goes that another request uses again.
    fn on_reuse(&self, segment: Segment) -> Segment;

    /// The segment that has the next victim; `None` if there is no entry.
    fn victim(&self, candidates: EvictionCandidates) -> Option<Segment>;

    /// The share of the capacity beyond which a reused entry is protected only if it returns sooner than a protected one does.
    /// Without one, every reuse counts, every loaded entry is admitted, and each segment is in the plain order of use.
    fn guarded_share(&self) -> Option<f64> {
        None
    }
}

/// Segmented LRU: entries that were used again are safe from those that were not, up to a share of the capacity.
#[derive(Clone, Copy, Debug)]
pub struct SegmentedLru {
    /// Share of the capacity that is safe with protected entries; 0 is plain LRU.
    pub protected_share: f64,
}

impl Policy for SegmentedLru {
    fn on_insert(&self, is_returned: bool) -> Segment {
        if is_returned && self.protected_share > 0.0 { Segment::Protected } else { Segment::Probation }
    }

    fn on_reuse(&self, segment: Segment) -> Segment {
        if self.protected_share > 0.0 { Segment::Protected } else { segment }
    }

    fn victim(&self, candidates: EvictionCandidates) -> Option<Segment> {
        let EvictionCandidates { on_probation, protected, protected_bytes, capacity_bytes } = candidates;
        match (on_probation, protected) {
            (None, None) => None,
            (None, Some(_)) => Some(Segment::Protected),
            (Some(on_probation), Some(protected)) if protected < on_probation => {
                let safe_bytes = (capacity_bytes as f64 * self.protected_share.clamp(0.0, 1.0)) as u64;
                Some(if protected_bytes > safe_bytes { Segment::Protected } else { Segment::Probation })
            }
            (Some(_), _) => Some(Segment::Probation),
        }
    }

    fn guarded_share(&self) -> Option<f64> {
        Some(self.protected_share).filter(|share| *share > 0.0)
    }
}

/// Remembers when entries were loaded from the store, which decides whether they are written to disk.
///
/// Entries that another request uses in memory are written anyway.
#[derive(Debug)]
pub struct DiskAdmission {
    /// Recent loads by the hash of their key: 16 bits of the hash, then the time. A load overwrites an earlier one in its slot.
    loads: Box<[u64]>,
    /// Loads advance it by their part of the capacity, and other events by one.
    clock: u64,
    capacity_bytes: u64,
}

impl DiskAdmission {
    const CAPACITY_TICKS: u64 = 1 << 20;
    const TIME_BITS: u32 = 48;
    /// One load is remembered for so many bytes of the disk. Chunks are larger, as a rule.
    const BYTES_PER_LOAD: u64 = 128 << 10;
    const LOADS: RangeInclusive<u64> = 1 << 13..=1 << 24;

    /// For a disk of this capacity. Takes 64 bytes of memory for each MiB of it, 128 MiB at most.
    pub fn new(capacity_bytes: u64) -> Self {
        Self::remembering(capacity_bytes / Self::BYTES_PER_LOAD, capacity_bytes)
    }

    pub(crate) fn remembering(loads: u64, capacity_bytes: u64) -> Self {
        let loads = loads.clamp(*Self::LOADS.start(), *Self::LOADS.end());
        Self { loads: vec![0; loads as usize].into(), clock: 0, capacity_bytes }
    }

    /// Notes a load. Returns whether the disk `has_room`, or the entry was loaded before within one capacity of loaded bytes.
    pub fn on_load(&mut self, key_hash: u64, bytes: u64, has_room: bool) -> bool {
        let loaded_at = self.note_load(key_hash, bytes);
        has_room || loaded_at.is_some_and(|loaded_at| self.clock - loaded_at <= Self::CAPACITY_TICKS)
    }

    /// Notes a load. Returns the time of the entry's previous one, if that is remembered.
    pub(crate) fn note_load(&mut self, key_hash: u64, bytes: u64) -> Option<u64> {
        let share = bytes as f64 / self.capacity_bytes.max(1) as f64;
        self.clock += ((share * Self::CAPACITY_TICKS as f64) as u64).clamp(1, Self::CAPACITY_TICKS);
        let fingerprint = (key_hash >> Self::TIME_BITS | 1) << Self::TIME_BITS;
        let slot = (key_hash % self.loads.len() as u64) as usize;
        let before = std::mem::replace(&mut self.loads[slot], fingerprint ^ self.clock) ^ fingerprint;
        (before <= self.clock).then_some(before)
    }

    /// The time of another event.
    pub(crate) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }
}
