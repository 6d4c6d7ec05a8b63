//! Formats the results of a run as tables and sentences.

use bytesize::ByteSize;
use comfy_table::Table;

use crate::report::output::table;
use crate::report::{Sql, SqlQuery, SqlSide};

/// Returns a table of each engine's cold time, warm time, CPU time and transferred bytes for every query.
pub(super) fn figures(sql: &Sql) -> Table {
    let header = ["cold, ms", "warm, ms", "CPU, ms", "moved"];
    let heads =
        sql.sides.iter().flat_map(|side| header.iter().map(move |head| format!("{}\n{head}", side.name.replace(", ", ",\n"))));
    let mut table = table(std::iter::once("query".to_owned()).chain(heads));
    let cells = |query: &SqlQuery| {
        if let Some(failure) = query.short_failure() {
            return [String::new(), failure.to_owned(), String::new(), String::new()];
        }
        let bytes = ByteSize(query.warm_bytes).display().iec().to_string();
        [format!("{:.0}", query.cold_ms), format!("{:.1}", query.warm_ms), format!("{:.0}", query.warm_cpu_ms), bytes]
    };
    for (at, number) in sql.queries.iter().enumerate() {
        let figures = sql.sides.iter().flat_map(|side| cells(&side.queries[at]));
        table.add_row(std::iter::once(number.to_string()).chain(figures));
    }
    let totals: Vec<SqlQuery> = sql.sides.iter().map(SqlSide::total).collect();
    table.add_row(std::iter::once("all".to_owned()).chain(totals.iter().flat_map(cells)));
    let ratios = sql.sides.iter().flat_map(|side| {
        let (own, first) = side.totals_beside(&sql.sides[0]);
        let cold = format!("{:.2} of\nits time", own.cold_ms / first.cold_ms);
        [cold, format!("{:.2} times\nas fast", first.warm_ms / own.warm_ms), String::new(), String::new()]
    });
    table.add_row(std::iter::once("to the first".to_owned()).chain(ratios));
    table
}

/// Returns a table of each query's warm time on `ours`, and its ratio to the time on each of `others`.
pub(super) fn ratios(sql: &Sql, ours: &SqlSide, others: &[&SqlSide]) -> Table {
    let heads = others.iter().map(|other| format!("relative to\n{}", other.name));
    let mut table = table(["query".to_owned(), format!("{}\nwarm, ms", ours.name)].into_iter().chain(heads));
    let ratio = |own: &SqlQuery, other: &SqlQuery| match (&own.failure, other.short_failure()) {
        (_, Some(failure)) => failure.to_owned(),
        (Some(_), None) => String::new(),
        (None, None) => format!("{:.2}", own.warm_ms / other.warm_ms),
    };
    for (at, number) in sql.queries.iter().enumerate() {
        let own = &ours.queries[at];
        let time = own.short_failure().map_or_else(|| format!("{:.1}", own.warm_ms), ToOwned::to_owned);
        table.add_row([number.to_string(), time].into_iter().chain(others.iter().map(|other| ratio(own, &other.queries[at]))));
    }
    let sums = others.iter().map(|other| ours.totals_beside(other)).map(|(own, other)| ratio(&own, &other));
    table.add_row(["all".to_owned(), format!("{:.1}", ours.total().warm_ms)].into_iter().chain(sums));
    table
}

/// Returns a sentence that compares the total warm time of `ours` and `other`, over the queries that both ran.
pub(super) fn headline(ours: &SqlSide, other: &SqlSide) -> String {
    let (own, theirs) = ours.totals_beside(other);
    let logarithms: Vec<f64> = ours.queries_beside(other).map(|(own, theirs)| (own.warm_ms / theirs.warm_ms).ln()).collect();
    format!(
        "Warm, {} takes {:.2} of the time of {}: {:.2} s against {:.2} s, over the {} queries that both ran. \
         The geometric mean of their ratios is {:.2}.",
        ours.name,
        own.warm_ms / theirs.warm_ms,
        other.name,
        own.warm_ms / 1e3,
        theirs.warm_ms / 1e3,
        logarithms.len(),
        (logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp(),
    )
}

/// Returns a sentence for each query that failed on an engine.
pub(super) fn failures(sql: &Sql) -> Vec<String> {
    let mut lines = Vec::new();
    for side in &sql.sides {
        for (number, query) in sql.queries.iter().zip(&side.queries) {
            let Some(failure) = &query.failure else { continue };
            let cause: String = failure.chars().take_while(|character| *character != '\n').take(200).collect();
            lines.push(format!("Query {number}, {}: {cause}", side.name));
        }
    }
    lines
}
