//! Ranks the statements and query categories of the `sweep` suite by their warm time relative to another engine.

use std::collections::BTreeMap;

use comfy_table::Table;

use super::functions::COMMON;
use crate::commands::sql::suite::Query;
use crate::report::SqlSide;
use crate::report::output::table;

/// Milliseconds that are added to both times of a ratio, so that very short statements do not dominate the mean.
const PADDING_MS: f64 = 10.0;
/// A statement counts as slow if it takes at least this many times as long as on the engine that it is compared with.
const SLOW_RATIO: f64 = 1.2;

/// The warm times of one statement on both engines.
struct Timing<'a> {
    query: &'a Query,
    own_ms: f64,
    other_ms: f64,
}

impl Timing<'_> {
    fn ratio(&self) -> f64 {
        (self.own_ms + PADDING_MS) / (self.other_ms + PADDING_MS)
    }

    fn kind(&self) -> &str {
        self.query.kind.as_deref().unwrap_or_default()
    }
}

pub(in crate::commands::sql) struct Ranking<'a> {
    queries: &'a [Query],
    ours: &'a SqlSide,
    other: &'a SqlSide,
    /// The statements that both engines ran, with the worst ratio first.
    timings: Vec<Timing<'a>>,
}

impl<'a> Ranking<'a> {
    pub(in crate::commands::sql) fn new(queries: &'a [Query], ours: &'a SqlSide, other: &'a SqlSide) -> Self {
        let mut timings = Vec::new();
        for ((query, own), theirs) in queries.iter().zip(&ours.queries).zip(&other.queries) {
            if own.failure.is_none() && theirs.failure.is_none() {
                timings.push(Timing { query, own_ms: own.warm_ms, other_ms: theirs.warm_ms });
            }
        }
        timings.sort_by(|left, right| right.ratio().total_cmp(&left.ratio()));
        Self { queries, ours, other, timings }
    }

    /// Returns a heading and a line for each statement. A table would pad every line to the longest statement.
    pub(in crate::commands::sql) fn statements(&self) -> String {
        let mut lines = vec![format!("ratio; warm ms of {}; of {}; query; kind; statement", self.ours.name, self.other.name)];
        for timing in &self.timings {
            let Timing { query: Query { number, sql, .. }, own_ms, other_ms } = timing;
            lines.push(format!("{:6.2} {own_ms:8.1} {other_ms:8.1} {number:4} {:18} {sql}", timing.ratio(), timing.kind()));
        }
        lines.join("\n")
    }

    /// Returns a table of the query categories, sorted by the geometric mean of their time ratios, worst first.
    pub(in crate::commands::sql) fn kinds(&self) -> Table {
        let mut by_kind: BTreeMap<&str, Vec<&Timing>> = BTreeMap::new();
        for timing in &self.timings {
            by_kind.entry(timing.kind()).or_default().push(timing);
        }
        let mut kinds: Vec<_> = by_kind.into_values().map(|timings| (geometric_mean(&timings), timings)).collect();
        kinds.sort_by(|left, right| right.0.total_cmp(&left.0));
        let heads = ["kind", "geometric\nmean", "worst\nratio", "worst\nquery"].map(String::from);
        let times = [self.ours, self.other].map(|side| format!("{}\nwarm, ms", side.name));
        let mut table = table(heads.into_iter().chain([format!("below {SLOW_RATIO}")]).chain(times));
        for (mean, timings) in kinds {
            let worst = timings[0];
            table.add_row([
                worst.kind().to_owned(),
                format!("{mean:.2}"),
                format!("{:.2}", worst.ratio()),
                worst.query.number.to_string(),
                format!("{} of {}", count_fast(&timings), timings.len()),
                format!("{:.0}", timings.iter().map(|timing| timing.own_ms).sum::<f64>()),
                format!("{:.0}", timings.iter().map(|timing| timing.other_ms).sum::<f64>()),
            ]);
        }
        table
    }

    /// Returns a summary with the geometric mean of the time ratios, and the percentage of statements whose ratio is below
    /// `SLOW_RATIO`. A failed statement counts as slow.
    pub(in crate::commands::sql) fn headline(&self) -> String {
        let timings: Vec<&Timing> = self.timings.iter().collect();
        let fast = count_fast(&timings);
        let all = self.ours.queries.len();
        format!(
            "Warm, with {PADDING_MS} ms added to both sides, {} takes {:.2} of the time of {}, as the geometric mean of the {} \
             queries that both ran. The ratio is below {SLOW_RATIO} for {fast} of {all} queries ({:.1} %).",
            self.ours.name,
            geometric_mean(&timings),
            self.other.name,
            timings.len(),
            100.0 * fast as f64 / all as f64,
        )
    }

    /// Returns the figures of [`Self::headline`] for the most used functions alone, or `None` if no statement calls them.
    pub(in crate::commands::sql) fn common_headline(&self) -> Option<String> {
        let is_common = |query: &Query| query.kind.as_ref().is_some_and(|kind| kind.starts_with(COMMON));
        let timings: Vec<&Timing> = self.timings.iter().filter(|timing| is_common(timing.query)).collect();
        let all = self.queries.iter().filter(|query| is_common(query)).count();
        (all > 0).then(|| {
            format!(
                "For the common functions, the geometric mean is {:.2}, and the ratio is below {SLOW_RATIO} for {} of {all} queries.",
                geometric_mean(&timings),
                count_fast(&timings),
            )
        })
    }
}

fn geometric_mean(timings: &[&Timing]) -> f64 {
    (timings.iter().map(|timing| timing.ratio().ln()).sum::<f64>() / timings.len() as f64).exp()
}

fn count_fast(timings: &[&Timing]) -> usize {
    timings.iter().filter(|timing| timing.ratio() < SLOW_RATIO).count()
}
