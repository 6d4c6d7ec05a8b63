//! Who uses what, in the whole cluster: the source of the schema `system` (`catalog/system.rs`), of the page's lists and of `flightcache stats`.
//!
//! 1. The asked node collects each node's ledger, resident tables and statements. Nodes tell each other everything.
//! 2. It keeps what the caller may see, and adds that up. A caller sees their own rows, or all if they may manage. The rows of tables that they
//!    may not read are left out; for a manager they lose their table instead, so that each user's totals are whole. Only managers
//!    see what requests on granted views have used.

use std::collections::BTreeMap;
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_proto::action::{self, TableUsage, Totals, UsageReport, UsageRequest, UsageRow, WithSavings};
use flightcache_proto::{Error, Result};
use tokio_util::task::AbortOnDropHandle;

use super::{Activity, PATIENCE};

/// A node reports so many of its resident tables, the most used ones.
const MAX_RESIDENT_TABLES: usize = 10_000;

impl Activity {
    /// What the caller may see of the whole cluster; or for another node, all of this one.
    pub(crate) async fn usage_report(&self, request: UsageRequest) -> Result<UsageReport> {
        if request.passed_on {
            self.caller.check_server()?;
            return self.of_this_node().await;
        }
        self.usage().await
    }

    /// Runs outside any job, since it connects to other nodes.
    pub(crate) async fn usage(&self) -> Result<UsageReport> {
        let view = self.clone();
        let collect = async move { Ok(view.visible(view.of_all_nodes().await?)) };
        flightcache_guard::exempt(|| AbortOnDropHandle::new(self.io.spawn(collect)))
            .await
            .map_err(|e| Error::internal(e.to_string()))?
    }

    async fn of_this_node(&self) -> Result<UsageReport> {
        let engine = Arc::clone(&self.engine);
        let resident = tokio::task::spawn_blocking(move || engine.resident_tables(&Caller::everybody()));
        let resident = resident.await.map_err(|e| Error::internal(e.to_string()))?.into_iter().take(MAX_RESIDENT_TABLES);
        let tables = resident.map(|table| TableUsage {
            url: table.url,
            name: None,
            totals: Totals { resident_bytes: table.bytes, ..Totals::default() },
        });
        let (concealed_rows, rows): (Vec<_>, Vec<_>) =
            self.engine.ledger().rows_with_savings().into_iter().partition(|(_, is_concealed)| *is_concealed);
        Ok(UsageReport {
            rows: rows.into_iter().map(|(row, _)| row).collect(),
            concealed_rows: concealed_rows.into_iter().map(|(row, _)| row).collect(),
            tables: tables.map(|base| WithSavings { base, ..WithSavings::default() }).collect(),
            statements: self.running.list(self.engine.cluster().node_id(), false, |_| true),
            missing_nodes: Vec::new(),
        })
    }

    async fn of_all_nodes(&self) -> Result<UsageReport> {
        let body = serde_json::to_vec(&UsageRequest { passed_on: true }).map_err(|e| Error::internal(e.to_string()))?;
        let (own, others) = tokio::join!(self.of_this_node(), self.engine.peers().act_on_all(action::USAGE, &body, PATIENCE));
        let mut usage = own?;
        for (node, response) in others {
            let parts = response.ok().and_then(|parts| parts.iter().map(|part| serde_json::from_slice(part).ok()).collect());
            match parts {
                Some::<Vec<UsageReport>>(parts) => usage = parts.into_iter().fold(usage, UsageReport::merged),
                None => usage.missing_nodes.push(node.id),
            }
        }
        Ok(usage)
    }

    fn visible(&self, usage: UsageReport) -> UsageReport {
        let UsageReport { rows: all, concealed_rows, tables: resident, mut statements, missing_nodes } = usage;
        let caller = &self.caller;
        let user = caller.user();
        let mut tables: BTreeMap<String, WithSavings<Totals>> = BTreeMap::new();
        for table in resident.into_iter().filter(|table| caller.may_read_table(&table.url)) {
            *tables.entry(table.url.clone()).or_default() += table.totals();
        }
        let mut chunks_of_all: BTreeMap<String, u64> = BTreeMap::new();
        let mut rows: BTreeMap<(String, Option<String>), WithSavings<Totals>> = BTreeMap::new();
        for row in all.into_iter().chain(concealed_rows.into_iter().filter(|_| caller.may_manage())) {
            let url = row.url.clone().filter(|url| caller.may_read_table(url));
            if let Some(url) = &url {
                *chunks_of_all.entry(url.clone()).or_default() += row.totals.chunks;
            }
            if caller.may_manage() || (row.user == user && url == row.url) {
                *rows.entry((row.user.clone(), url)).or_default() += row.totals();
            }
        }
        let with_table = |((user, url), mut totals): ((String, Option<String>), WithSavings<Totals>)| {
            if let Some(url) = &url {
                let table = tables.entry(url.clone()).or_default();
                *table += totals;
                let resident_bytes = u128::from(table.resident_bytes) * u128::from(totals.chunks);
                totals.base.resident_bytes = (resident_bytes / u128::from(chunks_of_all[url].max(1))) as u64;
            }
            totals.map(|totals| UsageRow { user, url, totals })
        };
        let rows = rows.into_iter().map(with_table).collect();
        let mut names = self.engine.table_names_by_url(caller);
        let mut tables: Vec<_> = tables
            .into_iter()
            .map(|(url, totals)| totals.map(|totals| TableUsage { name: names.remove(&url), url, totals }))
            .collect();
        tables.sort_by_key(|table| std::cmp::Reverse(table.totals.cpu_us));
        statements.retain(|running| caller.may_manage() || running.user == user);
        statements.sort_by_key(|running| std::cmp::Reverse(running.statement.running_ms));
        UsageReport { rows, concealed_rows: Vec::new(), tables, statements, missing_nodes }
    }
}
