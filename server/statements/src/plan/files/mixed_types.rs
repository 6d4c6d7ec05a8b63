//! Warns if a statement uses a column whose type differs between files, or prints a partition key that has lost its
//! leading zeros.
//!
//! The warnings come from table metadata that every request loads, so a cached plan or a cached result gives the same warnings
//! as the first run.

use std::collections::BTreeSet;

use datafusion::common::DFSchema;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan};

use crate::plan::analysed::AnalysedStatement;
use crate::plan::scope::StatementScope;
use crate::plan::walk::{for_each_expr, for_each_node, for_each_part};

/// Adds warnings about column types, such as types that differ between files. Covers the tables whose metadata the statement has
/// loaded so far.
pub(crate) fn warn_of_types(analysed: &AnalysedStatement, scope: &StatementScope) {
    warn_of_mixed_types(&analysed.plan, scope);
    warn_of_leading_zeros(analysed, scope);
}

fn warn_of_leading_zeros(analysed: &AnalysedStatement, scope: &StatementScope) {
    let printed = &analysed.type_uses.printed;
    if !printed.is_empty() {
        for tables in scope.all_tables() {
            let opened = tables.resolved().into_values().filter_map(|table| tables.cache.lookups().open(&table.text));
            opened.for_each(|open| flightcache_guard::exempt(|| open.warn_of_leading_zeros(printed)));
        }
    }
    for view in scope.granted() {
        warn_of_leading_zeros(&view.analysed, &view.scope);
    }
}

/// Warns about the used columns whose type differs between files. `plan` must be analysed, but not optimised.
fn warn_of_mixed_types(plan: &LogicalPlan, scope: &StatementScope) {
    let tables = scope.tables.cache.lookups().with_mixed_types();
    if !tables.is_empty() {
        let used = used_names(plan);
        for table in tables {
            table.warn_of_mixed_types(&|name: &str| used.contains(name), scope.tables.cache.meter());
        }
    }
    for view in scope.granted() {
        warn_of_mixed_types(&view.analysed.plan, &view.scope);
    }
}

/// Returns the names of the columns that a plan returns or computes with.
///
/// A column that a subquery only passes on, as with `SELECT *`, is not included. Two columns with the same name count as one.
fn used_names(plan: &LogicalPlan) -> BTreeSet<String> {
    use LogicalPlan::{Analyze, Extension, RecursiveQuery, Subquery, Union};
    let all = |schema: &DFSchema| schema.fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
    let mut names = BTreeSet::from_iter(all(plan.schema()));
    for_each_node(plan, |node| {
        // These nodes use the columns of their inputs by position.
        if let Analyze(_) | Extension(_) | RecursiveQuery(_) | Subquery(_) | Union(_) | LogicalPlan::Distinct(Distinct::All(_)) =
            node
        {
            names.extend(node.inputs().into_iter().flat_map(|input| all(input.schema())));
        }
    });
    for_each_expr(plan, |node, expr| {
        if !matches!((node, expr), (LogicalPlan::Projection(_), Expr::Column(_))) {
            for_each_part(expr, |part| {
                if let Expr::Column(column) | Expr::OuterReferenceColumn(_, column) = part {
                    names.insert(column.name.clone());
                }
            });
        }
    });
    names
}
