//! The backoff between attempts, and the retry loop for requests that are never hedged.

use std::time::Duration;

use super::failure::Failure;

const FIRST_BACKOFF: Duration = Duration::from_millis(100);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns the delay after `attempts` failed attempts. The delay grows exponentially and has random jitter.
pub(super) fn backoff(attempts: usize) -> Duration {
    let longest = FIRST_BACKOFF * (1 << attempts.saturating_sub(1).min(8));
    longest.min(MAX_BACKOFF).mul_f64(rand::random_range(0.5..=1.0))
}

/// Runs `attempt` until it succeeds or fails permanently. After each transient failure, `may_retry` is called with the number
/// of attempts so far, and decides whether to retry.
pub(super) async fn with_retries<T, F: Future<Output = Result<T, Failure>>>(
    attempt: impl Fn() -> F,
    mut may_retry: impl FnMut(usize) -> bool,
) -> Result<T, Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let pause = match attempt().await {
            Err(failure) if failure.is_transient && may_retry(attempts) => backoff(attempts).max(failure.retry_after),
            outcome => return outcome,
        };
        tokio::time::sleep(pause).await;
    }
}
