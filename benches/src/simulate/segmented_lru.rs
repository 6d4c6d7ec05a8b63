//! The server's policy: not a model of it but the server's own memory, with weights and no values.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use flightcache_proto::{Part, Slot};
use flightcache_server::memory::{self, Cache, CacheKey, LoadGroup, Lookup, Memory, MemoryConfig};
use flightcache_traces::{ItemKey, Policy, Trace};

/// The chunk cache of a server. What is larger than the capacity goes by without being kept, as there.
///
/// Nothing is read, so nothing waits for memory: the reserve has no bound, and only the capacity evicts.
pub struct SegmentedLru<'a> {
    cache: Arc<Cache<Item, Resident, Infallible>>,
    slots: &'a [Slot],
    evicted: Evicted,
}

/// Items that left the memory.
type Evicted = Arc<Mutex<Vec<ItemKey>>>;

/// What is cached: it tells when it goes.
struct Resident {
    key: ItemKey,
    evicted: Evicted,
}

impl Drop for Resident {
    fn drop(&mut self) {
        self.evicted.lock().unwrap_or_else(PoisonError::into_inner).push(self.key);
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
    /// The hash slot of each item of a trace, in the order of [`ItemKey`]: that of its row group; a whole object counts as one.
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

    /// An empty cache of `capacity_bytes`, for the trace that `slots` are of.
    pub fn new(capacity_bytes: u64, protected_share: f64, partitions: usize, slots: &'a [Slot]) -> Self {
        let policy = Box::new(memory::SegmentedLru { protected_share });
        let memory = MemoryConfig { capacity_bytes, reserve_bytes: u64::MAX, reserve_timeout: Duration::ZERO, policy };
        Self { cache: Cache::new(&Memory::new(memory), partitions), slots, evicted: Evicted::default() }
    }

    /// Uses an item, or adds it. Whether another request had used it before, if it was resident.
    pub fn find_or_load(&mut self, key: ItemKey, bytes: u64, request: u64) -> Option<bool> {
        let item = Item { key, slot: self.slots[key as usize] };
        match self.cache.lookup(&item, request, true, &LoadGroup::new()) {
            Lookup::Hit { is_reused, .. } => Some(is_reused),
            Lookup::Lead(permit, _flight) => {
                permit.complete(Resident { key, evicted: Arc::clone(&self.evicted) }, bytes, None);
                None
            }
            // One thread, and each load ends at once.
            Lookup::Wait { .. } => None,
        }
    }

    /// What left the memory since the last call, what it did not take included.
    pub fn take_evicted(&mut self) -> Vec<ItemKey> {
        std::mem::take(&mut *self.evicted.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether an item is resident. Counts as no use.
    pub fn contains(&self, key: ItemKey) -> bool {
        self.cache.peek(&Item { key, slot: self.slots[key as usize] }).is_some()
    }

    /// All that is resident.
    pub fn resident(&self) -> Vec<ItemKey> {
        let mut keys = Vec::new();
        self.cache.for_each_resident(|item, _| keys.push(item.key));
        keys
    }

    /// Bytes of what is resident.
    pub fn resident_bytes(&self) -> u64 {
        self.cache.memory().usage().resident
    }
}

impl Policy for SegmentedLru<'_> {
    fn access(&mut self, key: ItemKey, bytes: u64, request: u64, _next_use: Option<u64>) -> bool {
        self.find_or_load(key, bytes, request).is_some()
    }
}
