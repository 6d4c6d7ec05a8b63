//! Loads table statistics on demand. Column statistics are loaded for the columns that a statement uses. Iceberg tables, Delta
//! tables and directories with declared columns are opened without their files, so all their statistics are loaded here.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr_rewriter::unnormalize_cols;
use datafusion::logical_expr::{LogicalPlan, TableScan, TableSource};
use flightcache_datafusion::CachedTable;
use flightcache_dialect::walk::for_each_node;

use super::estimate::table_statistics;

/// Loads the statistics of each scan's columns, if estimates need them: for joins, and for plans that may be repeated.
pub(super) async fn load_columns(plan: &LogicalPlan, has_join: bool) -> Result<()> {
    let mut scans = Vec::new();
    for_each_node(plan, |node| {
        if let LogicalPlan::TableScan(scan) = node {
            scans.extend(source_as_provider(&scan.source).ok().map(|table| (table, scan.projection.clone())));
        }
    });
    if has_join || scans.len() > 1 {
        for (table, columns) in scans {
            CachedTable::load_statistics(&*table, columns.as_ref()).await?;
        }
    }
    Ok(())
}

/// Resolves the files that each scan's filters may match, for tables that were opened without their files. The physical plan
/// reuses these file lists.
pub(super) async fn describe(plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
    let mut scans: Vec<TableScan> = Vec::new();
    for_each_node(&plan, |node| {
        if let LogicalPlan::TableScan(scan) = node
            && table_statistics(scan).is_none()
            && !scans.iter().any(|other| reads_the_same(scan, other))
        {
            scans.push(scan.clone());
        }
    });
    let mut described = Vec::new();
    for scan in scans {
        let Ok(provider) = source_as_provider(&scan.source) else { continue };
        let Some(table) = provider.downcast_ref::<CachedTable>() else { continue };
        let filters = unnormalize_cols(scan.filters.iter().cloned());
        let table = table.described_for(state, scan.projection.as_ref(), &filters).await?;
        described.push((scan, provider_as_source(Arc::new(table))));
    }
    if described.is_empty() {
        return Ok(plan);
    }
    plan.transform_up_with_subqueries(|node| {
        let LogicalPlan::TableScan(scan) = node else { return Ok(Transformed::no(node)) };
        Ok(match described.iter().find(|(other, _)| reads_the_same(&scan, other)) {
            Some((_, source)) => Transformed::yes(LogicalPlan::TableScan(TableScan { source: Arc::clone(source), ..scan })),
            None => Transformed::no(LogicalPlan::TableScan(scan)),
        })
    })
    .data()
}

/// Returns whether two sources refer to the same table. It also compares the inner providers, because the server creates a new
/// source for each scan when it binds a plan to a request's tables.
pub(super) fn is_same_table(a: &Arc<dyn TableSource>, b: &Arc<dyn TableSource>) -> bool {
    Arc::ptr_eq(a, b) || source_as_provider(a).ok().zip(source_as_provider(b).ok()).is_some_and(|(a, b)| Arc::ptr_eq(&a, &b))
}

fn reads_the_same(a: &TableScan, b: &TableScan) -> bool {
    is_same_table(&a.source, &b.source) && a.projection == b.projection && a.filters == b.filters
}
