//! Computes `count(*)` of an Iceberg or Delta table from its metadata. The query may filter on partition columns.
//!
//! The count comes from the table snapshot that the statement opened, which is part of the result cache's key. Counting happens
//! before the cache lookup, and checks access to the table's files as a scan does.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{DFSchema, Result};
use datafusion::datasource::source_as_provider;
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::{Aggregate, EmptyRelation, Expr, LogicalPlan, Projection, TableScan, lit};
use flightcache_datafusion::CachedTable;
use flightcache_dialect::walk::for_each_node;

use crate::barrier::is_barrier;

/// Replaces each `count(*)` in an optimised plan by a constant, if the table's metadata has the count.
pub(super) async fn replace(plan: LogicalPlan, state: &SessionState) -> Result<LogicalPlan> {
    let mut inputs = Vec::new();
    for_each_node(&plan, |node| inputs.extend(only_counts(node).map(|aggregate| Arc::clone(&aggregate.input))));
    let mut counted = Vec::new();
    for input in inputs {
        let Some((scan, filter)) = filtered_scan(&input) else { continue };
        let Ok(provider) = source_as_provider(&scan.source) else { continue };
        let Some(table) = provider.downcast_ref::<CachedTable>() else { continue };
        let rows = table.stated_rows(state, filter.cloned().map(unnormalize_col).as_ref()).await?;
        counted.extend(rows.and_then(|rows| i64::try_from(rows).ok()).map(|rows| (input, rows)));
    }
    if counted.is_empty() {
        return Ok(plan);
    }
    // Traverse from the top, so that each aggregate's input is still the same pointer as in `counted`.
    plan.transform_down_with_subqueries(|node| {
        let found =
            only_counts(&node).and_then(|aggregate| counted.iter().find(|(input, _)| Arc::ptr_eq(input, &aggregate.input)));
        let Some((_, rows)) = found else { return Ok(Transformed::no(node)) };
        let columns = node.schema().iter().map(|(table, field)| lit(*rows).alias_qualified(table.cloned(), field.name()));
        let one_row = LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: true, schema: Arc::new(DFSchema::empty()) });
        Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new(columns.collect(), Arc::new(one_row))?)))
    })
    .data()
}

/// Returns the plan's aggregate if it has no grouping keys and only counts all rows.
fn only_counts(plan: &LogicalPlan) -> Option<&Aggregate> {
    let LogicalPlan::Aggregate(aggregate) = plan else { return None };
    (aggregate.group_expr.is_empty() && aggregate.aggr_expr.iter().all(counts_all_rows)).then_some(aggregate)
}

fn counts_all_rows(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => counts_all_rows(&alias.expr),
        Expr::AggregateFunction(call) => {
            let is_value = |argument: &Expr| argument.as_literal().is_some_and(|value| !value.is_null());
            call.func.name() == "count"
                && !call.params.distinct
                && call.params.filter.is_none()
                && call.params.args.iter().all(is_value)
        }
        _ => false,
    }
}

/// Returns the scan that produces a plan's rows, and the filter directly above the scan. Returns `None` for a filter above a
/// view's security barrier, because that filter must not be evaluated on hidden partitions.
fn filtered_scan(mut plan: &LogicalPlan) -> Option<(&TableScan, Option<&Expr>)> {
    while matches!(plan, LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_)) || is_barrier(plan) {
        plan = plan.inputs().first()?;
    }
    let (input, filter) = match plan {
        LogicalPlan::Filter(filter) => (&*filter.input, Some(&filter.predicate)),
        other => (other, None),
    };
    let LogicalPlan::TableScan(scan) = input else { return None };
    scan.fetch.is_none().then_some((scan, filter))
}
