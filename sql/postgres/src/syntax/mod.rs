//! One walk over a statement's syntax tree, before that of [`flightcache_dialect`]. Each rewrite keeps the statement's meaning. What has
//! no equivalent stays as it is, and the planner refuses it.
//!
//! 1. On the way down, columns get their names (`columns.rs`), and functions that stand for expressions are expanded (`functions.rs`).
//! 2. On the way up, tables are qualified (`tables.rs`), expressions get their hooks (`expressions.rs`), and queries of the catalog's empty
//!    tables become empty (`empty.rs`). The catalog's other tables get `xmin` and `tableoid` (`system_columns.rs`).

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

/// Between the schemas of a search path, where that stands for a table's schema.
pub const SCHEMA_SEPARATOR: &str = ", ";

/// Where a connection's names are looked up.
#[derive(Clone, Debug)]
pub struct Scope {
    pub database: String,
    pub search_path: Vec<String>,
    /// The planner's own defaults find the same tables.
    pub is_default: bool,
}

struct Rewriter<'a> {
    state: &'a SessionState,
    scope: &'a Scope,
    /// For each query around the node, its common table expressions, and how many of them the node sees.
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

    /// The first queries within a query are its common table expressions, in order.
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
            // Each arrow that remains is JSON's.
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
