//! A cached value and its weight in bytes.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::Budget;
use super::reserve::Reservation;

/// A shared handle that keeps a value in memory, even if the cache evicts the entry.
pub type Pinned<V> = Arc<Entry<V>>;

/// A value that counts against the memory budget. It counts as resident while it is in the cache, and as streaming (held only
/// by readers) before insertion and after eviction.
#[derive(Debug)]
pub struct Entry<V> {
    // Fields are dropped in this order, so the bytes are released only after the value has been freed.
    value: V,
    charge: EntryCharge,
}

#[derive(Debug)]
struct EntryCharge {
    weight: u64,
    resident: AtomicBool,
    budget: Arc<Budget>,
}

impl<V> Entry<V> {
    /// Creates an entry that is not yet cached, and exchanges the reservation for the entry's weight.
    pub(super) fn detached(value: V, weight: u64, reservation: Option<Reservation>, budget: &Arc<Budget>) -> Self {
        let reserved = reservation.map_or(0, |reservation| reservation.surrender(budget));
        budget.reserved_to_streaming(reserved, weight);
        Self { value, charge: EntryCharge { weight, resident: AtomicBool::new(false), budget: Arc::clone(budget) } }
    }

    /// Counts the entry as resident if it fits in the capacity, and returns whether it did. Only the entry's creator
    /// may call this, under the lock of the partition that receives the entry.
    pub(super) fn admit(&self) -> bool {
        let charge = &self.charge;
        let fits = charge.budget.streaming_to_resident(charge.weight, 0);
        charge.resident.store(fits, Ordering::Release);
        fits
    }

    /// Like [`Self::admit`], but atomically replaces `old`, a resident entry of the same partition.
    pub(super) fn admit_instead_of(&self, old: &Self) -> bool {
        let fits = self.charge.budget.streaming_to_resident(self.charge.weight, old.charge.weight);
        self.charge.resident.store(fits, Ordering::Release);
        old.charge.resident.store(!fits, Ordering::Release);
        fits
    }

    /// Counts the entry's bytes as held only by readers, after the entry has left the cache. Only the first call has an effect.
    pub(super) fn detach(&self) {
        if self.charge.resident.swap(false, Ordering::AcqRel) {
            self.charge.budget.resident_to_streaming(self.charge.weight);
        }
    }

    /// Returns the bytes that this entry counts against the budget.
    pub fn weight_bytes(&self) -> u64 {
        self.charge.weight
    }
}

impl<V> Deref for Entry<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.value
    }
}

impl Drop for EntryCharge {
    fn drop(&mut self) {
        self.budget.release(self.weight, *self.resident.get_mut());
    }
}
