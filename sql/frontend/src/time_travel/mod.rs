//! Time travel in SQL: `orders VERSION AS OF 41`, `orders TIMESTAMP AS OF '2026-12-01 00:00:00'`.
//!
//! `DataFusion`'s generic dialect does not parse these clauses, and its planner ignores those that other dialects parse. So:
//!
//! 1. `clause.rs` takes each clause out of the tokens, and notes the token before it.
//! 2. The remaining tokens are parsed.
//! 3. The table whose name ends with that token is renamed, and keeps its name as an alias: `"orders VERSION AS OF '41'" AS orders`. A clause
//!    that reaches no table is an error.
//! 4. A schema provider calls [`split_name`], and opens the text that [`AsOf::text`] makes.

mod clause;
mod depth;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result};
use datafusion::sql::parser::{DFParserBuilder, Statement};
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, ObjectNamePart, Query, Statement as Sql, TableFactor, VisitorMut,
};
use datafusion::sql::sqlparser::dialect::{Dialect, GenericDialect, PostgreSqlDialect};
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::{Span, TokenWithSpan};
use flightcache_dialect::Grammar;
use flightcache_dialect::nodes::{is_named, normalized, table_alias};
use flightcache_dialect::walk::visit_mut;
use flightcache_proto::Error;
use flightcache_proto::table::{at_timestamp, at_version};

pub(crate) use self::clause::is_in_clause;
use crate::to_datafusion;

const VERSION: &str = " VERSION AS OF '";
const TIMESTAMP: &str = " TIMESTAMP AS OF '";

/// The version that stands for the list of a table's snapshots. `table_snapshots('orders')` becomes `orders` at this version.
pub const ALL_VERSIONS: &str = "(table_snapshots)";

const NOT_A_LITERAL: &str = "time travel takes a literal, and no expression or parameter: a whole 64-bit number or a string after \
                             VERSION AS OF, a string such as '2026-12-01 00:00:00' after TIMESTAMP AS OF";
const MISPLACED: &str = "a table takes one VERSION AS OF or TIMESTAMP AS OF, right after its name and before its alias, \
                         in a query or in DESCRIBE";

/// An earlier state of an Iceberg or Delta table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AsOf {
    /// A Delta version, or an Iceberg snapshot id, tag or branch.
    Version(String),
    /// A time, which the server parses.
    Timestamp(String),
}

impl AsOf {
    /// Returns the table reference that opens `table` at this version or timestamp.
    pub fn text(&self, table: &str) -> String {
        match self {
            Self::Version(version) => at_version(table, version),
            Self::Timestamp(timestamp) => at_timestamp(table, timestamp),
        }
    }
}

/// Splits a table name from the planner into the original name and the time travel clause that [`parse_statements`] encoded in
/// it.
pub fn split_name(name: &str) -> (&str, Option<AsOf>) {
    let split = |words: &str| name.strip_suffix('\'').and_then(|name| name.split_once(words));
    match (split(VERSION), split(TIMESTAMP)) {
        (Some((table, version)), _) => (table, Some(AsOf::Version(version.to_owned()))),
        (None, Some((table, timestamp))) => (table, Some(AsOf::Timestamp(timestamp.to_owned()))),
        (None, None) => (name, None),
    }
}

/// Parses statements of the [dialect](flightcache_dialect), whose tables may have time travel clauses. The tokens must have their locations. Refuses trees that are too deep.
pub fn parse_statements(mut tokens: Vec<TokenWithSpan>, dialect: &dyn Dialect) -> Result<VecDeque<Statement>> {
    let clauses = clause::take(&mut tokens);
    if dialect.is::<PostgreSqlDialect>() {
        flightcache_dialect::json_operators(&mut tokens);
    }
    let tokens = flightcache_dialect::standard_tokens(tokens)?;
    let parse = |tokens: Vec<TokenWithSpan>, dialect: &dyn Dialect| {
        DFParserBuilder::new(tokens).with_dialect(dialect).build()?.parse_statements()
    };
    // `PostgreSQL`'s grammar takes priority. Our own grammar is the fallback for `DuckDB`'s clauses, which it lacks.
    let parsed = if dialect.is::<PostgreSqlDialect>() {
        parse(tokens.clone(), &Grammar::postgres()).or_else(|error| parse(tokens, &Grammar::own()).map_err(|_| error))
    } else if dialect.is::<GenericDialect>() {
        parse(tokens, &Grammar::own())
    } else {
        parse(tokens, dialect)
    };
    let mut statements = parsed.map_err(|error| if clauses.has_expression { invalid(NOT_A_LITERAL) } else { error })?;
    let mut renamer = TableRenamer { clauses: clauses.taken, scopes: Vec::new() };
    for statement in &mut statements {
        depth::check(statement)?;
        renamer.rename_in(statement)?;
    }
    if renamer.clauses.is_empty() { Ok(statements) } else { Err(invalid(MISPLACED)) }
}

fn invalid(message: impl Into<String>) -> DataFusionError {
    to_datafusion(Error::invalid(message))
}

/// Encodes each time travel clause in the name of the table that it follows.
struct TableRenamer {
    /// The time travel clauses that have not been matched to a table yet.
    clauses: Vec<(Span, AsOf)>,
    /// The common table expressions of each query that encloses the current node.
    scopes: Vec<CteScope>,
}

/// The common table expressions of one query.
struct CteScope {
    names: Vec<String>,
    /// Number of leading `names` that are in scope. A common table expression can refer to earlier ones, and to itself if it is
    /// recursive.
    visible: usize,
}

impl TableRenamer {
    fn rename_in(&mut self, statement: &mut Statement) -> Result<()> {
        match statement {
            Statement::Explain(explain) => self.rename_in(&mut explain.statement),
            Statement::Statement(sql) => visit_mut(sql, self).break_value().map_or(Ok(()), Err),
            _ => Ok(()),
        }
    }

    /// Appends a time travel clause to the table name that it followed. Returns the original last part of the name, or `None` if
    /// the table had no clause.
    fn rename(&mut self, name: &mut ObjectName) -> ControlFlow<DataFusionError, Option<Ident>> {
        let is_bare = name.0.len() == 1;
        let Some(ObjectNamePart::Identifier(last)) = name.0.last_mut() else { return ControlFlow::Continue(None) };
        let Some(at) = self.clauses.iter().position(|(span, _)| *span == last.span) else { return ControlFlow::Continue(None) };
        let table = normalized(last);
        if is_bare && self.scopes.iter().any(|scope| scope.names.iter().take(scope.visible).any(|cte| *cte == table)) {
            return ControlFlow::Break(invalid(format!("{table:?} is a common table expression, which has no versions")));
        }
        let renamed = match self.clauses.remove(at).1 {
            AsOf::Version(version) => format!("{table}{VERSION}{version}'"),
            AsOf::Timestamp(timestamp) => format!("{table}{TIMESTAMP}{timestamp}'"),
        };
        ControlFlow::Continue(Some(std::mem::replace(last, Ident::with_quote('"', renamed))))
    }
}

impl VisitorMut for TableRenamer {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<DataFusionError> {
        let names = query.with.iter().flat_map(|with| &with.cte_tables).map(|cte| normalized(&cte.alias.name)).collect();
        let visible = usize::from(query.with.as_ref().is_some_and(|with| with.recursive));
        self.scopes.push(CteScope { names, visible });
        ControlFlow::Continue(())
    }

    /// Brings the parent query's next common table expression into scope. This relies on the visitor reaching a query's common
    /// table expressions in order, and before any other subquery.
    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<DataFusionError> {
        self.scopes.pop();
        if let Some(outer) = self.scopes.last_mut() {
            outer.visible += 1;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<DataFusionError> {
        match table {
            // Another dialect's parser accepted this time travel clause, and the planner would ignore it.
            TableFactor::Table { version: Some(_), .. } => return ControlFlow::Break(invalid(NOT_A_LITERAL)),
            TableFactor::Table { name, alias, args: None, .. } => {
                if let Some(name) = self.rename(name)? {
                    alias.get_or_insert(table_alias(name));
                }
            }
            TableFactor::Table { name, alias, args, .. } if is_named(name, "table_snapshots") => {
                let Some(table) = args.take().and_then(|args| listed_table(&args.args)) else {
                    return ControlFlow::Break(invalid("table_snapshots takes a table's name or URL in quotes"));
                };
                *name = table;
                alias.get_or_insert(table_alias(Ident::new("table_snapshots")));
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_statement(&mut self, statement: &mut Sql) -> ControlFlow<DataFusionError> {
        if let Sql::ExplainTable { table_name, .. } = statement {
            self.rename(table_name)?;
        }
        ControlFlow::Continue(())
    }
}

/// Returns the name under which the snapshots of the table in the arguments of `table_snapshots` are opened.
fn listed_table(arguments: &[FunctionArg]) -> Option<ObjectName> {
    let [FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Value(value)))] = arguments else { return None };
    let text = value.value.clone().into_string()?;
    let mut parts = if text.contains("://") {
        vec![Ident::with_quote('"', text)]
    } else {
        Parser::new(&GenericDialect {}).try_with_sql(&text).ok()?.parse_multipart_identifier().ok()?
    };
    let table = normalized(&parts.pop()?);
    parts.push(Ident::with_quote('"', format!("{table}{VERSION}{ALL_VERSIONS}'")));
    Some(parts.into())
}
