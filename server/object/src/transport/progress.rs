//! The state that the HTTP requests of one read share. It is passed in the extensions of the read's options.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::fair_queue::FairPermit;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::crawl::Pace;

/// The shared progress of one read. Its lock is held only to access fields. The lock may be taken while holding the lock of
/// `Admission`, but never the other way round.
#[derive(Clone, Debug)]
pub(crate) struct Progress(Arc<Mutex<ProgressState>>);

#[derive(Debug)]
struct ProgressState {
    /// When the read began, or last received a byte.
    advanced_at: Instant,
    attempts: u64,
    pace: Pace,
    /// The read's permit, which counts against `--store-requests`.
    permit: Option<FairPermit>,
    /// A retry limit and a time limit for this read. Each applies only if it is lower than the source's limit.
    bounds: Option<(usize, Duration)>,
}

/// Releases a read's concurrency permit on drop. The read may have started a background request that tests whether the store is
/// up, and that request must not keep the permit.
pub(crate) struct PermitGuard(Progress);

impl Drop for PermitGuard {
    fn drop(&mut self) {
        self.0.release_permit();
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(ProgressState {
            advanced_at: Instant::now(),
            attempts: 0,
            pace: Pace::default(),
            permit: None,
            bounds: None,
        })))
    }
}

impl Progress {
    pub(crate) fn bounded(retries: usize, time: Duration) -> Self {
        let progress = Self::default();
        progress.0.lock().bounds = Some((retries, time));
        progress
    }

    pub(crate) fn hold(&self, permit: FairPermit) -> PermitGuard {
        self.0.lock().permit = Some(permit);
        PermitGuard(self.clone())
    }

    /// Releases the read's permit early, so that a read that waits for a store that is down does not block reads of other
    /// stores.
    pub(super) fn release_permit(&self) {
        self.0.lock().permit = None;
    }

    pub(super) fn advance(&self) {
        self.0.lock().advanced_at = Instant::now();
    }

    /// Records a body frame for which the read has waited `waited`, and returns the read's pace so far.
    pub(super) fn receive(&self, bytes: usize, waited: Duration) -> Pace {
        let mut state = self.0.lock();
        state.advanced_at = Instant::now();
        state.pace.add_frame(bytes, waited);
        state.pace
    }

    pub(crate) fn is_crawling(&self) -> bool {
        self.0.lock().pace.is_crawling()
    }

    pub(super) fn idle(&self) -> Duration {
        self.0.lock().advanced_at.elapsed()
    }

    pub(super) fn deadline(&self, of_source: Duration) -> Instant {
        let state = self.0.lock();
        state.advanced_at + state.bounds.map_or(of_source, |(_, time)| time.min(of_source))
    }

    pub(super) fn retries(&self, of_source: usize) -> usize {
        self.0.lock().bounds.map_or(of_source, |(retries, _)| retries.min(of_source))
    }

    /// Returns whether this read is a health check of the source. Only health checks have their own limits.
    pub(super) fn is_check(&self) -> bool {
        self.0.lock().bounds.is_some()
    }

    pub(super) fn count_attempt(&self) {
        self.0.lock().attempts += 1;
    }

    /// Returns the number of HTTP requests that were sent after the first.
    pub(crate) fn retried(&self) -> u64 {
        self.0.lock().attempts.saturating_sub(1)
    }
}
