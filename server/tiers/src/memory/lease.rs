//! What a reader keeps between two turns, and can do without.
//!
//! Tests: `server/tiers/src/memory/tests/budget.rs`, `server/tests/it/paused_readers.rs`.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;

/// A reader that takes nothing for so long pauses: others that wait for memory get what it keeps.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// A place for what its owner puts down between two turns, such as pinned entries and open decoders. It is gone when others needed the
/// memory meanwhile: then the owner makes it again.
#[derive(Debug)]
pub struct Lease<T> {
    cell: Arc<LeaseCell<T>>,
}

#[derive(Debug)]
struct LeaseCell<T>(Mutex<Option<(T, Instant)>>);

/// What can be taken from who pauses.
trait Revoke: Send + Sync {
    /// When what is there was put down.
    fn since(&self) -> Option<Instant>;

    /// Drops what was put down before `until`; whether there was anything.
    fn revoke(&self, until: Instant) -> bool;
}

impl<T: Send> Revoke for LeaseCell<T> {
    fn since(&self) -> Option<Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|(_, since)| *since)
    }

    fn revoke(&self, until: Instant) -> bool {
        let revoked = self.0.lock().unwrap_or_else(PoisonError::into_inner).take_if(|(_, since)| *since <= until);
        // Dropped after the lock.
        revoked.is_some()
    }
}

impl<T> Lease<T> {
    /// Puts something down until the next turn.
    pub fn put(&self, value: T) {
        let old = self.cell.0.lock().unwrap_or_else(PoisonError::into_inner).replace((value, Instant::now()));
        drop(old);
    }

    /// Takes it up again, if it is still there.
    pub fn take(&self) -> Option<T> {
        self.cell.0.lock().unwrap_or_else(PoisonError::into_inner).take().map(|(value, _)| value)
    }
}

/// All leases of a memory.
#[derive(Default)]
pub(super) struct LeaseRegistry {
    list: Mutex<LeaseList>,
}

#[derive(Default)]
struct LeaseList {
    leases: Vec<Weak<dyn Revoke>>,
    /// With so many, those that are gone are looked for.
    crowded: usize,
}

impl std::fmt::Debug for LeaseRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeaseRegistry")
    }
}

impl LeaseRegistry {
    /// An empty place.
    pub(super) fn lease<T: Send + 'static>(&self) -> Lease<T> {
        let cell = Arc::new(LeaseCell(Mutex::new(None)));
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        if list.leases.len() >= list.crowded {
            list.leases.retain(|lease| lease.strong_count() > 0);
            list.crowded = 64.max(2 * list.leases.len());
        }
        list.leases.push(Arc::downgrade(&cell) as Weak<dyn Revoke>);
        Lease { cell }
    }

    /// Revokes what the reader keeps that has paused for longest; whether there was one. So readers that are merely slow are spared where that
    /// is enough.
    pub(super) fn revoke_paused(&self) -> bool {
        let leases: Vec<_> = {
            let list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
            list.leases.iter().filter_map(Weak::upgrade).collect()
        };
        let Some(until) = Instant::now().checked_sub(PAUSE) else { return false };
        let mut paused: Vec<_> = leases.iter().filter_map(|lease| Some((lease.since()?, lease))).collect();
        paused.sort_by_key(|(since, _)| *since);
        // What was taken up meanwhile, or put down just now, is passed over.
        paused.into_iter().any(|(_, lease)| lease.revoke(until))
    }
}
