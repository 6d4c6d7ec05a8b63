//! Filters with scalar subqueries, such as `ts = (SELECT max(ts) FROM t)`.
//!
//! `DataFusion` runs these subqueries before it starts the operators that use their values. So a scan can send such a filter,
//! although it could not while it was planned. The filter also stays above the scan.

use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::Schema;
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::lit;
use datafusion::physical_expr::scalar_subquery::ScalarSubqueryExpr;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr_common::physical_expr::is_volatile;

pub(super) fn has_subquery(expr: &Arc<dyn PhysicalExpr>) -> bool {
    expr.exists(|part| Ok(part.is::<ScalarSubqueryExpr>())).unwrap_or(false)
}

/// Folds the scalar subqueries of `filter` into constants. For example, `a > (SELECT 4) + 1` becomes `a > 5`.
///
/// Returns `None` if a value is not known or its evaluation fails. No error is lost, because the original filter still runs
/// above the scan.
pub(super) fn with_values(filter: &Arc<dyn PhysicalExpr>) -> Option<Arc<dyn PhysicalExpr>> {
    let options = RecordBatchOptions::new().with_row_count(Some(1));
    let one_row = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &options).ok()?;
    let fold = |part: Arc<dyn PhysicalExpr>| {
        if !has_subquery(&part) || is_volatile(&part) || !collect_columns(&part).is_empty() {
            return Ok(Transformed::no(part));
        }
        Ok(Transformed::yes(lit(ScalarValue::try_from_array(&part.evaluate(&one_row)?.into_array(1)?, 0)?)))
    };
    Arc::clone(filter).transform_down(fold).data().ok()
}
