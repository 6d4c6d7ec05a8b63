//! Prevents the optimizer from confusing different calls of the same table function.

use std::sync::Arc;

use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{Result, TableReference};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder, TableSource};
use flightcache_datafusion::CachedTable;
use flightcache_dialect::walk::PlanWalks as _;

/// Gives each call of a table function a unique name, below an alias that preserves the column names. Plan equality compares
/// tables by name, so the optimizer would otherwise treat `range(3)` and `range(7)` as equal.
///
/// `is_named` returns true for the tables that must keep their names.
pub fn with_distinct_calls(plan: LogicalPlan, is_named: fn(&dyn TableProvider) -> bool) -> Result<LogicalPlan> {
    let mut calls: Vec<Arc<dyn TableSource>> = Vec::new();
    let renamed = plan.transform_up_with_subqueries_dyn(|node| match node {
        // Do not rename the scan of a cached table, because its files are looked up by that name.
        LogicalPlan::TableScan(scan)
            if scan.table_name.table().ends_with("()")
                && source_as_provider(&scan.source).is_ok_and(|table| !table.is::<CachedTable>() && !is_named(&*table)) =>
        {
            let at = calls.iter().position(|call| Arc::ptr_eq(call, &scan.source)).unwrap_or_else(|| {
                calls.push(Arc::clone(&scan.source));
                calls.len() - 1
            });
            if at == 0 {
                return Ok(Transformed::no(LogicalPlan::TableScan(scan)));
            }
            let name = TableReference::bare(format!("{}{at}", scan.table_name.table()));
            LogicalPlanBuilder::scan(name, scan.source, scan.projection)?.alias(scan.table_name)?.build().map(Transformed::yes)
        }
        node => Ok(Transformed::no(node)),
    });
    renamed.data()
}
