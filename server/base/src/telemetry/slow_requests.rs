//! The slowest requests of the last hour, and where their time went.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use flightcache_proto::ScanStats;
use parking_lot::Mutex;
use serde::Serialize;

use crate::caller::Caller;
use crate::telemetry::log::excerpt;

const KEPT: usize = 50;
const KEPT_FOR: Duration = Duration::from_hours(1);

/// The slowest requests of the last hour. A request that is too fast for the list costs only one atomic load.
#[derive(Debug, Default)]
pub struct SlowRequests {
    requests: Mutex<Vec<(Instant, Caller, SlowRequest)>>,
    /// Minimum duration in milliseconds that a request needs to enter the list. It is zero while the list has room.
    floor_ms: AtomicU64,
}

/// A request that has ended.
#[derive(Clone, Debug, Serialize)]
pub struct SlowRequest {
    /// The name of the caller.
    pub caller: String,
    /// The beginning of a statement, or a scan's URL and filter.
    pub text: String,
    /// The request's outcome: `ok` or the kind of its error.
    pub status: &'static str,
    /// When the request ended, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// Time from the request's arrival to the last byte of its response, in milliseconds.
    pub elapsed_ms: u64,
    /// The request's statistics.
    pub stats: ScanStats,
}

impl SlowRequests {
    /// Records a request that has just ended, if it is among the slowest. Requests from other servers are skipped, because
    /// those servers record their users' requests themselves.
    pub fn add(&self, text: &str, caller: &Caller, status: &'static str, elapsed: Duration, stats: ScanStats) {
        let elapsed_ms = elapsed.as_millis() as u64;
        if elapsed_ms < self.floor_ms.load(Ordering::Relaxed) || caller.is_server() {
            return;
        }
        let (caller_name, text) = (caller.name().to_owned(), excerpt(text).to_owned());
        let ended_at_ms = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        let request = SlowRequest { caller: caller_name, text, status, ended_at_ms, elapsed_ms, stats };
        self.requests.lock().push((Instant::now(), caller.clone(), request));
        self.forget();
    }

    /// Returns the requests that `caller` may see, slowest first: all requests if the caller may manage the server, and
    /// otherwise only the caller's own.
    pub fn of(&self, caller: &Caller) -> Vec<SlowRequest> {
        self.forget();
        let requests = self.requests.lock();
        let seen = requests.iter().filter(|(_, owner, _)| caller.may_manage() || caller.is_same(owner));
        seen.map(|(_, _, request)| request.clone()).collect()
    }

    /// Removes the requests that are older than an hour or no longer among the slowest.
    pub fn forget(&self) {
        let mut requests = self.requests.lock();
        requests.retain(|(ended, _, _)| ended.elapsed() < KEPT_FOR);
        requests.sort_by_key(|(_, _, request)| std::cmp::Reverse(request.elapsed_ms));
        requests.truncate(KEPT);
        let floor = requests.get(KEPT - 1).map_or(0, |(_, _, request)| request.elapsed_ms + 1);
        self.floor_ms.store(floor, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_are_kept() {
        let slow = SlowRequests::default();
        let everybody = Caller::everybody();
        for ms in (0..100).chain(0..100) {
            slow.add(&format!("request {ms}"), &everybody, "ok", Duration::from_millis(ms), ScanStats::default());
        }
        let kept = slow.of(&everybody);
        assert_eq!((kept.len(), kept[0].elapsed_ms, kept[KEPT - 1].elapsed_ms), (KEPT, 99, 75));
        assert_eq!(slow.floor_ms.load(Ordering::Relaxed), 76);
        assert!(slow.of(&Caller::nobody()).is_empty());
    }
}
