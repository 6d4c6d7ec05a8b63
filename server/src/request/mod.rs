//! The life cycle of a request, which is the same for every protocol.
//!
//! 1. A port authenticates its client, and calls [`Requests::begin`] before anything is planned.
//! 2. Each access check is recorded in the caller's `Trail`. `renewal.rs` repeats those checks while the request runs.
//! 3. A failure before the first row is counted, logged and audited by [`Request::fail`].
//! 4. [`Request::announce`] writes an audit line before the first row is sent. An `AnswerReport` writes the final line, and the
//!    request's record in the history.
//!
//! `response.rs` takes a statement through these steps for the ports that encode rows themselves. `span.rs` ends a request's
//! span. `described.rs` fits rows to the description that a client received earlier.
//!
//! Tests: `ci/tests/test_requests.py`.

mod described;
mod renewal;
mod response;
mod span;

use std::sync::Arc;

use flightcache_base::caller::STARTED;
use flightcache_base::telemetry::log::{excerpt, without_values};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::spans::SpanQueue;
use flightcache_proto::{Error, ErrorKind};
use flightcache_statements::Sql;
use http::HeaderMap;
use tokio::time::Instant;

pub(crate) use self::described::{cast_exactly, positions_by_name};
pub(crate) use self::response::Response;
pub(crate) use self::span::RequestSpan;
use crate::access::{Access, Caller};

/// What all requests of a server share.
pub(crate) struct Requests {
    pub(crate) sql: Arc<Sql>,
    pub(crate) access: Arc<Access>,
    /// The queue of trace spans to export, or `None` if export is disabled.
    pub(crate) spans: Option<Arc<SpanQueue>>,
}

/// One request of an authenticated caller. Clones share the same audit trail and statistics.
#[derive(Clone)]
pub(crate) struct Request {
    requests: Arc<Requests>,
    pub(crate) caller: Caller,
    pub(crate) meter: Arc<ScanMeter>,
    /// When the caller's rights are checked again.
    due_at: Instant,
}

impl Requests {
    /// Starts a request. `headers` may name its parent trace. If `headers` is `None`, the request is not traced.
    pub(crate) fn begin(self: &Arc<Self>, caller: Caller, headers: Option<&HeaderMap>) -> Request {
        let trace = self.spans.as_ref().zip(headers).map(|(spans, headers)| spans.begin(headers));
        let meter = Arc::new(ScanMeter::within(trace));
        if let Some(agent) = headers.and_then(|headers| headers.get(http::header::USER_AGENT)?.to_str().ok()) {
            meter.set_application(agent);
        }
        Request { requests: Arc::clone(self), caller: caller.with_new_trail(), meter, due_at: Instant::now() + renewal::INTERVAL }
    }
}

impl Request {
    /// Writes the audit line that precedes the rows, so that a read is on record even if the node is killed during it.
    pub(crate) fn announce(&self) {
        if let Some((what, urls)) = self.subject() {
            self.caller.audit(&what, &urls, 0, 0, STARTED);
        }
    }

    /// Counts, logs and audits a request that has failed before its response began.
    pub(crate) fn fail(&self, method: &str, error: &Error) {
        count_failure(self.requests.sql.engine().metrics(), method, error);
        self.audit_failure(error);
    }

    /// Adds a failure to the history and the audit log, unless the code that failed has already done so.
    pub(crate) fn audit_failure(&self, error: &Error) {
        self.meter.finish_unreported(self.requests.sql.engine().history(), &self.caller, Some(error.kind));
        self.audit_denial(error);
        if self.caller.trail(|trail| !trail.has_failure_line && !trail.what.is_empty()) == Some(true)
            && let Some((what, urls)) = self.subject()
        {
            self.caller.audit(&what, &urls, 0, 0, error.kind.as_str());
        }
    }

    /// Audits a denied request, unless that has been done already. This includes requests for a table that exists but is hidden
    /// from the caller.
    pub(crate) fn audit_denial(&self, error: &Error) {
        let unknown = self.caller.trail(|trail| trail.refusal.is_none().then(|| std::mem::take(&mut trail.unknown)));
        let Some(unknown) = unknown.flatten() else { return };
        let names = self.requests.sql.engine().tables().names();
        let is_found = |name: &str, caller: &Caller| !matches!(names.find(name, caller), Ok(None));
        let is_hidden = |name: &&String| !is_found(name, &self.caller) && is_found(name, &self.caller.unrestricted());
        let may_be_hidden = matches!(error.kind, ErrorKind::NotFound | ErrorKind::InvalidRequest | ErrorKind::Denied);
        if let Some(name) = unknown.iter().filter(|_| may_be_hidden).find(is_hidden) {
            self.caller.audit_refusal(name, &format!("{name:?} exists, but the caller has no right or grant to read it"));
        } else if error.kind == ErrorKind::Denied {
            self.caller.audit_refusal(&self.subject().unwrap_or_default().1, &error.message);
        }
    }

    /// Returns the requested operation and its URLs for the audit log, or `None` if the caller is not audited.
    fn subject(&self) -> Option<(String, String)> {
        self.caller.trail(|trail| (trail.what.clone(), trail.urls.clone()))
    }
}

pub(crate) fn count_failure(metrics: &Metrics, method: &str, error: &Error) {
    metrics.requests.with_label_values(&[method, error.kind.as_str()]).inc();
    // The refusal of a statement may quote its constants.
    let quotes_request = matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::Unsupported | ErrorKind::Internal);
    let message = if quotes_request { without_values(&error.message) } else { excerpt(&error.message).into() };
    tracing::info!(method, status = error.kind.as_str(), error = &*message, "request failed");
}
