//! Suites of queries and their tables.

use std::path::Path;

use clap::ValueEnum;
use datafusion::sql::parser::DFParser;

use super::script::{self, Statement};
use crate::harness::peer::PeerKind;

/// A suite of benchmark queries, and the tables that they read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Suite {
    /// The 22 queries of TPC-H, over the 8 tables that `tpchgen-cli parquet` generates.
    Tpch,
    /// Web analytics queries over the table `hits`. Flightcache's own queries are used unless --query-file is given.
    Clickbench,
    /// Window functions, sorts, large aggregations, joins and short statements, over the tables of `generate --suite events`.
    Events,
    /// The group-by and join tasks of H2O.ai's benchmark, over the tables of `generate --suite h2o`.
    H2o,
    /// Statements of many kinds, generated at random from --seed, over the tables of `generate --suite sweep`.
    Sweep,
    /// A call of each scalar function and cast, with constants from --seed, over the tables of `generate --suite functions`.
    Functions,
}

/// The queries of one run.
#[derive(Debug)]
pub(super) struct QuerySet {
    /// The name of the query set in all output. It makes clear where the queries come from.
    pub(super) name: String,
    pub(super) queries: Vec<Query>,
}

/// A query of a suite.
#[derive(Clone, Debug)]
pub(super) struct Query {
    /// The query's position in its suite, counted from 1.
    pub(super) number: usize,
    pub(super) sql: String,
    /// The statement that `DuckDB` runs instead, if it lacks a function of `sql` or gives it another meaning.
    pub(super) duckdb_sql: Option<String>,
    /// The query's category in a generated suite. `None` in other suites.
    pub(super) kind: Option<String>,
}

impl Suite {
    pub(super) fn tables(self) -> &'static [&'static str] {
        match self {
            Self::Tpch => &["customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier"],
            Self::Clickbench => &["hits"],
            Self::Events => &["days", "pages", "views", "visitors"],
            Self::H2o => &["facts", "large", "measures", "medium", "small"],
            Self::Functions => &["few_values", "many_values"],
            Self::Sweep => &[
                "customers",
                "invoices",
                "products",
                "promotions",
                "readings_by_device",
                "readings_by_time",
                "readings_late",
                "sales",
                "stores",
                "tags",
            ],
        }
    }

    /// Returns the queries with the given `numbers`, or all queries if `numbers` is empty. They come from `file` if one is
    /// given, and otherwise from the built-in suite.
    pub(super) fn queries(self, file: Option<&Path>, numbers: &[usize]) -> Result<QuerySet, String> {
        let (name, statements) = match (file, self) {
            (Some(path), _) => {
                let statements = read(path).map_err(|cause| format!("--query-file {}: {cause}", path.display()))?;
                (format!("Query file {}", path.display()), statements)
            }
            (None, Self::Tpch) => ("TPC-H".to_owned(), script::statements(include_str!("tpch.sql"))?),
            (None, Self::Events) => ("Events".to_owned(), script::statements(include_str!("events.sql"))?),
            (None, Self::H2o) => ("Group-by and join tasks".to_owned(), script::statements(include_str!("h2o.sql"))?),
            (None, Self::Sweep | Self::Functions) => return Err("the sweep has no fixed statements".to_owned()),
            (None, Self::Clickbench) => (
                "Web analytics (Flightcache's own queries, not ClickBench's)".to_owned(),
                script::statements(include_str!("web_analytics.sql"))?,
            ),
        };
        let all =
            (1..).zip(statements).map(|(number, Statement { sql, .. })| Query { number, sql, duckdb_sql: None, kind: None });
        QuerySet { name, queries: all.collect() }.only(numbers)
    }
}

impl QuerySet {
    /// Keeps the queries with the given `numbers`, or all queries if `numbers` is empty.
    pub(super) fn only(mut self, numbers: &[usize]) -> Result<Self, String> {
        if let Some(number) = numbers.iter().find(|number| !(1..=self.queries.len()).contains(number)) {
            return Err(format!("{} has no query {number}, but 1 to {}", self.name, self.queries.len()));
        }
        self.queries.retain(|query| numbers.is_empty() || numbers.contains(&query.number));
        Ok(self)
    }
}

/// Reads a user's file and checks its syntax, so that a mistake shows before any server starts.
fn read(path: &Path) -> Result<Vec<Statement>, String> {
    let text = std::fs::read(path).and_then(flightcache_proto::saved::text).map_err(|error| error.to_string())?;
    let statements = script::statements(&text)?;
    if statements.is_empty() {
        return Err("the file holds no statement".to_owned());
    }
    for Statement { line, sql } in &statements {
        DFParser::parse_sql(sql).map_err(|error| {
            format!("the statement that starts on line {line} is not valid (a semicolon ends each statement): {error}")
        })?;
    }
    Ok(statements)
}

impl Query {
    /// Returns the query's text for an external engine, or for Flightcache and `DataFusion` if `peer` is `None`.
    pub(super) fn sql_for(&self, peer: Option<PeerKind>) -> &str {
        let is_duckdb = peer.is_some_and(|kind| kind != PeerKind::ClickHouse);
        self.duckdb_sql.as_ref().filter(|_| is_duckdb).unwrap_or(&self.sql)
    }

    /// Returns the query's text without its final `LIMIT` clause, or `None` if it has none.
    pub(super) fn unlimited(&self) -> Option<String> {
        let lower = self.sql.to_ascii_lowercase();
        let (last, keyword) = lower.rmatch_indices("limit").next()?;
        let (before, after) = (&self.sql[..last], &self.sql[last + keyword.len()..]);
        let is_keyword = before.ends_with(|c: char| c.is_whitespace() || c == ')') && after.starts_with(char::is_whitespace);
        // Accept only the outermost clause, not a `LIMIT` of a subquery or the word inside quotes.
        (is_keyword && !after.contains([')', '\'', '"'])).then(|| before.trim_end().to_owned())
    }
}
