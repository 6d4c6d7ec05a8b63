//! Serving from the cache while a store is down: `--stale-if-error`.
//!
//! A cache that holds a value beyond its freshness bound, but within the window after it, calls [`Revalidation::serve`]:
//!
//! 1. The revalidation starts in the background, and the request waits for it. All waits of one request take two seconds at most.
//! 2. Any result but `Unavailable` is the store's response, and the request gets it. A cache invalidates what such an error is about.
//! 3. Otherwise the request gets the cached value, whose age stays as it is, and its statistics say `stale`.
//!
//! `origin.rs` knows when a store is down. Then requests do not wait, and share one revalidation.

mod origin;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use prometheus::IntCounter;
use tokio::time::Instant;

pub use self::origin::{Origin, Outcome, Subject};
use super::freshness::Freshness;

/// A source counts as serving stale for this long after its last stale response, unless a revalidation succeeds.
const SHOWN_FOR: Duration = Duration::from_mins(1);

/// How the cached values of one source are revalidated.
#[derive(Debug)]
pub struct Revalidation {
    /// How long after its freshness bound a value may be served. Zero is off.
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

    /// Has stale responses counted. Only the first call counts.
    pub fn count_in(&self, stale_responses: &IntCounter) {
        let _ = self.stale_responses.set(stale_responses.clone());
    }

    pub fn is_on(&self) -> bool {
        !self.window.is_zero()
    }

    /// Whether a stale value was served in the last minute, and no revalidation has succeeded since.
    pub fn is_serving_stale(&self) -> bool {
        self.served_at().is_some_and(|at| at.elapsed() < SHOWN_FOR)
    }

    /// The source's object store.
    pub fn store(&self) -> &Arc<Origin> {
        &self.store
    }

    /// The bound on the age of a value that is served during an outage.
    pub fn extend(&self, freshness: Freshness) -> Freshness {
        match freshness {
            Freshness::Ttl(ttl) => Freshness::Ttl(ttl.saturating_add(self.window)),
            Freshness::Always if self.is_on() => Freshness::Ttl(self.window),
            unchanged => unchanged,
        }
    }

    /// Whether a value with this TTL and age may be served during an outage.
    pub fn covers(&self, ttl: Duration, age: Duration) -> bool {
        self.is_on() && age < ttl.saturating_add(self.window)
    }

    /// Whether a failed revalidation has to invalidate the cached value, so that a later outage does not serve it.
    pub fn is_invalidated_by(&self, error: &Error) -> bool {
        self.is_on() && error.kind != ErrorKind::Unavailable
    }

    /// The result of `revalidate`, or else the `cached` value if `origin` does not respond in time.
    ///
    /// `revalidate` has to ask the origin and update the cache. `cached` is called after the wait, so a value that was invalidated meanwhile
    /// is not served: without one, the request waits for the origin after all.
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
                *source.served_at() = None;
            }
        });
        let pending = match origin.ask(subject, revalidate.boxed(), meter).await {
            Outcome::Responded(result) => return result,
            Outcome::Unavailable(pending) => pending,
        };
        let Some(stale) = cached() else { return pending.await };
        *self.served_at() = Some(Instant::now());
        if meter.mark_stale()
            && let Some(stale_responses) = self.stale_responses.get()
        {
            stale_responses.inc();
        }
        Ok(stale)
    }

    fn served_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.served_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
