//! Estimates how many bytes a scan returns to the operators above it, after the cache has filtered and aggregated its rows.
//!
//! The first run of a scan is estimated from statistics. Later runs of the same shape use the bytes that earlier runs returned
//! for each row that they read. A *shape* is a scan's table, columns, aggregate and filters, without the filters' constants.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use datafusion::common::Statistics;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, InListExpr, Literal};
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::HashJoinExec;

use crate::source::CachedSource;
use crate::spread::{self, cached_scan};
use crate::top::with_top_scan;

/// Number of slots in the history of scan output sizes. A new entry replaces any earlier entry that hashes to the same slot.
const SLOTS: usize = 4 << 10;
/// Number of distinct values that a column is assumed to have if its statistics do not say.
const DEFAULT_DISTINCT: usize = 10;
/// Fraction of a scan's rows that is assumed to find a match when joined with a filtered table.
const JOIN_SELECTIVITY: f64 = 0.1;

/// The output sizes of recent scans. Scans that differ only in their filter constants share an entry.
///
/// All memory is allocated up front, so using the history is safe on threads whose allocations count against a statement's
/// limit.
#[derive(Debug)]
pub struct ScanHistory(Box<[Mutex<ScanShapeTotals>]>);

/// Total rows read and bytes returned by scans that differ only in their filter constants. The enclosing lock guards only these
/// fields.
#[derive(Debug, Default)]
struct ScanShapeTotals {
    shape: u64,
    rows_read: f64,
    bytes_returned: f64,
}

impl Default for ScanHistory {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl ScanHistory {
    fn slot(&self, shape: u64) -> MutexGuard<'_, ScanShapeTotals> {
        self.0[shape as usize % SLOTS].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a request that was read to its end.
    pub(crate) fn record(&self, shape: u64, rows_read: u64, bytes_returned: usize) {
        let mut totals = self.slot(shape);
        if totals.shape != shape {
            *totals = ScanShapeTotals { shape, ..ScanShapeTotals::default() };
        }
        totals.rows_read += rows_read as f64;
        totals.bytes_returned += bytes_returned as f64;
    }

    /// Returns the mean output bytes per row read for earlier scans with the hash `shape`. Each call halves the weight of the
    /// scans recorded so far.
    fn bytes_per_row(&self, shape: u64) -> Option<f64> {
        let mut totals = Some(self.slot(shape)).filter(|totals| totals.shape == shape && totals.rows_read > 0.0)?;
        let ratio = totals.bytes_returned / totals.rows_read;
        totals.rows_read = (totals.rows_read / 2.0).max(1.0);
        totals.bytes_returned = ratio * totals.rows_read;
        Some(ratio)
    }
}

impl CachedSource {
    /// Returns a hash of the scan's table, columns, aggregate and filters. It ignores the order of the filters and their
    /// constants.
    pub(crate) fn shape(&self) -> u64 {
        let mut filter_hashes = Vec::new();
        for conjunct in self.exact.iter().flat_map(split_conjunction) {
            let mut hasher = DefaultHasher::new();
            let _visited = conjunct.apply(|part| {
                part.downcast_ref::<Column>().map(Column::name).inspect(|name| name.hash(&mut hasher));
                part.downcast_ref::<BinaryExpr>().map(BinaryExpr::op).inspect(|operator| operator.hash(&mut hasher));
                Ok(TreeNodeRecursion::Continue)
            });
            filter_hashes.push(hasher.finish());
        }
        filter_hashes.sort_unstable();
        let aggregation = self.aggregate.as_ref().map(|pushed| &pushed.aggregation);
        let mut hasher = DefaultHasher::new();
        (&self.table.url, &self.projection.file_indices, aggregation, filter_hashes).hash(&mut hasher);
        (self.dynamic.len(), self.join_filters.len()).hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns whether a scan in `plan` reads at least `min_bytes`, and is expected to return that many. Apply
/// [`JoinFilters`](crate::join_filters::JoinFilters) to the plan first, because those filters often remove most rows.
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

fn has_filter(plan: &Arc<dyn ExecutionPlan>) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_runs_outweigh_earlier_runs() {
        let history = ScanHistory::default();
        assert_eq!(history.bytes_per_row(7), None);
        history.record(7, 1_000, 0);
        assert_eq!(history.bytes_per_row(7), Some(0.0));
        history.record(7, 1_000, 9_000);
        assert_eq!(history.bytes_per_row(7), Some(6.0));
        assert!((0..2_000).all(|_| history.bytes_per_row(7) == Some(6.0)), "look-ups without a run change nothing");
        history.record(7 + SLOTS as u64, 1, 1);
        assert_eq!(history.bytes_per_row(7), None);
    }
}
