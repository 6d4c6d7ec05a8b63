//! Handles the Flight method `DoAction`. Requests and results are encoded as JSON.

use std::sync::Arc;
use std::time::Duration;

use arrow_flight::Result as ActionResult;
use bytes::Bytes;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_engine::peers::FooterAnswer;
use flightcache_engine::plan::Purpose;
use flightcache_proto::action::{
    self, BoundsRequest, CancelUserRequest, DrainRequest, History, PROBE_BYTES, ProbeRequest, SetCapacityRequest, SlotMapAnswer,
    SlotMapRequest, SourcesInfo, SourcesRequest, StatementsRequest, TableRequest, UrlRequest,
};
use flightcache_proto::listing::ListRequest;
use flightcache_proto::zones::{ZoneFields, ZonedAnswer};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use flightcache_statements::Sql;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::do_get::describe;
use super::encode::encapsulated_schema;
use super::{download, list};
use crate::access::Caller;

/// Maximum numbers of connections and of objects in one result message. They keep the message well below the size limit of the
/// receiving node.
const CONNECTIONS_IN_RESULT: usize = 64;
/// Maximum number of records of the history in one result. The largest record has about 20 kB.
const RECORDS_IN_RESULT: usize = 100;
const OBJECTS_IN_RESULT: usize = 16;

/// Runs one Flight action. `meter` records the statistics of any planning and loading that the action causes.
pub(super) async fn run(
    sql: &Sql,
    name: &str,
    body: &Bytes,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<ActionResult>>> {
    let engine = sql.engine();
    let results = match name {
        action::STATS => vec![to_result(&engine.reports.stats_for(caller))],
        action::DELETE => vec![to_result(&sql.table_writer.delete(parse(name, body)?, caller).await?)],
        action::WRITTEN => raw_results(sql.table_writer.answer_peer(body, caller).await?),
        action::SCRATCH => raw_results(crate::scratch::answer_peer(engine.scratch(), body.clone(), caller).await?),
        action::SLOT_MAP => {
            let request: SlotMapRequest = parse_or_default(name, body)?;
            let zones = Some(engine.cluster().zones()).filter(|zones| !zones.by_node.is_empty());
            let fields = ZoneFields { zone: engine.cluster().zone().map(str::to_owned), zones };
            let map = engine.slot_map();
            let left_to_move = engine.cluster().left_to_move();
            let set_aside = engine.peers().health().set_aside();
            let map = SlotMapAnswer::new(&map, request);
            let map = map.with_left_to_move(&left_to_move).with_set_aside(&set_aside);
            vec![to_result(&ZonedAnswer { map, fields })]
        }
        action::INFO => {
            let request: UrlRequest = parse(name, body)?;
            let infos = audited(caller, name, &request.url, engine.reports.info(&request.url, caller).await)?;
            return Ok(infos.map(|info| to_result(&info?)).boxed());
        }
        action::TABLE => {
            let request: TableRequest = parse(name, body)?;
            let url = request.url.clone();
            meter.describe("flightcache.url", &url);
            let (table, more) = audited(caller, name, &url, engine.describe(request, caller, meter).await)?;
            let first = to_result(&table);
            return Ok(futures::stream::iter([first]).chain(more.map(|more| to_result(&more?))).boxed());
        }
        action::LAYOUT => Box::pin(layout(sql, ScanRequest::parse(body)?, caller, meter)).await?,
        action::BOUNDS => {
            let request: BoundsRequest = parse(name, body)?;
            let bounds = engine.planner().bounds(&request.url, &request.column, caller).await;
            vec![to_result(&audited(caller, name, &request.url, bounds)?)]
        }
        action::SOURCES => return Ok(sources(sql, body, caller).await),
        action::LIST => {
            let url = parse_or_default::<ListRequest>(name, body)?.url;
            let pages = list::pages(sql, url.as_deref(), caller).await;
            let pages = audited(caller, name, url.as_deref().unwrap_or_default(), pages)?;
            // Each page is fetched from the object store only when it is sent, so the stream needs the meter to count those
            // requests.
            let meter = Arc::clone(meter);
            let next = move |mut pages: BoxStream<'static, _>| meter.paying(async move { Some((pages.next().await?, pages)) });
            return Ok(futures::stream::unfold(pages, next).map(|page: Result<_>| to_result(&page?)).boxed());
        }
        action::EVICT => {
            let request: UrlRequest = parse(name, body)?;
            let evicted = engine.changes.evict_everywhere(&request, caller).await?;
            tracing::info!(
                url = excerpt(&request.url),
                chunks = evicted.chunks,
                bytes = evicted.bytes,
                footers = evicted.footers,
                "evict"
            );
            vec![to_result(&evicted)]
        }
        action::ERASE => vec![to_result(&Box::pin(engine.eraser.erase(&parse::<UrlRequest>(name, body)?.url, caller)).await?)],
        action::ERASED => vec![to_result(&Box::pin(engine.eraser.take_erasure(&parse(name, body)?, caller)).await?)],
        action::REFRESH => {
            vec![to_result(&Box::pin(engine.changes.refresh(&[parse::<UrlRequest>(name, body)?.url], caller)).await?)]
        }
        action::REFRESHED => vec![to_result(&engine.changes.apply_refresh(&parse(name, body)?, caller).await?)],
        action::SET_CAPACITY => {
            let request: SetCapacityRequest = parse(name, body)?;
            engine.set_capacity(request.capacity_bytes, caller)?;
            tracing::info!(capacity_bytes = request.capacity_bytes, "set_capacity");
            vec![to_result(&engine.stats())]
        }
        action::DRAIN => {
            let request: DrainRequest = parse(name, body)?;
            vec![to_result(&engine.peers().drain(&request, caller).await?)]
        }
        action::STATEMENTS => {
            let request: StatementsRequest = parse_or_default(name, body)?;
            let ends = request.cancel.is_some();
            let statements = sql.statements(request, caller).await?;
            if ends {
                caller.audit("end a statement", "", 0, 0, "ok");
            }
            vec![to_result(&statements)]
        }
        action::CANCEL_USER => vec![to_result(&sql.cancel_user(&parse::<CancelUserRequest>(name, body)?.user, caller).await?)],
        action::CONNECTIONS => {
            sql.connections(&parse(name, body)?, caller)?.chunks(CONNECTIONS_IN_RESULT).map(|some| to_result(&some)).collect()
        }
        action::USAGE => sql.usage(parse_or_default(name, body)?, caller).await?.into_parts().iter().map(to_result).collect(),
        action::HISTORY => {
            let History { requests, missing_nodes } = sql.history(parse_or_default(name, body)?, caller).await?;
            let parts =
                requests.chunks(RECORDS_IN_RESULT).map(|some| History { requests: some.to_vec(), missing_nodes: Vec::new() });
            parts.chain([History { requests: Vec::new(), missing_nodes }]).map(|part| to_result(&part)).collect()
        }
        action::SIZING => {
            vec![to_result(&sql.sizing(parse_or_default(name, body)?, caller).await?)]
        }
        action::DUMP => sql.dump(caller)?.iter().map(to_result).collect(),
        action::RENEWED => vec![to_result(&engine.changes.invalidate_overwritten(&parse(name, body)?, caller).await?)],
        action::CACHED => vec![to_result(&engine.parts.has_cached(&parse(name, body)?, caller)?)],
        action::TABLES => sql.exchange_tables(&parse(name, body)?, caller).await?.iter().map(to_result).collect(),
        action::FOOTER => {
            let FooterAnswer { head, bytes } =
                Box::pin(engine.peer_server.cached_peer_footer(&parse(name, body)?, caller)).await?;
            let bytes = bytes.into_iter().map(|body| Ok(ActionResult { body }));
            [to_result(&head)].into_iter().chain(bytes).collect()
        }
        action::LOAD_FOOTER => raw_results(Box::pin(engine.peer_server.load_peer_footer(body, caller, meter)).await?),
        action::MOVE => vec![to_result(&Box::pin(engine.mover.take_over(body, caller, meter)).await?)],
        action::LISTING => raw_results(engine.peer_server.peer_listing(body.clone(), caller, meter).await?),
        action::WARM_RULES => {
            vec![to_result(&Box::pin(engine.warmer().act(parse_or_default(name, body)?, caller, meter)).await?)]
        }
        action::WARMING => vec![to_result(&engine.warmer().answer_peer(body, caller).await?)],
        action::WARM => {
            let request = ScanRequest::parse(body)?;
            describe(name, &request, caller, meter);
            engine.tables().check(&request.url, caller).await?;
            caller.audit(name, &request.url, 0, 0, "ok");
            return Ok(engine
                .warmer()
                .warm_all_zones(request, caller.clone(), Arc::clone(meter))
                .map(|progress| progress.and_then(|progress| to_result(&progress)))
                .boxed());
        }
        action::WARM_ZONE => {
            caller.check_server()?;
            let progress = engine.warmer().warm(ScanRequest::parse(body)?, caller.clone(), Arc::clone(meter));
            vec![to_result(&progress.boxed().try_fold(None, |_, last| std::future::ready(Ok(Some(last)))).await?)]
        }
        _ => {
            return Err(Error::invalid(format!(
                "unknown action {name:?}; there are {}",
                action::ALL.iter().chain([&download::LISTED]).map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
            )));
        }
    };
    Ok(futures::stream::iter(results).boxed())
}

/// Responds to [`action::LAYOUT`].
async fn layout(sql: &Sql, request: ScanRequest, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Vec<Result<ActionResult>>> {
    describe(action::LAYOUT, &request, caller, meter);
    if request.limit.is_some() || request.rows.is_some() || request.aggregation.is_some() {
        return Err(Error::invalid("shards take no limit, row numbers or aggregation"));
    }
    if let Some(view) = sql.scanned_view(&request.url, caller) {
        let message = format!("{view:?} is a view, which has no shards: shard one of its tables, or put its rows into a table");
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let url = request.url.clone();
    let plan = sql.engine().plan_to_read(Purpose::Read, &Ticket::Scan(request), caller, meter).await;
    let plan = audited(caller, action::LAYOUT, &url, plan)?;
    let (header, objects) = plan.layout(encapsulated_schema(plan.answer_schema())?.into());
    Ok([to_result(&header)].into_iter().chain(objects.chunks(OBJECTS_IN_RESULT).map(|some| to_result(&some))).collect())
}

/// Responds to [`action::PROBE`].
pub(super) async fn probe(engine: &Engine, body: &[u8], caller: &Caller) -> Result<Vec<ActionResult>> {
    static PADDING: [u8; PROBE_BYTES] = [0; PROBE_BYTES];
    let request: ProbeRequest = if body.is_empty() { ProbeRequest::default() } else { parse(action::PROBE, body)? };
    if let Some(url) = &request.sample {
        caller.check_server()?;
        engine.sources().object(url, caller)?.read_sample().await?;
        return Ok(vec![to_result(&true)?]);
    }
    let Some(root) = &request.source else {
        return Ok(vec![to_result(&engine.peers().probed(&request))?, ActionResult { body: Bytes::from_static(&PADDING) }]);
    };
    caller.check_server()?;
    let source = engine.sources().iter().find(|source| source.root() == root);
    match source {
        Some(source) if source.is_well().await => Ok(Vec::new()),
        _ => Err(Error::new(ErrorKind::Unavailable, "this node cannot confirm that the source's store is healthy")),
    }
}

async fn sources(sql: &Sql, body: &[u8], caller: &Caller) -> BoxStream<'static, Result<ActionResult>> {
    // A body that cannot be parsed means the default request, because clients may send an empty or meaningless body.
    let request: SourcesRequest = serde_json::from_slice(body).unwrap_or_default();
    if request.catalog_wait_ms > 0 {
        sql.engine().tables().names().discover(caller).await;
    }
    let mut sources =
        SourcesInfo { tables: sql.table_urls(caller), ..sql.engine().describer.sources_info(sql.engine().sources(), caller) };
    // A wait of exactly 1 ms means that the Python client has just failed to resolve a table name. Some tables
    // can be queried but are normally left out of listings. Add these tables, because the client may be looking for one of
    // them.
    if request.catalog_wait_ms == 1 {
        sources.tables.extend(sql.engine().tables().names().unlisted(caller));
    }
    sources.search_gaps = sql.engine().tables().names().search_gaps(caller);
    let catalogs = sql.external_catalogs(caller);
    // Released clients use this action as a ping, and wait only for the response headers. Query the external catalogs inside
    // the response stream, so that they do not delay the headers.
    let result = async move {
        let listings = catalogs.list(Duration::from_millis(request.catalog_wait_ms)).await;
        for (table, _) in listings.iter().flat_map(|listing| &listing.tables) {
            sources.tables.entry(table.to_string()).or_insert_with_key(String::clone);
        }
        to_result(&sources)
    };
    futures::stream::once(result).boxed()
}

/// Writes an audit line for a successful operation on `url`, and returns `answer` unchanged. On failure, it only records the
/// operation and the URL, because the request's error handling writes the line.
pub(super) fn audited<T>(caller: &Caller, what: &str, url: &str, answer: Result<T>) -> Result<T> {
    match &answer {
        Ok(_) => caller.audit(what, url, 0, 0, "ok"),
        Err(_) => caller.asks(what, url),
    }
    answer
}

pub(super) fn parse<T: DeserializeOwned>(name: &str, body: &[u8]) -> Result<T> {
    serde_json::from_slice(body)
        .map_err(|e| Error::invalid(format!("{name}: its body is not the JSON that this action expects: {e}")))
}

/// Parses the body of an action that takes an empty body, or `null`, for its default request.
fn parse_or_default<T: DeserializeOwned + Default>(name: &str, body: &[u8]) -> Result<T> {
    let request: Option<T> = if body.is_empty() { None } else { parse(name, body)? };
    Ok(request.unwrap_or_default())
}

fn raw_results(bodies: Vec<Bytes>) -> Vec<Result<ActionResult>> {
    bodies.into_iter().map(|body| Ok(ActionResult { body })).collect()
}

pub(super) fn to_result(answer: &impl Serialize) -> Result<ActionResult> {
    let body = serde_json::to_vec(answer).map_err(Error::internal_from)?;
    Ok(ActionResult { body: body.into() })
}
