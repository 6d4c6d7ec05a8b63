//! Warns a statement of the columns that it uses and whose files disagree on their type.
//!
//! Each request has the descriptions of its tables, so a cached plan and a reused answer warn as the first run does.

use std::collections::BTreeSet;

use datafusion::common::tree_node::TreeNodeRecursion::Continue;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};

use crate::plan::scope::StatementScope;

/// Warns of the tables that `scope` has described so far. `plan` is analysed, and not optimised.
pub(crate) fn warn_of_mixed_types(plan: &LogicalPlan, scope: &StatementScope) {
    let tables = scope.tables.cache.with_mixed_types();
    if !tables.is_empty() {
        let used = used_names(plan).ok();
        let is_used = |name: &str| used.as_ref().is_none_or(|used| used.contains(name));
        for table in tables {
            table.warn_of_mixed_types(&is_used, scope.tables.cache.meter());
        }
    }
    for view in scope.granted() {
        view.warn_of_mixed_types();
    }
}

/// The names of the columns that a plan returns or computes with. A column that a subquery only passes on, as `SELECT *` does,
/// is not among them. Two columns of one name count as one.
fn used_names(plan: &LogicalPlan) -> Result<BTreeSet<String>> {
    use LogicalPlan::{Analyze, Extension, RecursiveQuery, Subquery, Union};
    let all = |schema: &DFSchema| schema.fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
    let mut names = BTreeSet::from_iter(all(plan.schema()));
    plan.apply_with_subqueries_dyn(|node| {
        // These take the columns of their inputs by position.
        if let Analyze(_) | Extension(_) | RecursiveQuery(_) | Subquery(_) | Union(_) | LogicalPlan::Distinct(Distinct::All(_)) =
            node
        {
            names.extend(node.inputs().into_iter().flat_map(|input| all(input.schema())));
        }
        node.apply_expressions_dyn(|expr| {
            if matches!((node, expr), (LogicalPlan::Projection(_), Expr::Column(_))) {
                return Ok(Continue);
            }
            expr.apply_dyn(|expr| {
                if let Expr::Column(column) | Expr::OuterReferenceColumn(_, column) = expr {
                    names.insert(column.name.clone());
                }
                Ok(Continue)
            })
        })
    })?;
    Ok(names)
}
