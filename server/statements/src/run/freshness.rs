//! Records when statements arrived, so that a statement that spans several requests revalidates its tables only once.
//!
//! | request | time at which its tables must satisfy their sources' freshness limits |
//! |---|---|
//! | `CreatePreparedStatement` | any time in the last 10 s. This request returns no rows |
//! | `GetFlightInfo` | the arrival of this request |
//! | the first `DoGet` of that flight on the same node, within 1 s | the arrival of `GetFlightInfo` |
//! | any other execution | the arrival of that request |
//!
//! Only arrival times are kept. Each request resolves its names and checks its rights itself.

use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use crate::request::Handle;

/// Maximum pause between two requests, such as `GetFlightInfo` and `DoGet`, for them to count as steps of the same statement.
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_AGE_AHEAD: Duration = Duration::from_secs(10);
/// Maximum number of planned statements whose arrival time is remembered until they run. If a statement's entry is evicted, the
/// statement checks its tables for changes again when it runs.
const MAX_STATEMENTS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// Why a statement is planned without being run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Preparing {
    /// The statement is planned for `GetFlightInfo`, and the client is about to run it with `DoGet`.
    Flight,
    /// The statement is planned to report its types, on which the client relies.
    Description,
    /// The statement is prepared ahead of its runs.
    ///
    /// Each run revalidates the tables and reports its own types, so the prepared types may be a few seconds out of date.
    Ahead,
}

impl Preparing {
    /// Returns an earlier reference time for freshness checks, if this kind of planning tolerates slightly outdated table
    /// metadata. Returns `None` if the metadata must be fresh at `arrived_at`.
    pub(super) fn earlier_than(self, arrived_at: Instant) -> Option<Instant> {
        arrived_at.checked_sub(MAX_AGE_AHEAD).filter(|_| self == Self::Ahead)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    /// The reference time for freshness checks. Cached table metadata is used only if it was within its source's maximum age at
    /// this time.
    pub(super) checked_since: Instant,
    /// The arrival time of the statement's first request. If the object store has reported a file's version after this time,
    /// the file is not checked for overwrites again before rows are sent.
    pub(super) began_at: Instant,
}

#[derive(PartialEq, Eq, Hash)]
enum Key {
    /// A prepared statement, identified by the hash of its SQL text.
    Prepared(u128),
    Flight(Vec<u8>),
}

/// The statements that await their next request, each with the time of its last response. The lock guards map operations only.
pub(super) struct Arrivals(Mutex<LruCache<Key, (Arrival, Instant)>>);

impl Default for Arrivals {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_STATEMENTS)))
    }
}

impl Arrivals {
    /// Notes that a statement was planned.
    pub(super) fn note(&self, handle: &Handle, preparing: Preparing, arrived_at: Instant) {
        let prepared = Key::Prepared(xxh3_128(handle.sql.as_bytes()));
        let mut awaited = self.0.lock();
        let (key, began_at) = match preparing {
            Preparing::Description => return,
            Preparing::Ahead => (prepared, arrived_at),
            Preparing::Flight => {
                let earlier = awaited.pop(&prepared).filter(|(_, at)| arrived_at.duration_since(*at) < MAX_PAUSE);
                (flight(handle), earlier.map_or(arrived_at, |(earlier, _)| earlier.began_at.min(arrived_at)))
            }
        };
        awaited.put(key, (Arrival { checked_since: arrived_at, began_at }, Instant::now()));
    }

    /// Returns the arrival times of a statement that was planned by `GetFlightInfo`, but not yet run by `DoGet`.
    pub(super) fn of_flight(&self, handle: &Handle) -> Arrival {
        continued(self.0.lock().peek(&flight(handle)).copied())
    }

    /// Removes and returns the recorded arrival times of a statement that is about to run. The time of a `GetFlightInfo` applies
    /// only to the first execution of its ticket.
    pub(super) fn take(&self, handle: &Handle) -> Arrival {
        continued(if handle.id.is_empty() { None } else { self.0.lock().pop(&flight(handle)) })
    }
}

fn flight(handle: &Handle) -> Key {
    Key::Flight(handle.flight_id().to_vec())
}

fn continued(earlier: Option<(Arrival, Instant)>) -> Arrival {
    let now = Instant::now();
    let earlier = earlier.filter(|(_, responded_at)| now.duration_since(*responded_at) < MAX_PAUSE);
    earlier.map_or(Arrival { checked_since: now, began_at: now }, |(arrival, _)| arrival)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flight_counts_for_its_first_run_within_a_second() {
        let arrivals = Arrivals::default();
        let handle = |id: u8| Handle { id: vec![id; 16], ..Handle::of("SELECT 1") };
        let now = || Arrival { checked_since: Instant::now(), began_at: Instant::now() };
        let began_at = Instant::now();
        arrivals.note(&Handle::of("SELECT 1"), Preparing::Ahead, began_at);
        advance(MAX_PAUSE / 2).await;
        let checked_since = Instant::now();
        arrivals.note(&handle(1), Preparing::Flight, checked_since);
        arrivals.note(&handle(2), Preparing::Flight, checked_since);
        advance(MAX_PAUSE / 2).await;
        assert_eq!(arrivals.take(&Handle::of("SELECT 1")), now());
        assert_eq!(arrivals.take(&handle(1)), Arrival { checked_since, began_at });
        assert_eq!(arrivals.take(&handle(1)), now());
        advance(MAX_PAUSE / 2).await;
        assert_eq!(arrivals.take(&handle(2)), now());
    }
}
