//! The way to a server: some TCP connections, and what is known of them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arrow_flight::Action;
use arrow_flight::flight_service_client::FlightServiceClient;
use flightcache_proto::{Result, action};
use tokio::time::Instant;

use crate::connect::{AuthorizedChannel, ConnectOptions, Location, PROBE_INTERVAL, SILENCE};
use crate::memory::ReceiveMemory;
use crate::retry::from_status;

/// The largest message that is accepted, of any method: a row of [`MAX_ROW_BYTES`](flightcache_proto::scan::MAX_ROW_BYTES) with its
/// metadata and padding.
pub const MAX_MESSAGE_BYTES: usize = 128 << 20;
/// How long a server may take to answer a ping. That is within [`SILENCE`], of which it is the end.
pub(crate) const PING_TIMEOUT: Duration = PROBE_INTERVAL;
/// How long a server that could not be reached is asked last, if it does not answer meanwhile: several times what its cluster takes to
/// notice that it is gone.
const SUSPECT_FOR: Duration = Duration::from_secs(15);
/// How long it is believed what a server told of the answers it sends.
const LOAD_REPORT_TTL: Duration = Duration::from_secs(2);
/// Connections to a server over which answers are spread. One keeps no more than a core busy at either end. And it has no more on
/// its way than the kernel's buffers hold, 4 MiB as a rule, which on a long way is little: 30 MB/s where an answer takes 100 ms.
const LANES: usize = 4;

/// The way to a server: some TCP connections, and what is known of them.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    /// Each connects when it is first used.
    lanes: Arc<[Lane]>,
    /// Answers to others that it told of, and when.
    reported_load: Arc<Mutex<Option<(u64, Instant)>>>,
    /// When it could not be reached.
    failed_at: Arc<Mutex<Option<Instant>>>,
    /// When the last ping ended, and whether it was answered. Locked while one is under way: all who wait for the server need one.
    last_ping: Arc<tokio::sync::Mutex<Option<(Instant, bool)>>>,
    /// Accounts for answers that come over it, if anything does.
    pub(crate) memory: Option<Arc<dyn ReceiveMemory>>,
}

#[derive(Debug)]
struct Lane {
    channel: AuthorizedChannel,
    /// Answers that are being received over it.
    answers: AtomicUsize,
}

/// A lane, taken for one answer until this is dropped.
#[derive(Debug)]
pub(crate) struct LaneGuard {
    lanes: Arc<[Lane]>,
    index: usize,
}

impl Connection {
    /// To a location, made when it is first used.
    pub(crate) fn new(location: &Location, options: &ConnectOptions, timeout: Duration) -> Result<Self> {
        let lane = |_| Ok(Lane { channel: options.channel(location, timeout)?, answers: AtomicUsize::new(0) });
        let lanes = (0..LANES).map(lane).collect::<Result<_>>()?;
        let memory = options.memory.clone();
        Ok(Self { lanes, reported_load: Arc::default(), failed_at: Arc::default(), last_ping: Arc::default(), memory })
    }

    /// The first of its channels: for calls of little data.
    pub(crate) fn channel(&self) -> AuthorizedChannel {
        self.lanes[0].channel.clone()
    }

    /// One of its channels, whichever: for calls that take long, of which one connection has so many at a time.
    pub(crate) fn any_channel(&self) -> AuthorizedChannel {
        self.lanes[rand::random_range(0..self.lanes.len())].channel.clone()
    }

    /// Answers that are being received.
    fn answers(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.answers.load(Ordering::Relaxed) as u64).sum()
    }

    /// The server tells how many other answers it sends.
    pub(crate) fn report_load(&self, beside: u64) {
        *lock(&self.reported_load) = Some((beside, Instant::now()));
    }

    /// How many answers the server sends, as far as is known: at least those that come here.
    pub(crate) fn load(&self) -> u64 {
        let reported = lock(&self.reported_load).filter(|(_, at)| at.elapsed() < LOAD_REPORT_TTL).map_or(0, |(beside, _)| beside);
        reported.max(self.answers())
    }

    /// It could not be reached: others are asked first, until it answers again, or for [`SUSPECT_FOR`]. It has no answers under
    /// way, and would seem to have little to do.
    pub(crate) fn suspect(&self) {
        let before = lock(&self.failed_at).replace(Instant::now());
        if before.is_none_or(|failed_at| failed_at.elapsed() >= SUSPECT_FOR) {
            tokio::spawn(self.clone().probe());
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        lock(&self.failed_at).is_some_and(|failed_at| failed_at.elapsed() < SUSPECT_FOR)
    }

    /// Pings the server until it answers, and is doubted no more.
    async fn probe(self) {
        while self.is_suspect() {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if self.ping(SILENCE).await {
                break;
            }
        }
        *lock(&self.failed_at) = None;
    }

    /// Asks for something that needs neither data nor the store. Whatever the server answers, it is there.
    async fn ping(&self, timeout: Duration) -> bool {
        let mut flight = flight(self.channel());
        let asked = flight.do_action(Action::new(action::SOURCES, r#"{"catalog_wait_ms":0}"#));
        match tokio::time::timeout(timeout, asked).await {
            Ok(Err(status)) => !from_status(&status).is_unreached(),
            Ok(Ok(_)) => true,
            Err(_) => false,
        }
    }

    /// Whether the server answers a ping now, or did just before.
    pub(crate) async fn responds(&self) -> bool {
        let mut last = self.last_ping.lock().await;
        if let Some((_, responds)) = last.filter(|(at, _)| at.elapsed() < PING_TIMEOUT) {
            return responds;
        }
        let responds = self.ping(PING_TIMEOUT).await;
        *last = Some((Instant::now(), responds));
        responds
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.lanes, &other.lanes)
    }

    /// The lane of the fewest answers, the first of several: one answer at a time knows no other.
    pub(crate) fn take_lane(&self) -> LaneGuard {
        loop {
            let answers = self.lanes.iter().map(|lane| lane.answers.load(Ordering::Relaxed));
            let (index, fewest) = answers.enumerate().min_by_key(|&(_, answers)| answers).unwrap_or((0, 0));
            let taken = &self.lanes[index].answers;
            // Whoever took it meanwhile leaves another one to be the one of the fewest.
            if taken.compare_exchange(fewest, fewest + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                return LaneGuard { lanes: Arc::clone(&self.lanes), index };
            }
        }
    }
}

impl LaneGuard {
    pub(crate) fn channel(&self) -> AuthorizedChannel {
        self.lanes[self.index].channel.clone()
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.lanes[self.index].answers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A Flight client over a channel, for everything but `DoGet`.
pub(crate) fn flight(channel: AuthorizedChannel) -> FlightServiceClient<AuthorizedChannel> {
    FlightServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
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
        // One at a time.
        for _ in 0..2 {
            assert_eq!(connection.take_lane().index, 0);
        }
        let mut taken: Vec<_> = (0..2 * LANES).map(|_| connection.take_lane()).collect();
        assert_eq!(index(&taken), [0, 1, 2, 3, 0, 1, 2, 3]);
        // The third is free first.
        taken.retain(|lane| lane.index != 2);
        assert_eq!(connection.take_lane().index, 2);
        drop(taken);
        assert_eq!(connection.take_lane().index, 0);
    }
}
