//! Extends `DataFusion`'s parser and planner with SQL syntax from `DuckDB`, Athena and `PostgreSQL`. No clause is silently
//! ignored: it either works, or is rejected with an error that names it.
//!
//! ```text
//!  tokens --tokens/--> standard tokens --parser--> syntax tree --syntax/--> tree with deferred operations
//!         --DataFusion's planner, which calls relations/--> plan --inner_order.rs--> plan
//! ```
//!
//! Reading order: [`Text`], [`standard_tokens`] (`FROM t`, `SUMMARIZE`, `USING SAMPLE`), [`Grammar`], [`rewrite`], `syntax/` (every clause
//! of the parser), `relations/` (what needs the columns of its inputs), [`Headings`], [`parameters`]. All SQL crates traverse
//! syntax trees and plans with [`walk`].

mod grammar;
mod headings;
mod inner_order;
pub mod nodes;
pub mod parameters;
mod relations;
mod rules;
mod syntax;
#[cfg(test)]
mod tests;
mod text;
mod tokens;
mod trait_methods;
pub mod walk;

use std::fmt::Display;
use std::sync::Arc;

use datafusion::common::config::{ConfigOptions, Dialect};
use datafusion::common::{Result, not_impl_err};
use datafusion::execution::SessionState;
use datafusion::sql::parser::Statement;

pub use self::grammar::{Grammar, parse_expression, tokenize};
pub use self::headings::{HEADING, Headings};
pub use self::inner_order::keep_inner_order;
use self::relations::DeferredPlanner;
pub use self::relations::{AGAIN, HiddenColumn, WithFileNames, repeated_name};
pub use self::rules::{AnalyzerPass, PhysicalRule};
use self::syntax::Rewritten;
pub use self::syntax::{
    IF_VOLATILE, JSON_ROWS, ROW_COLUMN, is_own_table_function, json_table_function, series_function, unnest_json,
};
pub use self::text::{Text, TokenStream, for_each_token, token_bytes};
pub use self::tokens::{IN_LIST, MATERIALIZED_ALIAS, NOT_IN_LIST, json_operators, standard_tokens};

/// The prefix of an error context that names the error's cause. `flightcache_frontend::error` parses such contexts.
pub const CAUSE_LABEL: &str = "cause: ";

/// How the columns of a `SELECT` are named in its plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnNames {
    /// Columns keep the names that `DataFusion` gives them. Planning may fail if two columns have the same name.
    AsWritten,
    /// A duplicate column name gets a suffix, which [`repeated_name`] removes. This is slower, so use it only after planning with
    /// `AsWritten` has failed.
    Unique,
}

/// Rewrites a statement into forms that `DataFusion` can plan. A [`Grammar`] must have parsed it from [`standard_tokens`].
/// Returns a modified session if the rewritten statement needs one, or `None` if `state` can plan it.
///
/// Plan the statement with that session, and then pass the plan to [`keep_inner_order`].
pub fn rewrite(
    state: &SessionState,
    statement: &mut Statement,
    names: ColumnNames,
    with_file_names: WithFileNames,
) -> Result<Option<Box<SessionState>>> {
    let Rewritten { operations, has_inner_order } = syntax::rewrite(statement, state, names)?;
    let would_lose_order = has_inner_order && state.config_options().sql_parser.enable_subquery_sort_elimination;
    if operations.is_empty() && !would_lose_order {
        return Ok(None);
    }
    let mut state = Box::new(state.clone());
    state.config_mut().options_mut().sql_parser.enable_subquery_sort_elimination = false;
    let planner = DeferredPlanner::new(operations, with_file_names, state.config().get_extension());
    state.register_relation_planner(Arc::new(planner))?;
    Ok(Some(state))
}

/// Returns whether a session has the `PostgreSQL` dialect.
pub fn is_postgres(options: &ConfigOptions) -> bool {
    options.sql_parser.dialect == Dialect::PostgreSQL
}

fn refuse<T>(clause: impl Display) -> Result<T> {
    not_impl_err!("{clause} is not supported")
}

/// Returns a "not supported" error for the first clause that is present. Each pair holds a presence flag and the clause's name.
fn refuse_any<const N: usize>(clauses: [(bool, &str); N]) -> Result<()> {
    clauses.into_iter().find(|(is_there, _)| *is_there).map_or(Ok(()), |(_, clause)| refuse(clause))
}
