//! Reserving memory for loads.

use std::sync::Arc;

use super::budget::Budget;
use super::evict::Memory;
use super::lease::PAUSE;

/// Why memory could not be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// The reservation is larger than the memory limit, so it can never fit.
    #[error("{wanted} bytes are more than the cache's capacity and reserve of {limit} bytes")]
    TooLarge {
        /// Bytes requested.
        wanted: u64,
        /// The memory limit in bytes: capacity plus reserve, minus memory that cannot be evicted, such as the disk's index.
        limit: u64,
    },
    /// Not enough memory became free before the timeout.
    #[error("{wanted} bytes of memory did not become free in time")]
    TimedOut {
        /// Bytes requested.
        wanted: u64,
    },
}

/// Bytes reserved for a load. Released on drop.
#[derive(Debug)]
#[must_use = "dropping it releases the bytes"]
pub struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Reservation {
    /// Returns the number of bytes that are still reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Shrinks the reservation to at most `bytes`, and releases the rest.
    pub fn shrink_to(&mut self, bytes: u64) {
        let given = self.bytes.saturating_sub(bytes);
        if given > 0 {
            self.bytes -= given;
            self.budget.unreserve(given);
        }
    }

    /// Grows the reservation by `bytes` if that much memory is free, and returns whether it grew. Neither evicts nor
    /// waits. It bypasses the queue of [`Memory::reserve`], because a load in flight should finish before another load
    /// starts.
    pub fn try_grow(&mut self, bytes: u64) -> bool {
        let fits = self.budget.try_reserve(bytes);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// Takes over the bytes of `other`, which must be a reservation of the same `Memory`.
    pub fn merge(&mut self, other: Self) {
        self.bytes += other.surrender(&self.budget);
    }

    /// Moves up to `bytes` into a new reservation, and returns it.
    pub fn split(&mut self, bytes: u64) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { budget: Arc::clone(&self.budget), bytes }
    }

    /// Consumes the reservation and returns its bytes without releasing them, so the caller must account for them in
    /// `budget`. If the reservation belongs to another budget, releases the bytes there and returns 0.
    pub(super) fn surrender(mut self, budget: &Arc<Budget>) -> u64 {
        if Arc::ptr_eq(&self.budget, budget) { std::mem::take(&mut self.bytes) } else { 0 }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Memory {
    /// Reserves memory for a load. Succeeds immediately if eviction can make room, even if other tasks are waiting.
    /// Otherwise waits for memory to be released, in first-in, first-out order. The caller must hold no entries while
    /// it waits, because other tasks may be waiting for that memory.
    ///
    /// Fails immediately if `bytes` can never fit, and otherwise after the configured timeout. Nothing is evicted if
    /// reservations and entries in use would leave too little room anyway.
    pub async fn reserve(&self, bytes: u64) -> Result<Reservation, ReserveError> {
        let fits_ever = || {
            let limit = self.budget.limit();
            if bytes <= limit { Ok(()) } else { Err(ReserveError::TooLarge { wanted: bytes, limit }) }
        };
        fits_ever()?;
        if let Some(reservation) = self.try_reserve(bytes) {
            return Ok(reservation);
        }
        let wait = async {
            let _turn = self.turnstile.lock().await;
            loop {
                // Subscribe before trying to reserve, so that no release between here and the await below is missed.
                let released = self.budget.released.notified();
                // Check again that the request can ever fit, because the capacity may have shrunk during the wait.
                fits_ever()?;
                self.unpin_beyond(self.budget.limit().saturating_sub(bytes));
                if let Some(reservation) = self.try_reserve(bytes) {
                    return Ok(reservation);
                }
                if !self.leases.revoke_paused() {
                    // Retry after `PAUSE` even if no memory was released. By then a reader may have been idle long enough for
                    // its memory to be reclaimed.
                    let _ = tokio::time::timeout(PAUSE, released).await;
                }
            }
        };
        tokio::time::timeout(self.reserve_timeout, wait).await.unwrap_or(Err(ReserveError::TimedOut { wanted: bytes }))
    }

    /// Returns whether any task is waiting for memory.
    pub fn is_awaited(&self) -> bool {
        self.turnstile.try_lock().is_err()
    }

    /// Reserves memory if room can be made without waiting.
    ///
    /// Evicting an entry that a paused reader holds frees no memory. Once readers hold more than the reserve, the
    /// leases of paused readers are therefore revoked before any entry is evicted.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let revoke = || self.usage().streaming > self.reserve_bytes() && self.leases.revoke_paused();
        let evict = || self.budget.eviction_may_help(bytes) && self.evict_one();
        loop {
            let reservation = self.try_reserve_free(bytes);
            if reservation.is_some() || !(revoke() || evict()) {
                return reservation;
            }
        }
    }

    /// Reserves `bytes` only if they are free without eviction. Intended for optional work.
    pub fn try_reserve_free(&self, bytes: u64) -> Option<Reservation> {
        self.budget.try_reserve(bytes).then(|| Reservation { budget: Arc::clone(&self.budget), bytes })
    }

    /// Counts memory that is already allocated, such as readers' windows or records being parsed, and evicts entries to
    /// make room.
    pub fn charge(&self, bytes: u64) -> Charge {
        self.budget.add_streaming(bytes);
        self.evict_overflow();
        Charge { budget: Arc::clone(&self.budget), bytes, is_fixed: false }
    }

    /// Counts long-lived memory, such as the disk's index, against the capacity, and evicts entries to make room.
    pub fn charge_resident(&self, bytes: u64) -> Charge {
        self.budget.add_fixed(bytes);
        self.evict_overflow();
        Charge { budget: Arc::clone(&self.budget), bytes, is_fixed: true }
    }

    /// Returns whether at least half of the capacity would remain for entries if [`Memory::charge_resident`] counted
    /// another `more_bytes`.
    pub fn has_room_for_entries(&self, more_bytes: u64) -> bool {
        self.budget.entries_capacity().saturating_sub(more_bytes) >= self.budget.capacity() / 2
    }
}

/// Bytes that count against the budget but belong to no cache entry. They are released on drop.
#[derive(Debug)]
#[must_use = "dropping it releases the bytes"]
pub struct Charge {
    budget: Arc<Budget>,
    bytes: u64,
    is_fixed: bool,
}

impl Drop for Charge {
    fn drop(&mut self) {
        if self.is_fixed {
            self.budget.release_fixed(self.bytes);
        } else {
            self.budget.release(self.bytes, false);
        }
    }
}
