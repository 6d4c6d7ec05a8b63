//! Rewrites a statement's syntax tree in a single traversal. Each clause that `DataFusion`'s planner would silently ignore is
//! rewritten, deferred to `relations/`, or rejected.
//!
//! Every node is destructured without `..`, so a field added by a new parser version causes a compile error. Nodes are
//! rewritten after their children, so the traversal never revisits its own output.
//!
//! Tests: `sql/dialect/src/tests.rs`, `ci/tests/test_dialect.py`.

mod calls;
mod expressions;
mod fields;
mod grouping_sets;
mod json;
mod queries;
mod repeated_names;
mod row_subqueries;
mod rows;
mod selects;
mod series;
mod tables;
mod windows;

use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result};
use datafusion::execution::SessionState;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    Expr, Function, GroupByExpr, Query, Select, SetExpr, Statement as Sql, TableFactor, VisitorMut,
};

pub use self::json::{JSON_ROWS, json_table_function, unnest_json};
pub use self::queries::IF_VOLATILE;
pub use self::row_subqueries::ROW_COLUMN;
pub use self::series::series_function;
pub use self::tables::is_own_table_function;
use self::windows::NamedWindows;
use crate::nodes::{is_subquery, normalized};
use crate::relations::{Operations, has_own_joins};
use crate::tokens::QUERY_ALIAS;
use crate::walk::visit_mut;
use crate::{ColumnNames, refuse, refuse_any};

/// What the planner has to know about a rewritten statement.
#[derive(Default)]
pub(crate) struct Rewritten {
    pub(crate) operations: Operations,
    /// Whether a subquery has an `ORDER BY`, which the planner would remove by default.
    pub(crate) has_inner_order: bool,
}

/// Information about a `SELECT` that encloses the node being visited.
#[derive(Default)]
struct SelectScope {
    windows: NamedWindows,
    has_outer_join: bool,
    /// The fully qualified names of the tables in `FROM`, as [`fields::table_names`] returns them.
    tables: Vec<Vec<String>>,
    /// Whether the joins of the `SELECT` may merge columns, as `USING` does.
    may_merge: bool,
    is_grouped: bool,
}

struct Rewriter<'a> {
    state: &'a SessionState,
    names: ColumnNames,
    /// The address of the `SELECT` that names the result's columns. The pointer is only compared, and never dereferenced.
    answer: Option<*const Select>,
    scopes: Vec<SelectScope>,
    /// The parameter names of the lambdas that enclose the current node.
    parameters: Vec<String>,
    /// Number of queries that enclose the current node.
    depth: usize,
    /// Number of enclosing `SELECT`s that may have `USING` joins whose columns the current subquery can refer to.
    merging_selects: usize,
    /// Number of expression nodes that expanding row comparisons has generated so far.
    written_out: usize,
    rewritten: Rewritten,
}

pub(crate) fn rewrite(statement: &mut Statement, state: &SessionState, names: ColumnNames) -> Result<Rewritten> {
    let sql = match statement {
        Statement::Explain(explain) => return rewrite(&mut explain.statement, state, names),
        Statement::Statement(sql) => &mut **sql,
        Statement::CreateExternalTable(_) | Statement::CopyTo(_) | Statement::Reset(_) => return Ok(Rewritten::default()),
    };
    check_description(sql)?;
    let answer = if let Sql::Query(query) = sql { first_select(&query.body) } else { None };
    if answer.is_some_and(|select| select.projection.is_empty()) {
        return refuse("SELECT without columns");
    }
    let answer = answer.map(std::ptr::from_ref);
    let mut rewriter = Rewriter {
        state,
        names,
        answer,
        scopes: Vec::new(),
        parameters: Vec::new(),
        depth: 0,
        merging_selects: 0,
        written_out: 0,
        rewritten: Rewritten::default(),
    };
    visit_mut(sql, &mut rewriter).break_value().map_or(Ok(rewriter.rewritten), Err)
}

/// Returns the leftmost `SELECT` of a query's body, which determines the column names.
fn first_select(mut body: &SetExpr) -> Option<&Select> {
    loop {
        body = match body {
            SetExpr::Select(select) => return Some(select),
            SetExpr::Query(query) => &query.body,
            SetExpr::SetOperation { left, .. } => left,
            _ => return None,
        };
    }
}

/// Rejects any options on `DESCRIBE`. `DataFusion` parses and checks the options of `EXPLAIN`.
fn check_description(sql: &Sql) -> Result<()> {
    match sql {
        Sql::ExplainTable { describe_alias: _, hive_format, has_table_keyword: _, table_name: _ } => {
            refuse_any([(hive_format.is_some(), "DESCRIBE EXTENDED or FORMATTED")])
        }
        Sql::Explain { describe_alias: _, analyze, verbose, query_plan, estimate, statement: _, format, options } => {
            let has_option = *analyze || *verbose || *query_plan || *estimate || format.is_some() || options.is_some();
            refuse_any([(has_option, "DESCRIBE with the options of EXPLAIN")])
        }
        _ => Ok(()),
    }
}

fn flow(result: Result<()>) -> ControlFlow<DataFusionError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

impl Rewriter<'_> {
    fn enter(&mut self, select: Option<&mut Select>) -> Result<()> {
        let scope = match select {
            Some(select) => SelectScope {
                windows: NamedWindows::new(&select.named_window)?,
                has_outer_join: select.from.iter().any(tables::has_outer_join),
                tables: fields::table_names(&select.from, &self.state.config_options().catalog),
                is_grouped: matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if !keys.is_empty()),
                may_merge: has_own_joins(&mut select.from),
            },
            None => SelectScope::default(),
        };
        self.scopes.push(scope);
        Ok(())
    }

    /// Returns 1 if the node being entered may refer to a column of the current `SELECT`'s `USING` joins, and otherwise 0. The
    /// caller adds the result to `merging_selects`.
    fn merging(&self, sees_outer_columns: bool) -> usize {
        usize::from(sees_outer_columns && self.scopes.last().is_some_and(|scope| scope.may_merge))
    }
}

impl VisitorMut for Rewriter<'_> {
    type Break = DataFusionError;

    /// Enters the scope of the query's `SELECT` early, because the query's `ORDER BY` can refer to its named windows.
    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<DataFusionError> {
        self.rewritten.has_inner_order |= self.depth > 0 && (query.order_by.is_some() || !query.pipe_operators.is_empty());
        self.depth += 1;
        query.with.take_if(|with| matches!(&with.cte_tables[..], [only] if only.alias.name.value == QUERY_ALIAS));
        let select = if let SetExpr::Select(select) = &mut *query.body { Some(&mut **select) } else { None };
        flow(queries::separate_recursion(query.with.as_mut()).and_then(|()| self.enter(select)))
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<DataFusionError> {
        self.scopes.pop();
        self.depth -= 1;
        flow(self.rewrite_query(query))
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<DataFusionError> {
        flow(
            select
                .selection
                .iter_mut()
                .try_for_each(|condition| self.keep_long_lists(condition))
                .and_then(|()| self.enter(Some(select))),
        )
    }

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<DataFusionError> {
        self.scopes.pop();
        flow(selects::rewrite(select))
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<DataFusionError> {
        self.merging_selects += self.merging(matches!(table, TableFactor::Derived { lateral: true, .. }));
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<DataFusionError> {
        self.merging_selects -= self.merging(matches!(table, TableFactor::Derived { lateral: true, .. }));
        flow(tables::rewrite(table, &mut self.rewritten.operations, self.state))
    }

    /// Inlines a named window before the children are visited, so that the window's expressions are rewritten like all others.
    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        if let Expr::Lambda(lambda) = expr {
            self.parameters.extend(lambda.params.iter().map(|parameter| normalized(&parameter.name)));
        }
        self.merging_selects += self.merging(is_subquery(expr));
        // The start of a chain may be a grouping key.
        if self.scopes.last().is_none_or(|scope| !scope.is_grouped) {
            expressions::shorten_chain(expr);
        }
        fields::quote(expr, &self.parameters, &self.scopes);
        match (expr, self.scopes.last()) {
            (Expr::Function(Function { over: Some(window), .. }), Some(scope)) => flow(scope.windows.write_out(window)),
            _ => ControlFlow::Continue(()),
        }
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        if let Expr::Lambda(lambda) = expr {
            self.parameters.truncate(self.parameters.len() - lambda.params.len());
        }
        self.merging_selects -= self.merging(is_subquery(expr));
        flow(self.write_out_rows(expr))?;
        expressions::keep_instant(expr);
        row_subqueries::pack(expr);
        flow(match expr {
            Expr::Function(call) => {
                calls::age_today(call);
                calls::check(call, self.state, self.scopes.last()).and_then(|()| calls::order_by_value(call, self.state))
            }
            other => expressions::check(other),
        })
    }
}
