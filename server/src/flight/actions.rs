//! `DoAction`: JSON in, JSON out.

use std::sync::Arc;
use std::time::Duration;

use arrow_flight::Result as ActionResult;
use bytes::Bytes;
use flightcache_proto::action::{
    self, BoundsRequest, CancelUserRequest, DrainRequest, SetCapacityRequest, SlotMapAnswer, SlotMapRequest, SourcesInfo,
    SourcesRequest, StatementsRequest, TableRequest, UrlRequest, UsageRequest, WarmRulesRequest,
};
use flightcache_proto::listing::ListRequest;
use flightcache_proto::{Error, Result, ScanRequest};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::do_get::describe;
use super::{download, list};
use crate::access::Caller;
use crate::sql::Sql;
use crate::store::peers::FooterAnswer;
use crate::telemetry::log::excerpt;
use crate::telemetry::meter::ScanMeter;

/// Keeps a result well below the size of a message that a peer takes.
const CONNECTIONS_IN_RESULT: usize = 64;

/// Answers one action. What planning and loading take for it is counted by `meter`.
pub(super) async fn run(
    sql: &Sql,
    name: &str,
    body: &Bytes,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<ActionResult>>> {
    let engine = sql.engine();
    let results = match name {
        action::STATS => vec![to_result(&engine.with_savings(engine.stats_for(caller)))],
        action::DELETE => vec![to_result(&engine.delete(parse(name, body)?, caller).await?)],
        action::WRITTEN => raw_results(engine.answer_written(body, caller).await?),
        action::SCRATCH => raw_results(crate::scratch::answer_peer(engine.scratch(), body.clone(), caller).await?),
        action::SLOT_MAP => {
            let request: Option<SlotMapRequest> = if body.is_empty() { None } else { parse(name, body)? };
            vec![to_result(&SlotMapAnswer::new(&engine.slot_map(), request.unwrap_or_default()))]
        }
        action::INFO => {
            let request: UrlRequest = parse(name, body)?;
            let infos = audited(caller, name, &request.url, engine.info(&request.url, caller).await)?;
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
        action::BOUNDS => {
            let request: BoundsRequest = parse(name, body)?;
            let bounds = engine.catalog().bounds(&request.url, &request.column, caller).await;
            vec![to_result(&audited(caller, name, &request.url, bounds)?)]
        }
        action::SOURCES => return Ok(sources(sql, body, caller).await),
        action::LIST => {
            let request: Option<ListRequest> = if body.is_empty() { None } else { parse(name, body)? };
            let url = request.unwrap_or_default().url;
            let pages = list::pages(sql, url.as_deref(), caller).await;
            let pages = audited(caller, name, url.as_deref().unwrap_or_default(), pages)?;
            // The store is asked as the pages are sent.
            let meter = Arc::clone(meter);
            let next = move |mut pages: BoxStream<'static, _>| meter.paying(async move { Some((pages.next().await?, pages)) });
            return Ok(futures::stream::unfold(pages, next).map(|page: Result<_>| to_result(&page?)).boxed());
        }
        action::EVICT => {
            let request: UrlRequest = parse(name, body)?;
            let evicted = engine.evict_everywhere(&request, caller).await?;
            tracing::info!(
                url = excerpt(&request.url),
                chunks = evicted.chunks,
                bytes = evicted.bytes,
                footers = evicted.footers,
                "evict"
            );
            vec![to_result(&evicted)]
        }
        action::REFRESH => vec![to_result(&Box::pin(engine.refresh(&[parse::<UrlRequest>(name, body)?.url], caller)).await?)],
        action::REFRESHED => vec![to_result(&engine.apply_refresh(&parse(name, body)?, caller)?)],
        action::SET_CAPACITY => {
            let request: SetCapacityRequest = parse(name, body)?;
            engine.set_capacity(request.capacity_bytes, caller)?;
            tracing::info!(capacity_bytes = request.capacity_bytes, "set_capacity");
            vec![to_result(&engine.stats())]
        }
        action::DRAIN => {
            let request: DrainRequest = parse(name, body)?;
            vec![to_result(&engine.drain(&request, caller).await?)]
        }
        action::STATEMENTS => {
            let request: Option<StatementsRequest> = if body.is_empty() { None } else { parse(name, body)? };
            let request = request.unwrap_or_default();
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
        action::USAGE => {
            let request: Option<UsageRequest> = if body.is_empty() { None } else { parse(name, body)? };
            sql.usage_report(request.unwrap_or_default(), caller).await?.into_parts().iter().map(to_result).collect()
        }
        action::SIZING => {
            let request: Option<UsageRequest> = if body.is_empty() { None } else { parse(name, body)? };
            vec![to_result(&sql.sizing(request.unwrap_or_default(), caller).await?)]
        }
        action::DUMP => sql.dump(caller)?.iter().map(to_result).collect(),
        action::RENEWED => vec![to_result(&engine.invalidate_overwritten(&parse(name, body)?, caller).await?)],
        action::CACHED => vec![to_result(&engine.has_cached(&parse(name, body)?, caller)?)],
        action::TABLES => sql.exchange_tables(&parse(name, body)?, caller).await?.iter().map(to_result).collect(),
        action::FOOTER => {
            let FooterAnswer { head, bytes } = engine.peer_footer(&parse(name, body)?, caller)?;
            let bytes = bytes.into_iter().map(|body| Ok(ActionResult { body }));
            [to_result(&head)].into_iter().chain(bytes).collect()
        }
        action::LISTING => raw_results(engine.peer_listing(body.clone(), caller, meter).await?),
        action::WARM_RULES => {
            let request: Option<WarmRulesRequest> = if body.is_empty() { None } else { parse(name, body)? };
            vec![to_result(&Box::pin(engine.warmer().act(request.unwrap_or_default(), caller, meter)).await?)]
        }
        action::WARMING => vec![to_result(&engine.warmer().answer_peer(body, caller).await?)],
        action::WARM => {
            let request = ScanRequest::parse(body)?;
            describe(name, &request, caller, meter);
            engine.catalog().tables().check(&request.url, caller).await?;
            caller.audit(name, &request.url, 0, 0, "ok");
            return Ok(engine
                .warm(request, caller.clone(), Arc::clone(meter))
                .map(|progress| progress.and_then(|progress| to_result(&progress)))
                .boxed());
        }
        _ => {
            return Err(Error::invalid(format!(
                "unknown action {name:?}; there are {}",
                action::ALL
                    .iter()
                    .chain(action::MORE)
                    .chain([&download::LISTED])
                    .map(|(name, _)| *name)
                    .collect::<Vec<_>>()
                    .join(", ")
            )));
        }
    };
    Ok(futures::stream::iter(results).boxed())
}

async fn sources(sql: &Sql, body: &[u8], caller: &Caller) -> BoxStream<'static, Result<ActionResult>> {
    // Any body is taken: a client may send one that says nothing.
    let request: SourcesRequest = serde_json::from_slice(body).unwrap_or_default();
    if request.catalog_wait_ms > 0 {
        sql.engine().catalog().tables().names().discover(caller).await;
    }
    let mut sources = SourcesInfo { tables: sql.table_urls(caller), ..sql.engine().catalog().sources_info(caller) };
    let catalogs = sql.external_catalogs(caller);
    // Clients ping with this action, and wait for the headers only. So the catalogs are asked within the stream.
    let result = async move {
        let listings = catalogs.list(Duration::from_millis(request.catalog_wait_ms)).await;
        for (table, _) in listings.iter().flat_map(|listing| &listing.tables) {
            sources.tables.entry(table.to_string()).or_insert_with_key(String::clone);
        }
        to_result(&sources)
    };
    futures::stream::once(result).boxed()
}

/// Writes what became of a question about a URL. The request itself writes the line of a failure.
pub(super) fn audited<T>(caller: &Caller, what: &str, url: &str, answer: Result<T>) -> Result<T> {
    match &answer {
        Ok(_) => caller.audit(what, url, 0, 0, "ok"),
        Err(_) => caller.asks(what, url),
    }
    answer
}

pub(super) fn parse<T: DeserializeOwned>(name: &str, body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|e| Error::invalid(format!("{name}: its body is not the JSON it takes: {e}")))
}

fn raw_results(bodies: Vec<Bytes>) -> Vec<Result<ActionResult>> {
    bodies.into_iter().map(|body| Ok(ActionResult { body })).collect()
}

fn to_result(answer: &impl Serialize) -> Result<ActionResult> {
    let body = serde_json::to_vec(answer).map_err(|e| Error::internal(e.to_string()))?;
    Ok(ActionResult { body: body.into() })
}
