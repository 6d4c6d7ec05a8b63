//! Decides whether cached responses from an object store may still be used. `changes.rs` holds the log of changes, and
//! `validity.rs` applies the freshness rules.
//!
//! This file serves stale values while a store is down, which implements `--stale-if-error`. [`Validity::read`] calls
//! [`Revalidation::serve`] for a value that is past its freshness bound but still within the stale window:
//!
//! 1. The revalidation starts in the background, and the request waits for it. One request waits at most two seconds in total.
//! 2. Any result except `Unavailable` counts as the store's response and is returned to the request. If that result is an
//!    error, the cache invalidates the affected value.
//! 3. Otherwise the request gets the cached value, and its statistics report `stale`. The value's age is not reset.
//!
//! `origin.rs` tracks whether a store is down. While it is down, requests do not wait, and they share one revalidation.

mod changes;
mod heartbeat;
mod origin;
#[cfg(test)]
mod tests;
mod validity;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::time::Instant;

pub use self::changes::{ChangeLog, Demand};
pub use self::origin::{Origin, Outcome, Subject};
pub use self::validity::{Observed, Validity};
use super::freshness::Freshness;

/// How long a source is reported as serving stale data after its last stale response, unless a revalidation succeeds first.
const SHOWN_FOR: Duration = Duration::from_mins(1);

/// How the cached values of one source are revalidated.
#[derive(Debug)]
pub struct Revalidation {
    /// How long after its freshness bound a value may be served during an outage. Zero disables stale serving.
    window: Duration,
    store: Arc<Origin>,
    /// When a stale value was last served. The lock guards this field only.
    served_at: Mutex<Option<Instant>>,
    stale_responses: OnceLock<IntCounter>,
}

impl Revalidation {
    pub fn new(window: Duration) -> Self {
        Self { window, store: Arc::default(), served_at: Mutex::default(), stale_responses: OnceLock::new() }
    }

    /// Sets the metric that counts stale responses. Calls after the first have no effect.
    pub fn count_in(&self, stale_responses: &IntCounter) {
        let _ = self.stale_responses.set(stale_responses.clone());
    }

    pub fn is_on(&self) -> bool {
        !self.window.is_zero()
    }

    /// Returns whether a stale value was served in the last minute, and no revalidation has succeeded since.
    pub fn is_serving_stale(&self) -> bool {
        self.served_at.lock().is_some_and(|at| at.elapsed() < SHOWN_FOR)
    }

    /// Returns the outage tracker of the source's object store.
    pub fn store(&self) -> &Arc<Origin> {
        &self.store
    }

    /// Returns the maximum age of cached values while the object store is down. That is the normal maximum age, `freshness`,
    /// plus the `stale_if_error` duration.
    pub fn extend(&self, freshness: Freshness) -> Freshness {
        match freshness {
            Freshness::Ttl(ttl) => Freshness::Ttl(ttl.saturating_add(self.window)),
            Freshness::Always if self.is_on() => Freshness::Ttl(self.window),
            unchanged => unchanged,
        }
    }

    /// Returns whether a value with this TTL and age may be served during an outage.
    pub fn covers(&self, ttl: Duration, age: Duration) -> bool {
        self.is_on() && age < ttl.saturating_add(self.window)
    }

    /// Returns whether a revalidation that failed with `error` must invalidate the cached value, so that it is not served in a
    /// later outage.
    pub fn is_invalidated_by(&self, error: &Error) -> bool {
        self.is_on() && error.kind != ErrorKind::Unavailable
    }

    /// Returns the result of `revalidate`, or the `cached` value if `origin` is unavailable or does not respond in time.
    ///
    /// `revalidate` must query the origin and update the cache. `cached` is called after the wait, so a value that was
    /// invalidated in the meantime is not served. If `cached` returns `None`, the request keeps waiting for the origin.
    pub async fn serve<T: Send + 'static>(
        self: &Arc<Self>,
        origin: &Arc<Origin>,
        subject: Subject,
        revalidate: impl Future<Output = Result<T>> + Send + 'static,
        cached: impl FnOnce() -> Option<T>,
        meter: &ScanMeter,
    ) -> Result<T> {
        let source = Arc::clone(self);
        let revalidate = revalidate.inspect(move |result| {
            if result.is_ok() {
                *source.served_at.lock() = None;
            }
        });
        let pending = match origin.ask(subject, revalidate.boxed(), meter).await {
            Outcome::Responded(result) => return result,
            Outcome::Unavailable(pending) => pending,
        };
        let Some(stale) = cached() else { return pending.await };
        *self.served_at.lock() = Some(Instant::now());
        if meter.mark_stale()
            && let Some(stale_responses) = self.stale_responses.get()
        {
            stale_responses.inc();
        }
        Ok(stale)
    }
}
