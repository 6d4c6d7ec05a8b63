//! `pg_attribute` and `information_schema.columns`, which open only the tables that a statement needs.
//!
//! A filter may select these tables, as in `attrelid = 16384`. More often a join selects them, as in
//! `pg_class c JOIN pg_attribute a ON a.attrelid = c.oid WHERE c.relname = 'orders'`. The scan then first runs the other side of
//! that join, and opens only the relations whose keys occur there.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::catalog::{MemTable, Session, TableProvider};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Column, JoinType, Result, ScalarValue, internal_datafusion_err};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, TableProviderFilterPushDown, TableType, ident, lit};
use datafusion::physical_plan::{ExecutionPlan, collect};
use flightcache_engine::footers::sql_schema;
use flightcache_macros::async_impl;
use flightcache_postgres::catalog::{Listing, Table};
use futures::{FutureExt as _, StreamExt as _};

use super::information_schema::{TABLES_AT_A_TIME, passing};
use super::{Relations, StatementCatalog, reference};

#[derive(Clone, Debug)]
pub(super) struct ColumnsTable {
    pub(super) table: &'static Table,
    pub(super) listing: Arc<Listing>,
    pub(super) database: String,
    pub(super) relations: Arc<dyn Relations>,
    /// The columns on which this table is joined. Each is paired with a plan that returns the join keys from the other side of
    /// the join.
    pub(super) joined: Vec<(String, LogicalPlan)>,
}

impl ColumnsTable {
    async fn joined_filters(&self, state: &dyn Session) -> Result<Vec<Expr>> {
        let state = state
            .as_any()
            .downcast_ref::<SessionState>()
            .ok_or_else(|| internal_datafusion_err!("cannot plan a scan without its session"))?;
        let mut filters = Vec::new();
        for (column, keys) in &self.joined {
            let mut values = Vec::new();
            for batch in collect(state.query_planner().create_physical_plan(keys, state).await?, state.task_ctx()).await? {
                let keys = arrow::compute::cast(batch.column(0), self.table.schema.field_with_name(column)?.data_type())?;
                for row in 0..keys.len() {
                    values.push(lit(ScalarValue::try_from_array(&keys, row)?));
                }
            }
            filters.push(if values.is_empty() { lit(false) } else { ident(column).in_list(values, false) });
        }
        Ok(filters)
    }
}

#[async_impl]
impl TableProvider for ColumnsTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.table.schema)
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
        _: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let keys = self.table.relation_keys().iter().map(|key| self.table.schema.index_of(key)).collect::<Result<Vec<_>, _>>()?;
        let filters = [filters, &self.joined_filters(state).await?].concat();
        let passes = passing(state, &filters, &self.table.rows(&self.listing)?.project(&keys)?)?;
        let opening = self.listing.relations.iter().zip(passes).filter(|(_, passes)| *passes).map(|(relation, _)| {
            Arc::clone(&self.relations)
                .open_listed(reference([&self.database, &relation.schema, &relation.name]))
                .map(move |table| (relation, table))
                .boxed()
        });
        let opened: Vec<_> = futures::stream::iter(opening.collect::<Vec<_>>()).buffered(TABLES_AT_A_TIME).collect().await;
        let batches = opened
            .into_iter()
            .filter_map(|(relation, table)| Some(self.table.columns_of(&self.listing, relation, &sql_schema(&table?.schema()))));
        MemTable::try_new(self.schema(), vec![batches.collect::<Result<_>>()?])?.scan(state, projection, &[], None).await
    }
}

impl StatementCatalog {
    /// Passes join keys down to each scan of a `ColumnsTable`, which lists the columns of all tables. The scan then opens only
    /// the tables that the join can match. `plan` must be optimised.
    pub(crate) fn narrow_column_scans(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        if !self.listing.initialized() {
            return Ok(plan);
        }
        plan.transform_up_with_subqueries(|node| {
            let LogicalPlan::Join(mut join) = node else { return Ok(Transformed::no(node)) };
            // One input of a join can be restricted to the other input's keys only if the join discards its unmatched rows.
            let is_inner = matches!(join.join_type, JoinType::Inner | JoinType::LeftSemi | JoinType::RightSemi);
            for (left, right) in &join.on {
                if is_inner || join.join_type == JoinType::Left {
                    join.right = narrowed(&join.right, right, &join.left, left)?;
                }
                if is_inner || join.join_type == JoinType::Right {
                    join.left = narrowed(&join.left, left, &join.right, right)?;
                }
            }
            Ok(Transformed::yes(LogicalPlan::Join(join)))
        })
        .data()
    }
}

fn narrowed(side: &Arc<LogicalPlan>, key: &Expr, other: &Arc<LogicalPlan>, other_key: &Expr) -> Result<Arc<LogicalPlan>> {
    // The join input that supplies the keys runs twice, once for the keys and once for the join. It must therefore be cheap and
    // deterministic.
    let is_unfit = |node: &LogicalPlan| {
        let reads_rows = matches!(node, LogicalPlan::TableScan(scan) if scan.table_name.schema() != Some(flightcache_postgres::catalog::PG_CATALOG));
        Ok(reads_rows
            || node.fetch()?.is_some()
            || node.expressions().iter().any(|expr| expr.is_volatile() || has_subquery(expr)))
    };
    match key.try_as_col() {
        Some(column) if !other.exists(is_unfit)? => {
            let keys = LogicalPlan::Projection(Projection::try_new(vec![other_key.clone()], Arc::clone(other))?);
            with_keys(LogicalPlan::clone(side), column, &keys).data().map(Arc::new)
        }
        _ => Ok(Arc::clone(side)),
    }
}

fn has_subquery(expr: &Expr) -> bool {
    expr.exists(|part| Ok(matches!(part, Expr::ScalarSubquery(_)))).unwrap_or(true)
}

/// Follows `column` down to its scan, and attaches `keys` to the scan if it reads a `ColumnsTable`.
fn with_keys(mut plan: LogicalPlan, column: &Column, keys: &LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let Some(at) = plan.schema().maybe_index_of_column(column) else { return Ok(Transformed::no(plan)) };
    let below = match &mut plan {
        LogicalPlan::Projection(projection) => projection.expr[at].clone().unalias().try_as_col().cloned(),
        LogicalPlan::SubqueryAlias(alias) => Some(alias.input.schema().qualified_field(at).into()),
        LogicalPlan::Filter(_) => Some(column.clone()),
        LogicalPlan::Join(join) if matches!(join.join_type, JoinType::Inner | JoinType::Left | JoinType::Right) => {
            Some(column.clone())
        }
        LogicalPlan::TableScan(scan) => {
            let table = source_as_provider(&scan.source).ok().and_then(|table| table.downcast_ref::<ColumnsTable>().cloned());
            if let Some(mut table) = table.filter(|table| table.table.relation_keys().contains(&column.name())) {
                table.joined.push((column.name.clone(), keys.clone()));
                scan.source = provider_as_source(Arc::new(table));
                return Ok(Transformed::yes(plan));
            }
            None
        }
        _ => None,
    };
    match below {
        Some(below) => plan.map_children(|child| with_keys(child, &below, keys)),
        None => Ok(Transformed::no(plan)),
    }
}
