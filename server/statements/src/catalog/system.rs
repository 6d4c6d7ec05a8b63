//! The tables of the schema `system`, `table_snapshots` and `pg_stat_activity`.
//!
//! Only a scan sends requests to the nodes, so preparing a statement sends none.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::SchemaRef;
use datafusion::catalog::{MemTable, Session, TableProvider};
use datafusion::common::{ResolvedTableReference, Result};
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use flightcache_datafusion::to_datafusion;
use flightcache_engine::describe::OpenTable;
use flightcache_macros::async_impl;
use flightcache_proto::action::{History, HistoryRequest, Sizing, SizingPoint, Totals, Usage, UsageRequest};
use flightcache_proto::{Error, ErrorKind};

use super::information_schema::passing;
use super::{StatementCatalog, system_activity, system_history};
use crate::activity::Activity;
use crate::resolve::Tables;

pub(crate) const SYSTEM_SCHEMA: &str = "system";
pub(super) const SYSTEM_TABLES: [&str; 6] = ["cache", "history", "sizing", "statements", "tables", "usage"];

pub(super) type Columns = Vec<(&'static str, ArrayRef)>;

struct SystemTable {
    activity: Activity,
    source: Source,
    schema: SchemaRef,
}

/// The report that a system table requests from the nodes. `Usage` holds the function that converts its report to columns.
#[derive(Clone)]
enum Source {
    Usage(fn(&Usage) -> Columns),
    Sizing,
    Statements,
    Connections,
    History,
    Tables(Arc<Tables>),
    Snapshots(Arc<OpenTable>),
}

impl StatementCatalog {
    pub(crate) fn system_table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let source = match name {
            "usage" => Source::Usage(usage),
            "cache" => Source::Usage(cache),
            "statements" => Source::Statements,
            "sizing" => Source::Sizing,
            "history" => Source::History,
            "tables" => Source::Tables(Arc::clone(&self.tables)),
            _ => return Ok(None),
        };
        self.table_of(source)
    }

    pub(crate) fn pg_stat_activity(&self) -> Result<Option<Arc<dyn TableProvider>>> {
        self.table_of(Source::Connections)
    }

    /// Returns the list of a table's snapshots, or `None` if the caller can see no such table.
    pub(crate) async fn snapshots(&self, name: &ResolvedTableReference) -> Result<Option<Arc<dyn TableProvider>>> {
        self.tables
            .open_latest(name)
            .await
            .map_err(to_datafusion)?
            .map_or(Ok(None), |open| self.table_of(Source::Snapshots(open)))
    }

    fn table_of(&self, source: Source) -> Result<Option<Arc<dyn TableProvider>>> {
        let empty = match &source {
            Source::Usage(columns) => columns(&Usage::default()),
            Source::Sizing => sizing(&[]),
            Source::Statements => system_activity::statements(&[], &[]),
            Source::Connections => system_activity::pg_stat_activity(&[]),
            Source::History => system_history::history(&[]),
            Source::Tables(_) => system_history::tables(&[]),
            Source::Snapshots(_) => system_history::snapshots(&[]),
        };
        Ok(Some(Arc::new(SystemTable { activity: self.activity.clone(), source, schema: batch(empty)?.schema() })))
    }
}

fn batch(columns: Columns) -> Result<RecordBatch> {
    Ok(RecordBatch::try_from_iter_with_nullable(columns.into_iter().map(|(name, values)| (name, values, true)))?)
}

pub(super) fn texts<'a, T>(rows: &'a [T], value: impl Fn(&'a T) -> Option<&'a str>) -> ArrayRef {
    Arc::new(rows.iter().map(value).collect::<StringArray>())
}

pub(super) fn reals<T>(rows: &[T], value: impl Fn(&T) -> Option<f64>) -> ArrayRef {
    Arc::new(rows.iter().map(value).collect::<Float64Array>())
}

fn counts<T>(rows: &[T], value: fn(&T) -> u64) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| value(row).cast_signed())))
}

fn figures(totals: &[Totals]) -> Columns {
    vec![
        ("statements", counts(totals, |totals| totals.statements)),
        ("reads", counts(totals, |totals| totals.reads)),
        ("cpu_seconds", reals(totals, |totals| Some(totals.cpu_us as f64 / 1e6))),
        ("sent_bytes", counts(totals, |totals| totals.sent_bytes)),
        ("store_requests", counts(totals, |totals| totals.store_requests)),
        ("store_bytes", counts(totals, |totals| totals.store_bytes)),
        ("store_cost", reals(totals, |totals| Some(totals.store_cost))),
        ("chunks", counts(totals, |totals| totals.chunks)),
        ("chunks_cached", counts(totals, |totals| totals.chunks_cached)),
        ("hit_rate", reals(totals, Totals::hit_rate)),
        ("resident_bytes", counts(totals, |totals| totals.resident_bytes)),
        ("saved_bytes", counts(totals, |totals| totals.savings.saved_bytes)),
        ("saved_requests", Arc::new(Int64Array::from_iter_values(totals.iter().map(|totals| totals.savings.net_saved_requests)))),
        ("saved_cost", reals(totals, |totals| Some(totals.savings.net_saved_cost))),
    ]
}

fn usage(Usage { rows, tables, .. }: &Usage) -> Columns {
    let names: HashMap<_, _> = tables.iter().map(|table| (&table.url, table.name.as_deref())).collect();
    let keys = vec![
        ("user_name", texts(rows, |row| Some(&row.user))),
        ("table_name", texts(rows, |row| *names.get(row.url.as_ref()?)?)),
        ("url", texts(rows, |row| row.url.as_deref())),
    ];
    [keys, figures(&rows.iter().map(|row| row.totals).collect::<Vec<_>>())].concat()
}

fn cache(Usage { tables, .. }: &Usage) -> Columns {
    let keys =
        vec![("table_name", texts(tables, |table| table.name.as_deref())), ("url", texts(tables, |table| Some(&table.url)))];
    [keys, figures(&tables.iter().map(|table| table.totals).collect::<Vec<_>>())].concat()
}

fn sizing(points: &[SizingPoint]) -> Columns {
    vec![
        ("tier", texts(points, |point| Some(point.tier.as_str()))),
        ("scale", reals(points, |point| Some(point.scale))),
        ("capacity_bytes", counts(points, |point| point.capacity_bytes)),
        ("hit_rate", reals(points, SizingPoint::hit_rate)),
        ("store_requests", counts(points, |point| point.store_requests)),
        ("store_bytes", counts(points, |point| point.store_bytes)),
        ("store_cost", reals(points, |point| Some(point.store_cost))),
    ]
}

impl std::fmt::Debug for SystemTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SystemTable")
    }
}

#[async_impl]
impl TableProvider for SystemTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let (columns, missing_nodes) = match &self.source {
            Source::Usage(columns) => {
                let usage = self.activity.usage(UsageRequest::default()).await.map_err(to_datafusion)?;
                (columns(&usage), usage.missing_nodes)
            }
            Source::Statements => {
                let both = tokio::try_join!(self.activity.usage(UsageRequest::default()), self.activity.visible_connections());
                let (usage, (connections, missing_nodes)) = both.map_err(to_datafusion)?;
                (system_activity::statements(&usage.statements, &connections), [usage.missing_nodes, missing_nodes].concat())
            }
            Source::Connections => {
                let (connections, missing_nodes) = self.activity.visible_connections().await.map_err(to_datafusion)?;
                (system_activity::pg_stat_activity(&connections), missing_nodes)
            }
            Source::History => {
                let History { requests, missing_nodes } =
                    self.activity.history(HistoryRequest::default()).await.map_err(to_datafusion)?;
                let is_wanted = passing(state, filters, &batch(vec![("node", texts(&missing_nodes, |node| Some(node)))])?)?;
                let wanted = missing_nodes.into_iter().zip(is_wanted).filter_map(|(node, is_wanted)| is_wanted.then_some(node));
                (system_history::history(&requests), wanted.collect())
            }
            Source::Tables(tables) => {
                let known = flightcache_guard::exempt(|| {
                    tables.cache.tables().known().visible(&tables.names.registry, &tables.names.caller)
                });
                (system_history::tables(&known), Vec::new())
            }
            Source::Snapshots(open) => {
                let open = Arc::clone(open);
                let versions = self.activity.outside_job(async move { open.table().versions().await }).await;
                (system_history::snapshots(&versions.flatten().map_err(to_datafusion)?), Vec::new())
            }
            Source::Sizing => {
                let Sizing { points, missing_nodes, .. } =
                    self.activity.sizing(UsageRequest::default()).await.map_err(to_datafusion)?;
                (sizing(&points), missing_nodes)
            }
        };
        if let Some(node) = missing_nodes.first() {
            let command = if matches!(self.source, Source::History) { "statements --history" } else { "stats" };
            let message =
                format!("node {node} did not respond, so rows would be missing: `flightcache {command}` shows the rest");
            return Err(to_datafusion(Error::new(ErrorKind::Unavailable, message)));
        }
        MemTable::try_new(self.schema(), vec![vec![batch(columns)?]])?.scan(state, projection, &[], limit).await
    }
}
