//! Counts the rows of an Iceberg or Delta table by its metadata.

use arrow::array::{AsArray as _, BooleanArray, RecordBatch};
use datafusion::catalog::Session;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::physical_expr::create_physical_expr;
use flightcache_frontend::to_datafusion;

use super::CachedTable;
use crate::wire::predicate;

impl CachedTable {
    /// Returns the number of rows that match an analysed filter over unqualified columns. Returns `None` unless metadata and
    /// partition values determine that number.
    pub async fn stated_rows(&self, state: &dyn Session, filter: Option<&Expr>) -> Result<Option<u64>> {
        if self.known().pinned.is_none() || filter.is_some_and(Expr::is_volatile) {
            return Ok(None);
        }
        let columns = filter.into_iter().flat_map(Expr::column_refs).map(|column| column.name.clone()).collect();
        let filters = self.physical_filters(state, filter.map_or_default(std::slice::from_ref))?;
        let predicate = predicate::write([], &filters, &self.schema).flatten().map(|predicate| predicate.to_bytes());
        let counted = self.cache.rows_by_partition(&self.url, columns, predicate).await.map_err(to_datafusion)?;
        let Some((values, rows)) = counted else { return Ok(None) };
        let matches = match filter {
            Some(filter) => evaluated(filter, &values, state),
            None => Some(vec![true; rows.len()].into()),
        };
        Ok(matches.and_then(|matches| {
            rows.iter()
                .zip(&matches)
                .filter(|(_, matches)| *matches == Some(true))
                .try_fold(0_u64, |all, (rows, _)| all.checked_add(*rows))
        }))
    }
}

/// Evaluates a filter on partition values. Returns `None` if the filter has a subquery or fails. The scan then reports the error,
/// if a row triggers it.
fn evaluated(filter: &Expr, values: &RecordBatch, state: &dyn Session) -> Option<BooleanArray> {
    let schema = DFSchema::try_from(values.schema()).ok()?;
    let filter = create_physical_expr(filter, &schema, state.execution_props(), &PhysicalPlanningContext::default()).ok()?;
    filter.evaluate(values).ok()?.into_array(values.num_rows()).ok()?.as_boolean_opt().cloned()
}
