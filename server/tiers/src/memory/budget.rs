//! The one byte budget.
//!
//! Tests: `server/tiers/src/memory/tests/budget.rs`, `server/tests/it/memory.rs`, `ci/tests/test_memory.py`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// Bytes by what holds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Held by entries that can be found.
    pub resident: u64,
    /// Reserved by loads under way.
    pub in_flight: u64,
    /// Held by entries that are no longer in the cache, or never were, but still in use.
    pub streaming: u64,
}

impl Usage {
    /// All of them.
    pub fn total(&self) -> u64 {
        self.resident + self.in_flight + self.streaming
    }
}

/// Counts bytes against a capacity (for residents) and a capacity plus reserve (for everything).
///
/// The three counts change under one lock, so every reader sees a sum that was true at one moment. Residents never exceed
/// the capacity, except while [`Memory::set_capacity`](super::Memory::set_capacity) shrinks it or fixed bytes are added.
/// A reservation is granted only if everything then fits; a value heavier than its reservation is the one thing that can exceed
/// the limit afterwards, and residents are evicted for it at once.
#[derive(Debug)]
pub(super) struct Budget {
    state: Mutex<State>,
    /// A copy of the capacity, which each use of an entry reads without the lock.
    capacity: AtomicU64,
    /// Told whenever a reservation that had to wait may fit.
    pub(super) released: Notify,
}

#[derive(Debug)]
struct State {
    usage: Usage,
    /// Of the resident bytes: those that are no entries', and are not evicted.
    fixed: u64,
    /// Of the resident bytes: those of pinned entries.
    pinned: u64,
    /// The share of the capacity that they may take.
    pin_share: f64,
    capacity: u64,
    reserve: u64,
}

impl State {
    fn limit(&self) -> u64 {
        self.capacity.saturating_add(self.reserve)
    }

    fn pin_capacity(&self) -> u64 {
        (self.capacity as f64 * self.pin_share) as u64
    }
}

impl Budget {
    pub(super) fn new(capacity: u64, reserve: u64) -> Arc<Self> {
        let state = State { usage: Usage::default(), fixed: 0, pinned: 0, pin_share: 0.0, capacity, reserve };
        Arc::new(Self { state: Mutex::new(state), capacity: AtomicU64::new(capacity), released: Notify::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes in use.
    pub(super) fn usage(&self) -> Usage {
        self.lock().usage
    }

    /// Bound on resident bytes.
    pub(super) fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Bound on the bytes of all entries.
    pub(super) fn entries_capacity(&self) -> u64 {
        let state = self.lock();
        state.capacity.saturating_sub(state.fixed)
    }

    /// The capacity that pins leave.
    pub(super) fn unpinned_capacity(&self) -> u64 {
        let state = self.lock();
        state.capacity.saturating_sub(state.pinned)
    }

    /// Whether eviction can make room for an entry of this weight.
    pub(super) fn may_admit(&self, weight: u64) -> bool {
        let state = self.lock();
        weight <= state.capacity.saturating_sub(state.fixed + state.pinned)
    }

    pub(super) fn pinned(&self) -> u64 {
        self.lock().pinned
    }

    pub(super) fn pin_capacity(&self) -> u64 {
        self.lock().pin_capacity()
    }

    pub(super) fn set_pin_share(&self, share: f64) {
        self.lock().pin_share = share;
    }

    /// Counts resident bytes as pinned, if their share has room.
    pub(super) fn try_pin(&self, bytes: u64) -> bool {
        let mut state = self.lock();
        let fits = state.pinned.saturating_add(bytes) <= state.pin_capacity();
        if fits {
            state.pinned += bytes;
        }
        fits
    }

    pub(super) fn unpin(&self, bytes: u64) {
        self.lock().pinned -= bytes;
        self.released.notify_waiters();
    }

    /// Bytes beyond the capacity.
    pub(super) fn reserve_bytes(&self) -> u64 {
        self.lock().reserve
    }

    /// Bound on all bytes that come and go.
    pub(super) fn limit(&self) -> u64 {
        let state = self.lock();
        state.limit().saturating_sub(state.fixed)
    }

    pub(super) fn set_capacity(&self, capacity: u64) {
        let mut state = self.lock();
        state.capacity = capacity;
        self.capacity.store(capacity, Ordering::Relaxed);
        drop(state);
        self.released.notify_waiters();
    }

    /// Charges a loaded value and takes over what was reserved for it, in one step.
    pub(super) fn reserved_to_streaming(&self, reserved: u64, weight: u64) {
        {
            let usage = &mut self.lock().usage;
            usage.in_flight -= reserved;
            usage.streaming += weight;
        }
        self.released.notify_waiters();
    }

    /// Moves a value to the residents, and in the same step one of `replaced_weight` out of them, if they then still fit.
    pub(super) fn streaming_to_resident(&self, weight: u64, replaced_weight: u64) -> bool {
        let mut state = self.lock();
        let resident = (state.usage.resident - replaced_weight).saturating_add(weight);
        let fits = resident <= state.capacity;
        if fits {
            state.usage.streaming = state.usage.streaming - weight + replaced_weight;
            state.usage.resident = resident;
        }
        fits
    }

    pub(super) fn resident_to_streaming(&self, weight: u64) {
        let mut state = self.lock();
        state.usage.resident -= weight;
        state.usage.streaming += weight;
    }

    pub(super) fn release(&self, weight: u64, resident: bool) {
        {
            let usage = &mut self.lock().usage;
            if resident {
                usage.resident -= weight;
            } else {
                usage.streaming -= weight;
            }
        }
        self.released.notify_waiters();
    }

    /// Adds to the residents what is not evicted, whether there is room or not.
    pub(super) fn add_fixed(&self, bytes: u64) {
        let mut state = self.lock();
        state.usage.resident += bytes;
        state.fixed += bytes;
    }

    pub(super) fn release_fixed(&self, bytes: u64) {
        {
            let mut state = self.lock();
            state.usage.resident -= bytes;
            state.fixed -= bytes;
        }
        self.released.notify_waiters();
    }

    /// Adds to what streams hold, whether there is room or not.
    pub(super) fn add_streaming(&self, bytes: u64) {
        self.lock().usage.streaming += bytes;
    }

    /// Reserves if it fits as things are.
    pub(super) fn try_reserve(&self, bytes: u64) -> bool {
        let mut state = self.lock();
        let fits = state.usage.total().saturating_add(bytes) <= state.limit();
        if fits {
            state.usage.in_flight += bytes;
        }
        fits
    }

    pub(super) fn unreserve(&self, bytes: u64) {
        self.lock().usage.in_flight -= bytes;
        self.released.notify_waiters();
    }

    /// Whether evicting could make room: what cannot be evicted leaves enough.
    pub(super) fn eviction_may_help(&self, bytes: u64) -> bool {
        let state = self.lock();
        let staying = state.fixed + state.pinned;
        let held = state.usage.in_flight + state.usage.streaming + staying;
        state.usage.resident > staying && held.saturating_add(bytes) <= state.limit()
    }

    /// Whether more is held than capacity and reserve.
    pub(super) fn is_over(&self) -> bool {
        let state = self.lock();
        state.usage.total() > state.limit()
    }

    pub(super) fn residents_are_over(&self) -> bool {
        let state = self.lock();
        state.usage.resident > state.capacity
    }
}
