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

/// Decides where entries go, and which goes first. Of a segment, that is the one that was not used for longest.
pub trait Policy: Send + Sync + std::fmt::Debug {
    /// Where a new entry goes. It `is_returned` if another request had used it and it was evicted not long ago.
    fn on_insert(&self, is_returned: bool) -> Segment;

    /// Where an entry goes that another request uses again.
    fn on_reuse(&self, segment: Segment) -> Segment;

    /// The segment that has the next victim; `None` if there is no entry.
    fn victim(&self, candidates: EvictionCandidates) -> Option<Segment>;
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
}

/// Decides which loaded entries are written to disk: those that are loaded again, and any while the disk has room.
///
/// *Again* means: before as many bytes were loaded as the disk holds. A disk that keeps everything would have had it. Entries that another
/// request uses in memory are written as well, and need no decision.
#[derive(Debug)]
pub struct DiskAdmission {
    /// What was loaded of late, by hash of the key. A load takes the place of an earlier one that had the same.
    loads: Box<[RememberedLoad]>,
    loaded_bytes: u64,
    capacity_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct RememberedLoad {
    /// Of the key's hash; 0 if there is none.
    fingerprint: u32,
    /// How much had been loaded before it, in 1,024ths of the disk's capacity.
    at: u32,
}

impl DiskAdmission {
    const STEPS: u32 = 1_024;
    /// One load is remembered for so many bytes of the disk. Chunks are larger, as a rule.
    const BYTES_PER_LOAD: u64 = 128 << 10;
    const LOADS: RangeInclusive<u64> = 1 << 10..=1 << 24;

    /// For a disk of this capacity. Takes 64 bytes of memory for each MiB of it, 128 MiB at most.
    pub fn new(capacity_bytes: u64) -> Self {
        let loads = (capacity_bytes / Self::BYTES_PER_LOAD).clamp(*Self::LOADS.start(), *Self::LOADS.end());
        Self { loads: vec![RememberedLoad::default(); loads as usize].into(), loaded_bytes: 0, capacity_bytes }
    }

    /// Whether to write an entry that was loaded from the object store. The disk `has_room` if nothing is evicted for it.
    pub fn on_load(&mut self, key_hash: u64, bytes: u64, has_room: bool) -> bool {
        let step_bytes = (self.capacity_bytes / u64::from(Self::STEPS)).max(1);
        // Both wrap: only differences count.
        let at = (self.loaded_bytes / step_bytes) as u32;
        self.loaded_bytes = self.loaded_bytes.wrapping_add(bytes);
        let load = RememberedLoad { fingerprint: (key_hash >> 32) as u32 | 1, at };
        let slot = (key_hash % self.loads.len() as u64) as usize;
        let before = std::mem::replace(&mut self.loads[slot], load);
        has_room || before.fingerprint == load.fingerprint && at.wrapping_sub(before.at) <= Self::STEPS
    }
}
