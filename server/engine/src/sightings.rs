//! Hashes of recently seen keys, for results that are worth caching only if they are requested again, and for the causes of misses.
//!
//! This is a fixed table of fingerprints, in which later keys overwrite earlier keys. A false hit or miss affects only when a
//! result is cached or how a miss is counted, and never a row.

use std::sync::atomic::{AtomicU32, Ordering};

pub(crate) struct Sightings(Box<[AtomicU32]>);

impl Sightings {
    /// Creates a table of `slots` fingerprints, of four bytes each.
    pub(crate) fn new(slots: usize) -> Self {
        Self((0..slots).map(|_| AtomicU32::new(0)).collect())
    }

    pub(crate) fn contains(&self, key: impl Into<u64>) -> bool {
        let key = key.into();
        self.slots(key).iter().any(|slot| slot.load(Ordering::Relaxed) == fingerprint(key))
    }

    /// Records that `key` was seen. Returns whether it had been seen before.
    pub(crate) fn note(&self, key: impl Into<u64>) -> bool {
        let key = key.into();
        self.slots(key).map(|slot| slot.swap(fingerprint(key), Ordering::Relaxed)).contains(&fingerprint(key))
    }

    /// Returns a key's two slots, one in each half of the table. With a single slot per key, two colliding keys that are
    /// requested alternately would keep overwriting each other.
    fn slots(&self, key: u64) -> [&AtomicU32; 2] {
        let half = self.0.len() / 2;
        [&self.0[key as usize % half], &self.0[half + (key >> 16) as usize % half]]
    }
}

/// Returns a key's fingerprint. It is never 0, which marks an empty slot.
pub(crate) fn fingerprint(key: u64) -> u32 {
    (key >> 32) as u32 | 1
}
