//! Checks that each view in the configuration can be planned, and that the view's owner may read the underlying tables.

use std::sync::Arc;

use flightcache_base::caller::CallerKind;
use flightcache_engine::engine::Engine;
use flightcache_proto::Result;
use flightcache_statements::{Sql, SqlConfig};

use super::tables::TABLE_TIMEOUT;
use super::{Findings, within};
use crate::access::Caller;
use crate::settings::Settings;

/// Checks each declared view. A view is not planned if `is_skipped` returns true for a URL that it reads.
pub(super) async fn check(settings: &Settings, engine: &Arc<Engine>, is_skipped: impl Fn(&str) -> bool) -> Result<Findings> {
    let mut findings = Findings::default();
    if settings.views().next().is_none() {
        return Ok(findings);
    }
    let config = SqlConfig { spill_bytes: 0, is_cluster: false, ..settings.sql() };
    let sql = Sql::new(config, Arc::clone(engine), tokio::runtime::Handle::current())?;
    let names = engine.tables().names();
    let roles: Arc<[_]> = settings.access.iter().flat_map(|access| &access.roles).cloned().map(Arc::new).collect();
    let everybody = Caller::new(CallerKind::Everybody, String::new(), "", Vec::new(), ()).logged_in(roles, None);
    let mut planned = 0;
    for (name, view) in settings.views() {
        let text = &settings.tables[name];
        if let Some(grants) = view.grants
            && everybody.as_owner(&grants.owner).is_some_and(|owner| !names.may_read_tables(text, &owner))
        {
            findings.problems.push(format!("view {name}: its owner {:?} may not read all its tables", grants.owner));
        }
        if !names.urls_of(text)?.iter().any(|url| is_skipped(url)) {
            planned += 1;
            let columns = within(TABLE_TIMEOUT, Box::pin(sql.table_schema(name, &everybody))).await;
            findings.problems.extend(columns.err().map(|error| format!("view {name}: {error}")));
        }
    }
    findings.summary.push(format!("views: {planned} planned"));
    Ok(findings)
}
