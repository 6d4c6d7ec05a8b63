//! A rate limit in bytes per second, used for the total traffic from other servers and for the loads of warm rules.

use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Size of the burst that is allowed after an idle period, as a time at the full rate.
const BURST: Duration = Duration::from_secs(1);

/// A rate limiter whose callers wait in the order of their arrival.
///
/// It uses the generic cell rate algorithm (ITU-T I.371), a leaky bucket that stores only the time at which it will be empty.
#[derive(Debug)]
pub(crate) struct Rate {
    /// The rate, or `None` for no limit.
    bytes_per_second: Option<u64>,
    /// The time at which the bucket will be empty. The lock guards only this value, and is not held while a caller sleeps.
    empty_at: Mutex<Instant>,
}

/// Bytes that were charged to a rate limiter before a transfer. On drop, the charge is adjusted to the number of bytes actually
/// received.
#[derive(Debug)]
pub(super) struct Withdrawal<'a> {
    rate: &'a Rate,
    bytes: u64,
    received: u64,
}

impl Rate {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second: bytes_per_second.map(|bytes| bytes.max(1)), empty_at: Mutex::new(Instant::now()) }
    }

    /// Charges `bytes`, and waits until the rate allows them. Also returns the time waited.
    ///
    /// Fails at once, and charges nothing, if the wait would exceed `patience`.
    pub(super) async fn withdraw(&self, bytes: u64, patience: Duration) -> Result<(Withdrawal<'_>, Duration)> {
        let now = Instant::now();
        let wait = {
            let mut empty_at = self.empty_at.lock();
            let wait = empty_at.saturating_duration_since(now + BURST);
            if wait > patience {
                let message = format!("{bytes} bytes of other servers would have to wait {wait:?} for --peer-bandwidth");
                return Err(Error::new(ErrorKind::ResourceExhausted, message));
            }
            *empty_at = (*empty_at).max(now) + self.duration_of(bytes);
            wait
        };
        // Create the guard before sleeping. If the caller is cancelled during the sleep, dropping the guard returns the bytes
        // to the rate limiter.
        let withdrawal = Withdrawal { rate: self, bytes, received: 0 };
        if !wait.is_zero() {
            sleep(wait).await;
        }
        Ok((withdrawal, wait))
    }

    /// Charges `bytes` without a later refund, and waits as long as necessary until the rate allows them.
    pub(crate) async fn take(&self, bytes: u64) {
        if let Ok((mut withdrawal, _)) = self.withdraw(bytes, Duration::MAX).await {
            withdrawal.received(bytes);
        }
    }

    fn duration_of(&self, bytes: u64) -> Duration {
        let seconds = |rate: u64| Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.bytes_per_second.map_or(Duration::ZERO, seconds)
    }
}

impl Withdrawal<'_> {
    /// Records that `bytes` more bytes were received.
    pub(super) fn received(&mut self, bytes: u64) {
        self.received += bytes;
    }
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        let (missing, beyond) = (self.bytes.saturating_sub(self.received), self.received.saturating_sub(self.bytes));
        let mut empty_at = self.rate.empty_at.lock();
        *empty_at += self.rate.duration_of(beyond);
        *empty_at = empty_at.checked_sub(self.rate.duration_of(missing)).unwrap_or(*empty_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const PATIENCE: Duration = Duration::from_secs(2);

    async fn waits(rate: &Rate, bytes: u64) -> Option<f64> {
        let asked_at = Instant::now();
        let (mut withdrawal, waited) = rate.withdraw(bytes, PATIENCE).await.ok()?;
        assert!(asked_at.elapsed().abs_diff(waited) <= Duration::from_millis(1), "a timer has steps of a millisecond");
        withdrawal.received(bytes);
        Some(waited.as_secs_f64())
    }

    fn is(waited: Option<f64>, seconds: f64) -> bool {
        waited.is_some_and(|waited| (waited - seconds).abs() < 0.01)
    }

    #[tokio::test(start_paused = true)]
    async fn what_comes_keeps_to_the_rate_after_a_burst() {
        let rate = Rate::new(Some(10 * MIB));
        let began = Instant::now();
        for _ in 0..100 {
            assert!(waits(&rate, 5 * MIB).await.is_some());
        }
        // 500 MiB at 10 MiB per second would take 50 seconds. Expect slightly less: the initial burst is free, and there is no
        // wait after the last 5 MiB.
        let elapsed = began.elapsed().as_secs_f64();
        assert!((48.0..50.0).contains(&elapsed), "{elapsed}");
        // After an idle period, the limiter allows a burst of only one second's worth of bytes.
        tokio::time::advance(Duration::from_mins(1)).await;
        assert!(is(waits(&rate, 10 * MIB).await, 0.0));
        assert!(is(waits(&rate, 10 * MIB).await, 0.0));
        assert!(is(waits(&rate, MIB).await, 1.0));
    }

    #[tokio::test(start_paused = true)]
    async fn who_would_wait_too_long_is_refused_at_once_and_takes_nothing() {
        let rate = Rate::new(Some(10 * MIB));
        assert!(is(waits(&rate, 35 * MIB).await, 0.0), "more than a burst may come, and the next wait for it");
        let asked_at = Instant::now();
        for _ in 0..10 {
            let error = rate.withdraw(MIB, PATIENCE).await.map(drop).unwrap_err();
            assert_eq!(error.kind, ErrorKind::ResourceExhausted, "{error}");
        }
        assert_eq!(asked_at.elapsed(), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(is(waits(&rate, MIB).await, 1.5));
    }

    #[tokio::test(start_paused = true)]
    async fn what_does_not_come_is_given_back_and_more_is_taken() {
        let rate = Rate::new(Some(10 * MIB));
        let (mut withdrawal, _) = rate.withdraw(20 * MIB, PATIENCE).await.unwrap();
        withdrawal.received(5 * MIB);
        drop(withdrawal);
        assert!(is(waits(&rate, 5 * MIB).await, 0.0));
        let (mut withdrawal, _) = rate.withdraw(MIB, PATIENCE).await.unwrap();
        withdrawal.received(11 * MIB);
        drop(withdrawal);
        assert!(is(waits(&rate, MIB).await, 1.1));
        // A caller that stops waiting refunds its bytes too.
        let mut waiting = Box::pin(rate.withdraw(100 * MIB, PATIENCE));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(rate.withdraw(MIB, PATIENCE).await.is_err());
        drop(waiting);
        assert!(rate.withdraw(MIB, PATIENCE).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_rate_nobody_waits() {
        let rate = Rate::new(None);
        for _ in 0..100 {
            assert!(is(waits(&rate, 1 << 40).await, 0.0));
        }
    }
}
