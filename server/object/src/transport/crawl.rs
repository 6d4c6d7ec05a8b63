//! Detects responses that arrive at a trickle, and warns of them. Such a response never times out, so no error reveals it.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Transfer rate, in bytes per second, below which a response body counts as abnormally slow.
const CRAWL_BYTES_PER_SECOND: f64 = 262_144.0;
/// Minimum time for which a response body must stay below `CRAWL_BYTES_PER_SECOND` to be reported as slow.
const CRAWL_TIME: Duration = Duration::from_millis(500);
/// Minimum number of body frames that must arrive slowly before a response is reported as slow. A single long wait might only
/// mean that this process was paused.
const CRAWL_FRAMES: usize = 4;
/// Minimum time between two warnings about one source.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// The body frames that one read has received.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    bytes: usize,
    frames: usize,
    /// Time spent waiting for the store. The time that the read's consumer takes does not count.
    waited: Duration,
}

impl Pace {
    pub(super) fn add_frame(&mut self, bytes: usize, waited: Duration) {
        self.bytes += bytes;
        self.frames += 1;
        self.waited += waited;
    }

    fn bytes_per_second(self) -> f64 {
        self.bytes as f64 / self.waited.as_secs_f64()
    }

    pub(super) fn is_crawling(self) -> bool {
        self.frames >= CRAWL_FRAMES && self.waited >= CRAWL_TIME && self.bytes_per_second() < CRAWL_BYTES_PER_SECOND
    }
}

/// Holds the time of the last warning about a source. Clones share it, and the lock guards nothing else.
#[derive(Clone, Debug, Default)]
pub(super) struct CrawlWarnings(Arc<Mutex<Option<Instant>>>);

impl CrawlWarnings {
    /// Logs that the response from `uri` is slow, unless a warning was logged recently. The URI's query may hold a secret.
    pub(super) fn warn(&self, uri: &Uri, pace: Pace) {
        let mut warned_at = self.0.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let bytes_per_second = pace.bytes_per_second() as u64;
            flightcache_base::log!(
                warn,
                host = uri.host(),
                path = uri.path(),
                bytes_per_second,
                "the store responds very slowly"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_trickle_crawls() {
        let is_crawling = |bytes, frames, waited| Pace { bytes, frames, waited }.is_crawling();
        let second = Duration::from_secs(1);
        assert!(is_crawling(50_000, 10, second));
        assert!(!is_crawling(300_000, 10, second), "it is fast enough");
        assert!(!is_crawling(50_000, 2, second), "it stalled once");
        assert!(!is_crawling(5_000, 10, second / 10), "it is short");
    }
}
