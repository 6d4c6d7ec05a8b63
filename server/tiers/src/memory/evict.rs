//! The memory that caches share: whose entry goes when it is full.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;

use super::budget::{Budget, Usage};
use super::lease::{Lease, LeaseRegistry};
use super::partition::Victim;
use super::policy::{EvictionCandidates, Policy, Segment};

/// How a memory is made.
#[derive(Debug)]
pub struct MemoryConfig {
    /// Bound on resident bytes.
    pub capacity_bytes: u64,
    /// Bytes beyond the capacity for loads and for evicted entries still in use.
    pub reserve_bytes: u64,
    /// How long [`Memory::reserve`] waits.
    pub reserve_timeout: Duration,
    /// What goes first.
    pub policy: Box<dyn Policy>,
}

/// A cache as the memory sees it.
pub(super) trait Evict: Send + Sync {
    /// The entry that it would give up for a victim from a segment.
    fn candidate(&self, segment: Segment) -> Option<Victim>;

    /// Evicts the entry that is in that place now. Returns whether there still was one.
    fn evict(&self, victim: Victim) -> bool;

    /// Unpins one entry; whether there was one.
    fn unpin_any(&self) -> bool;
}

/// One budget of bytes, and the caches whose entries it pays for.
pub struct Memory {
    pub(super) budget: Arc<Budget>,
    pub(super) policy: Box<dyn Policy>,
    caches: RwLock<Vec<Weak<dyn Evict>>>,
    /// See `history.rs`.
    pub(super) clock: AtomicU64,
    pub(super) protected_bytes: AtomicU64,
    pub(super) leases: LeaseRegistry,
    /// The queue for memory: first come, first served. The first waiter holds it across its awaits, until it has its
    /// reservation, times out or is cancelled.
    pub(super) turnstile: tokio::sync::Mutex<()>,
    pub(super) reserve_timeout: Duration,
}

impl std::fmt::Debug for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Memory").field("usage", &self.usage()).field("capacity_bytes", &self.capacity_bytes()).finish()
    }
}

impl Memory {
    /// A memory that holds nothing.
    pub fn new(config: MemoryConfig) -> Arc<Self> {
        let MemoryConfig { capacity_bytes, reserve_bytes, reserve_timeout, policy } = config;
        Arc::new(Self {
            budget: Budget::new(capacity_bytes, reserve_bytes),
            policy,
            caches: RwLock::default(),
            clock: AtomicU64::new(0),
            protected_bytes: AtomicU64::new(0),
            leases: LeaseRegistry::default(),
            turnstile: tokio::sync::Mutex::new(()),
            reserve_timeout,
        })
    }

    pub(super) fn add(&self, cache: Weak<dyn Evict>) {
        let mut caches = self.caches.write().unwrap_or_else(PoisonError::into_inner);
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(cache);
    }

    pub(crate) fn guarded_share(&self) -> Option<f64> {
        self.policy.guarded_share()
    }

    /// Bytes in use.
    pub fn usage(&self) -> Usage {
        self.budget.usage()
    }

    /// Bound on resident bytes.
    pub fn capacity_bytes(&self) -> u64 {
        self.budget.capacity()
    }

    /// Bytes beyond the capacity.
    pub fn reserve_bytes(&self) -> u64 {
        self.budget.reserve_bytes()
    }

    /// Bound on all bytes that come and go: entries, loads and what streams hold.
    pub fn limit_bytes(&self) -> u64 {
        self.budget.limit()
    }

    /// An empty place for what a reader puts down between two turns.
    pub fn lease<T: Send + 'static>(&self) -> Lease<T> {
        self.leases.lease()
    }

    /// Changes the capacity; evicts at once what no longer fits.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        self.budget.set_capacity(capacity_bytes);
        self.unpin_beyond(self.pin_capacity_bytes());
        self.evict_overflow();
    }

    /// Evicts while residents exceed the capacity, or everything exceeds capacity and reserve and eviction helps.
    pub(super) fn evict_overflow(&self) {
        while self.budget.residents_are_over() && self.evict_one() {}
        while self.budget.is_over() && self.budget.eviction_may_help(0) && self.evict_one() {}
    }

    pub(super) fn caches(&self) -> Vec<Arc<dyn Evict>> {
        self.caches.read().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade).collect()
    }

    /// The entry of a segment that is evicted first, and its cache. Takes no partition's lock.
    pub(super) fn coldest(&self, segment: Segment) -> Option<(Victim, Arc<dyn Evict>)> {
        self.caches().into_iter().filter_map(|cache| Some((cache.candidate(segment)?, cache))).min_by_key(|(victim, _)| *victim)
    }

    /// Evicts the entry that the policy chooses; whether there was one.
    pub(super) fn evict_one(&self) -> bool {
        // A partition can be emptied between reading its tick and locking it; then another is tried.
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
