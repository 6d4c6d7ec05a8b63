//! The server's eviction policy. The simulation runs the server's real cache code, with entries that have weights but no
//! data.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Part, Slot};
use flightcache_tiers::memory::{Cache, CacheKey, LoadGroup, Lookup, Memory};
use flightcache_traces::{ItemKey, Policy, Trace};
use parking_lot::Mutex;

/// The server's chunk cache as a simulation policy. As in the server, an item larger than the capacity is not cached.
///
/// No data is read, so no load waits for memory: the reserve is unlimited, and only the capacity causes evictions.
pub struct SegmentedLru<'a> {
    cache: Arc<Cache<Item, Resident, Infallible>>,
    slots: &'a [Slot],
    evicted: Evicted,
}

/// A shared list of the keys of items that were evicted from memory.
type Evicted = Arc<Mutex<Vec<ItemKey>>>;

/// The value that is cached for an item. Dropping it adds the item's key to the list of evicted items.
struct Resident {
    key: ItemKey,
    evicted: Evicted,
}

impl Drop for Resident {
    fn drop(&mut self) {
        self.evicted.lock().push(self.key);
    }
}

/// An item and the hash slot that decides its partition.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Item {
    key: ItemKey,
    slot: Slot,
}

impl CacheKey for Item {
    fn partition_hash(&self) -> u64 {
        u64::from(self.slot.get())
    }
}

impl<'a> SegmentedLru<'a> {
    /// Returns the hash slot of each item of `trace`, indexed by [`ItemKey`]. An item has the slot of its row group, and a
    /// whole object is treated as row group 0.
    pub fn slots(trace: &Trace) -> Vec<Slot> {
        let (mut slots, mut known) = (Vec::new(), HashSet::new());
        for access in &trace.accesses {
            for column in access.columns.iter() {
                if known.insert((&access.url, access.row_group, column)) {
                    slots.push(Slot::of(&access.url, Part::RowGroup(access.row_group.unwrap_or(0))));
                }
            }
        }
        slots
    }

    /// Creates an empty cache of `capacity_bytes`. `slots` must come from the trace that will be simulated.
    pub fn new(capacity_bytes: u64, protected_share: f64, partitions: usize, slots: &'a [Slot]) -> Self {
        let memory = Memory::new(capacity_bytes, u64::MAX, Duration::ZERO, protected_share);
        Self { cache: Cache::new(&memory, partitions), slots, evicted: Evicted::default() }
    }

    /// Looks up an item, and inserts it on a miss. Returns `None` for a miss. For a hit, returns whether a different request
    /// had used the item before.
    pub fn find_or_load(&mut self, key: ItemKey, bytes: u64, request: u64) -> Option<bool> {
        let item = Item { key, slot: self.slots[key as usize] };
        match self.cache.lookup(&item, request, true, &LoadGroup::new()) {
            Lookup::Hit { is_reused, .. } => Some(is_reused),
            Lookup::Lead(permit, _flight) => {
                permit.complete(Resident { key, evicted: Arc::clone(&self.evicted) }, bytes, None);
                None
            }
            // Never happens, because the simulation has one thread and every load completes immediately.
            Lookup::Wait { .. } => None,
        }
    }

    /// Returns the items that were evicted since the last call, including items that were never admitted.
    pub fn take_evicted(&mut self) -> Vec<ItemKey> {
        std::mem::take(&mut *self.evicted.lock())
    }

    /// Returns whether an item is cached, without counting as a use of it.
    pub fn contains(&self, key: ItemKey) -> bool {
        self.cache.peek(&Item { key, slot: self.slots[key as usize] }).is_some()
    }

    /// Returns the keys of all cached items.
    pub fn resident(&self) -> Vec<ItemKey> {
        let mut keys = Vec::new();
        self.cache.for_each_resident(|item, _| keys.push(item.key));
        keys
    }

    /// Returns the total bytes of the cached items.
    pub fn resident_bytes(&self) -> u64 {
        self.cache.memory().usage().resident
    }
}

impl Policy for SegmentedLru<'_> {
    fn access(&mut self, key: ItemKey, bytes: u64, request: u64, _next_use: Option<u64>) -> bool {
        self.find_or_load(key, bytes, request).is_some()
    }
}
