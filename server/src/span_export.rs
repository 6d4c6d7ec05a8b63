//! Sending spans to a collector, a batch at a time, by a task that no request waits for.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache::ConnectOptions;
use flightcache::peer::{Peer, PeerChannel};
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

use crate::telemetry::log::excerpt;
use crate::telemetry::spans::SpanQueue;
use crate::telemetry::spans::otlp::{ExportResponse, KeyValue, PartialSuccess, Resource, ResourceSpans, ScopeSpans, Span};

/// Operators filter the log by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "flightcache_server::spans::export";

/// Spans that wait to be sent. One takes a kilobyte, or ten with long statements.
const MAX_QUEUED: usize = 4_096;
/// Spans sent at a time: collectors take messages of 4 MiB.
const MAX_BATCH: usize = 256;
/// How long spans are gathered for one batch.
const GATHER_TIME: Duration = Duration::from_secs(1);
/// Meanwhile it is looked so often whether there are enough.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ATTEMPTS: u32 = 5;
/// After the first time, the collector is left alone for half of this at least. Each time, it is twice as long.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// It may ask for more, up to this.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);
/// How long the end of a server may wait for the last spans.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Sends what is in a queue of spans. Dropping it stops that at once.
pub(crate) struct SpanExporter {
    queue: Arc<SpanQueue>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl SpanExporter {
    /// Exports to a collector, such as `http://collector:4317`, which is connected to when there are spans. `headers` go with them, as
    /// `OTEL_EXPORTER_OTLP_HEADERS` has them. `instance` tells this server from others. Counts spans as `dropped` that could not be exported.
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

    /// Sends what is left, and takes no more. Gives the collector two seconds.
    pub(crate) async fn close(self) {
        self.stop.cancel();
        // What is not sent by then is lost with the server.
        let _ = timeout(CLOSE_TIMEOUT, self.task).await;
    }
}

struct Export {
    collector: PeerChannel,
    headers: MetadataMap,
    resource: Resource,
    dropped: IntCounter,
    /// The collector did not take what it was sent last.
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
                    // What is in the queue is still received.
                    spans.close();
                    continue;
                }
            };
            if received == 0 {
                return;
            }
            self.send(std::mem::take(&mut batch), &stop).await;
            if received < MAX_BATCH {
                // The end of this time, a whole batch, or the end of the server, whichever is first.
                let _ = timeout(GATHER_TIME, gathered(&spans, &stop)).await;
            }
        }
    }

    /// Sends a batch, and again while the collector cannot take it. Counts what it does not take in the end.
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
            // A server that ends has no time for more.
            let Some(delay) = retry_delay(&status).filter(|_| !stop.is_cancelled()) else { break };
            // Servers whose collector fails do not all come back at once.
            let pause = backoff.mul_f64(rand::random_range(0.5..1.0)).max(delay.min(MAX_RETRY_DELAY));
            let _ = timeout(pause, stop.cancelled()).await;
            backoff *= 2;
        }
        self.dropped.inc_by(count);
    }

    /// Says why spans were not taken, unless it was the same with those before.
    fn warn(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.is_failing, true) {
            tracing::warn!(target: LOG_TARGET,
                cause = excerpt(cause),
                "the collector does not take spans: those that it does not take soon are dropped"
            );
        }
    }

    /// Sends encoded [`ResourceSpans`] once. Returns what the collector refused of them.
    async fn export(&self, spans: Bytes) -> Result<PartialSuccess, Status> {
        // As a message, bytes look like an `ExportRequest`: both have one field, with the number 1. They can be sent again without a copy.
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
        // Logs do not show it.
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.trim().as_bytes()).ok()?, value))
    };
    let parsed: Option<HeaderMap> = headers.split(',').filter(|header| !header.trim().is_empty()).map(parse).collect();
    // What is wrong is not shown either: it may be the secret itself.
    parsed.ok_or_else(|| {
        Error::invalid("otlp_headers, or OTEL_EXPORTER_OTLP_HEADERS, must be headers such as api-key=SECRET,tenant=lake")
    })
}

/// How long a collector that did not take spans wants to be left alone before it is sent them again. `None` if it will never take them:
/// <https://opentelemetry.io/docs/specs/otlp/#failures>.
fn retry_delay(status: &Status) -> Option<Duration> {
    let stated: Option<Duration> = RpcStatus::decode(status.details()).ok().and_then(|status| {
        let retry = status.details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
        RetryInfo::decode(&retry.value[..]).ok()?.retry_delay?.try_into().ok()
    });
    let is_transient = match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted | Code::OutOfRange | Code::Unavailable | Code::DataLoss => true,
        // One that does not say when takes the batch for too large.
        Code::ResourceExhausted => stated.is_some(),
        // The connection broke.
        _ => status.source().is_some(),
    };
    is_transient.then(|| stated.unwrap_or_default())
}

/// What gRPC says of a failure beside its code, as far as it is of interest: `google/rpc/status.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// One of these details: `google/rpc/error_details.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

/// Waits until there is a whole batch, or no time for one.
async fn gathered(spans: &mpsc::Receiver<Span>, stop: &CancellationToken) {
    while spans.len() < MAX_BATCH && !stop.is_cancelled() {
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// What is behind a status: what the collector says, or why it was not reached.
fn cause(status: &Status) -> String {
    let mut cause = status.source();
    while let Some(deeper) = cause.and_then(std::error::Error::source) {
        cause = Some(deeper);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests;
