//! The Flight methods.

use std::sync::Arc;
use std::time::Instant;

use arrow_flight::flight_descriptor::DescriptorType;
use arrow_flight::flight_service_server::FlightService;
use arrow_flight::{
    Action, ActionType, Criteria, Empty, FlightData, FlightDescriptor, FlightEndpoint, FlightInfo, HandshakeRequest,
    HandshakeResponse, Location, PollInfo, PutResult, Result as ActionResult, SchemaResult, Ticket as FlightTicket,
};
use bytes::Bytes;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_engine::footers::PackedFooter;
use flightcache_engine::plan::Purpose;
use flightcache_macros::async_impl;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Slot, SlotMap, Ticket, action};
use flightcache_statements::Sql;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::actions::{self, audited};
use super::do_get::describe;
use super::encode::encapsulated_schema;
use super::port::LocalClient;
use super::request_memory::{RequestBytes, parsed_bytes};
use super::status::status;
use super::{download, sql, view_scans};
use crate::access::{Access, Caller, bearer_of};
use crate::request::count_failure;

/// Target decoded size of the part of a scan that one endpoint returns.
const SHARE_BYTES: u64 = 256 << 20;
/// Maximum number of endpoints into which a scan is split.
const MAX_SHARES: u64 = 64;
/// The special Flight location that tells a client to fetch an endpoint over its existing connection.
const REUSE_CONNECTION: &str = "arrow-flight-reuse-connection://?";

/// Implements Arrow Flight and Flight SQL on top of an [`Engine`].
#[derive(Clone)]
pub(crate) struct FlightcacheService {
    engine: Arc<Engine>,
    sql: Arc<Sql>,
}

type TonicResult<T> = Result<Response<T>, Status>;
type TonicStream<T> = BoxStream<'static, Result<T, Status>>;

impl FlightcacheService {
    pub(crate) fn new(sql: Arc<Sql>) -> Self {
        Self { engine: Arc::clone(sql.engine()), sql }
    }

    fn count<T>(&self, method: &str, result: Result<T>) -> Result<T, Status> {
        let metrics = self.engine.metrics();
        match &result {
            Ok(_) => metrics.requests.with_label_values(&[method, "ok"]).inc(),
            Err(error) => count_failure(metrics, method, error),
        }
        result.map_err(|error| status(&error))
    }

    /// Plans a descriptor, and returns its schema and endpoints. `is_local` is true if the client is connected over a Unix
    /// socket.
    async fn flight_info(
        &self,
        descriptor: FlightDescriptor,
        caller: &Caller,
        is_local: bool,
        accepted: sql::Accepted,
        bytes: Option<&RequestBytes>,
        meter: &Arc<ScanMeter>,
    ) -> Result<FlightInfo> {
        if sql::is_flight_sql(&descriptor.cmd) {
            return sql::info(&self.sql, descriptor, accepted, caller, meter).await;
        }
        let started = Instant::now();
        let request = scan_of(&descriptor, bytes)?;
        describe("describe", &request, caller, meter);
        if let Some(url) = self.sql.scanned_view(&request.url, caller) {
            return Box::pin(view_scans::info(&self.sql, descriptor, ScanRequest { url, ..request }, caller, meter)).await;
        }
        if accepted.is_small_scan {
            self.engine.opener.expect_small(&request, caller);
        }
        let url = request.url.clone();
        let plan = self.engine.plan_to_read(flightcache_engine::plan::Purpose::Read, &Ticket::Scan(request), caller, meter).await;
        let plan = audited(caller, "describe", &url, plan)?;
        let map = self.engine.peers().serving_map();
        let shares = plan.shares(&map, SHARE_BYTES, MAX_SHARES);
        let vetted = Box::pin(self.engine.peers().vetted_map(shares.iter().map(|(_, slot)| *slot).collect())).await;
        let shares = if Arc::ptr_eq(&map, &vetted) { shares } else { plan.shares(&vetted, SHARE_BYTES, MAX_SHARES) };
        // An endpoint without a location is fetched over the current connection. The socket's path is not advertised, because it
        // may be wrong or missing in the client's file system.
        let is_here = is_local && self.engine.slot_map().nodes().len() == 1;
        let mut info = FlightInfo {
            schema: encapsulated_schema(plan.answer_schema())?,
            flight_descriptor: Some(descriptor),
            total_records: plan.exact_rows().map_or(-1, |rows| rows as i64),
            total_bytes: if plan.exact_rows().is_some() { plan.estimated_bytes() as i64 } else { -1 },
            ordered: true,
            ..FlightInfo::default()
        };
        for (ticket, slot) in shares {
            info.endpoint.push(endpoint(&self.engine, &vetted, ticket.encode().into(), slot, is_here));
        }
        let stats = meter.snapshot();
        if stats.stale {
            // Flag possibly stale data in the `FlightInfo`. The later `DoGet` calls read a fixed snapshot without contacting
            // the store to revalidate it, so they may not report staleness.
            info.app_metadata = serde_json::json!({"stale": true}).to_string().into();
        }
        tracing::info!(
            url = excerpt(&url),
            endpoints = info.endpoint.len(),
            store_requests = stats.store_requests,
            fetch_us = stats.fetch_us,
            elapsed_us = started.elapsed().as_micros() as u64,
            "get_flight_info"
        );
        Ok(info)
    }

    async fn schema(
        &self,
        descriptor: &FlightDescriptor,
        caller: &Caller,
        types: sql::Types,
        bytes: Option<&RequestBytes>,
        meter: &Arc<ScanMeter>,
    ) -> Result<SchemaResult> {
        if sql::is_flight_sql(&descriptor.cmd) {
            return sql::schema(&self.sql, descriptor, types, caller, meter).await;
        }
        let request = scan_of(descriptor, bytes)?;
        describe("describe", &request, caller, meter);
        if let Some(url) = self.sql.scanned_view(&request.url, caller) {
            let scan = ScanRequest { url, ..request };
            return Ok(SchemaResult { schema: Box::pin(view_scans::schema(&self.sql, &scan, caller, meter)).await? });
        }
        let url = request.url.clone();
        let is_of_table = request == ScanRequest::new(&url);
        let schema = match self.engine.planner().plan(Purpose::Read, &Ticket::Scan(request), caller, meter).await {
            // Planning a scan fails if the table has too many files. Read the schema directly from the table in that case.
            Err(error) if error.kind == ErrorKind::ResourceExhausted && is_of_table => {
                Box::pin(async {
                    encapsulated_schema(
                        &self.engine.opener.open_table(&url, tokio::time::Instant::now(), caller, meter).await?.schema().await?.1,
                    )
                })
                .await
            }
            plan => plan.and_then(|plan| encapsulated_schema(plan.answer_schema())),
        };
        Ok(SchemaResult { schema: audited(caller, "describe", &url, schema)? })
    }

    /// Returns one `FlightInfo` for each cached object whose URL starts with `criteria`.
    fn resident(&self, criteria: &[u8], caller: &Caller) -> Result<Vec<FlightInfo>> {
        let prefix = std::str::from_utf8(criteria).map_err(|_| Error::invalid("the criteria is a URL prefix, in UTF-8"))?;
        let objects = self.engine.reports.resident_objects(caller);
        let flight = |(footer, bytes): (Arc<PackedFooter>, u64)| {
            let url = footer.object.url().to_owned();
            let request = ScanRequest::new(&url);
            let metadata = serde_json::json!({"resident_bytes": bytes, "size_bytes": footer.size});
            Ok(FlightInfo {
                schema: encapsulated_schema(&footer.schema.arrow)?,
                flight_descriptor: Some(FlightDescriptor::new_path(vec![url])),
                endpoint: vec![FlightEndpoint::new().with_ticket(FlightTicket::new(Ticket::Scan(request).encode()))],
                total_records: footer.rows as i64,
                total_bytes: bytes as i64,
                ordered: true,
                app_metadata: metadata.to_string().into(),
            })
        };
        objects.into_iter().filter(|(footer, _)| footer.object.url().starts_with(prefix)).map(flight).collect()
    }
}

/// Builds a Flight endpoint that lists the nodes responsible for the hash slot `slot`. If `is_here` is true, it lists no
/// locations, so the client uses its current connection.
pub(super) fn endpoint(engine: &Engine, map: &SlotMap, ticket: Bytes, slot: Slot, is_here: bool) -> FlightEndpoint {
    // Omit nodes that cannot read all of this node's sources, because a client does not try another location after a failure.
    let owners = map.owners(slot).filter(|owner| !is_here && engine.cluster().has_own_sources(&owner.id));
    let mut locations: Vec<_> = owners.filter_map(|owner| owner.uri.clone()).map(|uri| Location { uri }).collect();
    // Clients behind a load balancer cannot reach individual nodes, so add the special location that means "reuse the current
    // connection". If there are no other locations, keep the list empty: an empty list also means "reuse the current
    // connection", and all Flight clients understand it.
    if !locations.is_empty() {
        locations.push(Location { uri: REUSE_CONNECTION.to_owned() });
    }
    let metadata = serde_json::json!({"slot": slot, "epoch": map.epoch()});
    FlightEndpoint {
        ticket: Some(FlightTicket { ticket }),
        location: locations,
        expiration_time: None,
        app_metadata: metadata.to_string().into(),
    }
}

/// Parses the scan in a descriptor, and charges its memory to `bytes`.
fn scan_of(descriptor: &FlightDescriptor, bytes: Option<&RequestBytes>) -> Result<ScanRequest> {
    let scan = match DescriptorType::try_from(descriptor.r#type) {
        Ok(DescriptorType::Path) => match descriptor.path.as_slice() {
            [url] => Ok(ScanRequest::new(url)),
            path => Err(Error::invalid(format!("a path descriptor holds one URL, not {} parts", path.len()))),
        },
        Ok(DescriptorType::Cmd) => ScanRequest::parse(&descriptor.cmd),
        _ => Err(Error::invalid("a descriptor of an unknown type")),
    }?;
    if let Some(bytes) = bytes {
        bytes.grow(parsed_bytes(&scan))?;
    }
    Ok(scan)
}

/// Returns the caller that the port authenticated for this request.
fn caller<T>(request: &Request<T>) -> Result<Caller> {
    request.extensions().get().cloned().ok_or_else(|| Error::internal("the request was not authenticated"))
}

/// Returns the request's memory reservation, if the port made one.
fn memory_reservation<T>(request: &Request<T>) -> Option<Arc<RequestBytes>> {
    request.extensions().get().cloned()
}

/// Returns the meter that collects the request's statistics.
fn meter<T>(request: &Request<T>) -> Arc<ScanMeter> {
    request.extensions().get().cloned().unwrap_or_default()
}

fn unsupported<T>(method: &str) -> TonicResult<T> {
    Err(Status::unimplemented(format!("{method} is not supported")))
}

#[async_impl]
impl FlightService for FlightcacheService {
    type HandshakeStream = TonicStream<HandshakeResponse>;
    type ListFlightsStream = TonicStream<FlightInfo>;
    type DoGetStream = TonicStream<FlightData>;
    type DoPutStream = TonicStream<PutResult>;
    type DoActionStream = TonicStream<ActionResult>;
    type ListActionsStream = TonicStream<ActionType>;
    type DoExchangeStream = TonicStream<FlightData>;

    async fn get_flight_info(&self, request: Request<FlightDescriptor>) -> TonicResult<FlightInfo> {
        let is_local = request.extensions().get::<LocalClient>().is_some();
        let (caller, bytes, meter) = (caller(&request), memory_reservation(&request), meter(&request));
        let accepted = sql::Accepted::by(request.metadata());
        let info =
            async { self.flight_info(request.into_inner(), &caller?, is_local, accepted, bytes.as_deref(), &meter).await }.await;
        self.count("get_flight_info", info).map(Response::new)
    }

    async fn get_schema(&self, request: Request<FlightDescriptor>) -> TonicResult<SchemaResult> {
        let (bytes, meter) = (memory_reservation(&request), meter(&request));
        let types = sql::Accepted::by(request.metadata()).types;
        let schema = async { self.schema(request.get_ref(), &caller(&request)?, types, bytes.as_deref(), &meter).await }.await;
        self.count("get_schema", schema).map(Response::new)
    }

    async fn list_flights(&self, request: Request<Criteria>) -> TonicResult<TonicStream<FlightInfo>> {
        let flights = caller(&request).and_then(|caller| self.resident(&request.get_ref().expression, &caller));
        let flights = self.count("list_flights", flights)?;
        Ok(Response::new(futures::stream::iter(flights).map(Ok).boxed()))
    }

    /// Always fails. Flightcache's port never calls this, because it handles `DoGet` itself to avoid copies.
    async fn do_get(&self, _: Request<FlightTicket>) -> TonicResult<TonicStream<FlightData>> {
        unsupported("DoGet is served only on Flightcache's own Flight port")
    }

    async fn do_action(&self, request: Request<Action>) -> TonicResult<TonicStream<ActionResult>> {
        // Health probes are not user requests, so the metrics do not count them.
        if request.get_ref().r#type == action::PROBE
            && let Ok(caller) = caller(&request)
        {
            let results = actions::probe(&self.engine, &request.get_ref().body, &caller).await.map_err(|error| status(&error))?;
            return Ok(Response::new(futures::stream::iter(results).map(Ok).boxed()));
        }
        let (caller, meter) = (self.count("do_action", caller(&request))?, meter(&request));
        let admitted = request.extensions().get::<crate::request::Request>().cloned().zip(memory_reservation(&request));
        let types = sql::Accepted::by(request.metadata()).driver_types;
        let Action { r#type, body } = request.into_inner();
        meter.describe("flightcache.action", &r#type);
        caller.asks(&r#type, "");
        let results = match sql::run(&self.sql, &r#type, &body, types, &caller, &meter).await {
            None => view_scans::act(&self.sql, &r#type, &body, &caller, &meter).await,
            results => results,
        };
        let results = match (results, admitted) {
            (Some(results), _) => results.map(|results| futures::stream::iter(results).map(Ok).boxed()),
            (None, Some((request, memory))) if r#type == flightcache::download::ACTION => {
                download::run(&self.sql, &body, request, &memory).await
            }
            (None, _) => meter.paying(Box::pin(actions::run(&self.sql, &r#type, &body, &caller, &meter))).await,
        };
        let results = self.count("do_action", results)?;
        Ok(Response::new(results.map_err(|error| status(&error)).boxed()))
    }

    async fn list_actions(&self, _: Request<Empty>) -> TonicResult<TonicStream<ActionType>> {
        let types = action::ALL.iter().copied().chain([download::LISTED]).chain(sql::ACTIONS);
        let types =
            types.map(|(name, description)| Ok(ActionType { r#type: name.to_owned(), description: description.to_owned() }));
        Ok(Response::new(futures::stream::iter(types).boxed()))
    }

    /// Returns the complete `FlightInfo` on the first poll, because creating its endpoints requires only planning.
    async fn poll_flight_info(&self, request: Request<FlightDescriptor>) -> TonicResult<PollInfo> {
        let info = self.get_flight_info(request).await?;
        Ok(info.map(|info| PollInfo { info: Some(info), progress: Some(1.0), ..PollInfo::default() }))
    }

    /// Returns the bearer token for the client's later requests. This is the client's own secret, or a short signed token if
    /// the secret is too long for a response header.
    async fn handshake(&self, request: Request<Streaming<HandshakeRequest>>) -> TonicResult<TonicStream<HandshakeResponse>> {
        let secret = self.count("handshake", bearer_of(request.metadata().as_ref()))?;
        let bearer = secret.map(|secret| match (request.extensions().get::<Arc<Access>>(), caller(&request)) {
            (Some(access), Ok(caller)) => access.handshake_bearer(&caller, secret),
            _ => secret,
        });
        let bearer = bearer.and_then(|bearer| format!("Bearer {bearer}").parse().ok());
        let mut response = Response::new(futures::stream::iter([Ok(HandshakeResponse::default())]).boxed());
        if let Some(bearer) = bearer {
            response.metadata_mut().insert("authorization", bearer);
        }
        Ok(response)
    }

    /// Always fails. Flightcache's port never calls this, because tonic would report a cancelled put as a complete one.
    async fn do_put(&self, _: Request<Streaming<FlightData>>) -> TonicResult<TonicStream<PutResult>> {
        unsupported("DoPut is served only on Flightcache's own Flight port")
    }

    /// Always fails. Flightcache's port never calls this, because it handles `DoExchange` itself.
    async fn do_exchange(&self, _: Request<Streaming<FlightData>>) -> TonicResult<TonicStream<FlightData>> {
        unsupported("DoExchange is served only on Flightcache's own Flight port")
    }
}
