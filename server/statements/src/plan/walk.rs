//! Finds the functions that a plan calls, and the tables that it scans.

use std::sync::Arc;

use datafusion::catalog::TableProvider;
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::walk::for_each_subexpression;

/// Returns the name of the last function among `functions` that a plan calls.
pub(super) fn last_call<'a>(plan: &LogicalPlan, functions: &[&'a str]) -> Option<&'a str> {
    let mut found = None;
    for_each_subexpression(plan, |part| {
        if let Expr::ScalarFunction(call) = part {
            found = functions.iter().copied().find(|name| *name == call.name()).or(found);
        }
    });
    found
}

/// Returns the table that a node scans. Returns `None` for other nodes, and for the scans in a cached plan, which hold only a
/// schema.
pub(super) fn scanned(node: &LogicalPlan) -> Option<Arc<dyn TableProvider>> {
    if let LogicalPlan::TableScan(scan) = node { source_as_provider(&scan.source).ok() } else { None }
}
