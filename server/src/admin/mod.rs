//! The admin port, which serves metrics, health, readiness, the operators' page and SQL over HTTP. It is separate from the data
//! port, so that it responds even when that port is busy.

mod history;
mod page;
mod preview;
mod problems;
mod sources;
mod sql;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Request, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Router, middleware};
use flightcache_engine::engine::Engine;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::Instant;
use tower::ServiceExt as _;

use self::history::History;
use self::page::Page;
pub(crate) use self::page::Ports;
use crate::access::{ConnectionInfo, SecureListener, SecureStream};
use crate::connections::{serve_connections, stop_requested};
use crate::request::Requests;
pub use crate::settings::Prices;

#[derive(Clone, Debug)]
pub(crate) struct AdminConfig {
    /// Time that a connection has for its request, from the first byte to the last.
    pub timeout: Duration,
    /// Time that a client may stop reading a streamed response before the response is aborted.
    pub reader_timeout: Duration,
    pub max_connections: usize,
    /// The host name that the server advertises, if any.
    pub host: Option<String>,
    /// Whether the port listens only on a loopback address.
    pub is_loopback: bool,
    pub prices: Prices,
}

#[derive(Clone)]
pub(crate) struct Admin {
    engine: Arc<Engine>,
    ready: Arc<AtomicBool>,
    page: Arc<Page>,
    is_loopback: bool,
    timeout: Duration,
    reader_timeout: Duration,
    max_connections: usize,
}

#[derive(Clone, Debug)]
struct Deadline {
    at: watch::Sender<Instant>,
    timeout: Duration,
    reader_timeout: Duration,
}

impl Deadline {
    fn new(timeout: Duration, reader_timeout: Duration) -> Self {
        Self { at: watch::Sender::new(Instant::now() + timeout), timeout, reader_timeout }
    }

    /// Restarts the deadline with the time that the client has to read the next part of a streamed response.
    fn wait_for_reader(&self) {
        self.at.send_replace(Instant::now() + self.reader_timeout);
    }

    fn extend(&self, more: Duration) {
        self.at.send_modify(|at| *at += more);
    }

    /// Restarts the deadline with the full timeout of a new connection.
    fn reset(&self) {
        self.at.send_replace(Instant::now() + self.timeout);
    }

    async fn passed(&self) {
        let mut at = self.at.subscribe();
        loop {
            let until = *at.borrow_and_update();
            tokio::select! {
                () = tokio::time::sleep_until(until) => return,
                // `changed` cannot fail, because `self` holds a sender.
                _ = at.changed() => {}
            }
        }
    }
}

impl Admin {
    /// Creates the admin service. `ready` is false until the data port listens, and again while that port drains.
    pub(crate) fn new(config: AdminConfig, requests: Arc<Requests>, ready: Arc<AtomicBool>, ports: Ports) -> Self {
        let sql = Arc::clone(&requests.sql);
        let access = Arc::clone(&requests.access);
        let engine = Arc::clone(sql.engine());
        let AdminConfig { timeout, reader_timeout, max_connections, host, is_loopback, prices } = config;
        engine.ledger().set_prices(flightcache_base::telemetry::store_use::StorePrices {
            per_read: prices.million_requests / 1e6,
            per_byte: prices.gigabyte / 1e9,
            per_cross_zone_byte: prices.cross_zone_gigabyte / 1e9,
        });
        let page = Arc::new(Page { requests, sql, access, history: History::default(), prices, host, ports });
        Self { engine, ready, page, is_loopback, timeout, reader_timeout, max_connections }
    }

    /// Serves one request per connection until `stopped` becomes true.
    pub(crate) async fn serve(self, listener: SecureListener, stopped: watch::Receiver<bool>) {
        let (page, timeout, max_connections) = (Arc::clone(&self.page), self.timeout, self.max_connections);
        let engine = Arc::clone(&self.engine);
        let reader_timeout = self.reader_timeout;
        let router = self.router();
        let connections = serve_connections(listener, max_connections, stopped.clone(), |stream, client| {
            answer(stream, Arc::new(client), router.clone(), Deadline::new(timeout, reader_timeout), stopped.clone())
        });
        tokio::select! {
            () = connections => {}
            () = page.history.follow(&engine) => {}
        }
    }

    fn router(self) -> Router {
        let page = page::router(Arc::clone(&self.page));
        Router::new()
            .route("/metrics", get(metrics))
            .route("/healthz", get(|| async { "ok\n" }))
            .route("/readyz", get(ready))
            .route_layer(middleware::from_fn_with_state(Arc::clone(&self.page), page::admit_to_metrics))
            .with_state(self)
            .merge(page)
    }
}

async fn answer(
    stream: SecureStream,
    client: Arc<ConnectionInfo>,
    router: Router,
    deadline: Deadline,
    stopped: watch::Receiver<bool>,
) {
    let has_request = AtomicBool::new(false);
    let service = service_fn(|mut request: Request<Incoming>| {
        has_request.store(true, Ordering::Relaxed);
        request.extensions_mut().insert(Arc::clone(&client));
        request.extensions_mut().insert(deadline.clone());
        router.clone().oneshot(request)
    });
    let mut http = http1::Builder::new();
    let mut serving = pin!(http.keep_alive(false).serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        biased;
        ended = serving.as_mut() => ended,
        () = deadline.passed() => {
            tracing::debug!(client.address, "a request to the admin port took too long");
            return;
        }
        () = stop_requested(stopped) => {
            // A client that has paused before the end of its request's headers may never continue.
            if !has_request.load(Ordering::Relaxed) {
                return;
            }
            tokio::select! {
                ended = serving => ended,
                () = deadline.passed() => return,
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection to the admin port ended");
    }
}

async fn metrics(State(admin): State<Admin>, headers: HeaderMap) -> impl IntoResponse {
    // On loopback, reject unknown host names to prevent DNS rebinding. On other addresses, scrapers may use any name.
    let is_foreign = headers.get(header::HOST).is_some_and(|host| !host.to_str().is_ok_and(|host| admin.page.is_own(host)));
    if admin.is_loopback && is_foreign {
        return (
            StatusCode::FORBIDDEN,
            [(header::CONTENT_TYPE, "text/plain")],
            "use an IP address or localhost as the host name\n".to_owned(),
        );
    }
    admin.engine.warmer().publish_gauges(admin.page.access.is_open()).await;
    admin.engine.reports.publish_gauges();
    admin.engine.metrics().sources_failing.set(sources::count_failing(admin.engine.sources()) as i64);
    match admin.engine.metrics().render() {
        Ok(text) => (StatusCode::OK, [(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, [(header::CONTENT_TYPE, "text/plain")], error),
    }
}

async fn ready(State(admin): State<Admin>) -> impl IntoResponse {
    if admin.ready.load(Ordering::Acquire) {
        (StatusCode::OK, "ready\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
    }
}
