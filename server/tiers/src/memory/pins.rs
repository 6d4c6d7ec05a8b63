//! Pinned entries, which are exempt from eviction and limited to a share of the capacity.
//!
//! A pin applies to an entry and to any entry that [replaces](Cache::replace) it. The pin ends when the entry is
//! removed or reloaded.
//!
//! Tests: `server/tiers/src/memory/tests/pins.rs`, `ci/tests/test_warm.py`.

use super::cache::{Cache, CacheKey};
use super::evict::Memory;
use super::policy::Segment;

impl Memory {
    /// Sets the fraction of the capacity that pinned entries may take. The default is 0.
    pub fn set_pin_share(&self, share: f64) {
        self.budget.set_pin_share(share.clamp(0.0, 1.0));
        self.unpin_beyond(self.pin_capacity_bytes());
    }

    /// Returns the maximum total bytes of pinned entries.
    pub fn pin_capacity_bytes(&self) -> u64 {
        self.budget.pin_capacity()
    }

    /// Returns the total bytes of pinned entries.
    pub fn pinned_bytes(&self) -> u64 {
        self.budget.pinned()
    }

    /// Unpins arbitrary entries until the remaining pinned entries take at most `bytes`.
    pub(super) fn unpin_beyond(&self, bytes: u64) {
        while self.pinned_bytes() > bytes && self.caches().iter().any(|cache| cache.unpin_any()) {}
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Pins a resident entry, unless that would exceed the limit on pinned bytes. Returns whether the entry is now
    /// pinned.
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

    /// Unpins an entry, and moves it to the probation segment.
    pub fn unpin(&self, key: &K) {
        let unpinned = self.with_partition(key, |partition| {
            partition.unpin(key, self.memory.tick(0)).inspect(|&weight_bytes| self.add_to(Segment::Probation, weight_bytes))
        });
        // Update the budget only after the entry has become visible to eviction. The update wakes tasks that wait for memory,
        // and they must be able to evict the entry.
        if let Some(weight_bytes) = unpinned {
            self.memory.budget.unpin(weight_bytes);
        }
    }

    /// Records a use of an entry without counting a hit or a miss. Returns whether the entry is resident.
    pub fn refresh(&self, key: &K, request: u64) -> bool {
        self.with_partition(key, |partition| self.touch(partition, key, request)).is_some()
    }

    /// Returns a resident entry's weight in bytes and whether it is pinned, without recording a use.
    pub fn residency(&self, key: &K) -> Option<(u64, bool)> {
        self.with_partition(key, |partition| Some((partition.peek(key)?.weight_bytes(), partition.is_pinned(key))))
    }
}
