//! Rewrites `input_file_name()` and `file_row_index()` as columns of the scanned table.
//!
//! Only a scan can compute these functions, and no optimizer rule is guaranteed to move a call into the scan. So, for each node
//! with a call:
//!
//! 1. The table below it gets two more columns (`table/file_columns.rs`), and the nodes between pass them on.
//! 2. The calls become references to those columns.
//! 3. A projection drops the columns again, if the node passes them on too.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNodeRecursion};
use datafusion::common::{Result, plan_datafusion_err};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{self, Expr, LogicalPlan, LogicalPlanBuilder};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};
use flightcache_dialect::{IF_VOLATILE, MATERIALIZED_ALIAS};

use crate::expressions::file_functions::FILE_FUNCTIONS;
use crate::table::{is_cached, with_function_columns};

/// The analyzer rule that replaces calls of the file functions over cached tables. Calls over other tables are left to
/// `DataFusion`.
pub const REPLACE_FILE_FUNCTIONS: AnalyzerPass =
    AnalyzerPass("flightcache_file_functions", |plan, _| plan.transform_up_with_subqueries_dyn(replace_calls).data());

/// If an expression calls a file function, returns the function's name and the name of its column.
fn called(expr: &Expr) -> Option<(&'static str, &'static str)> {
    let Expr::ScalarFunction(call) = expr else { return None };
    FILE_FUNCTIONS.into_iter().find(|(function, _)| *function == call.name() && call.args.is_empty())
}

fn reads_files(plan: &LogicalPlan) -> bool {
    let is_cached_scan = |node: &LogicalPlan| {
        Ok(matches!(node, LogicalPlan::TableScan(scan) if source_as_provider(&scan.source).is_ok_and(|table| is_cached(&*table))))
    };
    plan.exists_dyn(is_cached_scan).unwrap_or(false)
}

fn input_column(node: &LogicalPlan, name: &str) -> Option<Expr> {
    node.inputs().into_iter().find_map(|input| input.schema().qualified_field_with_unqualified_name(name).ok().map(Expr::from))
}

fn replace_calls(node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let mut found = None;
    node.apply_expressions_dyn(|expr| {
        expr.apply_dyn(|part| {
            found = found.or_else(|| called(part));
            Ok(TreeNodeRecursion::Continue)
        })
    })?;
    let Some((function, _)) = found.filter(|_| reads_files(&node)) else { return Ok(Transformed::no(node)) };
    let ambiguous = || {
        plan_datafusion_err!(
            "{function}() is ambiguous where a row may come from several rows of files, as after a join of tables, GROUP BY or \
             DISTINCT. Call it in a subquery on one table"
        )
    };
    let columns = node.schema().columns();
    let node = with_columns_in_inputs(node)?.ok_or_else(ambiguous)?;
    let names = NamePreserver::new(&node);
    let replace = |part: Expr| {
        let Some((function, column)) = called(&part) else { return Ok(Transformed::no(part)) };
        Ok(Transformed::yes(input_column(&node, column).ok_or_else(ambiguous)?.alias(format!("{function}()"))))
    };
    let replaced = node.clone().map_expressions_dyn(|expr| {
        let name = names.save(&expr);
        Ok(expr.transform_up_dyn(replace)?.update_data(|expr| name.restore(expr)))
    });
    let node = replaced?.data.recompute_schema()?;
    if node.schema().fields().len() == columns.len() {
        return Ok(Transformed::yes(node));
    }
    let columns = columns.into_iter().map(Expr::Column).collect();
    Ok(Transformed::yes(LogicalPlan::Projection(logical_expr::Projection::try_new(columns, Arc::new(node))?)))
}

/// Adds the file columns to all inputs of a union, or else to the one input that reads files. The node's own schema is then
/// stale.
fn with_columns_in_inputs(node: LogicalPlan) -> Result<Option<LogicalPlan>> {
    let readers = node.inputs().into_iter().filter(|input| reads_files(input)).count();
    let mut has_columns = readers == if matches!(node, LogicalPlan::Union(_)) { node.inputs().len() } else { 1 };
    let node = node.map_children_dyn(|input| {
        if !reads_files(&input) {
            return Ok(Transformed::no(input));
        }
        let wider = with_columns(input.clone())?;
        has_columns &= wider.is_some();
        Ok(Transformed::yes(wider.unwrap_or(input)))
    })?;
    Ok(has_columns.then_some(node.data))
}

/// Returns whether all references to a common table expression may share a single evaluation. If so, they must all keep the same
/// columns.
fn may_be_shared(alias: &str, plan: &LogicalPlan) -> Result<bool> {
    use LogicalPlan::{Aggregate, Distinct, Limit, Window};
    let may_vary = |node: &LogicalPlan| {
        let has_order = matches!(node, Aggregate(_) | Distinct(_) | Limit(_) | Window(_)) && !alias.ends_with(IF_VOLATILE);
        Ok(has_order || node.expressions().iter().any(Expr::is_volatile))
    };
    Ok(alias.starts_with(MATERIALIZED_ALIAS) && plan.exists_with_subqueries(may_vary)?)
}

/// Adds both file columns to a plan's output. Returns `None` unless each output row comes from at most one row of a file.
fn with_columns(plan: LogicalPlan) -> Result<Option<LogicalPlan>> {
    use LogicalPlan::{Filter, Join, Limit, Projection, Sort, SubqueryAlias, TableScan, Union, Unnest, Window};
    if plan.schema().has_column_with_unqualified_name(FILE_FUNCTIONS[0].1) {
        return Ok(Some(plan));
    }
    let node = match &plan {
        TableScan(scan) => {
            let table = with_function_columns(&*source_as_provider(&scan.source)?).filter(|_| scan.projection.is_none());
            let scan = |table| LogicalPlanBuilder::scan(scan.table_name.clone(), provider_as_source(table), None)?.build();
            return table.map(scan).transpose();
        }
        SubqueryAlias(copy) if may_be_shared(copy.alias.table(), &copy.input)? => None,
        Filter(_) | Join(_) | Limit(_) | Projection(_) | Sort(_) | SubqueryAlias(_) | Union(_) | Unnest(_) | Window(_) => {
            with_columns_in_inputs(plan)?
        }
        _ => None,
    };
    let Some(node) = node else { return Ok(None) };
    let added: Vec<Expr> = FILE_FUNCTIONS.iter().filter_map(|(_, column)| input_column(&node, column)).collect();
    Ok(Some(match node {
        Projection(node) => Projection(logical_expr::Projection::try_new([node.expr, added].concat(), node.input)?),
        Union(node) => Union(logical_expr::Union::try_new_with_loose_types(node.inputs)?),
        node => node.recompute_schema()?,
    }))
}
