//! Decides whether a request may use a cached response from a store, based on the freshness bound, the log of changes, and the
//! rules for outages.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{ChangeLog, Demand, Origin, Revalidation, Subject};

/// The smallest step of the clock. Adding it turns an exclusive time bound into an inclusive one: `t > x` is the same as
/// `t >= x + TICK`.
const TICK: Duration = Duration::from_nanos(1);

/// The kind of information that a cached value holds about its URL. The kind determines which changes invalidate the value.
#[derive(Clone, Copy, Debug)]
pub enum Observed {
    /// The current version of one object.
    Version,
    /// The contents of a folder: a listing, a table's newest metadata, or a catalog's entry for that table.
    Contents,
    /// The fact that a table is too large to list at once. This does not depend on any single file, so only a change to the
    /// whole table invalidates it.
    Size,
}

impl Observed {
    /// Returns the time of the latest change after which the value must be checked again.
    pub fn changed_at(self, log: &ChangeLog, url: &str) -> Option<Instant> {
        match self {
            Self::Version => log.covering(url, &[Demand::Check, Demand::Drop]),
            Self::Contents => log.overlapping(url, Demand::ALL),
            Self::Size => log.covering(url, &[Demand::Check, Demand::Relist, Demand::Drop]),
        }
    }

    /// Returns when the cached value for `url` was last invalidated completely. A value that was fetched before this time must
    /// not be served, even if the object store is down.
    pub fn dropped_at(self, log: &ChangeLog, url: &str) -> Option<Instant> {
        match self {
            Self::Version => log.covering(url, &[Demand::Drop]),
            Self::Contents => log.overlapping(url, &[Demand::Relist, Demand::Drop]),
            Self::Size => log.covering(url, &[Demand::Relist, Demand::Drop]),
        }
    }
}

/// Decides whether a cached value for one URL is fresh enough for one request. A value's age is counted from the time at which
/// it was requested from the store.
#[derive(Clone)]
pub struct Validity {
    log: Arc<ChangeLog>,
    url: Arc<str>,
    observed: Observed,
    arrived_at: Instant,
    ttl: Duration,
    /// A value is fresh if it was requested from the store at or after this time. The time is fixed when a read starts, so that
    /// continuous changes cannot make the read retry forever.
    fresh_since: Option<Instant>,
}

impl Validity {
    /// Creates the freshness rule for a request that arrived at `arrived_at`. A cached value is fresh if it was fetched after
    /// the last change to `url`, and less than `ttl` before the request arrived.
    pub fn new(log: &Arc<ChangeLog>, url: Arc<str>, observed: Observed, arrived_at: Instant, ttl: Duration) -> Self {
        let fresh_since = arrived_at.checked_sub(log.ttl_after_suspends(ttl, arrived_at).saturating_sub(TICK));
        let changed_at = observed.changed_at(log, &url);
        Self { log: Arc::clone(log), url, observed, arrived_at, ttl, fresh_since }.after(changed_at)
    }

    /// Tightens the rule, so that a value is fresh only if it was also requested from the store after `changed_at`.
    #[must_use]
    pub fn after(self, changed_at: Option<Instant>) -> Self {
        Self { fresh_since: self.fresh_since.max(changed_at.map(|at| at + TICK)), ..self }
    }

    /// Replaces the freshness bound, so that a value is fresh if and only if it was requested from the store at or after `at`.
    #[must_use]
    pub fn since(self, at: Instant) -> Self {
        Self { fresh_since: Some(at), ..self }
    }

    pub fn is_fresh(&self, asked_at: Instant) -> bool {
        Some(asked_at) >= self.fresh_since
    }

    /// Returns whether a value fetched at `asked_at` has been invalidated, so that it must not be served even during an outage.
    /// Changes that happened after the current read started count too.
    pub fn is_dropped(&self, asked_at: Instant) -> bool {
        Some(asked_at) <= self.observed.dropped_at(&self.log, &self.url)
    }

    /// Returns whether the value may be served during an outage.
    pub fn may_be_stale(&self, asked_at: Instant, source: &Revalidation) -> bool {
        source.covers(self.ttl, self.arrived_at - asked_at) && !self.is_dropped(asked_at)
    }

    /// Returns the `cached` value if it is fresh, and otherwise the result of `load`, which must update the cache. If `origin` is
    /// down, returns the cached value as long as the stale window of `source` allows.
    pub async fn read<T: Send + 'static>(
        &self,
        source: &Arc<Revalidation>,
        (origin, subject): (&Arc<Origin>, Subject),
        cached: impl Fn() -> Option<(T, Instant)>,
        load: impl FnOnce() -> BoxFuture<'static, Result<T>>,
        meter: &ScanMeter,
    ) -> Result<T> {
        let has_fallback = match cached() {
            Some((value, asked_at)) if self.is_fresh(asked_at) => return Ok(value),
            other => other.is_some_and(|(_, asked_at)| self.may_be_stale(asked_at, source)),
        };
        if !has_fallback {
            return load().await;
        }
        let stale = move || cached().filter(|(_, asked_at)| self.may_be_stale(*asked_at, source)).map(|(value, _)| value);
        Box::pin(source.serve(origin, subject, load(), stale, meter)).await
    }
}
