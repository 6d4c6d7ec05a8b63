//! Reports a finished scan or statement to the history, the log, the metrics and the audit log, all from one record.

use std::sync::Arc;

use flightcache_proto::ErrorKind;
use flightcache_proto::action::FinishedRequest;

use crate::caller::Caller;
use crate::telemetry::history::RequestHistory;
use crate::telemetry::log::{excerpt, without_constants};
use crate::telemetry::meter::ScanMeter;
use crate::telemetry::metrics::Metrics;

pub enum Question {
    Scan { url: String, filter: Option<String>, columns: usize },
    Statement { text: String, urls: Vec<String> },
}

/// A guard that reports how a response ended. It reports when it is dropped, so that every way of ending is covered.
pub struct AnswerReport {
    question: Question,
    caller: Caller,
    meter: Arc<ScanMeter>,
    metrics: Arc<Metrics>,
    history: Arc<RequestHistory>,
    /// The error that ended the response, or `None` on success. It starts as `Cancelled`, which is reported if the stream is
    /// dropped early.
    outcome: Option<ErrorKind>,
}

impl AnswerReport {
    /// Creates the report for a response that is about to be streamed, and counts the request as active.
    pub fn new(
        question: Question,
        metrics: &Arc<Metrics>,
        history: &Arc<RequestHistory>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Self {
        meter.responds(matches!(question, Question::Statement { .. }));
        match &question {
            Question::Scan { url, filter, .. } => {
                meter.asks(&Question::scan_text(url, filter.as_deref()), true);
                metrics.active_scans.inc();
            }
            Question::Statement { text, urls } => {
                meter.asks(text, false);
                caller.asks(text, &urls.join(" "));
                metrics.active_statements.inc();
            }
        }
        meter.note_planned();
        Self {
            question,
            caller: caller.clone(),
            meter: Arc::clone(meter),
            metrics: Arc::clone(metrics),
            history: Arc::clone(history),
            outcome: Some(ErrorKind::Cancelled),
        }
    }

    /// Records that the response was read to its end, or that it failed with `error`.
    pub fn ended(&mut self, error: Option<ErrorKind>) {
        self.outcome = error;
    }
}

impl Drop for AnswerReport {
    fn drop(&mut self) {
        let revocation = self.caller.trail(|trail| trail.revocation).flatten();
        let outcome = self.outcome.map_or("ok", |kind| revocation.unwrap_or(kind).as_str());
        self.meter.finish(&self.history, &self.caller, outcome, |record| self.report(record));
        let is_scan = matches!(self.question, Question::Scan { .. });
        if is_scan { &self.metrics.active_scans } else { &self.metrics.active_statements }.dec();
    }
}

impl Question {
    /// Returns the text of a scan in its record.
    pub fn scan_text(url: &str, filter: Option<&str>) -> String {
        filter.map_or_else(|| excerpt(url).to_owned(), |filter| format!("{} where {}", excerpt(url), excerpt(filter)))
    }
}

impl AnswerReport {
    fn report(&self, record: &FinishedRequest) {
        let FinishedRequest { id, user, outcome, stats, .. } = record;
        let (seconds, method, what, urls, scan) = match &self.question {
            Question::Scan { url, filter, columns } => (
                &self.metrics.scan_seconds,
                "do_get",
                "scan",
                url.clone(),
                Some((filter.as_deref().unwrap_or_default(), *columns)),
            ),
            Question::Statement { text, urls } => (&self.metrics.statement_seconds, "sql", text.as_str(), urls.join(" "), None),
        };
        seconds.observe(record.elapsed_us as f64 / 1e6);
        self.metrics.requests.with_label_values(&[method, outcome]).inc();
        self.caller.audit_lasting(record.elapsed_us, what, &urls, (stats.rows, stats.bytes), outcome);
        // The node that forwarded a scan logs the user's request.
        if self.meter.is_forwarded() && scan.is_some() && self.outcome.is_none_or(|kind| kind == ErrorKind::Cancelled) {
            return;
        }
        let of_scan = |count: u64| scan.map(|_| count);
        crate::log!(
            info,
            url = scan.map(|_| excerpt(&urls)),
            columns = scan.map(|(_, columns)| columns),
            filter = scan.map(|(filter, _)| without_constants(filter)).as_deref(),
            sql = scan.is_none().then(|| without_constants(what)).as_deref(),
            tables = scan.is_none().then(|| excerpt(&urls)),
            status = outcome.as_str(),
            rows = stats.rows,
            bytes = stats.bytes,
            chunks_hit = stats.chunks_hit,
            chunks_missed = stats.chunks_missed,
            row_groups = stats.row_groups,
            row_groups_as_chunks = of_scan(stats.row_groups_as_chunks),
            row_groups_pruned = stats.row_groups_pruned,
            masks_reused = stats.masks_reused,
            states_reused = stats.states_reused,
            answers_reused = scan.is_none().then_some(stats.answers_reused),
            store_requests = stats.store_requests,
            store_bytes = stats.store_bytes,
            fetch_us = of_scan(stats.fetch_us),
            decode_us = of_scan(stats.decode_us),
            filter_us = of_scan(stats.filter_us),
            aggregate_us = of_scan(stats.aggregate_us),
            encode_us = of_scan(stats.encode_us),
            stale = stats.stale.then_some(true),
            elapsed_us = record.elapsed_us,
            cpu_us = stats.cpu_us,
            user = user.as_str(),
            id = id.as_str(),
            "{method}"
        );
    }
}
