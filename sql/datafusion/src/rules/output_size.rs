//! Estimates how many bytes a scan returns to the operators above it, after the cache has filtered and aggregated its rows.
//!
//! The first run of a scan is estimated from statistics. Later runs of the same shape use the bytes that earlier runs returned
//! for each row that they read. A *shape* is a scan's table, columns, aggregate and filters, without the filters' constants.

use std::sync::Arc;

use datafusion::common::Statistics;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, InListExpr, Literal};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::HashJoinExec;

use super::top::with_top_scan;
use crate::scan::source::cached_scan;
use crate::scan::spread;

/// Number of distinct values that a column is assumed to have if its statistics do not say.
const DEFAULT_DISTINCT: usize = 10;
/// Fraction of a scan's rows that is assumed to find a match when joined with a filtered table.
const JOIN_SELECTIVITY: f64 = 0.1;

/// Returns whether a scan in `plan` reads at least `min_bytes`, and is expected to return that many. Apply
/// [`JOIN_FILTERS`](crate::join_filters::JOIN_FILTERS) to the plan first, because those filters often remove most rows.
pub fn returns_much(plan: &Arc<dyn ExecutionPlan>, min_bytes: u64) -> bool {
    returns_much_below(plan, min_bytes, false)
}

/// Recursive part of `returns_much`, which looks for a scan with at least `min_bytes` of output. `is_joined_selectively` is true
/// if `plan` is on the probe side of a join whose build side is filtered.
fn returns_much_below(plan: &Arc<dyn ExecutionPlan>, min_bytes: u64, is_joined_selectively: bool) -> bool {
    if let Some(size) = spread::size(&**plan) {
        let expected = || expected_bytes(&**plan, size.bytes, is_joined_selectively);
        return size.bytes >= min_bytes && expected().is_none_or(|bytes| bytes >= min_bytes as f64);
    }
    let filters_probe = plan.downcast_ref::<HashJoinExec>().is_some_and(|join| has_filter(join.left()));
    let is_large = |(at, child)| returns_much_below(child, min_bytes, is_joined_selectively || at == 1 && filters_probe);
    plan.children().into_iter().enumerate().any(is_large) && with_top_scan(plan).is_none()
}

/// Returns whether any operator or scan of a plan filters its rows.
pub fn has_filter(plan: &Arc<dyn ExecutionPlan>) -> bool {
    plan.is::<FilterExec>()
        || cached_scan(&**plan).is_some_and(|(_, source)| !source.exact.is_empty())
        || plan.children().into_iter().any(has_filter)
}

fn expected_bytes(plan: &dyn ExecutionPlan, bytes_read: u64, is_joined_selectively: bool) -> Option<f64> {
    let (config, source) = cached_scan(plan)?;
    let rows_of = |(object, groups): (&flightcache_proto::action::TableObject, Vec<u32>)| {
        groups.into_iter().filter_map(|group| object.row_groups.get(group as usize)).map(|(rows, _)| rows).sum::<u64>()
    };
    let rows_read = spread::objects(plan)?.map(rows_of).sum::<u64>().max(1) as f64;
    if let Some(bytes_per_row) = source.cache.scan_history().and_then(|history| history.bytes_per_row(source.shape())) {
        return Some(bytes_per_row * rows_read);
    }
    let rows = if source.aggregate.is_some() {
        source.most_states?
    } else {
        let statistics = config.statistics();
        let conjuncts = source.exact.iter().flat_map(split_conjunction);
        let joined = if is_joined_selectively && !source.join_filters.is_empty() { JOIN_SELECTIVITY } else { 1.0 };
        let matching = rows_read * joined * conjuncts.map(|conjunct| selectivity(conjunct, &statistics)).product::<f64>();
        config.limit.map_or(matching, |limit| matching.min(limit as f64))
    };
    Some(bytes_read as f64 * (rows / rows_read).min(1.0))
}

/// Estimates the fraction of rows that match `=` or `IN`. Returns 1 for other conjuncts, because the effect of a range condition
/// is already reflected in the scan's pruned files.
fn selectivity(conjunct: &Arc<dyn PhysicalExpr>, statistics: &Statistics) -> f64 {
    let is_equality = |binary: &&BinaryExpr| *binary.op() == Operator::Eq && binary.right().is::<Literal>();
    let equality = conjunct.downcast_ref::<BinaryExpr>().filter(is_equality).map(|binary| (binary.left(), 1));
    let list = conjunct.downcast_ref::<InListExpr>().filter(|list| !list.negated()).map(|list| (list.expr(), list.list().len()));
    let Some((compared, values)) = equality.or(list) else { return 1.0 };
    let column = compared.downcast_ref::<Column>().and_then(|column| statistics.column_statistics.get(column.index()));
    let distinct = column.and_then(|column| column.distinct_count.get_value().copied()).unwrap_or(DEFAULT_DISTINCT);
    (values as f64 / distinct.max(1) as f64).min(1.0)
}
