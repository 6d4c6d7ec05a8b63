//! The policies for eviction from memory and for admission to disk, which the server and the simulations share.

use std::ops::RangeInclusive;

/// The segment of the segmented LRU that holds an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Segment {
    /// The LRU segment for new entries. An entry stays here until its reuse qualifies it for the `Protected` segment.
    Probation,
    /// The LRU segment that shields reused entries from eviction. An entry can qualify once a second request has used it.
    Protected,
}

impl Segment {
    pub(super) const ALL: [Self; 2] = [Self::Probation, Self::Protected];
}

/// The state of the two LRU segments, probation (new entries) and protected (reused entries). The policy uses it to choose the
/// segment to evict from.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionCandidates {
    /// The logical time at which the coldest entry on probation was last used, or `None` if that segment is empty.
    pub(super) on_probation: Option<u64>,
    /// The logical time at which the coldest protected entry was last used, or `None` if that segment is empty.
    pub(super) protected: Option<u64>,
    /// Bytes of all protected entries.
    pub(super) protected_bytes: u64,
    /// The capacity in bytes that the LRU's probation and protected segments share.
    pub(super) capacity_bytes: u64,
}

/// Segmented LRU: entries that were used only once cannot displace reused entries, up to a share of the capacity.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentedLru {
    /// Fraction of the capacity within which protected entries are safe from eviction. 0 gives plain LRU.
    pub(super) protected_share: f64,
}

impl SegmentedLru {
    /// Returns the segment in which an entry of `segment` belongs after a use. `is_deserving` means that another request used
    /// the key earlier, and that this reuse qualifies the key for the protected segment.
    pub(super) fn after_use(self, segment: Segment, is_deserving: bool) -> Segment {
        if is_deserving && self.protected_share > 0.0 { Segment::Protected } else { segment }
    }

    /// Returns the segment to evict from next, or `None` if both segments are empty.
    pub(super) fn victim(self, candidates: EvictionCandidates) -> Option<Segment> {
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

    /// Returns the fraction of the capacity for the protected segment. Once this segment is full, an entry may join only if it
    /// is reused at shorter intervals than an entry that is already there.
    ///
    /// `None` turns admission control off: every loaded entry is cached, and the entries form a plain LRU list.
    pub(super) fn guarded_share(self) -> Option<f64> {
        Some(self.protected_share).filter(|share| *share > 0.0)
    }
}

/// Tracks when entries were loaded from the store, in order to decide whether to write them to disk.
///
/// Entries that a second request uses in memory are written regardless.
#[derive(Debug)]
pub struct DiskAdmission {
    /// Recent loads, indexed by the key's hash. Each slot holds 16 bits of the hash and the logical time of the load. A load
    /// overwrites any earlier load in its slot.
    loads: Box<[u64]>,
    /// A logical clock. A load advances it in proportion to the load's share of the capacity, and any other event by
    /// one tick.
    clock: u64,
    capacity_bytes: u64,
}

impl DiskAdmission {
    const CAPACITY_TICKS: u64 = 1 << 20;
    const TIME_BITS: u32 = 48;
    /// The table of recent loads has one slot per this many bytes of disk capacity. Chunks are usually larger than this.
    const BYTES_PER_LOAD: u64 = 128 << 10;
    const LOADS: RangeInclusive<u64> = 1 << 13..=1 << 24;

    /// Creates the tracker for a disk of `capacity_bytes`. It uses 64 bytes of memory per MiB of disk, and at most 128
    /// MiB.
    pub fn new(capacity_bytes: u64) -> Self {
        Self::remembering(capacity_bytes / Self::BYTES_PER_LOAD, capacity_bytes)
    }

    pub(crate) fn remembering(loads: u64, capacity_bytes: u64) -> Self {
        let loads = loads.clamp(*Self::LOADS.start(), *Self::LOADS.end());
        Self { loads: vec![0; loads as usize].into(), clock: 0, capacity_bytes }
    }

    /// Records a load. Returns the logical time of the entry's previous load, if that load is still tracked.
    pub(crate) fn note_load(&mut self, key_hash: u64, bytes: u64) -> Option<u64> {
        let share = bytes as f64 / self.capacity_bytes.max(1) as f64;
        self.clock += ((share * Self::CAPACITY_TICKS as f64) as u64).clamp(1, Self::CAPACITY_TICKS);
        let fingerprint = (key_hash >> Self::TIME_BITS | 1) << Self::TIME_BITS;
        let slot = (key_hash % self.loads.len() as u64) as usize;
        let before = std::mem::replace(&mut self.loads[slot], fingerprint ^ self.clock) ^ fingerprint;
        (before <= self.clock).then_some(before)
    }

    /// Advances the clock for an event that is not a load, and returns the new tick.
    pub(crate) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }
}
