//! Leases: state that a reader keeps between two batches, and that can be revoked to free memory.
//!
//! Tests: `server/tiers/src/memory/tests/budget.rs`, `server/tests/it/paused_readers.rs`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Idle time after which a reader counts as paused, so that its lease can be revoked for tasks that wait for memory.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Holds a reader's state between two batches, such as pinned entries and open decoders. The state is dropped if other
/// tasks need the memory while the reader is paused, and the reader must then rebuild it.
#[derive(Debug)]
pub struct Lease<T> {
    cell: Arc<LeaseCell<T>>,
}

#[derive(Debug)]
struct LeaseCell<T>(Mutex<Option<(T, Instant)>>);

/// A lease whose value can be dropped while its reader is paused.
trait Revoke: Send + Sync {
    /// Returns when the current value was stored, or `None` if the lease is empty.
    fn since(&self) -> Option<Instant>;

    /// Drops the value if it was stored no later than `until`. Returns whether a value was dropped.
    fn revoke(&self, until: Instant) -> bool;
}

impl<T: Send> Revoke for LeaseCell<T> {
    fn since(&self) -> Option<Instant> {
        self.0.lock().as_ref().map(|(_, since)| *since)
    }

    fn revoke(&self, until: Instant) -> bool {
        let revoked = self.0.lock().take_if(|(_, since)| *since <= until);
        // The value is dropped after the lock has been released.
        revoked.is_some()
    }
}

impl<T> Lease<T> {
    /// Stores a reader's state until the reader requests its next batch. The state may be dropped in the meantime if memory
    /// runs short.
    pub fn put(&self, value: T) {
        let old = self.cell.0.lock().replace((value, Instant::now()));
        drop(old);
    }

    /// Takes the stored value. Returns `None` if the lease is empty or was revoked.
    pub fn take(&self) -> Option<T> {
        self.cell.0.lock().take().map(|(value, _)| value)
    }
}

/// Tracks all leases of one `Memory`.
#[derive(Default)]
pub(super) struct LeaseRegistry {
    list: Mutex<LeaseList>,
}

#[derive(Default)]
struct LeaseList {
    leases: Vec<Weak<dyn Revoke>>,
    /// When `leases` grows to this length, its dead weak references are removed.
    crowded: usize,
}

impl LeaseRegistry {
    /// Creates and registers an empty lease.
    pub(super) fn lease<T: Send + 'static>(&self) -> Lease<T> {
        let cell = Arc::new(LeaseCell(Mutex::new(None)));
        let mut list = self.list.lock();
        if list.leases.len() >= list.crowded {
            list.leases.retain(|lease| lease.strong_count() > 0);
            list.crowded = 64.max(2 * list.leases.len());
        }
        list.leases.push(Arc::downgrade(&cell) as Weak<dyn Revoke>);
        Lease { cell }
    }

    /// Revokes the lease of the reader that has been paused longest, and returns whether a lease was revoked. This
    /// order spares readers that are merely slow, as long as the older leases free enough memory.
    pub(super) fn revoke_paused(&self) -> bool {
        let leases: Vec<_> = {
            let list = self.list.lock();
            list.leases.iter().filter_map(Weak::upgrade).collect()
        };
        let Some(until) = Instant::now().checked_sub(PAUSE) else { return false };
        let mut paused: Vec<_> = leases.iter().filter_map(|lease| Some((lease.since()?, lease))).collect();
        paused.sort_by_key(|(since, _)| *since);
        // Free the state of the reader that has been paused longest. `revoke` returns false for a reader that has resumed or
        // has paused only briefly, and the next reader is tried.
        paused.into_iter().any(|(_, lease)| lease.revoke(until))
    }
}
