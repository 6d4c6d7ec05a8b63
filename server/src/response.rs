//! A statement as the `PostgreSQL` port and the admin port run it: counted, logged and audited as one of Flight SQL.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_proto::cause::Result;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;

use crate::access::Caller;
use crate::sql::{Handle, Sql};
use crate::telemetry::answer_report::{AnswerReport, Question};
use crate::telemetry::meter::ScanMeter;
use crate::telemetry::metrics::Metrics;

/// A running statement. Dropping it stops the work, and reports how it ended.
pub(crate) struct Response {
    pub(crate) schema: SchemaRef,
    /// The lock is never taken. It lets a connection's task hold a reference while it waits.
    batches: std::sync::Mutex<BoxStream<'static, Result<RecordBatch>>>,
    meter: Arc<ScanMeter>,
    metrics: Arc<Metrics>,
    report: AnswerReport,
}

fn report(sql: &Sql, text: &str, urls: Vec<String>, caller: &Caller, meter: &Arc<ScanMeter>, started: Instant) -> AnswerReport {
    let question = Question::Statement { text: text.to_owned(), urls };
    AnswerReport::new(question, sql.engine().metrics(), sql.engine().slow_requests(), caller, meter, started)
}

impl Response {
    /// Logs show `text`.
    pub(crate) async fn start(sql: &Arc<Sql>, handle: Handle, text: &str, caller: &Caller) -> Result<Self> {
        let started = Instant::now();
        let meter = Arc::default();
        let stream = sql.run_caused(handle, caller, &meter).await?;
        let report = report(sql, text, stream.urls, caller, &meter, started);
        Ok(Self {
            schema: stream.schema,
            batches: stream.batches.into(),
            meter,
            metrics: Arc::clone(sql.engine().metrics()),
            report,
        })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let next = self.batches.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner).try_next().await;
        if !matches!(next, Ok(Some(_))) {
            self.report.ended(next.as_ref().err().map(|error| error.kind));
        }
        next
    }

    /// Counts what was sent.
    pub(crate) fn count(&self, rows: u64, bytes: usize) {
        self.meter.rows.fetch_add(rows, Ordering::Relaxed);
        self.meter.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.metrics.served_rows.inc_by(rows);
        self.metrics.served_bytes.inc_by(bytes as u64);
    }

    /// The rows that were sent, or written.
    pub(crate) fn rows(&self) -> u64 {
        self.meter.rows.load(Ordering::Relaxed)
    }

    /// The reader has all that it wants.
    pub(crate) fn finish(mut self) {
        self.report.ended(None);
    }
}

/// Runs a statement that returns nothing. Returns the rows that it wrote.
pub(crate) async fn change(sql: &Arc<Sql>, handle: Handle, text: &str, caller: &Caller) -> Result<u64> {
    let mut response = Response::start(sql, handle, text, caller).await?;
    while response.next().await?.is_some() {}
    Ok(response.rows())
}
