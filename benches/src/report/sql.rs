//! The results of the SQL benchmark, and their section of the HTML page.

use maud::{Html, html};
use serde::{Deserialize, Serialize};

use super::axis::{Axis, Scale};
use super::figure::{self, Rendered};
use super::plot::{Bar, BarPlot, Line, LinePlot};
use super::units::{bytes, count, number, ratio};

/// The prefix of the failure message of a query that timed out.
pub(crate) const TIMED_OUT: &str = "timed out";
/// The prefix of the failure message of a query whose result differs from the expected result.
pub(crate) const ANOTHER_RESULT: &str = "another result";

/// The results of one suite of queries on each engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sql {
    /// The name of the suite, such as "TPC-H".
    pub suite: String,
    /// The numbers of the queries that were run.
    pub queries: Vec<u64>,
    /// The results of each engine. The first engine is the baseline for the others.
    pub sides: Vec<SqlSide>,
}

/// The results of one engine or access path.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SqlSide {
    /// The name of the engine or access path, such as "provider".
    pub name: String,
    /// The result of each query, in the order of `Sql::queries`.
    pub queries: Vec<SqlQuery>,
}

/// The measurements of one query on one engine. The warm values are medians over the rounds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SqlQuery {
    pub cold_ms: f64,
    pub cold_store_requests: u64,
    pub warm_ms: f64,
    /// CPU time of the engine and the server in milliseconds.
    pub warm_cpu_ms: f64,
    /// Bytes that were transferred to the engine.
    pub warm_bytes: u64,
    /// Number of requests to the object store in the last round.
    pub last_store_requests: u64,
    /// The measurements of `--nodes` or `--estimate-cores`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<SqlScaling>,
    /// The reason why there are no measurements: the query failed, timed out, or returned a different result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// How the work of one execution of a query was spread over nodes or cores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SqlScaling {
    /// CPU time of each node in milliseconds. The first node received the query.
    pub node_cpu_ms: Vec<f64>,
    /// Estimated time on the cores of `--estimate-cores`, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimated_ms: Option<f64>,
}

impl SqlScaling {
    pub(crate) fn sum_ms(&self) -> f64 {
        self.node_cpu_ms.iter().sum()
    }

    pub(crate) fn busiest_ms(&self) -> f64 {
        self.node_cpu_ms.iter().copied().fold(0.0, f64::max)
    }
}

impl SqlQuery {
    /// Returns a short label of the failure for a table cell, or `None` if the query succeeded.
    pub fn short_failure(&self) -> Option<&'static str> {
        let failure = self.failure.as_deref()?;
        Some([TIMED_OUT, ANOTHER_RESULT].into_iter().find(|kind| failure.starts_with(kind)).unwrap_or("failed"))
    }

    fn sum<'a>(queries: impl Iterator<Item = &'a Self>) -> Self {
        queries.fold(Self::default(), |sum, query| Self {
            cold_ms: sum.cold_ms + query.cold_ms,
            cold_store_requests: sum.cold_store_requests + query.cold_store_requests,
            warm_ms: sum.warm_ms + query.warm_ms,
            warm_cpu_ms: sum.warm_cpu_ms + query.warm_cpu_ms,
            warm_bytes: sum.warm_bytes + query.warm_bytes,
            last_store_requests: sum.last_store_requests + query.last_store_requests,
            scaling: None,
            failure: None,
        })
    }
}

impl Sql {
    /// Returns a sentence that lists how many store requests each engine made in the last round.
    pub fn last_store_requests(&self) -> String {
        let told = self.sides.iter().map(|side| format!("{} {}", side.name, side.total().last_store_requests));
        format!("Requests to the store in the last round: {}.", told.collect::<Vec<_>>().join(", "))
    }
}

impl SqlSide {
    /// Returns the sums of the measurements over all queries.
    pub fn total(&self) -> SqlQuery {
        SqlQuery::sum(self.queries.iter())
    }

    /// Returns pairs of this engine's and `other`'s measurements, for the queries that succeeded on both engines.
    pub fn queries_beside<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a SqlQuery, &'a SqlQuery)> {
        self.queries.iter().zip(&other.queries).filter(|(own, other)| own.failure.is_none() && other.failure.is_none())
    }

    /// Returns this engine's and `other`'s totals over the queries that succeeded on both engines.
    pub fn totals_beside(&self, other: &Self) -> (SqlQuery, SqlQuery) {
        let own = SqlQuery::sum(self.queries_beside(other).map(|(own, _)| own));
        (own, SqlQuery::sum(self.queries_beside(other).map(|(_, other)| other)))
    }
}

pub(super) fn section(suites: &[Sql]) -> Rendered {
    Ok(html! {
        section {
            h2 { "SQL" }
            p { "Each query was asked of every side, and the answers were compared. Cold: the first time. Warm: the median of later rounds." }
            @for sql in suites {
                h3 { (sql.suite) }
                p { (sql.last_store_requests()) }
                div.figures {
                    (totals(sql)?)
                    (figure::lines(&LinePlot {
                        title: "Each query, warm".into(),
                        x: Axis { label: "query", scale: Scale::Linear },
                        y: Axis { label: "time, ms", scale: Scale::Log },
                        lines: lines(sql, |query| query.warm_ms),
                    })?)
                    (figure::lines(&LinePlot {
                        title: "Bytes moved, warm".into(),
                        x: Axis { label: "query", scale: Scale::Linear },
                        y: Axis { label: "bytes to the engine, MB", scale: Scale::Log },
                        lines: lines(sql, |query| query.warm_bytes as f64 / 1e6),
                    })?)
                }
                (table(sql))
            }
        }
    })
}

fn totals(sql: &Sql) -> Rendered {
    let bar = |name: String, ms: f64| Bar { name, parts: vec![ms / 1e3] };
    figure::bars(&BarPlot {
        title: "All queries".into(),
        x: Axis { label: "time, s", scale: Scale::Linear },
        unit: "s",
        parts: &["sum over the queries"],
        bars: sql
            .sides
            .iter()
            .map(|side| (side, side.total()))
            .flat_map(|(side, total)| {
                [bar(format!("{}, cold", side.name), total.cold_ms), bar(format!("{}, warm", side.name), total.warm_ms)]
            })
            .collect(),
    })
}

fn lines(sql: &Sql, value: fn(&SqlQuery) -> f64) -> Vec<Line> {
    let line = |(style, side): (usize, &SqlSide)| Line {
        name: side.name.clone(),
        style,
        points: sql
            .queries
            .iter()
            .zip(&side.queries)
            .filter(|(_, query)| query.failure.is_none())
            .map(|(number, query)| (*number as f64, value(query)))
            .collect(),
    };
    sql.sides.iter().enumerate().map(line).collect()
}

fn table(sql: &Sql) -> Html {
    let totals: Vec<SqlQuery> = sql.sides.iter().map(SqlSide::total).collect();
    html! {
        div.scroll { table {
            thead {
                tr {
                    th.name rowspan="2" scope="col" { "query" }
                    @for side in &sql.sides { th.group colspan="4" scope="colgroup" { (side.name) } }
                }
                tr { @for _ in &sql.sides {
                    @for name in ["cold, ms", "warm, ms", "CPU, ms", "moved"] { th scope="col" { (name) } }
                } }
            }
            tbody {
                @for (at, query) in sql.queries.iter().enumerate() { tr {
                    th.name scope="row" { (count(*query)) }
                    @for side in &sql.sides { (cells(&side.queries[at])) }
                } }
                tr {
                    th.name scope="row" { "all" }
                    @for total in &totals { (cells(total)) }
                }
                tr {
                    th.name scope="row" { "times as fast as the first" }
                    @for (total, first) in sql.sides.iter().map(|side| side.totals_beside(&sql.sides[0])) {
                        td { (ratio(Some(first.cold_ms / total.cold_ms))) }
                        td { (ratio(Some(first.warm_ms / total.warm_ms))) }
                        td {}
                        td {}
                    }
                }
            }
        } }
    }
}

fn cells(query: &SqlQuery) -> Html {
    if let Some(failure) = query.short_failure() {
        return html! { td colspan="4" { (failure) } };
    }
    html! {
        td { (number(query.cold_ms)) }
        td { (number(query.warm_ms)) }
        td { (number(query.warm_cpu_ms)) }
        td { (bytes(query.warm_bytes)) }
    }
}
