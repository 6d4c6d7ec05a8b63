//! Switching off what keeps failing, and trying it again later.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// So many failures in a row switch it off.
const MAX_FAILURES: u32 = 3;
/// For how long at first, and at most.
const FIRST_PAUSE: Duration = Duration::from_secs(15);
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

/// Whether reads, or writes, of a directory are tried.
#[derive(Debug, Default)]
pub(super) struct Health(Mutex<HealthState>);

#[derive(Debug, Default)]
struct HealthState {
    failures: u32,
    /// Set while it is switched off.
    retry_at: Option<Instant>,
    /// For how long it was switched off last.
    pause: Duration,
}

impl Health {
    /// Whether it is worth a try.
    pub(super) fn is_on(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).retry_at.is_none_or(|retry_at| Instant::now() >= retry_at)
    }

    /// Counts a success; whether that ended a pause.
    pub(super) fn succeeded(&self) -> bool {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let was_off = state.retry_at.is_some();
        *state = HealthState::default();
        was_off
    }

    /// Counts a failure; for how long it is switched off now, if this switched it off.
    pub(super) fn failed(&self) -> Option<Duration> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.failures += 1;
        let now = Instant::now();
        // What began before the pause may fail in it.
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
