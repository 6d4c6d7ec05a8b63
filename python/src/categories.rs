//! Finds the columns of ordered categories that a statement of `Cache.sql` uses as text. The server warns of those that its own
//! scans and statements use, but it does not see these statements.
//!
//! Tests: `python/tests/test_categories.py`.

use std::collections::BTreeSet;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_datafusion::categories::{has_order, warning};

/// Returns the warning about the ordered categories that a plan returns as text or computes with.
pub(crate) fn warning_of(plan: &LogicalPlan) -> Option<String> {
    // An enum of a registered DataFrame is returned as the dictionary that it is.
    let returned = plan.schema().fields().iter().filter(|field| !matches!(field.data_type(), DataType::Dictionary(..)));
    let mut names: BTreeSet<String> = returned.filter(|field| has_order(field)).map(|field| field.name().clone()).collect();
    let visited = plan.apply_with_subqueries(|node| {
        node.apply_expressions(|expr| {
            let is_passed_on = matches!((node, expr), (LogicalPlan::Projection(_), Expr::Column(_)));
            for column in expr.column_refs().into_iter().filter(|_| !is_passed_on) {
                let mut fields =
                    node.inputs().into_iter().filter_map(|input| input.schema().qualified_field_from_column(column).ok());
                names.extend(fields.any(|(_, field)| has_order(field)).then(|| column.name.clone()));
            }
            Ok(TreeNodeRecursion::Continue)
        })
    });
    visited.ok().and_then(|_| warning(&names))
}
