//! Entries that are not evicted, within a share of the capacity.
//!
//! A pin belongs to an entry and to the forms that [replace](Cache::replace) it. It ends when the entry is removed or loaded anew.
//!
//! Tests: `server/tiers/src/memory/tests/pins.rs`, `ci/tests/test_warm.py`.

use super::cache::{Cache, CacheKey};
use super::evict::Memory;
use super::policy::Segment;

impl Memory {
    /// Lets pins take this share of the capacity. It is 0 until it is set.
    pub fn set_pin_share(&self, share: f64) {
        self.budget.set_pin_share(share.clamp(0.0, 1.0));
        self.unpin_beyond(self.pin_capacity_bytes());
    }

    /// Bound on the bytes of pinned entries.
    pub fn pin_capacity_bytes(&self) -> u64 {
        self.budget.pin_capacity()
    }

    /// Bytes of pinned entries.
    pub fn pinned_bytes(&self) -> u64 {
        self.budget.pinned()
    }

    /// Unpins entries, in no order, until the others take no more than `bytes`.
    pub(super) fn unpin_beyond(&self, bytes: u64) {
        while self.pinned_bytes() > bytes && self.caches().iter().any(|cache| cache.unpin_any()) {}
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Pins a resident entry, if the share of pins has room. Returns whether it is pinned.
    pub fn pin(&self, key: &K) -> bool {
        self.with_partition(key, |partition| {
            let Some(weight_bytes) = partition.peek(key).map(|entry| entry.weight_bytes()) else { return false };
            if !partition.is_pinned(key)
                && self.memory.budget.try_pin(weight_bytes)
                && let Some(segment) = partition.pin(key)
            {
                self.take_from(segment, weight_bytes);
            }
            partition.is_pinned(key)
        })
    }

    /// Puts a pinned entry on probation.
    pub fn unpin(&self, key: &K) {
        let unpinned = self.with_partition(key, |partition| {
            partition.unpin(key, self.memory.tick(0)).inspect(|&weight_bytes| self.add_to(Segment::Probation, weight_bytes))
        });
        // After the partition has published it: a waiter that this wakes may evict it.
        if let Some(weight_bytes) = unpinned {
            self.memory.budget.unpin(weight_bytes);
        }
    }

    /// Uses an entry without counting a hit or a miss. Returns whether it is resident.
    pub fn refresh(&self, key: &K, request: u64) -> bool {
        self.with_partition(key, |partition| self.touch(partition, key, request)).is_some()
    }

    /// The weight of a resident entry, and whether it is pinned. Counts as no use.
    pub fn residency(&self, key: &K) -> Option<(u64, bool)> {
        self.with_partition(key, |partition| Some((partition.peek(key)?.weight_bytes(), partition.is_pinned(key))))
    }
}
