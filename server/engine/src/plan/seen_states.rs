//! The state in which users' requests have last found each table. Prefetching learns of new snapshots from it.

use std::num::NonZeroUsize;
use std::sync::{Mutex, PoisonError};

use flightcache_table::Table;
use lru::LruCache;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

const MAX_TABLES: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// The id of a state and the arrival of the request that saw it, by a hash of the location. The lock guards map operations only.
pub(crate) struct SeenStates(Mutex<LruCache<u64, (u64, Instant)>>);

impl SeenStates {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_TABLES)))
    }

    pub(super) fn note(&self, table: &Table, arrived_at: Instant) {
        if let Some(id) = table.state_id().filter(|_| table.definition().is_latest()) {
            let key = xxh3_64(table.format_and_location().1.as_bytes());
            self.0.lock().unwrap_or_else(PoisonError::into_inner).put(key, (id, arrived_at));
        }
    }

    pub(crate) fn of(&self, location: &str) -> Option<(u64, Instant)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).peek(&xxh3_64(location.as_bytes())).copied()
    }
}
