//! Tables that are passed through DataFusion's FFI. The FFI has no physical filter pushdown, so a table must accept a filter
//! during logical planning or not at all.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, Result, Statistics};
use datafusion::datasource::physical_plan::{FileScanConfig, FileScanConfigBuilder};
use datafusion::datasource::source::DataSourceExec;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_expr::{PhysicalExpr, conjunction, create_physical_expr};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::filter_pushdown::PushedDown;
use datafusion::physical_plan::statistics::{StatisticsArgs, StatisticsContext};
use flightcache_datafusion::{CachedTable, predicate, to_datafusion};
use flightcache_macros::async_impl;
use tokio_util::context::TokioContext;

use crate::runtime::ProcessRuntime;

/// A [`CachedTable`] that accepts a filter as `Exact` if the server can evaluate it, and declines all other filters.
#[derive(Debug)]
pub(crate) struct ExactTable {
    table: Arc<CachedTable>,
}

impl ExactTable {
    pub(crate) fn new(table: Arc<CachedTable>) -> Self {
        Self { table }
    }

    pub(crate) fn inner(&self) -> Arc<CachedTable> {
        Arc::clone(&self.table)
    }

    fn physical(&self, filter: &Expr) -> Result<Arc<dyn PhysicalExpr>> {
        let schema = DFSchema::try_from(self.table.schema())?;
        let filter = unnormalize_col(filter.clone());
        create_physical_expr(&filter, &schema, &ExecutionProps::new(), &PhysicalPlanningContext::default())
    }

    fn can_say(&self, filter: &Expr) -> bool {
        let said = self.physical(filter).ok().and_then(|filter| predicate::write([&filter], [], &self.table.schema()));
        said.flatten().is_some()
    }

    async fn filtered(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let filters = filters.iter().map(|filter| self.physical(filter)).collect::<Result<Vec<_>>>()?;
        let all = self.table.scan_to_narrow(state, projection, &filters).await?;
        let filter = conjunction(filters.clone());
        // Pushing filters into the scan does not update its row estimate, so the estimate is taken from an equivalent
        // `FilterExec`.
        let above = FilterExec::try_new(Arc::clone(&filter), Arc::clone(&all))?;
        let estimate = StatisticsContext::new().compute(&above, &StatisticsArgs::new())?;
        if let Some(scan) = taking(&all, filters, state)? {
            let scan = FileScanConfigBuilder::from(scan)
                .with_statistics(Arc::unwrap_or_clone(estimate))
                .with_projection_indices(projection.cloned())?
                .with_limit(limit)
                .build();
            return Ok(DataSourceExec::from_data_source(scan));
        }
        // The filters could not be pushed down: the table has no objects, the server does not support predicates, or the filters
        // are too large for one predicate. They are evaluated here instead.
        let Some(projection) = projection.filter(|_| !all.is::<EmptyExec>()) else {
            return Ok(Arc::new(FilterExecBuilder::new(filter, all).apply_projection(projection.cloned())?.build()?));
        };
        // Only the projected and filtered columns are read, because other columns may have no common type across the files.
        let mut read = projection.clone();
        read.extend(collect_columns(&filter).iter().map(Column::index).filter(|column| !projection.contains(column)));
        let rows = self.table.scan(state, Some(&read), &[], None).await?;
        let filter = reassign_expr_columns(filter, &rows.schema())?;
        Ok(Arc::new(FilterExecBuilder::new(filter, rows).apply_projection(Some((0..projection.len()).collect()))?.build()?))
    }
}

/// Returns the scan with all `filters` pushed into it, or `None` unless it accepts all of them.
fn taking(
    scan: &Arc<dyn ExecutionPlan>,
    filters: Vec<Arc<dyn PhysicalExpr>>,
    state: &dyn Session,
) -> Result<Option<FileScanConfig>> {
    let Some(scan) = scan.downcast_ref::<DataSourceExec>() else { return Ok(None) };
    let answer = scan.data_source().try_pushdown_filters(filters, state.config_options())?;
    let takes_all = answer.filters.iter().all(|answer| matches!(answer, PushedDown::Yes));
    let scan = answer.updated_node.filter(|_| takes_all);
    Ok(scan.and_then(|scan| scan.downcast_ref::<FileScanConfig>().cloned()))
}

#[async_impl]
impl TableProvider for ExactTable {
    fn schema(&self) -> SchemaRef {
        self.table.schema()
    }

    fn table_type(&self) -> TableType {
        self.table.table_type()
    }

    fn statistics(&self) -> Option<Statistics> {
        self.table.statistics()
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        let support = |filter: &&Expr| {
            if self.can_say(filter) { TableProviderFilterPushDown::Exact } else { TableProviderFilterPushDown::Unsupported }
        };
        Ok(filters.iter().map(support).collect())
    }

    /// Plans a scan. The future is polled by the `datafusion` package's runtime, but connections need this module's Tokio
    /// runtime, so the future enters that runtime itself.
    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let runtime = ProcessRuntime::handle().map_err(to_datafusion)?.clone();
        repeatable(if filters.is_empty() {
            TokioContext::new(self.table.scan(state, projection, filters, limit), runtime).await?
        } else {
            TokioContext::new(self.filtered(state, projection, filters, limit), runtime).await?
        })
    }
}

/// Makes a plan safe to execute more than once. A recursive query needs this, because it executes the plan again in each
/// iteration.
///
/// The partitions of a scan normally share one queue of files. Only `reset_state` refills that queue, and the FFI does not forward
/// the call. A scan that preserves its order has no such queue.
fn repeatable(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(|node| Ok(node.with_preserve_order(true).map_or(Transformed::no(node), Transformed::yes))).data()
}
