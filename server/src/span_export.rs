//! Exports trace spans to an OTLP collector in batches, from a background task that never blocks requests.
//!
//! `opentelemetry-otlp` 0.33 cannot feed `flightcache_spans_dropped_total`: it only logs the spans that a collector rejects.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache::ConnectOptions;
use flightcache::peer::{Peer, PeerChannel};
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::spans::SpanQueue;
use flightcache_base::telemetry::spans::otlp::{
    ExportResponse, KeyValue, PartialSuccess, Resource, ResourceSpans, ScopeSpans, Span,
};
use flightcache_proto::{Error, Result};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use prometheus::IntCounter;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

/// Maximum number of spans waiting to be sent. A span takes about 1 KB, or 10 KB with a long statement.
const MAX_QUEUED: usize = 4_096;
/// Maximum number of spans in one request. Collectors accept messages of up to 4 MiB.
const MAX_BATCH: usize = 256;
/// How long spans are gathered for one batch.
const GATHER_TIME: Duration = Duration::from_secs(1);
/// Interval at which the exporter checks whether a full batch has accumulated.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ATTEMPTS: u32 = 5;
/// Backoff before the first retry. It doubles with each attempt, and jitter shortens it by up to half.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// Upper limit on the retry delay that a collector can request.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);
/// Maximum time that shutdown waits for the remaining spans to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Exports queued spans in the background. Dropping it stops the export immediately.
pub(crate) struct SpanExporter {
    queue: Arc<SpanQueue>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl SpanExporter {
    /// Starts exporting to a collector, such as `http://collector:4317`, and connects when the first spans arrive. `headers` has
    /// the format of `OTEL_EXPORTER_OTLP_HEADERS`. `instance` identifies this server. `dropped` counts the spans that could not
    /// be exported.
    pub(crate) fn start(
        collector: &str,
        options: ConnectOptions,
        headers: &str,
        ratio: f64,
        instance: &str,
        dropped: IntCounter,
    ) -> Result<Self> {
        let collector = Peer::at(collector, &options.quiet_while_idle())?.channel();
        let headers = MetadataMap::from_headers(parse_headers(headers)?);
        let (sender, spans) = mpsc::channel(MAX_QUEUED);
        let resource = Resource {
            attributes: vec![
                KeyValue::text("service.name", "flightcache"),
                KeyValue::text("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::text("service.instance.id", instance),
            ],
        };
        let queue = Arc::new(SpanQueue::new(sender, dropped.clone(), ratio));
        let stop = CancellationToken::new();
        let export = Export { collector, headers, resource, dropped, is_failing: false };
        let task = AbortOnDropHandle::new(tokio::spawn(export.run(spans, stop.clone())));
        Ok(Self { queue, stop, task })
    }

    pub(crate) fn queue(&self) -> &Arc<SpanQueue> {
        &self.queue
    }

    /// Stops accepting spans, and waits up to two seconds for the remaining ones to be sent.
    pub(crate) async fn close(self) {
        self.stop.cancel();
        // Spans that are not sent within the timeout are lost.
        let _ = timeout(CLOSE_TIMEOUT, self.task).await;
    }
}

struct Export {
    collector: PeerChannel,
    headers: MetadataMap,
    resource: Resource,
    dropped: IntCounter,
    /// Whether the last export failed.
    is_failing: bool,
}

impl Export {
    async fn run(mut self, mut spans: mpsc::Receiver<Span>, stop: CancellationToken) {
        let mut batch = Vec::new();
        loop {
            let received = tokio::select! {
                biased;
                received = spans.recv_many(&mut batch, MAX_BATCH) => received,
                () = stop.cancelled() => {
                    // Closing rejects new spans, but the queued ones can still be received.
                    spans.close();
                    continue;
                }
            };
            if received == 0 {
                return;
            }
            self.send(std::mem::take(&mut batch), &stop).await;
            if received < MAX_BATCH {
                // Wait for a full batch, the timeout or shutdown, whichever comes first.
                let _ = timeout(GATHER_TIME, gathered(&spans, &stop)).await;
            }
        }
    }

    /// Sends a batch, retrying after transient failures. Spans that are never accepted are counted as dropped.
    async fn send(&mut self, spans: Vec<Span>, stop: &CancellationToken) {
        let count = spans.len() as u64;
        let spans = ResourceSpans { resource: Some(self.resource.clone()), scope_spans: vec![ScopeSpans { spans }] };
        let spans = Bytes::from(spans.encode_to_vec());
        let mut backoff = FIRST_BACKOFF;
        for _ in 0..MAX_ATTEMPTS {
            let late = |_| Err(Status::deadline_exceeded(format!("no answer within {EXPORT_TIMEOUT:?}")));
            let sent = timeout(EXPORT_TIMEOUT, self.export(spans.clone())).await.unwrap_or_else(late);
            let status = match sent {
                Ok(rejected) if rejected.rejected_spans > 0 => {
                    self.dropped.inc_by(count.min(rejected.rejected_spans as u64));
                    self.warn(&rejected.error_message);
                    return;
                }
                Ok(_) => {
                    self.is_failing = false;
                    return;
                }
                Err(status) => status,
            };
            self.warn(&cause(&status));
            // There is no time to retry during shutdown.
            let Some(delay) = retry_delay(&status).filter(|_| !stop.is_cancelled()) else { break };
            // Jitter prevents all servers from retrying at the same moment.
            let pause = backoff.mul_f64(rand::random_range(0.5..1.0)).max(delay.min(MAX_RETRY_DELAY));
            let _ = timeout(pause, stop.cancelled()).await;
            backoff *= 2;
        }
        self.dropped.inc_by(count);
    }

    /// Logs why an export failed, unless the previous export failed too.
    fn warn(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.is_failing, true) {
            tracing::warn!(
                cause = excerpt(cause),
                "the collector does not take spans: spans that cannot be exported soon are dropped"
            );
        }
    }

    /// Sends encoded [`ResourceSpans`] without retrying. Returns the collector's report of rejected spans.
    async fn export(&self, spans: Bytes) -> Result<PartialSuccess, Status> {
        // `Bytes` encodes like an `ExportRequest`, because both have a single field with the number 1. This lets retries avoid a
        // copy.
        let mut request = Request::new(spans);
        request.metadata_mut().clone_from(&self.headers);
        let mut grpc = Grpc::new(self.collector.clone());
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let codec = ProstCodec::<Bytes, ExportResponse>::default();
        let response = grpc.unary(request, PathAndQuery::from_static(EXPORT_PATH), codec).await?;
        Ok(response.into_inner().partial_success.unwrap_or_default())
    }
}

/// Reads headers such as `api-key=SECRET,tenant=lake`, whose values are percent-encoded:
/// <https://opentelemetry.io/docs/specs/otel/protocol/exporter/#specifying-headers-via-environment-variables>.
fn parse_headers(headers: &str) -> Result<HeaderMap> {
    let parse = |header: &str| {
        let (name, value) = header.split_once('=')?;
        let mut value = HeaderValue::from_bytes(&percent_decode_str(value.trim()).collect::<Vec<_>>()).ok()?;
        // This hides the value from logs.
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.trim().as_bytes()).ok()?, value))
    };
    let parsed: Option<HeaderMap> = headers.split(',').filter(|header| !header.trim().is_empty()).map(parse).collect();
    // The error omits the invalid header, because it may contain a secret.
    parsed.ok_or_else(|| {
        Error::invalid("otlp_headers, or OTEL_EXPORTER_OTLP_HEADERS, must be headers such as api-key=SECRET,tenant=lake")
    })
}

/// Returns the delay that the collector requests before a retry, or `None` if the failure is permanent. See
/// <https://opentelemetry.io/docs/specs/otlp/#failures>.
fn retry_delay(status: &Status) -> Option<Duration> {
    let stated: Option<Duration> = RpcStatus::decode(status.details()).ok().and_then(|status| {
        let retry = status.details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
        RetryInfo::decode(&retry.value[..]).ok()?.retry_delay?.try_into().ok()
    });
    let is_transient = match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted | Code::OutOfRange | Code::Unavailable | Code::DataLoss => true,
        // `ResourceExhausted` is retryable only if the collector gives a retry delay. Otherwise it means that the batch is too
        // large.
        Code::ResourceExhausted => stated.is_some(),
        // A status with a source error comes from a broken connection, so it is retryable.
        _ => status.source().is_some(),
    };
    is_transient.then(|| stated.unwrap_or_default())
}

/// The `details` field of the `Status` message in `google/rpc/status.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// The retry delay that a gRPC error can carry, as defined in `google/rpc/error_details.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

/// Waits until a full batch is queued or the exporter is stopped.
async fn gathered(spans: &mpsc::Receiver<Span>, stop: &CancellationToken) {
    while spans.len() < MAX_BATCH && !stop.is_cancelled() {
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Returns the underlying connection error of a status, or else the collector's message.
fn cause(status: &Status) -> String {
    let mut cause = status.source();
    while let Some(deeper) = cause.and_then(std::error::Error::source) {
        cause = Some(deeper);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests;
