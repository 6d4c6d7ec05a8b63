//! Tests of the trace spans that the server exports to an OpenTelemetry collector.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};

use arrow::array::RecordBatch;
use bytes::Bytes;
use flightcache::{ErrorKind, SpanContext};
use flightcache_base::telemetry::spans::otlp::{CLIENT, ExportRequest, INTERNAL, KeyValue, SERVER, Span, Value};
use flightcache_proto::{Part, Slot};
use flightcache_server::{Server, Settings};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Body;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use rustls::ServerConfig;
use rustls::crypto::ring;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{converged, node, start, start_without_sources};
use crate::peers::{ROWS, URL};
use crate::store::TestStore;
use crate::support::{Cache, file, plain_get, settings, until};

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const ANOTHER: &str = "00-aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-bbbbbbbbbbbbbbbb-00";

/// A mock OpenTelemetry collector that records the export requests of servers, with their headers.
struct Collector {
    url: String,
    received: Arc<Mutex<Vec<(HeaderMap, Bytes)>>>,
    _serving: AbortOnDropHandle<()>,
}

impl Collector {
    async fn start() -> Self {
        Self::with(None).await
    }

    /// Starts a collector, which serves over TLS if `tls` is given.
    async fn with(tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let received = Arc::default();
        let keep = Arc::clone(&received);
        let serving = async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (keep, tls) = (Arc::clone(&keep), tls.clone());
                let service = service_fn(move |request| take(request, Arc::clone(&keep)));
                let http = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(async move {
                    match tls {
                        None => http.serve_connection(TokioIo::new(stream), service).await,
                        Some(tls) => http.serve_connection(TokioIo::new(tls.accept(stream).await.unwrap()), service).await,
                    }
                });
            }
        };
        Self { url, received, _serving: AbortOnDropHandle::new(tokio::spawn(serving)) }
    }

    /// Returns all spans received so far, each with the instance id of its server.
    fn spans(&self) -> Vec<(String, Span)> {
        let received = self.received.lock().unwrap().clone();
        let requests = received.into_iter().map(|(_, bytes)| ExportRequest::decode(bytes).unwrap());
        let of_servers = requests.flat_map(|request| request.resource_spans).flat_map(|of_server| {
            let instance = text(&of_server.resource.unwrap().attributes, "service.instance.id").unwrap().to_owned();
            let spans = of_server.scope_spans.into_iter().flat_map(|scope| scope.spans);
            spans.map(move |span| (instance.clone(), span))
        });
        of_servers.collect()
    }
}

/// Handles an `Export` request: records its headers and its message, without the five bytes of gRPC's message prefix.
async fn take(
    request: Request<Incoming>,
    keep: Arc<Mutex<Vec<(HeaderMap, Bytes)>>>,
) -> Result<Response<impl Body<Data = Bytes, Error = Infallible>>, Infallible> {
    assert_eq!(request.uri().path(), "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    keep.lock().unwrap().push((head.headers, body.slice(5..)));
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);
    let mut response = Response::new(Full::new(Bytes::from_static(&[0; 5])).with_trailers(ready(Some(Ok(trailers)))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

fn value<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a Value> {
    attributes.iter().find(|attribute| attribute.key == key)?.value.as_ref()?.value.as_ref()
}

fn text<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a str> {
    if let Some(Value::Text(text)) = value(attributes, key) { Some(text) } else { None }
}

fn number(span: &Span, key: &str) -> i64 {
    if let Some(Value::Number(number)) = value(&span.attributes, key) { *number } else { 0 }
}

/// Returns the trace id and the span id of a `traceparent`, as the bytes that exported spans hold.
fn ids(traceparent: &str) -> (Vec<u8>, Vec<u8>) {
    let span: SpanContext = traceparent.parse().unwrap();
    (span.trace_id.get().to_be_bytes().to_vec(), span.span_id.get().to_be_bytes().to_vec())
}

/// Runs a scan as a plain Flight client that sends a `traceparent` and a bearer token.
async fn get(server: &Server, scan: &str) -> Vec<RecordBatch> {
    plain_get(server, scan.to_owned(), &[("traceparent", TRACEPARENT), ("authorization", "Bearer hush")]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_over_two_servers_is_one_trace() {
    let (collector, store) = (Collector::start().await, Arc::new(TestStore::new()));
    store.put("t.parquet", file(0, ROWS, 10_000, 4)).await;
    let node = |seeds: &[&Server]| Settings { otlp: Some(collector.url.clone()), ..node("spans", seeds) };
    let asked = start(&node(&[]), &store).await;
    let other = start(&node(&[&asked]), &store).await;
    let map = converged(&[&asked, &other]).await;
    let scan = format!(r#"{{"url": "{URL}", "filter": "c0 % 2 = 0"}}"#);
    let rows: usize = get(&asked, &scan).await.iter().map(RecordBatch::num_rows).sum();
    assert_eq!(rows as i64, ROWS / 2);

    let (trace_id, caller) = ids(TRACEPARENT);
    // Returns the children of the span `parent` that `server` exported.
    let below = |parent: &[u8], server: &Server| {
        let spans = collector.spans().into_iter().filter(|(instance, _)| *instance == server.cluster().node_id());
        let spans = spans.map(|(_, span)| span).filter(|span| span.parent_span_id == parent && span.trace_id == trace_id);
        spans.collect::<Vec<_>>()
    };
    until("the scan has ended", || below(&caller, &asked).len() == 1).await;
    let whole = below(&caller, &asked).remove(0);
    assert_eq!((whole.name.as_str(), whole.kind, &whole.status), ("DoGet", SERVER, &None));
    for (key, expected) in
        [("rpc.method", "DoGet"), ("flightcache.status", "ok"), ("flightcache.url", URL), ("flightcache.filter", "c0 % ? = ?")]
    {
        assert_eq!(text(&whole.attributes, key), Some(expected));
    }
    assert_eq!(number(&whole, "flightcache.rows"), ROWS / 2);
    // The other server owns some of the twenty row groups, so their reads were forwarded to it.
    let passed_on = asked.engine().metrics().owner_answers.get() as usize;
    let parts = || below(&whole.span_id, &other).into_iter().filter(|span| span.name == "DoGet").collect::<Vec<_>>();
    until("its answers have ended", || passed_on > 0 && parts().len() == passed_on).await;
    let owns = |&group: &u32| map.owner(Slot::of(URL, Part::RowGroup(group))).id == other.cluster().node_id();
    assert_eq!(
        parts().iter().map(|part| number(part, "flightcache.rows")).sum::<i64>(),
        (0..20).filter(owns).count() as i64 * 5_000
    );
    assert!(parts().iter().all(|part| part.kind == SERVER));

    // Each server exports the stages of its requests as child spans.
    for (requests, server) in [(vec![whole.clone()], &asked), (parts(), &other)] {
        let stages = |name: &str| {
            let spans = requests.iter().flat_map(|request| below(&request.span_id, server));
            spans.filter(|span| span.name == name).collect::<Vec<_>>()
        };
        until("its stages are told", || ["plan", "filter", "load"].iter().all(|name| !stages(name).is_empty())).await;
        assert!(
            stages("filter").iter().all(|span| span.kind == INTERNAL && span.start_time_unix_nano <= span.end_time_unix_nano)
        );
        let from_store: i64 = stages("load").iter().map(|load| number(load, "flightcache.chunks_from_store")).sum();
        assert!(from_store > 0);
        let reads = stages("read object");
        assert!(reads.iter().any(|read| read.kind == CLIENT && number(read, "flightcache.bytes") > 0));
        assert!(reads.iter().all(|read| text(&read.attributes, "flightcache.url") == Some(URL)));
    }
    assert!(other.shutdown().await && asked.shutdown().await);
    let received = collector.received.lock().unwrap();
    assert!(received.iter().all(|(_, spans)| !String::from_utf8_lossy(spans).contains("hush")), "spans hold no credentials");
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_asks_decides_what_is_traced() {
    let collector = Collector::start().await;
    let settings = Settings { otlp: Some(collector.url.clone()), otlp_ratio: 0.0, ..settings() };
    let cache = Cache::serving_with(settings, file(0, 1_000, 500, 2)).await;
    let statement = format!("SELECT max(c0) FROM '{URL}'");
    // Neither a request that the sampling ratio excludes, nor a request whose `traceparent` is unsampled, is traced.
    for client in [cache.client.clone(), cache.client.within(ANOTHER.parse().unwrap())] {
        client.scan(URL).send().await.unwrap().collect().await.unwrap();
        client.sql(&statement).await.unwrap().collect().await.unwrap();
    }
    let traced = cache.client.within(TRACEPARENT.parse().unwrap());
    traced.scan(URL).send().await.unwrap().collect().await.unwrap();
    traced.sql(&statement).await.unwrap().collect().await.unwrap();
    assert!(traced.scan("s3://lake/none.parquet").send().await.is_err());
    let requests = || {
        let requests = collector.spans().into_iter().map(|(_, span)| span).filter(|span| span.kind == SERVER);
        requests.collect::<Vec<_>>()
    };
    until("all are told", || requests().len() >= 5).await;
    let (trace_id, caller) = ids(TRACEPARENT);
    assert!(collector.spans().iter().all(|(_, span)| span.trace_id == trace_id));
    let told = |key: &str, value: &str| {
        let told = requests().into_iter().filter(|span| text(&span.attributes, key) == Some(value));
        let mut told: Vec<_> = told.map(|span| (span.name, span.parent_span_id)).collect();
        told.sort_unstable();
        told
    };
    let both = ["DoGet", "GetFlightInfo"].map(|name| (name.to_owned(), caller.clone()));
    assert_eq!(told("flightcache.url", URL), both);
    assert_eq!(told("flightcache.sql", "SELECT max(c0) FROM ?"), both);
    // A client's error does not mark the server's span as failed.
    assert_eq!(told("flightcache.status", "not_found"), both[1..]);
    assert!(requests().iter().all(|span| span.status.is_none()));
    drop(traced);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_do_not_wait_for_a_collector() {
    let settings = Settings { otlp: Some("http://127.0.0.1:1".to_owned()), ..settings() };
    let cache = Cache::serving_with(settings, file(0, 1_000, 500, 2)).await;
    assert_eq!(cache.values(URL, "c0").await.unwrap().len(), 1_000);
    let dropped = cache.server.engine().metrics().spans_dropped.clone();
    assert_eq!(dropped.get(), 0, "the collector is not given up yet");
    cache.stop().await;
    assert!(dropped.get() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_may_want_a_key_and_have_an_authority_of_its_own() {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(ca.path(), made.cert.pem()).unwrap();
    #[expect(deprecated, reason = "deny.toml allows no other provider than ring")]
    let tls = ServerConfig::builder_with_provider(Arc::new(ring::default_provider())).with_safe_default_protocol_versions();
    let tls = tls.unwrap().with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], made.signing_key.into());
    let mut tls = tls.unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let collector = Collector::with(Some(TlsAcceptor::from(Arc::new(tls)))).await;

    let exporting = Settings {
        otlp: Some(collector.url.clone()),
        otlp_headers: Some("api-key=hush%21".to_owned()),
        otlp_ca: Some(ca.path().to_owned()),
        ..settings()
    };
    let cache = Cache::with(exporting.clone(), TestStore::new()).await;
    until("its spans come", || !collector.spans().is_empty()).await;
    assert!(collector.received.lock().unwrap().iter().all(|(headers, _)| headers["api-key"] == "hush!"));
    cache.stop().await;

    for (wrong, named) in [
        (Settings { otlp_headers: Some("hush".to_owned()), ..exporting.clone() }, "otlp_headers"),
        (Settings { otlp_ca: Some("/none/ca.crt".into()), ..exporting }, "/none/ca.crt"),
    ] {
        let started = start_without_sources(&wrong).await;
        let error = started.err().unwrap();
        assert!(error.kind == ErrorKind::InvalidRequest && error.message.contains(named), "{error}");
        assert!(!error.message.contains("hush"), "{error}");
    }
}
