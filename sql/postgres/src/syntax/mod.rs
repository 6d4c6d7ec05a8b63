//! Rewrites a `PostgreSQL` statement in one pass over its syntax tree, before the pass of [`flightcache_dialect`]. Each rewrite
//! preserves the statement's meaning. Syntax that has no equivalent is left unchanged, and the planner rejects it.
//!
//! 1. On the way down, it names result columns (`columns.rs`), and expands macro-like functions (`functions.rs`).
//! 2. On the way up, it qualifies table names (`tables.rs`), wraps expressions in planner hooks (`expressions.rs`), and
//!    simplifies queries of empty catalog tables (`empty.rs`). It also provides `xmin` and `tableoid` for the other catalog
//!    tables (`system_columns.rs`).

mod columns;
mod empty;
mod expressions;
mod functions;
mod json;
mod matches;
mod system_columns;
mod tables;

use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result};
use datafusion::execution::SessionState;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    Expr, NamedWindowDefinition, NamedWindowExpr, Query, Select, SelectItem, SetExpr, Statement as Sql, TableFactor, VisitorMut,
};
use flightcache_dialect::nodes::normalized;
use flightcache_dialect::walk::visit_mut;

/// The separator that joins the schemas of a search path into one string. That string is used as the schema name of an
/// unqualified table.
pub const SCHEMA_SEPARATOR: &str = ", ";

/// The database and the search path in which a connection resolves table names.
#[derive(Clone, Debug)]
pub struct Scope {
    pub database: String,
    pub search_path: Vec<String>,
    /// Whether this database and search path are equivalent to the planner's default catalog and schema. If so, table names
    /// need not be qualified.
    pub is_default: bool,
}

struct Rewriter<'a> {
    state: &'a SessionState,
    scope: &'a Scope,
    /// For each enclosing query, the names of its common table expressions, and how many of them are in scope at the current
    /// node.
    common_tables: Vec<(Vec<String>, usize)>,
}

pub(crate) fn rewrite(statement: &mut Statement, state: &SessionState, scope: &Scope) -> Result<()> {
    match statement {
        Statement::Explain(explain) => rewrite(&mut explain.statement, state, scope),
        Statement::Statement(sql) => {
            visit_mut(sql, &mut Rewriter { state, scope, common_tables: Vec::new() }).break_value().map_or(Ok(()), Err)
        }
        _ => Ok(()),
    }
}

type Flow = ControlFlow<DataFusionError>;

fn flow(result: Result<()>) -> Flow {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

impl VisitorMut for Rewriter<'_> {
    type Break = DataFusionError;

    fn pre_visit_statement(&mut self, statement: &mut Sql) -> Flow {
        if let Sql::ExplainTable { table_name, .. } = statement {
            self.qualify(table_name);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_query(&mut self, query: &mut Query) -> Flow {
        let names = query.with.iter().flat_map(|with| &with.cte_tables).map(|table| normalized(&table.alias.name)).collect();
        self.common_tables.push((names, usize::from(query.with.as_ref().is_some_and(|with| with.recursive))));
        if let SetExpr::Select(select) = &mut *query.body {
            columns::name(select, &mut query.order_by);
        }
        ControlFlow::Continue(())
    }

    /// Finishes rewriting a query, and brings the parent's next common table expression into scope. This works because the
    /// visitor reaches a query's common table expressions first, and in order.
    fn post_visit_query(&mut self, query: &mut Query) -> Flow {
        self.common_tables.pop();
        if let Some((_, visible)) = self.common_tables.last_mut() {
            *visible += 1;
        }
        if let SetExpr::Values(values) = &mut *query.body {
            expressions::share_marked_types(values);
            values.rows.iter_mut().flat_map(|row| row.iter_mut()).for_each(expressions::narrow);
        }
        system_columns::in_sort_keys(query);
        empty::simplify_query(query, self.state);
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> Flow {
        columns::name(select, &mut None);
        json::name_columns(select);
        for item in &mut select.projection {
            if let SelectItem::ExprWithAlias { expr, .. } = item {
                functions::show_name(expr);
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, select: &mut Select) -> Flow {
        for item in &mut select.projection {
            if let SelectItem::ExprWithAlias { expr, .. } = item {
                expressions::narrow(expr);
            }
        }
        for NamedWindowDefinition(_, window) in &mut select.named_window {
            if let NamedWindowExpr::WindowSpec(window) = window {
                expressions::unhook_frame(window);
            }
        }
        select.from.iter_mut().flat_map(|tables| &mut tables.joins).for_each(tables::join_receive_functions);
        empty::simplify(select, self.state, &[]);
        system_columns::in_select(select);
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> Flow {
        tables::drop_lateral(table);
        matches::in_from(table);
        flow(self.select_scalar(table))
    }

    fn post_visit_table_factor(&mut self, table: &mut TableFactor) -> Flow {
        self.table(table);
        flow(flightcache_dialect::unnest_json(table, json::rows))
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> Flow {
        if let Expr::Function(call) = expr {
            // Convert lambdas first, so that every remaining `->` is the JSON operator.
            flightcache_functions::make_lambdas(call);
            json::name_rows(call);
        }
        functions::spell_out(expr);
        matches::in_subquery(expr);
        flow(functions::expand(expr, self.scope))
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> Flow {
        expressions::rewrite(expr);
        json::select_row(expr);
        flow(json::rewrite(expr))
    }
}
