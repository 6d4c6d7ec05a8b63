//! Tracks whether an origin (an object store or a catalog) is down, and limits how long a request waits for a revalidation.
//!
//! An origin is *down* if its last revalidation has just failed, or if a revalidation is overdue and no other has had a
//! response since it began. While the origin is down, requests do not wait, and one revalidation at a time probes it. Both
//! signs of an outage expire after a quiet period, so a request that arrives long after an outage tries the origin first.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum total time that one request waits for its revalidations.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// How long an object store or catalog counts as down after the last sign of an outage.
pub(super) const QUIET: Duration = Duration::from_secs(3);
/// The least time between the starts of two probes.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of revalidations that may outlive their requests, not counting the probe. Any further revalidation is
/// cancelled with its request.
pub(super) const MAX_BACKGROUND: usize = 64;

/// Identifies the cached value that is being revalidated, by its URL or name. Each value has at most one background
/// revalidation at a time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    Footer(Arc<str>),
    Listing(Arc<str>),
    /// A key of the cache of Iceberg and Delta metadata.
    Metadata(Arc<str>),
    /// The versions of the objects that a planned scan will read.
    Plan(Arc<str>),
    /// A table of a catalog.
    Table(Arc<str>),
}

/// The outcome of a request's wait for a revalidation.
pub enum Outcome<T> {
    /// The store or catalog responded: with a value, or with an error other than `Unavailable`.
    Responded(Result<T>),
    /// The store or catalog has failed, has not responded in time, or is known to be down. The future yields the eventual
    /// result, for a request that has no cached value to fall back on.
    Unavailable(BoxFuture<'static, Result<T>>),
}

/// The outage tracker of an object store or a catalog. Its lock is never held across an await, and no other lock is taken while
/// it is held.
#[derive(Debug, Default)]
pub struct Origin(Mutex<OriginState>);

#[derive(Debug, Default)]
struct OriginState {
    /// The number of revalidations that had a response.
    responses: u64,
    /// When a revalidation last failed. A response clears it.
    failed_at: Option<Instant>,
    /// When a request last needed a revalidation.
    needed_at: Option<Instant>,
    probed_at: Option<Instant>,
    background: HashMap<Subject, Background>,
}

#[derive(Debug)]
struct Background {
    began_at: Instant,
    /// How many responses the store or catalog had sent when this revalidation began. If [`OriginState::responses`] still has
    /// this value, no revalidation has had a response since.
    responses: u64,
    is_probe: bool,
}

/// A guard that tracks one revalidation until it ends or is dropped.
struct Attempt {
    origin: Arc<Origin>,
    responses: u64,
    /// Identifies the cached value that is being revalidated. It is `None` unless the revalidation runs in the background.
    subject: Option<Subject>,
}

impl Origin {
    /// Runs a revalidation, and waits for it until the request of `meter` has used up its total waiting time.
    ///
    /// A background revalidation, such as a probe, runs in its own task and outlives a cancelled request.
    pub async fn ask<T: Send + 'static>(
        self: &Arc<Self>,
        subject: Subject,
        revalidate: BoxFuture<'static, Result<T>>,
        meter: &ScanMeter,
    ) -> Outcome<T> {
        let (attempt, is_down) = self.begin(subject);
        let is_background = attempt.subject.is_some();
        let revalidate = revalidate.inspect(move |result| attempt.end(result.as_ref().err()));
        let mut pending = if is_background {
            let panicked = |_| Err(Error::internal("a revalidation panicked; the server's log says why"));
            tokio::spawn(revalidate).map(move |joined| joined.unwrap_or_else(panicked)).boxed()
        } else {
            revalidate.boxed()
        };
        if is_down {
            return Outcome::Unavailable(pending);
        }
        let (_wait, waited) = meter.wait_for_revalidation();
        if waited >= PATIENCE {
            return Outcome::Unavailable(pending);
        }
        let result = tokio::time::timeout(PATIENCE.saturating_sub(waited), &mut pending).await;
        self.0.lock().needed_at = Some(Instant::now());
        match result {
            Ok(Err(error)) if error.kind == ErrorKind::Unavailable => Outcome::Unavailable(ready(Err(error)).boxed()),
            Ok(result) => Outcome::Responded(result),
            Err(_) => Outcome::Unavailable(pending),
        }
    }

    /// Registers a revalidation. Also returns whether the store or catalog is down.
    fn begin(self: &Arc<Self>, subject: Subject) -> (Attempt, bool) {
        let now = Instant::now();
        let mut state = self.0.lock();
        let is_down = state.is_down(&subject, now);
        state.needed_at = Some(now);
        let has_room = if is_down { state.may_probe(now) } else { state.background.len() < MAX_BACKGROUND };
        let subject = (has_room && !state.background.contains_key(&subject)).then_some(subject);
        let responses = state.responses;
        if let Some(subject) = &subject {
            state.background.insert(subject.clone(), Background { began_at: now, responses, is_probe: is_down });
            if is_down {
                state.probed_at = Some(now);
            }
        }
        (Attempt { origin: Arc::clone(self), responses, subject }, is_down)
    }
}

impl OriginState {
    /// Returns whether the store or catalog counts as down when revalidating the cached value `subject`.
    ///
    /// An overdue request normally indicates an outage. But a large listing may simply be slow. An overdue request for a
    /// different value is therefore ignored if the store has sent any response since that request began.
    fn is_down(&self, subject: &Subject, now: Instant) -> bool {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.duration_since(at) < QUIET);
        let is_silent = |(other, running): (&Subject, &Background)| {
            let is_overdue = now.duration_since(running.began_at) >= PATIENCE;
            if running.responses == self.responses { is_overdue || running.is_probe } else { is_overdue && other == subject }
        };
        is_recent(self.failed_at) || is_recent(self.needed_at) && self.background.iter().any(is_silent)
    }

    fn may_probe(&self, now: Instant) -> bool {
        self.probed_at.is_none_or(|at| now.duration_since(at) >= PROBE_INTERVAL)
            && !self.background.values().any(|running| running.is_probe)
    }
}

impl Attempt {
    fn end(self, error: Option<&Error>) {
        let mut state = self.origin.0.lock();
        let Some(error) = error.filter(|error| error.kind == ErrorKind::Unavailable) else {
            state.responses += 1;
            state.failed_at = None;
            return;
        };
        // Ignore the failure if the origin has responded since this attempt began, because that shows that the origin is up.
        let is_first = state.responses == self.responses && state.failed_at.replace(Instant::now()).is_none();
        drop(state);
        if is_first {
            flightcache_base::log!(warn, cause = %error, "revalidation fails: cached data is served stale");
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(subject) = &self.subject {
            self.origin.0.lock().background.remove(subject);
        }
    }
}
