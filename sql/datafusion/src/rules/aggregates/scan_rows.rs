//! Plans that only filter and project the rows of one scan.

use std::sync::Arc;

use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::physical_plan::Partitioning;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;

use super::expressions::inlined;
use super::{Expr, Plan};
use crate::rules::barrier::BarrierExec;
use crate::scan::source::{CachedSource, cached_scan};

/// Describes a plan that only filters and projects one table scan, using expressions over the table's columns.
pub(super) struct ScanRows<'a> {
    pub(super) config: &'a FileScanConfig,
    pub(super) source: &'a CachedSource,
    /// The plan's output columns, as expressions over the table's columns.
    pub(super) columns: Vec<Expr>,
    /// The filters above the scan, over the table's columns, lowest first.
    pub(super) filters: Vec<Expr>,
    /// Whether some of `filters` lie below a view's security barrier, in which case the scan returns rows that a view hides.
    pub(super) has_hidden_rows: bool,
}

impl<'a> ScanRows<'a> {
    /// Describes a plan that only filters and projects one scan. Returns `None` if the plan does anything else, or if its scan
    /// has a limit or already aggregates.
    pub(super) fn of(plan: &'a Plan) -> Option<Self> {
        if let Some((config, source)) = cached_scan(&**plan) {
            let is_whole = config.limit.is_none() && source.aggregate.is_none();
            let columns = source.projection.source.expr_iter().collect();
            return is_whole.then_some(Self { config, source, columns, filters: Vec::new(), has_hidden_rows: false });
        }
        if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            let rows = Self::of(projection.input())?;
            let columns = projection.expr().iter().map(|projected| inlined(&projected.expr, &rows.columns));
            return Some(Self { columns: columns.collect::<Option<_>>()?, ..rows });
        }
        if let Some(filter) = plan.downcast_ref::<FilterExec>().filter(|_| plan.fetch().is_none()) {
            let mut rows = Self::of(filter.input())?;
            rows.filters.push(inlined(filter.predicate(), &rows.columns)?);
            if let Some(kept) = filter.projection() {
                rows.columns = kept.iter().map(|&column| Arc::clone(&rows.columns[column])).collect();
            }
            return Some(rows);
        }
        if let Some(barrier) = plan.downcast_ref::<BarrierExec>() {
            return Self::of(&barrier.input).map(|rows| Self { has_hidden_rows: !rows.filters.is_empty(), ..rows });
        }
        Self::of(passed_on(plan)?)
    }
}

/// Returns the input of an operator that only repartitions round-robin, or only yields to the runtime.
pub(super) fn passed_on(plan: &Plan) -> Option<&Plan> {
    match plan.downcast_ref::<RepartitionExec>() {
        Some(spread) => matches!(spread.partitioning(), Partitioning::RoundRobinBatch(_)).then(|| spread.input()),
        None => plan.downcast_ref::<CooperativeExec>().map(CooperativeExec::input),
    }
}
