//! Runs table discovery once, and explains why each folder is or is not a table. These results do not fail the check, since they
//! do not stop a server.
//!
//! Tests: `ci/tests/test_table_problems.py`.

use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_object::TRUST_NEWEST_OPTION;
use flightcache_proto::{Result, ScanRequest};
use flightcache_table::{DiscoveryReport, HAS_METADATA, JudgedPath};
use futures::StreamExt as _;

use super::Findings;
use super::sources::CheckedSources;
use super::tables::{TABLE_TIMEOUT, TABLES_AT_A_TIME, engine, plan};
use crate::settings::{Settings, SourceSettings};

/// Maximum number of paths, and of warnings, that are shown without `--folder`.
const MAX_LINES: usize = 50;

pub(super) async fn check(
    settings: &Settings,
    folder: Option<&str>,
    sources: &CheckedSources,
    metrics: Arc<Metrics>,
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut roots = settings.discovery_roots(true);
    let folder = folder.map(|url| SourceSettings::from(url).root_url());
    if let Some(url) = folder.as_ref().filter(|url| !roots.iter().any(|root| url.starts_with(root) || root.starts_with(*url))) {
        findings
            .problems
            .push(format!("--folder: {url} is in no source that is searched for tables; see --source and --discover"));
        return Ok(findings);
    }
    roots.retain(|root| !sources.has_failed(root));
    if !roots.is_empty() {
        let engine = engine(settings, sources, &[], metrics)?;
        let tables = engine.tables();
        tables.discover(&roots, &settings.discovery_roots(false), engine.ledger());
        // A timeout needs no handling here, because the report mentions an unfinished search.
        let _ = tokio::time::timeout(TABLE_TIMEOUT, tables.names().finish_discovery()).await;
        let report = tables.names().discovery_report();
        findings.summary = lines(&report, folder.as_deref());
        let versioned = report
            .paths
            .iter()
            .filter(|path| path.reason == HAS_METADATA && path.url.starts_with(folder.as_deref().unwrap_or_default()));
        let plans: Vec<_> = versioned.map(|path| plan(&engine, "warning".to_owned(), ScanRequest::new(&path.url))).collect();
        let problems: Vec<_> = futures::stream::iter(plans).buffered(TABLES_AT_A_TIME).collect().await;
        findings.summary.extend(problems.into_iter().flatten().filter(|problem| problem.contains(TRUST_NEWEST_OPTION)));
    }
    Ok(findings)
}

/// Formats the discovery report, limited to `folder` if one is given. `folder` ends in a slash even if it names a file. If the
/// report has no entry for it, the entry of its nearest ancestor is shown.
fn lines(DiscoveryReport { paths, gaps }: &DiscoveryReport, folder: Option<&str>) -> Vec<String> {
    let url = folder.unwrap_or_default();
    let mut shown: Vec<_> = paths.iter().filter(|path| format!("{}/", path.url).starts_with(url)).collect();
    let mut all = Vec::new();
    if folder.is_some() && shown.is_empty() {
        all.push(format!(
            "{} is no table: it is part of another, does not exist, or was not searched",
            url.trim_end_matches('/')
        ));
        shown.extend(paths.iter().rfind(|path| path.url.ends_with('/') && url.starts_with(&path.url)));
    }
    let line = |path: &&JudgedPath| match path.name.as_ref().map(|name| name.replace('/', ".")) {
        Some(name) if path.is_listed => format!("{} is the table {name}: {}", path.url, path.reason),
        Some(name) => format!("{} is the unlisted table {name}: {}", path.url, path.reason),
        None => format!("{} is no table: {}", path.url, path.reason),
    };
    let limit = if folder.is_some() { usize::MAX } else { MAX_LINES };
    let warnings: Vec<_> = shown.iter().filter_map(|path| Some(format!("warning: {}", path.problem.as_ref()?))).collect();
    for part in [shown.iter().map(line).collect(), warnings] {
        let more = (part.len() > limit).then(|| format!("… and {} more; --folder URL shows all below a URL", part.len() - limit));
        all.extend(part.into_iter().take(limit).chain(more));
    }
    all.extend(gaps.iter().map(|(root, cause)| format!("warning: tables of {root} may be missing: {cause}")));
    all.push(format!("discovery: {} listed tables", paths.iter().filter(|path| path.name.is_some() && path.is_listed).count()));
    all
}
