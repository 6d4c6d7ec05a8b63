//! Reserving memory for loads.

use std::sync::Arc;

use super::budget::Budget;
use super::evict::Memory;
use super::lease::PAUSE;

/// Why memory could not be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// It can never fit.
    #[error("{wanted} bytes are more than the cache's capacity and reserve of {limit} bytes")]
    TooLarge {
        /// Bytes asked for.
        wanted: u64,
        /// Capacity plus reserve.
        limit: u64,
    },
    /// It did not fit in time.
    #[error("{wanted} bytes of memory did not become free in time")]
    TimedOut {
        /// Bytes asked for.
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
    /// Reserves if it fits as things are.
    fn try_new(budget: &Arc<Budget>, bytes: u64) -> Option<Self> {
        budget.try_reserve(bytes).then(|| Self { budget: Arc::clone(budget), bytes })
    }

    /// Bytes still reserved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Gives back all but `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        let given = self.bytes.saturating_sub(bytes);
        if given > 0 {
            self.bytes -= given;
            self.budget.unreserve(given);
        }
    }

    /// Adds `bytes` if they are free. Neither evicts nor waits, and passes those who queue in [`Memory::reserve`]: a load
    /// under way should end before another starts.
    pub fn try_grow(&mut self, bytes: u64) -> bool {
        let fits = self.budget.try_reserve(bytes);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// Adds another reservation of the same memory.
    pub fn merge(&mut self, other: Self) {
        self.bytes += other.surrender(&self.budget);
    }

    /// Takes up to `bytes` out, as a reservation of its own.
    pub fn split(&mut self, bytes: u64) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { budget: Arc::clone(&self.budget), bytes }
    }

    /// Leaves its bytes to the caller, who accounts for them in `budget`. None if they are another budget's.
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
    /// Reserves memory for a load: at once if eviction makes room, whoever waits; else it waits for releases, behind those who waited
    /// before. Hold no entries meanwhile: others may wait for those.
    ///
    /// What can never fit fails at once; else it waits for as long as the configuration says. Nothing is evicted while
    /// reservations and entries in use alone leave too little.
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
                // No release is missed from here on, though it is awaited below.
                let released = self.budget.released.notified();
                // The capacity may have shrunk meanwhile.
                fits_ever()?;
                self.unpin_beyond(self.budget.limit().saturating_sub(bytes));
                if let Some(reservation) = self.try_reserve(bytes) {
                    return Ok(reservation);
                }
                if !self.leases.revoke_paused() {
                    // Who pauses is known only after a while.
                    let _ = tokio::time::timeout(PAUSE, released).await;
                }
            }
        };
        tokio::time::timeout(self.reserve_timeout, wait).await.unwrap_or(Err(ReserveError::TimedOut { wanted: bytes }))
    }

    /// Whether anybody waits for memory.
    pub fn is_awaited(&self) -> bool {
        self.turnstile.try_lock().is_err()
    }

    /// Reserves memory if room can be made without waiting.
    ///
    /// Evicting what a paused reader holds frees nothing. So once readers hold more than the reserve, their leases go before any entry does.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let revoke = || self.usage().streaming > self.reserve_bytes() && self.leases.revoke_paused();
        let evict = || self.budget.eviction_may_help(bytes) && self.evict_one();
        loop {
            let reservation = Reservation::try_new(&self.budget, bytes);
            if reservation.is_some() || !(revoke() || evict()) {
                return reservation;
            }
        }
    }

    /// Reserves memory that is free, for what can be left undone: evicts nothing.
    pub fn try_reserve_free(&self, bytes: u64) -> Option<Reservation> {
        Reservation::try_new(&self.budget, bytes)
    }

    /// Counts bytes that are there already, and evicts for them: windows of readers, records that are being parsed.
    pub fn charge(&self, bytes: u64) -> Charge {
        self.budget.add_streaming(bytes);
        self.evict_overflow();
        Charge { budget: Arc::clone(&self.budget), bytes, is_fixed: false }
    }

    /// Counts bytes that stay beside the entries, such as an index of what is on disk, and evicts for them.
    pub fn charge_resident(&self, bytes: u64) -> Charge {
        self.budget.add_fixed(bytes);
        self.evict_overflow();
        Charge { budget: Arc::clone(&self.budget), bytes, is_fixed: true }
    }

    /// Whether what [`Memory::charge_resident`] counts leaves half of the capacity to entries, were it so many bytes more.
    pub fn has_room_for_entries(&self, more_bytes: u64) -> bool {
        self.budget.entries_capacity().saturating_sub(more_bytes) >= self.budget.capacity() / 2
    }
}

/// Bytes that are no entry's. Released on drop.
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
