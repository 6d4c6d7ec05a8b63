//! The state in which users' requests have last found each table. Prefetching learns of new snapshots from it.

use std::num::NonZeroUsize;

use flightcache_table::Table;
use lru::LruCache;
use parking_lot::Mutex;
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
            self.record(table.format_and_location().1, id, arrived_at);
        }
    }

    fn record(&self, location: &str, id: u64, arrived_at: Instant) {
        let key = xxh3_64(location.as_bytes());
        let mut states = self.0.lock();
        // A slow request must not hide the state that a later request has seen.
        if states.get(&key).is_none_or(|(_, latest)| *latest <= arrived_at) {
            states.put(key, (id, arrived_at));
        }
    }

    pub(crate) fn of(&self, location: &str) -> Option<(u64, Instant)> {
        self.0.lock().peek(&xxh3_64(location.as_bytes())).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_request_that_arrived_last_decides_in_either_order() {
        let earlier = (2, Instant::now());
        let later = (1, earlier.1 + Duration::from_secs(1));
        for requests in [[earlier, later], [later, earlier]] {
            let states = SeenStates::new();
            for (id, arrived_at) in requests {
                states.record("s3://lake/a/", id, arrived_at);
            }
            assert_eq!((states.of("s3://lake/a/"), states.of("s3://lake/b/")), (Some(later), None));
        }
    }
}
