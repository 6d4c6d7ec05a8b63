//! The tickets of the last writes. Clients and proxies take `DoGet` for a read, and may send it again.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};

use flightcache_base::caller::Caller;
use lru::LruCache;
use tokio::sync::OnceCell;

use crate::request::Handle;

const MAX_TICKETS: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not zero");

/// Set once the write has succeeded. A second request waits for the first, and runs only if that failed or was dropped.
type Completion = Arc<OnceCell<()>>;

/// By caller and flight. The lock guards map operations only.
pub(crate) struct CompletedWrites(Mutex<LruCache<(String, Vec<u8>), Completion>>);

impl Default for CompletedWrites {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_TICKETS)))
    }
}

impl CompletedWrites {
    pub(crate) fn of(&self, handle: &Handle, caller: &Caller) -> Completion {
        if handle.id.is_empty() {
            return Arc::default();
        }
        let mut tickets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(tickets.get_or_insert((caller.name().to_owned(), handle.id.clone()), Arc::default))
    }
}
