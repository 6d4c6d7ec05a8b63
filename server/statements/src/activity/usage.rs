//! Usage by user and table in the whole cluster.
//!
//! This is the source of the schema `system` (`catalog/system.rs`), of the status page's lists and of `flightcache stats`.
//!
//! 1. The node that receives the request collects each node's ledger, resident tables and statements, without any filter.
//! 2. That node keeps the rows that the caller may see, and sums them. Callers see their own rows, and managers see all rows.
//!    Rows of tables that the caller may not read are left out. A manager gets these rows without their table instead, so that
//!    each user's totals are complete. Only managers see the usage of requests on granted views.
//!
//! The cluster's sizing curve is collected in the same way. It is the sum of its nodes' curves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use datafusion::common::runtime::SpawnedTask;
use flightcache_base::caller::Caller;
use flightcache_proto::action::{self, Sizing, TableUsage, Totals, Usage, UsageRequest, UsageRow};
use flightcache_proto::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Activity, PATIENCE};

/// Maximum number of resident tables that a node reports. The most used tables are reported.
const MAX_RESIDENT_TABLES: usize = 10_000;
const PASSED_ON: UsageRequest = UsageRequest { passed_on: true };

impl Activity {
    /// Returns the cluster's usage, as far as the caller may see it. A request from another node gets all usage of this node.
    pub(crate) async fn usage(&self, request: UsageRequest) -> Result<Usage> {
        if request.passed_on {
            self.caller.check_server()?;
            return self.of_this_node().await;
        }
        let view = self.clone();
        let collect = async move {
            let (own, others) = tokio::join!(view.of_this_node(), view.reports_of_others(action::USAGE, &PASSED_ON, PATIENCE));
            let (parts, missing_nodes) = others?;
            let mut usage = Usage { missing_nodes, ..own? };
            usage.extend(parts);
            Ok(view.visible(usage))
        };
        self.outside_job(collect).await?
    }

    /// Returns the cluster's sizing curve, which estimates how the cache would perform at other capacities. A request from
    /// another node gets only this node's curve.
    pub(crate) async fn sizing(&self, request: UsageRequest) -> Result<Sizing> {
        if request.passed_on {
            self.caller.check_server()?;
            return Ok(self.own_sizing());
        }
        let view = self.clone();
        let collect = async move {
            let mut sizing = view.own_sizing();
            let (curves, missing_nodes) = view.reports_of_others::<Sizing>(action::SIZING, &PASSED_ON, PATIENCE).await?;
            sizing.add(curves.into_iter().flat_map(|curve| curve.points).collect());
            sizing.missing_nodes = missing_nodes;
            sizing.points.retain(|point| point.capacity_bytes > 0);
            Ok(sizing)
        };
        self.outside_job(collect).await?
    }

    fn own_sizing(&self) -> Sizing {
        let mut own = Sizing::default();
        own.add(self.engine.reports.sizing());
        own
    }

    async fn of_this_node(&self) -> Result<Usage> {
        let engine = Arc::clone(&self.engine);
        let resident = SpawnedTask::spawn_blocking(move || engine.reports.resident_tables(&Caller::everybody()));
        let resident = resident.await.map_err(Error::internal_from)?.into_iter().take(MAX_RESIDENT_TABLES);
        let tables = resident.map(|table| TableUsage {
            url: table.url,
            name: None,
            totals: Totals { resident_bytes: table.bytes, ..Totals::default() },
        });
        self.engine.ledger().charge_unpaid(self.engine.metrics());
        let (concealed_rows, rows): (Vec<_>, Vec<_>) =
            self.engine.ledger().rows().into_iter().partition(|(_, is_concealed)| *is_concealed);
        Ok(Usage {
            rows: rows.into_iter().map(|(row, _)| row).collect(),
            concealed_rows: concealed_rows.into_iter().map(|(row, _)| row).collect(),
            tables: tables.collect(),
            statements: self.running.list(self.engine.cluster().node_id(), false, |_| true),
            missing_nodes: Vec::new(),
        })
    }

    /// Sends `action` to all other nodes.
    /// Returns the parts of their responses, and the ids of the nodes without a readable response.
    pub(super) async fn reports_of_others<T: DeserializeOwned>(
        &self,
        action: &str,
        request: &(impl Serialize + Sync),
        patience: Duration,
    ) -> Result<(Vec<T>, Vec<String>)> {
        let body = serde_json::to_vec(request).map_err(Error::internal_from)?;
        let mut reports = Vec::new();
        let mut missing_nodes = Vec::new();
        for (node, response) in self.engine.peers().ask_all(action, &body, patience).await {
            match response.ok().and_then(|parts| parts.iter().map(|part| serde_json::from_slice(part).ok()).collect()) {
                Some::<Vec<T>>(parts) => reports.extend(parts),
                None => missing_nodes.push(node.id),
            }
        }
        Ok((reports, missing_nodes))
    }

    fn visible(&self, usage: Usage) -> Usage {
        let Usage { rows: all, concealed_rows, tables: resident, mut statements, missing_nodes } = usage;
        let caller = &self.caller;
        let user = caller.user();
        let mut tables: BTreeMap<String, Totals> = BTreeMap::new();
        for table in resident.into_iter().filter(|table| caller.may_read_table(&table.url)) {
            *tables.entry(table.url.clone()).or_default() += table.totals;
        }
        let mut chunks_of_all: BTreeMap<String, u64> = BTreeMap::new();
        let mut rows: BTreeMap<(String, Option<String>), Totals> = BTreeMap::new();
        for row in all.into_iter().chain(concealed_rows.into_iter().filter(|_| caller.may_manage())) {
            let url = row.url.clone().filter(|url| caller.may_read_table(url));
            if let Some(url) = &url {
                *chunks_of_all.entry(url.clone()).or_default() += row.totals.chunks;
            }
            if caller.may_manage() || (row.user == user && url == row.url) {
                *rows.entry((row.user.clone(), url)).or_default() += row.totals;
            }
        }
        let with_table = |((user, url), mut totals): ((String, Option<String>), Totals)| {
            if let Some(url) = &url {
                let table = tables.entry(url.clone()).or_default();
                *table += totals;
                let resident_bytes = u128::from(table.resident_bytes) * u128::from(totals.chunks);
                totals.resident_bytes = (resident_bytes / u128::from(chunks_of_all[url].max(1))) as u64;
            }
            UsageRow { user, url, totals }
        };
        let rows = rows.into_iter().map(with_table).collect();
        let mut names = self.engine.reports.table_names_by_url(caller);
        let mut tables: Vec<_> =
            tables.into_iter().map(|(url, totals)| TableUsage { name: names.remove(&url), url, totals }).collect();
        tables.sort_by_key(|table| std::cmp::Reverse(table.totals.cpu_us));
        statements.retain(|running| caller.may_manage() || running.user == user);
        statements.sort_by_key(|running| std::cmp::Reverse(running.statement.running_ms));
        Usage { rows, concealed_rows: Vec::new(), tables, statements, missing_nodes }
    }
}
