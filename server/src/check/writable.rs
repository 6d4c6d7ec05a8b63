//! Checks the `writable` prefixes. Nothing is written, so write permission in an object store is not tested.

use std::path::Path;
use std::sync::Arc;

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::Result;
use flightcache_write::{TableWriter, WriteConfig};

use super::sources::CheckedSources;
use super::{Findings, directories, tables};
use crate::settings::Settings;

pub(super) async fn check(settings: &Settings, sources: &CheckedSources, metrics: &Arc<Metrics>) -> Result<Findings> {
    let mut findings = Findings::default();
    // Check each prefix separately, so that one error does not hide others.
    for prefix in settings.writable.iter().filter(|prefix| !sources.has_failed(prefix)) {
        let engine = tables::engine(settings, sources, &[], Arc::clone(metrics))?;
        let config = WriteConfig { writable: vec![prefix.clone()], data_directory: None };
        if let Err(error) = TableWriter::new(&engine).targets.configure(config, tokio::runtime::Handle::current()) {
            findings.problems.push(error.message);
        } else if let Some(path) = prefix.strip_prefix("file://")
            && let Err(error) = directories::check_creatable(Path::new(path)).await
        {
            findings.problems.push(format!("writable {prefix}: {error}"));
        }
    }
    if !settings.writable.is_empty() {
        findings.summary.push(format!("writable: {} within the sources; no write was tried", settings.writable.len()));
    }
    Ok(findings)
}
