//! The memory budget, in bytes, that all caches share.
//!
//! Tests: `server/tiers/src/memory/tests/budget.rs`, `server/tests/it/memory.rs`, `ci/tests/test_memory.py`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Bytes of memory in use, broken down by what holds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of cached entries, and of fixed charges such as the disk's index.
    pub resident: u64,
    /// Bytes reserved by loads in flight.
    pub in_flight: u64,
    /// Bytes that readers use outside the cache, such as entries that were evicted or never admitted.
    pub streaming: u64,
}

impl Usage {
    /// Returns the sum of the resident, in-flight and streaming bytes.
    pub fn total(&self) -> u64 {
        self.resident + self.in_flight + self.streaming
    }
}

/// Tracks memory use against two limits: the capacity for resident bytes, and the capacity plus the reserve for all
/// bytes.
///
/// The three counts change under one lock, so every reader sees a consistent sum. Resident bytes never exceed the
/// capacity, except while [`Memory::set_capacity`](super::Memory::set_capacity) shrinks the capacity or fixed bytes are
/// added. A reservation is granted only if the total stays within the limit. A loaded value that is larger than its
/// reservation can still exceed the limit, and resident entries are then evicted immediately.
#[derive(Debug)]
pub(super) struct Budget {
    state: Mutex<BudgetState>,
    /// A copy of the capacity in bytes, so that each use of an entry can read the capacity without taking the lock.
    capacity: AtomicU64,
    /// Notified whenever memory may have become available for a waiting reservation.
    pub(super) released: Notify,
}

#[derive(Debug)]
struct BudgetState {
    usage: Usage,
    /// Resident bytes that belong to no entry and cannot be evicted.
    fixed: u64,
    /// Resident bytes that belong to pinned entries.
    pinned: u64,
    /// Maximum fraction of the capacity that pinned entries may take.
    pin_share: f64,
    capacity: u64,
    reserve: u64,
}

impl BudgetState {
    fn limit(&self) -> u64 {
        self.capacity.saturating_add(self.reserve)
    }

    fn pin_capacity(&self) -> u64 {
        (self.capacity as f64 * self.pin_share) as u64
    }
}

impl Budget {
    pub(super) fn new(capacity: u64, reserve: u64) -> Arc<Self> {
        let state = BudgetState { usage: Usage::default(), fixed: 0, pinned: 0, pin_share: 0.0, capacity, reserve };
        Arc::new(Self { state: Mutex::new(state), capacity: AtomicU64::new(capacity), released: Notify::new() })
    }

    /// Returns the bytes that are currently in use.
    pub(super) fn usage(&self) -> Usage {
        self.state.lock().usage
    }

    /// Returns the maximum number of resident bytes.
    pub(super) fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Returns the bytes of capacity that remain for entries after the memory that cannot be evicted, such as the disk's index.
    pub(super) fn entries_capacity(&self) -> u64 {
        let state = self.state.lock();
        state.capacity.saturating_sub(state.fixed)
    }

    /// Returns the capacity in bytes, minus the bytes of pinned entries.
    pub(super) fn unpinned_capacity(&self) -> u64 {
        let state = self.state.lock();
        state.capacity.saturating_sub(state.pinned)
    }

    /// Returns whether eviction can make room for an entry of `weight` bytes.
    pub(super) fn may_admit(&self, weight: u64) -> bool {
        let state = self.state.lock();
        weight <= state.capacity.saturating_sub(state.fixed + state.pinned)
    }

    pub(super) fn pinned(&self) -> u64 {
        self.state.lock().pinned
    }

    pub(super) fn pin_capacity(&self) -> u64 {
        self.state.lock().pin_capacity()
    }

    pub(super) fn set_pin_share(&self, share: f64) {
        self.state.lock().pin_share = share;
    }

    /// Counts resident bytes as pinned, unless that would exceed the limit on pinned bytes. Returns whether they were
    /// counted.
    pub(super) fn try_pin(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        let fits = state.pinned.saturating_add(bytes) <= state.pin_capacity();
        if fits {
            state.pinned += bytes;
        }
        fits
    }

    pub(super) fn unpin(&self, bytes: u64) {
        self.state.lock().pinned -= bytes;
        self.released.notify_waiters();
    }

    /// Returns the size of the reserve: the bytes beyond the capacity that loads and readers may use.
    pub(super) fn reserve_bytes(&self) -> u64 {
        self.state.lock().reserve
    }

    /// Returns the maximum bytes that entries, loads and readers may use together: capacity plus reserve, minus fixed
    /// charges.
    pub(super) fn limit(&self) -> u64 {
        let state = self.state.lock();
        state.limit().saturating_sub(state.fixed)
    }

    pub(super) fn set_capacity(&self, capacity: u64) {
        let mut state = self.state.lock();
        state.capacity = capacity;
        self.capacity.store(capacity, Ordering::Relaxed);
        drop(state);
        self.released.notify_waiters();
    }

    /// Atomically releases the `reserved` bytes of a finished load, and counts the loaded value's `weight` as memory that is in
    /// use outside the cache.
    pub(super) fn reserved_to_streaming(&self, reserved: u64, weight: u64) {
        {
            let usage = &mut self.state.lock().usage;
            usage.in_flight -= reserved;
            usage.streaming += weight;
        }
        self.released.notify_waiters();
    }

    /// Atomically counts `weight` bytes as cached instead of as held only by readers, and does the reverse for
    /// `replaced_weight` bytes. Returns `false` and changes nothing if the cached bytes would exceed the capacity.
    pub(super) fn streaming_to_resident(&self, weight: u64, replaced_weight: u64) -> bool {
        let mut state = self.state.lock();
        let resident = (state.usage.resident - replaced_weight).saturating_add(weight);
        let fits = resident <= state.capacity;
        if fits {
            state.usage.streaming = state.usage.streaming - weight + replaced_weight;
            state.usage.resident = resident;
        }
        fits
    }

    pub(super) fn resident_to_streaming(&self, weight: u64) {
        let mut state = self.state.lock();
        state.usage.resident -= weight;
        state.usage.streaming += weight;
    }

    pub(super) fn release(&self, weight: u64, resident: bool) {
        {
            let usage = &mut self.state.lock().usage;
            if resident {
                usage.resident -= weight;
            } else {
                usage.streaming -= weight;
            }
        }
        self.released.notify_waiters();
    }

    /// Adds resident bytes that cannot be evicted, even if they exceed the capacity.
    pub(super) fn add_fixed(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.usage.resident += bytes;
        state.fixed += bytes;
    }

    pub(super) fn release_fixed(&self, bytes: u64) {
        {
            let mut state = self.state.lock();
            state.usage.resident -= bytes;
            state.fixed -= bytes;
        }
        self.released.notify_waiters();
    }

    /// Counts `bytes` as memory that readers use outside the cache, even if that exceeds the limit.
    pub(super) fn add_streaming(&self, bytes: u64) {
        self.state.lock().usage.streaming += bytes;
    }

    /// Reserves `bytes` if they fit without eviction. Returns whether they were reserved.
    pub(super) fn try_reserve(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        let fits = state.usage.total().saturating_add(bytes) <= state.limit();
        if fits {
            state.usage.in_flight += bytes;
        }
        fits
    }

    pub(super) fn unreserve(&self, bytes: u64) {
        self.state.lock().usage.in_flight -= bytes;
        self.released.notify_waiters();
    }

    /// Returns whether there are entries to evict, and `bytes` would fit once all of them were evicted.
    pub(super) fn eviction_may_help(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        let staying = state.fixed + state.pinned;
        let held = state.usage.in_flight + state.usage.streaming + staying;
        state.usage.resident > staying && held.saturating_add(bytes) <= state.limit()
    }

    /// Returns whether the bytes in use exceed the capacity plus the reserve.
    pub(super) fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.usage.total() > state.limit()
    }

    pub(super) fn residents_are_over(&self) -> bool {
        let state = self.state.lock();
        state.usage.resident > state.capacity
    }
}
