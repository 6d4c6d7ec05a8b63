//! Checks catalogs, configured tables and warm rules. An engine without disks or peers plans a one-row scan of each table.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::Cluster;
use flightcache_engine::engine::{Engine, EngineConfig};
use flightcache_engine::plan::Purpose;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Node, Result, ScanRequest, SlotMap, Ticket};
use flightcache_table::{CatalogSettings, Catalogs, TableDefinition, ViewDefinition};
use flightcache_tiers::disk::DiskConfig;
use futures::StreamExt as _;
use futures::future::join_all;

use super::sources::CheckedSources;
use super::{Findings, within};
use crate::access::Caller;
use crate::settings::Settings;

/// Timeout of a single request to a catalog.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for checking a catalog, including retries and obtaining credentials.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for checking a table. It is long because listing a large directory is slow.
pub(super) const TABLE_TIMEOUT: Duration = Duration::from_mins(2);
pub(super) const TABLES_AT_A_TIME: usize = 8;
/// Minimum cache capacity used for the check, so that a configured capacity that is too small does not make every table fail.
const MIN_CAPACITY_BYTES: u64 = 64 << 20;

pub(super) async fn check(settings: &Settings, sources: &CheckedSources, metrics: Arc<Metrics>) -> Result<Findings> {
    let mut findings = Findings::default();
    let timeout = settings.store_timeout.min(REQUEST_TIMEOUT);
    let listings = join_all(settings.catalogs.iter().map(|catalog| within(CATALOG_TIMEOUT, Catalogs::check(catalog, timeout))));
    let mut working = Vec::new();
    let mut failing = Vec::new();
    for (catalog, listed) in settings.catalogs.iter().zip(listings.await) {
        match listed {
            Ok(()) => working.push(catalog.clone()),
            Err(error) => {
                findings.problems.push(format!("catalog {}: {error}", catalog.name()));
                failing.push(catalog.name());
            }
        }
    }
    let mut ducklakes = Vec::new();
    for lake in &settings.ducklakes {
        match within(CATALOG_TIMEOUT, Catalogs::check_ducklake(lake, &sources.registry, timeout)).await {
            Ok(()) => ducklakes.push(lake.clone()),
            Err(error) => {
                findings.problems.push(format!("catalog {}: {error}", lake.name()));
                failing.push(lake.name());
            }
        }
    }
    if !settings.catalog_names().is_empty() {
        findings.summary.push(format!("catalogs: {} listed", settings.catalog_names().len()));
    }
    if settings.tables.is_empty() && settings.warm.is_empty() {
        return Ok(findings);
    }
    let engine = engine(settings, sources, &working, metrics)?;
    let catalogs = engine.tables().catalogs();
    catalogs.configure_ducklakes(&ducklakes, engine.sources(), settings.freshness, settings.store_timeout)?;
    let is_reported = |url: &str| {
        let catalog = url.split_once('.').map_or("", |(catalog, _)| catalog.trim_matches('"'));
        sources.has_failed(url) || failing.iter().any(|name| name.eq_ignore_ascii_case(catalog))
    };
    // Scratch datasets are skipped, because they exist only in a running cluster.
    let is_skipped = |url: &str| is_reported(url) || settings.has_scratch() && url.starts_with(SCRATCH_ROOT);
    let tables = settings.tables.iter().filter(|(_, text)| !TableDefinition::parse(text).is_ok_and(|t| is_skipped(t.url())));
    let tables: Vec<_> = tables.filter(|(_, text)| !ViewDefinition::is_view(text)).collect();
    let plans =
        futures::stream::iter(&tables).map(|(name, text)| plan(&engine, format!("table {name}"), ScanRequest::new(*text)));
    let problems: Vec<_> = plans.buffered(TABLES_AT_A_TIME).collect().await;
    findings.summary.push(format!("tables: {} opened", problems.len()));
    let broken = tables.iter().zip(&problems).filter(|(_, problem)| problem.is_some());
    let broken: Vec<_> = broken.filter_map(|((_, text), _)| TableDefinition::parse(text).ok()).collect();
    findings.problems.extend(problems.into_iter().flatten());
    let is_unreadable = |url: &str| is_skipped(url) || broken.iter().any(|table| table.url() == url);
    findings.extend(super::views::check(settings, &engine, is_unreadable).await?);
    for rule in &settings.warm {
        let text = settings.tables.get(&rule.table).unwrap_or(&rule.table);
        if ViewDefinition::is_view(text) {
            findings.problems.push(format!("warm rule {}: {:?} is a view: name one of its tables", rule.name, rule.table));
        }
        // Check only tables that are given as a URL or are in an external catalog. Any other name may refer to a table that was
        // created with SQL, which this check cannot see.
        let is_known = |url: &str| url.contains("://") || catalogs.parse(url).is_some();
        if TableDefinition::parse(text).is_ok_and(|table| is_known(table.url()) && !is_skipped(table.url())) {
            let scan = ScanRequest { columns: rule.columns.clone(), filter: rule.filter.clone(), ..ScanRequest::new(text) };
            findings.problems.extend(plan(&engine, format!("warm rule {}", rule.name), scan).await);
        }
    }
    Ok(findings)
}

pub(super) fn engine(
    settings: &Settings,
    sources: &CheckedSources,
    catalogs: &[CatalogSettings],
    metrics: Arc<Metrics>,
) -> Result<Arc<Engine>> {
    let config = EngineConfig {
        capacity_bytes: settings.capacity.as_u64().max(MIN_CAPACITY_BYTES),
        disk: DiskConfig::default(),
        ..settings.engine()
    };
    let alone = Cluster::fixed(SlotMap::single(1, Node { id: "check".to_owned(), ..Node::default() }));
    let engine = Engine::new(&config, sources.registry.clone(), metrics, &Arc::new(alone), None)?;
    engine.tables().catalogs().configure(catalogs, engine.sources(), settings.freshness, settings.store_timeout)?;
    Ok(engine)
}

/// Plans a scan for a table or a warm rule, and returns the error message if that fails. Planning reads the table's listing or
/// metadata, and its first footers.
pub(super) async fn plan(engine: &Engine, subject: String, scan: ScanRequest) -> Option<String> {
    let ticket = Ticket::Scan(ScanRequest { limit: Some(1), ..scan });
    let caller = Caller::everybody();
    let meter = Arc::default();
    let planned = within(TABLE_TIMEOUT, Box::pin(engine.planner().plan(Purpose::Read, &ticket, &caller, &meter))).await;
    planned.err().map(|error| format!("{subject}: {error}"))
}
