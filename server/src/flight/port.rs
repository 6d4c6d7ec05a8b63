//! The Flight port: HTTP/2 connections, with `DoGet`, `DoPut` and `DoExchange` answered here and everything else by tonic's services.
//!
//! The port uses hyper directly, because tonic's transport requires each piece of body data to be contiguous in memory.

use std::convert::Infallible;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::serve::Listener;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::spans::SpanQueue;
use flightcache_engine::engine::Engine;
use flightcache_proto::Result as OurResult;
use flightcache_proto::route::USER_HEADER;
use flightcache_statements::{Sql, TASKS_PATH};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus::IntGauge;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tonic::service::Routes;
use tower::Service as _;

use super::deadline::{deadline_of, within};
use super::message::{InFlight, Message};
use super::put::{PutBudget, PutCall, PutMessages};
use super::reader_timeouts::ReaderTimeouts;
use super::request_memory::{CountedBody, RequestBudget, RequestBytes};
use super::response::{AnyBody, with_warnings};
use super::session_cookie::{SessionCookie, SupersededCookies};
use super::status::{error_of, status};
use super::write_buffer::BufferedStream;
use super::{do_get, exchange};
use crate::access::{Access, Caller, ConnectionInfo};
use crate::connections::{SendQueue, serve_connections, stop_requested};
use crate::request::{Request as OurRequest, RequestSpan, Requests};

const DO_GET_PATH: &str = "/arrow.flight.protocol.FlightService/DoGet";
const DO_PUT_PATH: &str = "/arrow.flight.protocol.FlightService/DoPut";
const HANDSHAKE_PATH: &str = "/arrow.flight.protocol.FlightService/Handshake";
const HEALTH_PATH: &str = "/grpc.health.v1.Health/";
const DO_EXCHANGE_PATH: &str = "/arrow.flight.protocol.FlightService/DoExchange";
/// Time between pings, and time to answer one. A client that does not answer is disconnected.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests on one connection. Many clients send all their requests over a single connection.
const MAX_CONCURRENT_STREAMS: u32 = 1024;
/// Bytes that one request may send before the server reads them.
const REQUEST_WINDOW_BYTES: u32 = 256 << 10;
/// The flow control window of a whole connection. It spans several request windows, so that a stalled put does not block other
/// requests.
const CONNECTION_WINDOW_BYTES: u32 = 8 * REQUEST_WINDOW_BYTES;
/// Maximum size of a request's headers. Tokens that list many groups reach 16 KB, and a third more when sent as a Basic password.
const MAX_HEADER_BYTES: u32 = 64 << 10;
/// Size of the HTTP/2 connection preface plus the header of the frame that must follow it.
const PREFACE_BYTES: u64 = 24 + 9;
/// Time after which a connection is closed if none of its requests has authenticated.
const ADMISSION_TIMEOUT: Duration = Duration::from_mins(1);
/// Memory overhead charged for each request, in addition to its headers and its body.
const STREAM_BYTES: usize = 1 << 10;

/// The request handler of the Flight port. Each connection has its own clone.
#[derive(Clone)]
pub(crate) struct FlightPort {
    engine: Arc<Engine>,
    requests: Arc<Requests>,
    routes: Routes,
    client: Arc<ConnectionInfo>,
    /// Whether a request on this connection has authenticated. Health checks do not count.
    is_admitted: Arc<AtomicBool>,
    /// The source of the [`InFlight`] guards of this connection's requests.
    in_flight: watch::Sender<()>,
    is_local: bool,
    stopped: watch::Receiver<bool>,
    bounds: PortBounds,
    /// The memory budget for requests. The listener's `FlightPort` holds the server-wide budget, and each connection's clone
    /// holds that connection's budget.
    request_budget: Arc<RequestBudget>,
    put_budget: PutBudget,
    readers: Arc<ReaderTimeouts>,
    superseded: Arc<SupersededCookies>,
}

/// Limits on the resources that clients may hold on the Flight port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PortBounds {
    /// Maximum number of concurrent connections per listener. Further connections wait in the listen backlog.
    pub connections: usize,
    /// Time after which a connection is closed if it has not sent the HTTP/2 preface.
    pub handshake_timeout: Duration,
    /// Maximum total size of the requests in flight, in bytes.
    pub request_memory: usize,
    /// Time after which a call fails if its client has stopped reading the response or sending its upload.
    pub reader_timeout: Duration,
}

/// A response body. When it is dropped, the request's memory is released and its trace span is exported.
pub(crate) struct AnswerBody {
    body: AnyBody,
    // The span must be dropped after the body, which updates the statistics until it is dropped.
    span: Option<RequestSpan>,
    _request: Arc<RequestBytes>,
    in_flight: InFlight,
    /// The metrics that count cross-zone traffic. `None` unless the client is in another availability zone.
    cross_zone: Option<Arc<Metrics>>,
}

impl Body for AnswerBody {
    type Data = Message;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Message>, Self::Error>>> {
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(message) = frame.data_mut()
        {
            message.in_flight = Some(self.in_flight.clone());
        }
        if let Some(metrics) = &self.cross_zone
            && let Poll::Ready(Some(Ok(frame))) = &polled
        {
            metrics.count_cross_zone(frame.data_ref().map_or(0, bytes::Buf::remaining));
        }
        if let Some(span) = &mut self.span
            && let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(trailers) = frame.trailers_ref()
        {
            span.read_status(trailers);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Marks a request that came over a Unix socket.
#[derive(Clone, Copy)]
pub(super) struct LocalClient;

impl FlightPort {
    /// Creates the port. `routes` handles everything except `DoGet`, `DoPut` and `DoExchange`. Exchanges end when `stopped`
    /// becomes true. `spans` receives the requests' trace spans, if export is enabled.
    pub(crate) fn new(
        sql: Arc<Sql>,
        access: Arc<Access>,
        routes: Routes,
        stopped: watch::Receiver<bool>,
        bounds: PortBounds,
        spans: Option<Arc<SpanQueue>>,
    ) -> Self {
        Self {
            engine: Arc::clone(sql.engine()),
            requests: Arc::new(Requests { sql, access, spans }),
            routes,
            client: Arc::default(),
            is_admitted: Arc::default(),
            in_flight: watch::Sender::default(),
            is_local: false,
            stopped,
            bounds,
            request_budget: RequestBudget::new(bounds.request_memory),
            put_budget: PutBudget::new(bounds.request_memory),
            readers: ReaderTimeouts::new(bounds.reader_timeout),
            superseded: Arc::default(),
        }
    }

    /// Returns the server's memory budget for requests, which its other ports share.
    pub(crate) fn request_budget(&self) -> Arc<RequestBudget> {
        Arc::clone(&self.request_budget)
    }

    /// Returns the shared state from which the server's other ports create their request contexts.
    pub(crate) fn requests(&self) -> Arc<Requests> {
        Arc::clone(&self.requests)
    }

    #[must_use]
    pub(crate) fn over_unix_socket(self) -> Self {
        Self { is_local: true, ..self }
    }

    async fn answer(self, request: Request<Incoming>) -> Response<AnswerBody> {
        let bytes = Arc::new(RequestBytes::new(&self.request_budget));
        let in_flight = self.in_flight.subscribe();
        let mut span = None;
        let deadline = deadline_of(request.headers());
        let cross_zone = self.cross_zone(request.headers());
        let response = within(deadline, pin!(self.admit_and_route(request, &bytes, &mut span))).await;
        if let Some(span) = &mut span {
            span.read_status(response.headers());
        }
        response.map(|body| AnswerBody { body, span, _request: bytes, in_flight, cross_zone })
    }

    /// Returns the metrics in which to count cross-zone traffic, if the request comes from a different zone than this node's.
    fn cross_zone(&self, headers: &http::HeaderMap) -> Option<Arc<Metrics>> {
        let own = self.engine.cluster().zone()?;
        (headers.get(flightcache_proto::zones::ZONE_HEADER)? != own).then(|| Arc::clone(self.engine.metrics()))
    }

    /// Authenticates a request and dispatches it to its handler. Sets `span` once the request is authenticated.
    async fn admit_and_route(
        self,
        request: Request<Incoming>,
        bytes: &Arc<RequestBytes>,
        span: &mut Option<RequestSpan>,
    ) -> Response<AnyBody> {
        let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>();
        let is_health = request.uri().path().starts_with(HEALTH_PATH);
        let admitted = async {
            bytes.grow(STREAM_BYTES + headers)?;
            // Health checks need no credentials.
            if is_health {
                return Ok(Caller::nobody());
            }
            let caller = self.requests.access.authenticate(request.headers(), &self.client).await?;
            self.is_admitted.store(true, Ordering::Relaxed);
            Ok(caller)
        };
        let admitted: OurResult<Caller> = admitted.await;
        match admitted {
            Ok(caller) => {
                // Health checks are not traced.
                let mut ours = self.requests.begin(caller, (!is_health).then(|| request.headers()));
                let forwarded = request.headers().get(USER_HEADER).and_then(|user| user.to_str().ok());
                ours.meter.charge_to(self.engine.ledger(), &ours.caller, forwarded);
                *span = RequestSpan::new(&ours.meter, request.uri().path());
                let cookie = SessionCookie::read(&request, &ours.caller, &self.superseded).map(|cookie| {
                    ours.caller = cookie.caller();
                    (cookie, Arc::clone(&self.superseded), self.engine.cluster().all_zones_map().nodes().len() > 1)
                });
                let (meter, engine) = (Arc::clone(&ours.meter), Arc::clone(&self.engine));
                // These calls return rows or write them after their headers, and then make the record themselves.
                let is_streamed = ["/DoGet", "/DoPut", "/DoExchange"].iter().any(|method| request.uri().path().ends_with(method));
                let routed = pin!(self.route(request, ours.clone(), bytes).map(|response| with_warnings(response, &meter)));
                // A health check has no credentials to recheck.
                let routed = if is_health { Ok(routed.await) } else { ours.during(routed).await };
                let mut response = routed.unwrap_or_else(|revoked| {
                    ours.fail("any", &revoked);
                    status(&revoked).into_http::<tonic::body::Body>().map(any)
                });
                match error_of(response.headers()) {
                    Some(error) => ours.audit_failure(&error),
                    None if !is_streamed => meter.finish_planning(engine.history(), &ours.caller),
                    None => {}
                }
                match cookie.map(|(cookie, superseded, is_cluster)| cookie.write(response.headers_mut(), &superseded, is_cluster))
                {
                    Some(Err(error)) => status(&error).into_http::<tonic::body::Body>().map(any),
                    _ => response,
                }
            }
            Err(error) => {
                self.engine.metrics().requests.with_label_values(&["any", error.kind.as_str()]).inc();
                status(&error).into_http::<tonic::body::Body>().map(any)
            }
        }
    }

    async fn route(mut self, mut request: Request<Incoming>, ours: OurRequest, bytes: &Arc<RequestBytes>) -> Response<AnyBody> {
        let Requests { sql, access, .. } = &*self.requests;
        let is_post = request.method() == http::Method::POST;
        if is_post && request.uri().path() == DO_EXCHANGE_PATH {
            // A `DoExchange` request body may last as long as the connection. It is therefore charged only for the bytes
            // currently buffered, not for all bytes received.
            let (budget, readers) = (&self.request_budget, &self.readers);
            return exchange::respond(&self.engine, request, ours, self.stopped, budget, readers);
        }
        if is_post && request.uri().path() == DO_PUT_PATH {
            let messages = PutMessages::new(request.into_body(), Arc::clone(bytes), self.put_budget, self.bounds.reader_timeout);
            let OurRequest { caller, meter, .. } = ours.clone();
            return PutCall { sql: Arc::clone(sql), request: ours, caller, meter, messages }.respond().boxed().await;
        }
        if request.uri().path().starts_with(TASKS_PATH) {
            request.extensions_mut().insert(ours.meter);
            // SQL task requests from other nodes are not charged to the request memory budget. They carry query plans, which
            // the sending node already limits and which live as long as their statement.
            return sql.answer_node(request, &ours.caller).await.unwrap_or_else(|error| status(&error).into_http()).map(any);
        }
        let cross_zone = self.cross_zone(request.headers());
        let mut request = request.map(|body| CountedBody::new(body, Arc::clone(bytes), cross_zone));
        if is_post && request.uri().path() == DO_GET_PATH {
            return do_get::respond(&self.engine, sql, request, ours, bytes, &self.readers).await;
        }
        if request.uri().path() == HANDSHAKE_PATH {
            request.extensions_mut().insert(Arc::clone(access));
        }
        if self.is_local {
            request.extensions_mut().insert(LocalClient);
        }
        request.extensions_mut().insert(Arc::clone(bytes));
        request.extensions_mut().insert(ours.clone());
        request.extensions_mut().insert(ours.caller);
        request.extensions_mut().insert(ours.meter);
        let response = self.routes.call(request).unwrap_or_else(|never: Infallible| match never {}).await;
        response.map(any)
    }
}

fn any(body: tonic::body::Body) -> AnyBody {
    AnyBody::new(body.map_frame(|frame| frame.map_data(Message::from)).map_err(Into::into))
}

impl hyper::service::Service<Request<Incoming>> for FlightPort {
    type Response = Response<AnswerBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.clone().answer(request).map(Ok).boxed()
    }
}

/// An executor that polls a request once in the connection's task, and spawns a task only if the request is still pending. A
/// small response from memory therefore needs no thread switch, and is sent in a single write.
#[derive(Clone, Copy)]
struct InlineExecutor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for InlineExecutor {
    fn execute(&self, future: F) {
        let mut future = Box::pin(future);
        let mut poll = || future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        match std::panic::catch_unwind(AssertUnwindSafe(&mut poll)) {
            // The spawned task polls the future again, which registers that task's waker.
            Ok(Poll::Pending) => drop(tokio::spawn(future)),
            Ok(Poll::Ready(())) => {}
            // Only this request fails, as if it had panicked in a task of its own.
            Err(_) => tracing::error!("a request panicked"),
        }
    }
}

/// Time for a client to read the last answers and to close the connection.
const LINGER: Duration = Duration::from_secs(5);

/// Serves connections until the server stops, and then until their last requests are answered. Dropping it aborts all requests.
pub(crate) async fn serve(listener: impl Listener<Addr = ConnectionInfo, Io: SendQueue>, port: FlightPort) {
    let connections = serve_connections(listener, port.bounds.connections, port.stopped.clone(), |stream, client| {
        let open = OpenConnection::new(&port.engine);
        let serving = connection(stream, FlightPort { client: Arc::new(client), ..port.clone() });
        serving.map(|()| drop(open))
    });
    tokio::select! {
        () = connections => {}
        () = drop_idle_readers(&port.readers) => {}
    }
}

/// A guard that counts an open connection in the metrics.
struct OpenConnection(IntGauge);

impl OpenConnection {
    fn new(engine: &Engine) -> Self {
        let open = engine.metrics().connections.clone();
        open.inc();
        Self(open)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Periodically drops the responses whose clients have stopped reading. This future never completes.
async fn drop_idle_readers(readers: &ReaderTimeouts) {
    let mut look = tokio::time::interval(readers.interval());
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        let timed_out = readers.drop_idle();
        if timed_out > 0 {
            tracing::info!(timed_out, "readers timed out: their answers were dropped");
        }
    }
}

async fn connection<S>(stream: S, port: FlightPort)
where
    S: AsyncRead + AsyncWrite + SendQueue + Unpin + Send + 'static,
{
    let stopped = port.stopped.clone();
    let handshake_timeout = port.bounds.handshake_timeout;
    let is_admitted = Arc::new(AtomicBool::new(port.requests.access.is_open()));
    let in_flight = watch::Sender::default();
    let port = FlightPort {
        request_budget: port.request_budget.connection(),
        put_budget: port.put_budget.connection(),
        is_admitted: Arc::clone(&is_admitted),
        in_flight: in_flight.clone(),
        ..port
    };
    let mut http = http2::Builder::new(InlineExecutor);
    http.timer(TokioTimer::new()).keep_alive_interval(KEEP_ALIVE_INTERVAL).keep_alive_timeout(KEEP_ALIVE_INTERVAL);
    http.max_concurrent_streams(MAX_CONCURRENT_STREAMS).max_header_list_size(MAX_HEADER_BYTES);
    http.initial_connection_window_size(CONNECTION_WINDOW_BYTES).initial_stream_window_size(REQUEST_WINDOW_BYTES);
    let stream = BufferedStream::new(stream);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream.share()), port));
    let ended = tokio::select! {
        ended = poll_fn(|cx| turn(serving.as_mut(), &stream, cx)) => ended,
        () = not_admitted(&stream, &is_admitted, handshake_timeout) => {
            tracing::debug!(received = stream.received(), "closing a connection that sent no accepted request within the handshake timeout");
            return;
        }
        () = stop_requested(stopped) => {
            // The client has not sent the HTTP/2 connection preface, and may never send it.
            if stream.received() < PREFACE_BYTES {
                return;
            }
            serving.as_mut().graceful_shutdown();
            // A graceful shutdown waits until the client acknowledges a ping, which a paused client never does.
            tokio::select! {
                biased;
                ended = poll_fn(|cx| turn(serving.as_mut(), &stream, cx)) => ended,
                () = stays_idle(&stream, &in_flight) => return,
            }
        }
    };
    match ended {
        Ok(()) => linger(stream).await,
        Err(error) => tracing::debug!(%error, "a connection ended"),
    }
}

/// Completes if the client fails to send the HTTP/2 preface or to authenticate in time. Otherwise it never completes.
async fn not_admitted<S>(stream: &BufferedStream<S>, is_admitted: &AtomicBool, timeout: Duration) {
    tokio::time::sleep(timeout).await;
    if stream.received() < PREFACE_BYTES {
        return;
    }
    tokio::time::sleep(ADMISSION_TIMEOUT).await;
    if is_admitted.load(Ordering::Relaxed) {
        std::future::pending::<()>().await;
    }
}

/// Completes once a connection has had no request in flight, no unsent bytes and no input for [`LINGER`].
async fn stays_idle<S: SendQueue>(stream: &BufferedStream<S>, in_flight: &watch::Sender<()>) {
    loop {
        in_flight.closed().await;
        let received = stream.received();
        tokio::time::sleep(LINGER).await;
        // A new request is input too.
        if stream.received() == received && !stream.has_unsent() {
            return;
        }
    }
}

/// Closes a connection gracefully after its last response, by discarding the client's input until the client disconnects.
///
/// If the server closed the socket immediately, the client's next write, such as a window update, would fail. Many clients then
/// discard the response data that they have not read yet.
async fn linger<S: AsyncRead + AsyncWrite + SendQueue + Unpin>(mut stream: BufferedStream<S>) {
    let mut ignored = [0; 1 << 10];
    while stream.has_unsent() {
        if let Ok(Ok(0) | Err(_)) = tokio::time::timeout(LINGER / 50, stream.read(&mut ignored)).await {
            break;
        }
    }
    let until_closed = async {
        if stream.shutdown().await.is_ok() {
            while stream.read(&mut ignored).await.is_ok_and(|len| len > 0) {}
        }
    };
    // A client that does not close in time is disconnected.
    let _ = tokio::time::timeout(LINGER, until_closed).await;
}

/// Polls the connection once, and then flushes everything that it wrote to the buffer.
fn turn<S: AsyncWrite + Unpin>(
    serving: Pin<&mut impl Future<Output = hyper::Result<()>>>,
    stream: &BufferedStream<S>,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Box<dyn std::error::Error + Send + Sync>>> {
    if let Poll::Ready(ended) = serving.poll(cx) {
        // Nothing is left to be sent: the connection was shut down, or it failed.
        return Poll::Ready(ended.map_err(Into::into));
    }
    match stream.poll_drain(cx) {
        Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
        // Both the connection and the pending writes have registered the waker.
        Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_yields_goes_on_in_a_task_of_its_own() {
        use hyper::rt::Executor as _;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let connection = tokio::spawn(async move {
            InlineExecutor.execute(async move {
                let first = tokio::task::id();
                tokio::task::yield_now().await;
                sender.send((first, tokio::task::id())).unwrap();
            });
            tokio::task::id()
        });
        let (first, second) = receiver.await.unwrap();
        let connection = connection.await.unwrap();
        assert!(first == connection && second != connection);
    }
}
