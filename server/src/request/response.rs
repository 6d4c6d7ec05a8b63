//! Runs a SQL statement on behalf of the `PostgreSQL` port or the admin port.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use flightcache_base::telemetry::answer_report::{AnswerReport, Question};
use flightcache_proto::{Error, ErrorKind, Result, Warning};
use flightcache_statements::{Handle, PreparedStatement, Preparing};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::{Request, RequestSpan, count_failure};

/// The warning for possibly stale results. Flight reports staleness in a response's statistics instead.
const STALE: &str = "the rows may be stale: the store is unavailable, so cached data is served";

/// Tracks a statement from planning to its last row. Dropping it cancels the work and reports the outcome.
pub(crate) struct Response {
    /// The result schema, which is empty until the statement has started.
    pub(crate) schema: SchemaRef,
    /// The result batches. The mutex is never locked; it only makes this type `Sync`, so that a reference can be held across an
    /// await.
    batches: Mutex<BoxStream<'static, Result<RecordBatch>>>,
    request: Request,
    text: String,
    /// The error to report when this response is dropped. It starts as a cancellation, and becomes `None` once the statement
    /// has been planned successfully.
    failure: Option<Error>,
    report: Option<AnswerReport>,
    span: Option<RequestSpan>,
    is_announced: bool,
}

impl Response {
    /// Creates the response for a statement that logs show as `text`. `door` is the protocol's name, which is used for the trace
    /// span.
    pub(crate) fn new(request: Request, door: &str, text: &str) -> Self {
        request.caller.asks(text, "");
        request.meter.asks(text, false);
        Self {
            schema: Arc::new(Schema::empty()),
            batches: futures::stream::empty().boxed().into(),
            span: RequestSpan::new(&request.meter, door),
            request,
            text: text.to_owned(),
            failure: Some(Error::new(ErrorKind::Cancelled, "the statement was cancelled before it began")),
            report: None,
            is_announced: false,
        }
    }

    /// Plans the statement without running it: to describe its rows if `to_describe` is true, and otherwise to infer its
    /// parameters.
    pub(crate) async fn plan(mut self, handle: Handle, to_describe: bool) -> Result<PreparedStatement> {
        let Request { requests, caller, meter, .. } = self.request.clone();
        let preparing = if to_describe { Preparing::Description } else { Preparing::Ahead };
        let planned = self.planned(requests.sql.prepare(handle, preparing, &caller, &meter).boxed()).await?;
        meter.finish_planning(requests.sql.engine().history(), &caller);
        self.ended(None);
        Ok(planned)
    }

    pub(crate) async fn start(mut self, handle: Handle) -> Result<Self> {
        let Request { requests, caller, meter, .. } = self.request.clone();
        let stream = self.planned(requests.sql.run(handle, &caller, &meter).boxed()).await?;
        let question = Question::Statement { text: std::mem::take(&mut self.text), urls: stream.urls };
        let engine = requests.sql.engine();
        self.report = Some(AnswerReport::new(question, engine.metrics(), engine.history(), &caller, &meter));
        self.schema = stream.schema;
        self.batches = stream.batches.into();
        Ok(self)
    }

    async fn planned<T>(&mut self, planning: impl Future<Output = Result<T>>) -> Result<T> {
        let planned = self.request.during(planning).await.unwrap_or_else(|revoked| Err(revoked));
        self.failure = planned.as_ref().err().cloned();
        planned
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let batches = self.batches.get_mut();
        let next = self.request.during(batches.try_next()).await.unwrap_or_else(Err);
        match &next {
            Ok(Some(_)) if std::mem::replace(&mut self.is_announced, true) => {}
            Ok(Some(_)) => self.request.announce(),
            Ok(None) => self.ended(None),
            Err(error) => {
                self.request.audit_denial(error);
                self.ended(Some(error.kind));
            }
        }
        next
    }

    /// Fails if the caller has lost the right to receive the remaining rows of the current batch.
    pub(crate) fn check(&mut self) -> Result<(), Error> {
        self.request.check().inspect_err(|error| self.ended(Some(error.kind)))
    }

    /// Returns the warnings raised so far. Later batches may append more.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let meter = &self.request.meter;
        meter.warnings().into_iter().chain(meter.snapshot().stale.then(|| Warning::new("stale", STALE))).collect()
    }

    /// Adds sent rows and bytes to the request's statistics and the server's metrics.
    pub(crate) fn count(&self, rows: u64, bytes: usize) {
        let metrics = self.request.requests.sql.engine().metrics();
        self.request.meter.rows.fetch_add(rows, Ordering::Relaxed);
        self.request.meter.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        metrics.served_rows.inc_by(rows);
        metrics.served_bytes.inc_by(bytes as u64);
    }

    /// Returns the number of rows sent to the client, or written by the statement.
    pub(crate) fn rows(&self) -> u64 {
        self.request.meter.rows.load(Ordering::Relaxed)
    }

    /// Ends the statement as successful, even if the client has not read all rows.
    pub(crate) fn finish(mut self) {
        self.ended(None);
    }

    fn ended(&mut self, error: Option<ErrorKind>) {
        self.report.iter_mut().for_each(|report| report.ended(error));
        self.span.iter_mut().for_each(|span| span.ended(error));
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        let Some(error) = self.failure.take() else { return };
        let Request { requests, caller, .. } = &self.request;
        count_failure(requests.sql.engine().metrics(), "sql", &error);
        // A failed write may already have an audit line, but that line lacks the SQL text. Clear the flag, so that a second
        // line with the SQL text is written.
        caller.trail(|trail| trail.has_failure_line = trail.refusal.is_some());
        self.request.audit_failure(&error);
        self.ended(Some(error.kind));
    }
}
