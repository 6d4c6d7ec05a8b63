//! Statements that answer with a table's own columns. Only of their answers is the metadata of the table's files still true.

use datafusion::common::TableReference;
use datafusion::logical_expr::{Expr, LogicalPlan};

/// The name of the table whose rows a plan picks and sorts, if it does nothing else to them.
pub(super) fn table_of(plan: &LogicalPlan) -> Option<&TableReference> {
    match plan {
        LogicalPlan::TableScan(scan) => Some(&scan.table_name),
        LogicalPlan::Projection(projection) if projection.expr.iter().all(|expr| matches!(expr, Expr::Column(_))) => {
            table_of(&projection.input)
        }
        LogicalPlan::Filter(_) | LogicalPlan::Sort(_) | LogicalPlan::Limit(_) | LogicalPlan::SubqueryAlias(_) => {
            table_of(plan.inputs()[0])
        }
        _ => None,
    }
}
