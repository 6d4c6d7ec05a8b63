//! Decides whether a request may use what a store said earlier: by the freshness bound, the log of changes, and the rule for outages.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Result;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{ChangeLog, Demand, Origin, Revalidation, Subject};

/// The smallest step of the clock. It turns "later than" into "no earlier than".
const TICK: Duration = Duration::from_nanos(1);

/// What a cached value says of its URL. That decides which changes affect the value.
#[derive(Clone, Copy, Debug)]
pub enum Observed {
    /// The current version of one object.
    Version,
    /// The contents of a folder: a listing, a table's newest metadata, or a catalog's entry for that table.
    Contents,
    /// That a table is too large to list at once. This names no file, so only a change of the whole table affects it.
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

    /// Returns the time of the latest change after which the value must not even be served during an outage.
    pub fn dropped_at(self, log: &ChangeLog, url: &str) -> Option<Instant> {
        match self {
            Self::Version => log.covering(url, &[Demand::Drop]),
            Self::Contents => log.overlapping(url, &[Demand::Relist, Demand::Drop]),
            Self::Size => log.covering(url, &[Demand::Relist, Demand::Drop]),
        }
    }
}

/// The values of one URL that one request may use. A value is judged by the time at which its request to the store was sent.
#[derive(Clone)]
pub struct Validity {
    log: Arc<ChangeLog>,
    url: Arc<str>,
    observed: Observed,
    arrived_at: Instant,
    ttl: Duration,
    /// The earliest time of a fresh value. It is fixed at the start of a read, so a stream of changes cannot starve that read.
    fresh_since: Option<Instant>,
}

impl Validity {
    /// Accepts a value that was requested after the last change, and less than `ttl` before the request arrived.
    pub fn new(log: &Arc<ChangeLog>, url: Arc<str>, observed: Observed, arrived_at: Instant, ttl: Duration) -> Self {
        let fresh_since = arrived_at.checked_sub(ttl.saturating_sub(TICK));
        let changed_at = observed.changed_at(log, &url);
        Self { log: Arc::clone(log), url, observed, arrived_at, ttl, fresh_since }.after(changed_at)
    }

    /// Also requires that a fresh value was requested after a further change.
    #[must_use]
    pub fn after(self, changed_at: Option<Instant>) -> Self {
        Self { fresh_since: self.fresh_since.max(changed_at.map(|at| at + TICK)), ..self }
    }

    /// Counts exactly those values as fresh that were requested at `at` or later.
    #[must_use]
    pub fn since(self, at: Instant) -> Self {
        Self { fresh_since: Some(at), ..self }
    }

    pub fn is_fresh(&self, asked_at: Instant) -> bool {
        Some(asked_at) >= self.fresh_since
    }

    /// Returns whether a change forbids any use of the value. This also sees the changes since the start of the read.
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
