//! When statements arrived, so that one which takes several requests checks its tables once.
//!
//! | request | its tables are as fresh as their sources ask at |
//! |---|---|
//! | `CreatePreparedStatement` | any time in the last 10 s. It returns no rows |
//! | `GetFlightInfo` | its arrival |
//! | the first `DoGet` of that flight on the same node, within 1 s | the arrival of `GetFlightInfo` |
//! | any other run | its own arrival |
//!
//! Only times are kept. Each request resolves its names and checks its rights itself.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use lru::LruCache;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use crate::lock;
use crate::request::Handle;

/// A request continues the statement of an earlier one if it follows within this time.
const MAX_PAUSE: Duration = Duration::from_secs(1);
const MAX_AGE_AHEAD: Duration = Duration::from_secs(10);
/// A statement that is crowded out checks its tables again.
const MAX_STATEMENTS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// Why a statement is planned without being run.
#[derive(Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum Preparing {
    /// Its ticket is redeemed next.
    Flight,
    /// The client relies on its types.
    Description,
    /// Each of its runs checks its tables and tells its own types. So its prepared types may be some seconds out of date.
    Ahead,
}

impl Preparing {
    /// The time as of which its tables may be opened, if that is before its arrival.
    pub(super) fn earlier_than(self, arrived_at: Instant) -> Option<Instant> {
        arrived_at.checked_sub(MAX_AGE_AHEAD).filter(|_| self == Self::Ahead)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    /// The statement's tables are as fresh as their sources ask at this time.
    pub(super) checked_since: Instant,
    /// When its first request arrived. Versions that the store has stated since then need no confirming before its first row.
    pub(super) began_at: Instant,
}

#[derive(PartialEq, Eq, Hash)]
enum Key {
    /// The hash of a text that was prepared ahead.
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
        let mut awaited = lock(&self.0);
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

    /// The arrival of a flight whose ticket is yet to be redeemed.
    pub(super) fn of_flight(&self, handle: &Handle) -> Arrival {
        continued(lock(&self.0).peek(&flight(handle)).copied())
    }

    /// The arrival of a statement that is about to run. A flight counts for one run only.
    pub(super) fn take(&self, handle: &Handle) -> Arrival {
        continued(if handle.id.is_empty() { None } else { lock(&self.0).pop(&flight(handle)) })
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
