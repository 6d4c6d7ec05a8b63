//! A circuit breaker that suspends a directory's reads or writes after repeated failures, and retries them later.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of consecutive failures after which operations are suspended.
const MAX_FAILURES: u32 = 3;
/// Duration of the first suspension. Each further suspension is twice as long, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

/// A circuit breaker for either the reads or the writes of a directory.
#[derive(Debug, Default)]
pub(super) struct Health(Mutex<HealthState>);

#[derive(Debug, Default)]
struct HealthState {
    failures: u32,
    /// When disk operations may be tried again after repeated failures. It is reset to `None` by the next success.
    retry_at: Option<Instant>,
    /// Duration of the most recent suspension.
    pause: Duration,
}

impl Health {
    /// Returns whether operations may be attempted, that is, they are not currently suspended.
    pub(super) fn is_on(&self) -> bool {
        self.0.lock().retry_at.is_none_or(|retry_at| Instant::now() >= retry_at)
    }

    /// Records a success. Returns whether this is the first success after a suspension.
    pub(super) fn succeeded(&self) -> bool {
        let mut state = self.0.lock();
        let was_off = state.retry_at.is_some();
        *state = HealthState::default();
        was_off
    }

    /// Records a failure. Returns the duration of the suspension if this failure started one.
    pub(super) fn failed(&self) -> Option<Duration> {
        let mut state = self.0.lock();
        state.failures += 1;
        let now = Instant::now();
        // Operations that began before a suspension may fail during it. Those failures do not extend the suspension.
        if state.failures < MAX_FAILURES || state.retry_at.is_some_and(|retry_at| now < retry_at) {
            return None;
        }
        state.pause = (2 * state.pause).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        state.retry_at = Some(now + state.pause);
        Some(state.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_after_failures_in_a_row_get_longer() {
        let health = Health::default();
        assert_eq!((health.failed(), health.failed()), (None, None));
        health.succeeded();
        assert_eq!((health.failed(), health.failed(), health.is_on()), (None, None, true));
        assert_eq!((health.failed(), health.is_on()), (Some(FIRST_PAUSE), false));
        tokio::time::advance(FIRST_PAUSE).await;
        assert!(health.is_on());
        assert_eq!((health.failed(), health.is_on()), (Some(2 * FIRST_PAUSE), false));
        tokio::time::advance(2 * FIRST_PAUSE).await;
        assert!(health.succeeded() && health.is_on());
        assert_eq!(health.failed(), None);
    }
}
