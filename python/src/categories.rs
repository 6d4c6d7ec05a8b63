//! Finds the columns of ordered categories that a statement of `Cache.sql` uses as text. The server warns of those that its own
//! scans and statements use, but it sees neither these statements nor the registered DataFrames.
//!
//! Tests: `python/tests/test_categories.py`.

use std::collections::BTreeSet;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache::Client;
use flightcache_datafusion::categories::{WARNING_CODE, has_order, warning};

use crate::runtime::queue_warning;

/// Returns a client that drops the server's warning about ordered categories, for callers that restore their order or warn of
/// them themselves.
pub(crate) fn without_warning(client: Client) -> Client {
    client.on_warning(|warning| {
        if warning.code != WARNING_CODE {
            queue_warning(warning);
        }
    })
}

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
