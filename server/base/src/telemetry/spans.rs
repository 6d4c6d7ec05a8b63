//! Spans for OpenTelemetry: what became of a request at clients, servers and stores, as one trace.
//!
//! ```text
//!  flight/port.rs: a request, with its traceparent --> RequestTrace, which its ScanMeter carries wherever somebody works for it
//!                                                          |
//!                              spans of its stages, and its own when the answer ends --> SpanQueue --span_export.rs--> a collector
//! ```
//!
//! - **Without `otlp`** there is no [`SpanQueue`], and meters carry nothing.
//! - **Serving never waits.** The queue is bounded. Spans that find it full are dropped, and counted.
//! - **Of what is asked**, spans hold as much as the log does: URLs, filters and statements, cut as there.

pub mod otlp;

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime};

use flightcache_proto::span::TRACEPARENT_HEADER;
use flightcache_proto::{ScanStats, SpanContext};
use http::HeaderMap;
use prometheus::IntCounter;
use tokio::sync::mpsc;

use self::otlp::{KeyValue, Span, Status};
use crate::telemetry::log::excerpt;

/// Spans of stages that one request may have. Of one that reads thousands of row groups, the others would tell nothing new.
const MAX_STAGES: usize = 256;
/// The statuses of gRPC that are the server's fault, as OpenTelemetry has it:
/// <https://opentelemetry.io/docs/specs/semconv/rpc/grpc/#grpc-status>.
const FAULTS: [u64; 6] = [2, 4, 12, 13, 14, 15];

/// Spans that wait to be exported, and which requests have any.
#[derive(Debug)]
pub struct SpanQueue {
    spans: mpsc::Sender<Span>,
    dropped: IntCounter,
    /// Of requests without a `traceparent`, the share that is traced.
    ratio: f64,
}

/// A request's place in its trace. Shared by all who work for the request.
#[derive(Debug)]
pub struct RequestTrace {
    /// The span of the request itself.
    pub(crate) context: SpanContext,
    /// The span of whoever asks.
    parent: Option<NonZeroU64>,
    began: Instant,
    /// The same in nanoseconds since 1970.
    began_unix_ns: u64,
    /// What the request's span says beside figures.
    /// The lock guards this list only.
    described: Mutex<Vec<KeyValue>>,
    /// How many have ended.
    stages: AtomicUsize,
    queue: Arc<SpanQueue>,
}

impl SpanQueue {
    /// A queue that sends to `spans`, and counts what finds no room there. It traces `ratio` of the requests without a `traceparent`.
    pub fn new(spans: mpsc::Sender<Span>, dropped: IntCounter, ratio: f64) -> Self {
        Self { spans, dropped, ratio }
    }

    /// The trace of a request that begins: that of its `traceparent`, or else a new one.
    pub fn begin(self: &Arc<Self>, headers: &HeaderMap) -> Arc<RequestTrace> {
        let parent = headers.get(TRACEPARENT_HEADER).and_then(|parent| parent.to_str().ok()?.parse::<SpanContext>().ok());
        let context = SpanContext {
            trace_id: parent.map_or_else(rand::random, |parent| parent.trace_id),
            span_id: rand::random(),
            is_sampled: parent.map_or_else(|| rand::random_bool(self.ratio), |parent| parent.is_sampled),
        };
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Arc::new(RequestTrace {
            context,
            parent: parent.map(|parent| parent.span_id),
            began: Instant::now(),
            began_unix_ns: since_1970.as_nanos() as u64,
            described: Mutex::default(),
            stages: AtomicUsize::new(0),
            queue: Arc::clone(self),
        })
    }
}

impl RequestTrace {
    /// Has the request's span say what is asked. Of several texts by the same key, the first counts.
    pub fn describe(&self, key: &str, text: &str) {
        let mut described = self.described();
        if !described.iter().any(|known| known.key == key) {
            described.push(KeyValue::text(key, excerpt(text)));
        }
    }

    /// Adds a span for a stage that began at `from` and has just ended.
    pub fn stage(&self, name: &str, from: Instant, figures: &[(&str, u64)]) {
        self.add_stage(otlp::INTERNAL, name, from, &[], figures);
    }

    /// The same for a request to the object store: for an object or a prefix, and for which part of it.
    pub fn store_request(&self, name: &str, from: Instant, url: &str, part: &str, figures: &[(&str, u64)]) {
        self.add_stage(otlp::CLIENT, name, from, &[("flightcache.url", url), ("flightcache.part", part)], figures);
    }

    fn add_stage(&self, kind: i32, name: &str, from: Instant, texts: &[(&str, &str)], figures: &[(&str, u64)]) {
        if self.stages.fetch_add(1, Ordering::Relaxed) >= MAX_STAGES {
            return;
        }
        let texts = texts.iter().map(|(key, text)| KeyValue::text(key, excerpt(text)));
        let span = Span {
            span_id: bytes_of(rand::random()),
            parent_span_id: bytes_of(self.context.span_id),
            name: name.to_owned(),
            kind,
            attributes: texts.chain(figures.iter().map(|&(key, figure)| KeyValue::number(key, figure))).collect(),
            ..Span::default()
        };
        self.push(span, from);
    }

    /// Adds the request's own span, which ends now. `path` is the method's: `/arrow.flight.protocol.FlightService/DoGet`. `code` is the status
    /// of gRPC, and `status` how the log calls it. A path without a slash names another door than Flight.
    pub fn end(&self, path: &str, code: u64, status: &str, stats: &ScanStats) {
        let rpc = path.rsplit_once('/');
        let method = rpc.map_or(path, |(_, method)| method);
        let mut attributes = rpc.map_or_else(Vec::new, |(service, _)| {
            vec![
                KeyValue::text("rpc.system", "grpc"),
                KeyValue::text("rpc.service", excerpt(service.trim_start_matches('/'))),
                KeyValue::text("rpc.method", excerpt(method)),
                KeyValue::number("rpc.grpc.status_code", code),
            ]
        });
        attributes.push(KeyValue::text("flightcache.status", status));
        attributes.append(&mut self.described());
        let left_out = self.stages.load(Ordering::Relaxed).saturating_sub(MAX_STAGES) as u64;
        let all = figures(stats).into_iter().chain([("flightcache.stages_left_out", left_out)]);
        attributes.extend(all.filter(|(_, figure)| *figure > 0).map(|(key, figure)| KeyValue::number(key, figure)));
        let is_fault = FAULTS.contains(&code);
        let span = Span {
            span_id: bytes_of(self.context.span_id),
            parent_span_id: self.parent.map(bytes_of).unwrap_or_default(),
            name: excerpt(method).to_owned(),
            kind: otlp::SERVER,
            attributes,
            status: is_fault.then(|| Status { message: status.to_owned(), code: otlp::FAILED }),
            ..Span::default()
        };
        self.push(span, self.began);
    }

    /// Queues a span that began at `from` and ends now.
    fn push(&self, span: Span, from: Instant) {
        let unix_ns = |at: Instant| self.began_unix_ns + at.saturating_duration_since(self.began).as_nanos() as u64;
        let span = Span {
            trace_id: self.context.trace_id.get().to_be_bytes().to_vec(),
            start_time_unix_nano: unix_ns(from),
            end_time_unix_nano: unix_ns(Instant::now()),
            ..span
        };
        if self.queue.spans.try_send(span).is_err() {
            self.queue.dropped.inc();
        }
    }

    fn described(&self) -> MutexGuard<'_, Vec<KeyValue>> {
        self.described.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// As OTLP has it.
fn bytes_of(span_id: NonZeroU64) -> Vec<u8> {
    span_id.get().to_be_bytes().to_vec()
}

/// What a request took, by the names of attributes. Chunks are told by the tier that had them.
fn figures(stats: &ScanStats) -> [(&'static str, u64); 19] {
    let from_store = stats.chunks_missed.saturating_sub(stats.chunks_from_disk + stats.chunks_pulled);
    [
        ("flightcache.rows", stats.rows),
        ("flightcache.bytes", stats.bytes),
        ("flightcache.row_groups", stats.row_groups),
        ("flightcache.row_groups_as_chunks", stats.row_groups_as_chunks),
        ("flightcache.row_groups_pruned", stats.row_groups_pruned),
        ("flightcache.masks_reused", stats.masks_reused),
        ("flightcache.states_reused", stats.states_reused),
        ("flightcache.answers_reused", stats.answers_reused),
        ("flightcache.chunks_from_memory", stats.chunks_hit),
        ("flightcache.chunks_from_disk", stats.chunks_from_disk),
        ("flightcache.chunks_from_servers", stats.chunks_pulled),
        ("flightcache.chunks_from_store", from_store),
        ("flightcache.store_requests", stats.store_requests),
        ("flightcache.store_bytes", stats.store_bytes),
        ("flightcache.fetch_us", stats.fetch_us),
        ("flightcache.decode_us", stats.decode_us),
        ("flightcache.filter_us", stats.filter_us),
        ("flightcache.aggregate_us", stats.aggregate_us),
        ("flightcache.encode_us", stats.encode_us),
    ]
}
