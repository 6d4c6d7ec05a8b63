//! OpenTelemetry spans, which show a request's path through clients, servers and stores as one trace.
//!
//! ```text
//!  flight/port.rs: a request, with its traceparent --> RequestTrace, which the request's ScanMeter passes to its tasks
//!                                                          |
//!         a span for each stage, and the request's span when the response ends --> SpanQueue --span_export.rs--> a collector
//! ```
//!
//! - **Without `otlp`** there is no [`SpanQueue`], and meters carry nothing.
//! - **Serving never waits.** The queue is bounded. Spans that find it full are dropped, and counted.
//! - **Spans reveal no more than the log.** They hold URLs, filters and statements, truncated to the same length.

pub mod otlp;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Instant, SystemTime};

use flightcache_proto::span::TRACEPARENT_HEADER;
use flightcache_proto::{ScanStats, SpanContext};
use http::HeaderMap;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::mpsc;

use self::otlp::{KeyValue, Span, Status};
use crate::telemetry::log::{excerpt, without_constants};

/// Maximum number of stage spans for one request. If a request reads thousands of row groups, more spans would add no
/// information.
const MAX_STAGES: usize = 256;
/// The gRPC status codes that OpenTelemetry treats as server errors:
/// <https://opentelemetry.io/docs/specs/semconv/rpc/grpc/#grpc-status>.
const FAULTS: [u64; 6] = [2, 4, 12, 13, 14, 15];

/// The queue of spans that wait to be exported. It also decides which requests are sampled.
#[derive(Debug)]
pub struct SpanQueue {
    spans: mpsc::Sender<Span>,
    dropped: IntCounter,
    /// The fraction of requests without a `traceparent` header that is traced.
    ratio: f64,
}

/// The tracing state of one request, shared by all tasks that work for the request.
#[derive(Debug)]
pub struct RequestTrace {
    /// The span of the request itself.
    pub(crate) context: SpanContext,
    /// The id of the caller's span, from the `traceparent` header.
    parent: Option<NonZeroU64>,
    began: Instant,
    /// The time of `began`, in nanoseconds since the Unix epoch.
    began_unix_ns: u64,
    /// The text attributes of the request's span. The lock guards only this list.
    described: Mutex<Vec<KeyValue>>,
    /// Number of stages that have ended, including those that got no span.
    stages: AtomicUsize,
    queue: Arc<SpanQueue>,
}

impl SpanQueue {
    /// Creates a queue that sends to `spans`, and counts in `dropped` the spans that do not fit. It traces the fraction `ratio`
    /// of the requests without a `traceparent`.
    pub fn new(spans: mpsc::Sender<Span>, dropped: IntCounter, ratio: f64) -> Self {
        Self { spans, dropped, ratio }
    }

    /// Starts tracing a request. The request joins the trace in its `traceparent` header, or else starts a new trace.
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
    /// Adds a text attribute that describes the request to its span. If `key` is set more than once, the first value is kept.
    pub fn describe(&self, key: &str, text: &str) {
        let mut described = self.described.lock();
        if !described.iter().any(|known| known.key == key) {
            let is_sql = matches!(key, "flightcache.sql" | "flightcache.filter");
            described.push(KeyValue::text(key, if is_sql { without_constants(text) } else { excerpt(text).into() }));
        }
    }

    /// Adds a span of the given kind that began at `from` and has just ended.
    pub(super) fn add_stage(&self, kind: i32, name: &str, from: Instant, texts: &[(&str, &str)], figures: &[(&str, u64)]) {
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

    /// Ends the request's own span and queues it.
    ///
    /// `path` is the gRPC method, such as `/arrow.flight.protocol.FlightService/DoGet`. A path without a slash names a protocol
    /// other than Flight. `code` is the gRPC status, and `status` is its name in the log.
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
        attributes.append(&mut self.described.lock());
        let left_out = self.stages.load(Ordering::Relaxed).saturating_sub(MAX_STAGES) as u64;
        let all = figures(stats).into_iter().chain([("flightcache.stages_left_out", left_out)]);
        attributes.extend(all.filter(|(_, figure)| *figure > 0).map(|(key, figure)| KeyValue::number(key, figure)));
        let is_fault = FAULTS.contains(&code);
        let span = Span {
            span_id: bytes_of(self.context.span_id),
            parent_span_id: self.parent.map_or_default(bytes_of),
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
}

/// Encodes a span id as big-endian bytes, as OTLP requires.
fn bytes_of(span_id: NonZeroU64) -> Vec<u8> {
    span_id.get().to_be_bytes().to_vec()
}

/// Returns a request's statistics as span attributes. Chunks are counted by the tier that supplied them.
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
