//! A small pool of TCP connections to one server, and the server's known load.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arrow_flight::flight_service_client::FlightServiceClient;
use flightcache_proto::Result;
use tokio::time::Instant;

use crate::connect::{AuthorizedChannel, ConnectOptions, Location};
use crate::memory::ReceiveMemory;

/// Maximum size of a received message, for any method. It fits a row of [`MAX_ROW_BYTES`](flightcache_proto::scan::MAX_ROW_BYTES)
/// with its metadata and padding.
pub const MAX_MESSAGE_BYTES: usize = 128 << 20;
/// Time for which a server's report of its load stays valid.
const LOAD_REPORT_TTL: Duration = Duration::from_secs(2);
/// Number of TCP connections (lanes) to a server, over which responses are spread.
///
/// One connection keeps at most one core busy at either end. Its bytes in flight are also limited by the kernel's buffers,
/// usually to 4 MiB, which allows only 30 MB/s at a round-trip time of 100 ms.
const LANES: usize = 4;
/// Number of planned bytes that weigh as much as one more response when a lane is chosen.
const BYTES_PER_WEIGHT: u64 = 1 << 20;
/// Maximum number of planned bytes that count towards a response's weight. Flow control allows no more to be in flight by default.
const MAX_WEIGHED_BYTES: u64 = 16 << 20;

/// A small pool of TCP connections to one server, and the server's known load.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) location: Arc<Location>,
    /// The pooled connections. Each connection is opened when it is first used.
    lanes: Arc<[Lane]>,
    /// The server's most recent load report (the number of other responses that it was sending), and the time of that report.
    reported_load: Arc<Mutex<Option<(u64, Instant)>>>,
    /// Accounts for the memory of responses from this server, if set.
    pub(crate) memory: Option<Arc<dyn ReceiveMemory>>,
}

#[derive(Debug)]
struct Lane {
    channel: AuthorizedChannel,
    /// Number of responses that are being received over this TCP connection.
    answers: AtomicUsize,
    /// The sum of the weights of those responses.
    weight: AtomicUsize,
}

/// A guard that counts one response as in flight on a pooled TCP connection (a lane) until the guard is dropped.
#[derive(Debug)]
pub(crate) struct LaneGuard {
    lanes: Arc<[Lane]>,
    index: usize,
    /// The response's weight: 1, plus 1 for each [`BYTES_PER_WEIGHT`] of its plan.
    weight: usize,
}

impl Connection {
    /// Creates a connection pool for `location`. Each connection is opened when it is first used.
    pub(crate) fn new(location: &Location, options: &ConnectOptions, timeout: Duration) -> Result<Self> {
        let lane = |_| Ok(Lane { channel: options.channel(location, timeout)?, answers: 0.into(), weight: 0.into() });
        let lanes = (0..LANES).map(lane).collect::<Result<_>>()?;
        let memory = options.memory.clone();
        Ok(Self { location: Arc::new(location.clone()), lanes, reported_load: Arc::default(), memory })
    }

    /// Returns the channel of the pool's first connection, for calls that transfer little data.
    pub(crate) fn channel(&self) -> AuthorizedChannel {
        self.lanes[0].channel.for_call()
    }

    /// Returns the channel of a random pooled connection. Long-running calls are spread in this way because one connection
    /// allows only a limited number of concurrent streams.
    pub(crate) fn any_channel(&self) -> AuthorizedChannel {
        self.lanes[rand::random_range(0..self.lanes.len())].channel.for_call()
    }

    /// Returns the number of responses that are being received over all connections of the pool.
    fn answers(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.answers.load(Ordering::Relaxed) as u64).sum()
    }

    /// Records the server's reported load. `beside` is the number of responses that the server is sending to other requests.
    pub(crate) fn report_load(&self, beside: u64) {
        *lock(&self.reported_load) = Some((beside, Instant::now()));
    }

    /// Estimates the number of responses that the server is sending: its recent report, or the number that this client is
    /// receiving, whichever is larger.
    pub(crate) fn load(&self) -> u64 {
        let reported = lock(&self.reported_load).filter(|(_, at)| at.elapsed() < LOAD_REPORT_TTL).map_or(0, |(beside, _)| beside);
        reported.max(self.answers())
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.lanes, &other.lanes)
    }

    /// Takes the pooled connection (lane) whose responses in flight weigh least, so that a small response does not queue behind
    /// the bytes of a large response. Ties go to the first lane, so sequential requests open only one connection.
    pub(crate) fn take_lane(&self) -> LaneGuard {
        loop {
            let weights = self.lanes.iter().map(|lane| lane.weight.load(Ordering::Relaxed));
            let (index, least) = weights.enumerate().min_by_key(|&(_, weight)| weight).unwrap_or((0, 0));
            let lane = &self.lanes[index];
            // Another thread may have changed this connection's weight meanwhile. In that case, search for the least
            // busy connection again.
            if lane.weight.compare_exchange(least, least + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                lane.answers.fetch_add(1, Ordering::Relaxed);
                return LaneGuard { lanes: Arc::clone(&self.lanes), index, weight: 1 };
            }
        }
    }
}

impl LaneGuard {
    /// Adds the response's planned bytes to its weight.
    pub(crate) fn carrying(mut self, planned_bytes: u64) -> Self {
        let weight = (planned_bytes.min(MAX_WEIGHED_BYTES) / BYTES_PER_WEIGHT) as usize;
        self.lanes[self.index].weight.fetch_add(weight, Ordering::Relaxed);
        self.weight += weight;
        self
    }

    pub(crate) fn channel(&self) -> AuthorizedChannel {
        self.lanes[self.index].channel.for_call()
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.lanes[self.index].answers.fetch_sub(1, Ordering::Relaxed);
        self.lanes[self.index].weight.fetch_sub(self.weight, Ordering::Relaxed);
    }
}

/// Returns a Flight client over `channel`, for every call but `DoGet`.
pub(crate) fn flight(channel: AuthorizedChannel) -> FlightServiceClient<AuthorizedChannel> {
    FlightServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::CONNECT_TIMEOUT;

    #[tokio::test]
    async fn answers_are_spread_over_lanes() {
        let location = Location::parse("grpc://127.0.0.1:50051").unwrap();
        let connection = Connection::new(&location, &ConnectOptions::default(), CONNECT_TIMEOUT).unwrap();
        let index = |taken: &[LaneGuard]| taken.iter().map(|lane| lane.index).collect::<Vec<_>>();
        // Sequential responses all use the pool's first connection.
        for _ in 0..2 {
            assert_eq!(connection.take_lane().index, 0);
        }
        let mut taken: Vec<_> = (0..2 * LANES).map(|_| connection.take_lane()).collect();
        assert_eq!(index(&taken), [0, 1, 2, 3, 0, 1, 2, 3]);
        // Release the pool's third connection first.
        taken.retain(|lane| lane.index != 2);
        assert_eq!(connection.take_lane().index, 2);
        drop(taken);
        assert_eq!(connection.take_lane().index, 0);
    }

    #[tokio::test]
    async fn small_responses_avoid_the_lanes_of_large_responses() {
        let location = Location::parse("grpc://127.0.0.1:50051").unwrap();
        let connection = Connection::new(&location, &ConnectOptions::default(), CONNECT_TIMEOUT).unwrap();
        let large = [100 << 20, u64::MAX].map(|bytes| connection.take_lane().carrying(bytes));
        let small = [1_000; 6].map(|bytes| connection.take_lane().carrying(bytes));
        assert_eq!(small.each_ref().map(|lane| lane.index), [2, 3, 2, 3, 2, 3]);
        assert_eq!(connection.load(), 8);
        drop(large);
        assert_eq!(connection.take_lane().index, 0);
    }
}
