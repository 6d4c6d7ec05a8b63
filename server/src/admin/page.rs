//! The operators' web page and its JSON API. They require the same credentials as the other ports.
//!
//! Other websites can reach this port through an operator's browser, so [`admit`] prevents them from reading or changing
//! anything. An API request needs a header that browsers do not send across origins, the server's own origin, and a host name
//! that belongs to the server.
//!
//! Tests: `server/tests/it/page.rs`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Extension, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use flightcache_base::telemetry::store_use::Verb;
use flightcache_engine::reports::Hottest;
use flightcache_engine::reports::TierCounts;
use flightcache_proto::action::{
    HistoryRequest, Savings, Sizing, StatementUsage, StatementsRequest, Stats, TableUsage, Totals, UsageRequest, WarmRuleStatus,
};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::Sql;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::history::{History, Sample};
use super::preview::answer;
use super::problems::{self, Problem};
use super::sources::{self, SourceState};
use super::{Deadline, Prices};
use crate::access::{Access, Caller, ConnectionInfo};
use crate::request::Requests;

const HTML: &str = include_str!("page/index.html");
const CSS: &str = include_str!("page/page.css");
const SCRIPT: &str = concat!(
    include_str!("page/page.js"),
    include_str!("page/overview.js"),
    include_str!("page/sql.js"),
    include_str!("page/sidebar.js")
);

/// A header that marks requests from the admin page. Browsers do not let other websites send it to this server.
const PAGE_HEADER: HeaderName = HeaderName::from_static("x-flightcache-page");
/// Security headers for each response. They forbid external resources, embedding in other pages, and form submissions.
const HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];
/// Maximum size of a request body. It is lower than the limit for Flight, because these bodies count against no memory budget.
const MAX_BODY_BYTES: usize = 2 << 20;
/// Maximum number of users, of tables and of finished requests that the page lists.
const MAX_LISTED: usize = 100;
const HOUR_MS: u64 = 3_600_000;
/// Number of most-read tables, and of most-read columns, that the page lists.
const HOTTEST: usize = 25;

pub(super) struct Page {
    pub(super) requests: Arc<Requests>,
    pub(super) sql: Arc<Sql>,
    pub(super) access: Arc<Access>,
    pub(super) history: History,
    pub(super) prices: Prices,
    /// The host name that the server advertises, if any.
    pub(super) host: Option<String>,
    pub(super) ports: Ports,
}

/// Where the server listens, so that the page can show how to connect.
#[derive(Serialize)]
pub(crate) struct Ports {
    pub(crate) admin: SocketAddr,
    pub(crate) flight: SocketAddr,
    pub(crate) postgres: Option<SocketAddr>,
    pub(crate) advertise: Option<String>,
}

pub(super) fn router(page: Arc<Page>) -> Router {
    let asked = Router::new()
        .route("/", get(|| async { ([(header::CONTENT_TYPE, "text/html; charset=utf-8")], HTML) }))
        .route("/api/figures", get(figures))
        .route("/api/requests", post(requests))
        .route("/api/cancel", post(cancel))
        .route("/api/sql", post(sql))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(Arc::clone(&page), admit));
    asked
        .route("/page.css", get(|| async { ([(header::CONTENT_TYPE, "text/css")], CSS) }))
        .route("/page.js", get(|| async { ([(header::CONTENT_TYPE, "text/javascript")], SCRIPT) }))
        .layer(middleware::map_response(|mut response: Response| async {
            response.headers_mut().extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
            response
        }))
        .with_state(page)
}

/// Rejects cross-site requests, and authenticates all others.
async fn admit(
    State(page): State<Arc<Page>>,
    Extension(client): Extension<Arc<ConnectionInfo>>,
    mut request: Request,
    next: Next,
) -> Response {
    let headers = request.headers();
    let is_data = request.uri().path().starts_with("/api/");
    if let Err(error) = page.check_origin(headers, is_data, request.uri().path() == "/api/sql") {
        return refusal(&error);
    }
    match page.access.authenticate(headers, &client).await {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(error) => {
            let mut response = refusal(&error);
            if error.kind == ErrorKind::Unauthenticated && page.access.takes_credentials(&client) {
                // This makes the browser prompt for credentials. The user name is ignored, and the password is the token.
                let basic = HeaderValue::from_static("Basic realm=\"flightcache\", charset=\"UTF-8\"");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, basic);
            }
            response
        }
    }
}

/// Middleware for the metrics and health endpoints. It requires credentials only if `private_metrics` is set.
pub(super) async fn admit_to_metrics(
    State(page): State<Arc<Page>>,
    Extension(client): Extension<Arc<ConnectionInfo>>,
    request: Request,
    next: Next,
) -> Response {
    if page.access.has_private_metrics()
        && let Err(error) = page.access.authenticate(request.headers(), &client).await
    {
        return refusal(&error);
    }
    next.run(request).await
}

impl Page {
    fn check_origin(&self, headers: &HeaderMap, is_data: bool, is_sql: bool) -> Result<()> {
        let denied = |message: String| Err(Error::new(ErrorKind::Denied, message));
        let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = text(header::HOST).unwrap_or_default();
        // With authentication, DNS rebinding is harmless, because browsers do not send credentials to another host name.
        if self.access.is_open() && !self.is_own(host) {
            return denied(format!(
                "{host:?} is not this server: ask it by an address, as localhost, or as the host of --advertise"
            ));
        }
        if !is_data {
            return Ok(());
        }
        if is_sql && !headers.contains_key(PAGE_HEADER) && !super::sql::needs_preflight(headers) {
            return denied(
                "any website could send this request: add Content-Type: application/json or application/sql, or a bearer"
                    .to_owned(),
            );
        }
        if !is_sql && !headers.contains_key(PAGE_HEADER) {
            return denied(format!("this is for the server's own page: others need the header {PAGE_HEADER}"));
        }
        match text(header::ORIGIN) {
            Some(origin) if origin.split_once("://").is_none_or(|(_, of)| of != host) => {
                denied(format!("{origin} is another website"))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether `host` is an IP address, `localhost` or the advertised host. Other names could come from DNS rebinding.
    pub(super) fn is_own(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<http::uri::Authority>() else { return false };
        let name = authority.host().trim_matches(['[', ']']);
        let is_named = |own: &str| name.eq_ignore_ascii_case(own);
        name.parse::<IpAddr>().is_ok() || is_named("localhost") || self.host.as_deref().is_some_and(is_named)
    }
}

#[derive(Serialize)]
struct Figures<'a> {
    node: &'a str,
    stats: Stats,
    disk_shortfall_bytes: u64,
    tiers: TierCounts,
    prices: Prices,
    bill: Bill,
    history: Vec<Sample>,
    statements: Vec<StatementUsage>,
    users: Vec<(String, Totals)>,
    table_usage: Vec<TableUsage>,
    missing_nodes: Vec<String>,
    hottest: Hottest,
    nodes: Vec<NodeShare>,
    tables: Vec<String>,
    sources: Vec<SourceState>,
    problems: Vec<Problem>,
    warm: Vec<WarmRuleStatus>,
    prefetch: Option<flightcache_proto::action::PrefetchStats>,
    sizing: Sizing,
    ports: &'a Ports,
    has_tls: bool,
    needs_token: bool,
}

/// What this node's requests to the stores have cost.
#[derive(Serialize)]
struct Bill {
    listings: u64,
    cost: f64,
    #[serde(flatten)]
    savings: Savings,
}

#[derive(Serialize)]
struct NodeShare {
    id: String,
    uri: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    state: &'static str,
    slots: u32,
    share: f64,
    left_to_move: u64,
    /// The health problem that makes the local node avoid this peer, or `None` if the peer is used normally.
    set_aside: Option<&'static str>,
}

async fn figures(State(page): State<Arc<Page>>, Extension(caller): Extension<Caller>) -> Response {
    let engine = page.sql.engine();
    let (usage, sizing) =
        tokio::join!(page.sql.usage(UsageRequest::default(), &caller), page.sql.sizing(UsageRequest::default(), &caller));
    let mut usage = match usage {
        Ok(usage) => usage,
        Err(error) => return refusal(&error),
    };
    let mut users = usage.by_user();
    users.truncate(MAX_LISTED);
    usage.tables.truncate(MAX_LISTED);
    // This traverses everything in the cache, so it runs on a blocking thread.
    let hottest = {
        let (engine, caller) = (Arc::clone(engine), caller.clone());
        tokio::task::spawn_blocking(move || engine.reports.hottest(HOTTEST, &caller)).await.unwrap_or_default()
    };
    let warm = engine.warmer().rules(&caller).await;
    let tiers = engine.reports.tier_counts();
    let zones = engine.cluster().zones();
    let left_to_move = engine.cluster().left_to_move();
    let set_aside = engine.peers().health().set_aside();
    let nodes = zones.slots_owned().into_iter().map(|(node, zone, owned)| NodeShare {
        left_to_move: left_to_move.get(&node.id).copied().unwrap_or(0),
        set_aside: set_aside.get(&node.id).map(|sickness| sickness.symptom()),
        id: node.id,
        uri: node.uri,
        zone: zone.map(str::to_owned),
        state: node.state.as_str(),
        slots: owned.total,
        share: f64::from(owned.preferred) / f64::from(flightcache_proto::SLOT_COUNT),
    });
    let used = engine.ledger().store_use(engine.metrics());
    let prices = engine.ledger().prices();
    json(&Figures {
        node: engine.cluster().node_id(),
        stats: engine.reports.stats_for(&caller),
        disk_shortfall_bytes: engine.store().disk().shortfall_bytes(),
        tiers,
        prices: page.prices,
        bill: Bill { listings: used.sent(Verb::List), cost: used.cost(prices), savings: used.savings(prices) },
        history: page.history.until(Sample::new(tiers, engine.metrics())),
        statements: usage.statements,
        users,
        table_usage: usage.tables,
        missing_nodes: usage.missing_nodes,
        hottest,
        nodes: nodes.collect(),
        tables: page.sql.table_names(&caller),
        sources: sources::states(engine.sources(), &caller),
        problems: problems::visible_to(&caller, engine),
        warm,
        prefetch: engine.prefetcher().stats(),
        sizing: sizing.unwrap_or_default(),
        ports: &page.ports,
        has_tls: page.access.has_tls(),
        needs_token: !page.access.is_open(),
    })
}

/// Returns finished requests. With `slowest`, they are those of the last hour.
async fn requests(State(page): State<Arc<Page>>, Extension(caller): Extension<Caller>, body: Bytes) -> Response {
    let history = async {
        let HistoryRequest { failed, slowest, .. } = parse(&body)?;
        let since_ms = if slowest { flightcache_cluster::now_ms().saturating_sub(HOUR_MS) } else { 0 };
        page.sql
            .history(HistoryRequest { failed, slowest, since_ms, limit: Some(MAX_LISTED), ..Default::default() }, &caller)
            .await
    };
    history.await.map_or_else(|error| refusal(&error), |history| json(&history))
}

#[derive(Deserialize)]
struct CancelRequest {
    id: String,
}

async fn cancel(State(page): State<Arc<Page>>, Extension(caller): Extension<Caller>, body: Bytes) -> Response {
    let cancelled = async {
        let CancelRequest { id } = parse(&body)?;
        page.sql.statements(StatementsRequest { cancel: Some(id), passed_on: None }, &caller).await
    };
    cancelled.await.map_or_else(|error| refusal(&error), |cancelled| json(&cancelled))
}

#[derive(Deserialize)]
struct SqlRequest {
    statement: String,
    dialect: Option<String>,
}

async fn sql(
    State(page): State<Arc<Page>>,
    Extension(caller): Extension<Caller>,
    Extension(deadline): Extension<Deadline>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    if !headers.contains_key(PAGE_HEADER) {
        return super::sql::respond(&page.requests, caller, deadline, &headers, &body).await;
    }
    deadline.extend(page.sql.timeout());
    let answer = async {
        let SqlRequest { statement, dialect } = parse(&body)?;
        answer(page.requests.begin(super::sql::in_session(caller, None, dialect.as_deref())?, Some(&headers)), statement).await
    };
    let answer = answer.await;
    // Give the client a fresh timeout to read the response.
    deadline.reset();
    answer.map_or_else(|error| refusal(&error), |answer| json(&answer))
}

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|e| Error::invalid(format!("the body is not the expected JSON: {e}")))
}

fn json(answer: &impl Serialize) -> Response {
    match serde_json::to_vec(answer) {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], Body::from(body)).into_response(),
        Err(error) => refusal(&Error::internal(error.to_string())),
    }
}

pub(super) fn refusal(error: &Error) -> Response {
    #[derive(Serialize)]
    struct Refusal<'a> {
        error: &'a str,
    }
    let status = match error.kind {
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::Denied => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::InvalidRequest | ErrorKind::Unsupported => StatusCode::BAD_REQUEST,
        ErrorKind::ResourceExhausted | ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, json(&Refusal { error: &error.message })).into_response()
}
