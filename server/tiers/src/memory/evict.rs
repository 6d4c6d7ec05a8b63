//! The memory that all caches share, and eviction across those caches when it is full.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;

use super::budget::{Budget, Usage};
use super::lease::{Lease, LeaseRegistry};
use super::partition::Victim;
use super::policy::{EvictionCandidates, Segment, SegmentedLru};

/// The interface through which the shared memory evicts entries from a cache.
pub(super) trait Evict: Send + Sync {
    /// Returns this cache's next eviction candidate for the given LRU `segment`.
    fn candidate(&self, segment: Segment) -> Option<Victim>;

    /// Evicts the least recently used entry of the LRU list that `victim` came from. Returns `false` if that list has become
    /// empty.
    fn evict(&self, victim: Victim) -> bool;

    /// Unpins an arbitrary entry. Returns `false` if no entry is pinned.
    fn unpin_any(&self) -> bool;
}

/// A memory budget, and the caches whose entries count against it.
pub struct Memory {
    pub(super) budget: Arc<Budget>,
    pub(super) policy: SegmentedLru,
    caches: RwLock<Vec<Weak<dyn Evict>>>,
    /// The logical clock in ticks, which every use of an entry advances. See `history.rs`.
    pub(super) clock: AtomicU64,
    pub(super) protected_bytes: AtomicU64,
    pub(super) leases: LeaseRegistry,
    /// The first-in, first-out queue of tasks that wait for memory. The first waiter holds this mutex across its
    /// awaits, until it gets its reservation, times out or is cancelled.
    pub(super) turnstile: tokio::sync::Mutex<()>,
    pub(super) reserve_timeout: Duration,
}

impl std::fmt::Debug for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Memory").field("usage", &self.usage()).field("capacity_bytes", &self.capacity_bytes()).finish()
    }
}

impl Memory {
    /// Creates an empty memory with no caches.
    ///
    /// At most `capacity_bytes` are resident. Loads, and evicted entries that are still in use, may take `reserve_bytes` more.
    /// [`Memory::reserve`] waits at most `reserve_timeout`. Reused entries are safe from eviction within the fraction
    /// `protected_share` of the capacity, and 0 gives plain LRU.
    pub fn new(capacity_bytes: u64, reserve_bytes: u64, reserve_timeout: Duration, protected_share: f64) -> Arc<Self> {
        Arc::new(Self {
            budget: Budget::new(capacity_bytes, reserve_bytes),
            policy: SegmentedLru { protected_share },
            caches: RwLock::default(),
            clock: AtomicU64::new(0),
            protected_bytes: AtomicU64::new(0),
            leases: LeaseRegistry::default(),
            turnstile: tokio::sync::Mutex::new(()),
            reserve_timeout,
        })
    }

    pub(super) fn add(&self, cache: Weak<dyn Evict>) {
        let mut caches = self.caches.write();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(cache);
    }

    pub(crate) fn protected_share(&self) -> f64 {
        self.policy.protected_share
    }

    /// Returns the bytes that are currently in use.
    pub fn usage(&self) -> Usage {
        self.budget.usage()
    }

    /// Returns the maximum number of resident bytes.
    pub fn capacity_bytes(&self) -> u64 {
        self.budget.capacity()
    }

    /// Returns the size of the reserve: the bytes beyond the capacity that loads and readers may use.
    pub fn reserve_bytes(&self) -> u64 {
        self.budget.reserve_bytes()
    }

    /// Returns the maximum bytes that entries, loads and streams may use together.
    pub fn limit_bytes(&self) -> u64 {
        self.budget.limit()
    }

    /// Creates an empty lease. A reader stores its state in the lease between two batches, so that the state can be dropped if
    /// memory is needed.
    pub fn lease<T: Send + 'static>(&self) -> Lease<T> {
        self.leases.lease()
    }

    /// Changes the capacity, and immediately evicts the entries that no longer fit.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        self.budget.set_capacity(capacity_bytes);
        self.unpin_beyond(self.pin_capacity_bytes());
        self.evict_overflow();
    }

    /// Evicts entries while the resident bytes exceed the capacity. Then evicts while the total exceeds the capacity
    /// plus the reserve, provided that eviction can bring the total within that limit.
    pub(super) fn evict_overflow(&self) {
        while self.budget.residents_are_over() && self.evict_one() {}
        while self.budget.is_over() && self.budget.eviction_may_help(0) && self.evict_one() {}
    }

    pub(super) fn caches(&self) -> Vec<Arc<dyn Evict>> {
        self.caches.read().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the entry of `segment` that would be evicted first among all caches, and its cache. Takes no partition's
    /// lock.
    pub(super) fn coldest(&self, segment: Segment) -> Option<(Victim, Arc<dyn Evict>)> {
        self.caches().into_iter().filter_map(|cache| Some((cache.candidate(segment)?, cache))).min_by_key(|(victim, _)| *victim)
    }

    /// Evicts entries that were last used no later than the logical time `tick`, until `bytes` fit beside the loads in flight.
    /// Returns whether they fit.
    pub fn make_room_before(&self, tick: u64, bytes: u64) -> bool {
        loop {
            let Usage { resident, in_flight, .. } = self.usage();
            if bytes.saturating_add(resident + in_flight) <= self.capacity_bytes() {
                return true;
            }
            let old =
                Segment::ALL.into_iter().filter_map(|segment| self.coldest(segment)).find(|(victim, _)| victim.tick <= tick);
            let Some((victim, cache)) = old.filter(|_| self.budget.may_admit(bytes)) else { return false };
            cache.evict(victim);
        }
    }

    /// Evicts the entry that the policy chooses. Returns `false` if there is nothing to evict.
    pub(super) fn evict_one(&self) -> bool {
        // A partition can become empty between reading its tick and locking it. The loop then picks another victim.
        loop {
            let [on_probation, protected] = Segment::ALL.map(|segment| self.coldest(segment));
            let candidates = EvictionCandidates {
                on_probation: on_probation.as_ref().map(|(victim, _)| victim.tick),
                protected: protected.as_ref().map(|(victim, _)| victim.tick),
                protected_bytes: self.protected_bytes.load(Ordering::Acquire),
                capacity_bytes: self.budget.unpinned_capacity(),
            };
            let Some(segment) = self.policy.victim(candidates) else { return false };
            let Some((victim, cache)) = (if segment == Segment::Protected { protected } else { on_probation }) else {
                return false;
            };
            if cache.evict(victim) {
                return true;
            }
        }
    }
}
