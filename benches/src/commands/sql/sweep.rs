//! The suite `sweep`: statements that are drawn from templates, to find the kinds of query that are slow.
//!
//! The alternatives of each placeholder are drawn without replacement. So every seed uses every function, and has about the
//! same mix of sizes and types. The seed decides how they are combined.

mod functions;
pub(super) mod ranking;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::suite::{Query, QuerySet, Suite};
use super::{Options, side};

/// The kinds of statement and the lists of alternatives. The file's header describes its syntax.
const TEMPLATES: &str = include_str!("sweep/templates.txt");
const DEFAULT_SEED: u64 = 7;

/// Named lists of SQL fragments: the possible values of each placeholder, and the templates of each query category.
type Lists = HashMap<String, Vec<String>>;

/// Returns the statements that `options` select, for the size of the tables in `options.data`.
pub(super) async fn queries(options: &Options) -> Result<QuerySet, Box<dyn std::error::Error>> {
    let seed = options.seed.unwrap_or(DEFAULT_SEED);
    let all = if options.suite == Suite::Functions {
        QuerySet { name: format!("Functions with seed {seed}"), queries: functions::generate(seed)? }
    } else {
        let planner = side::planner(options, crate::harness::place::open(&options.data)?).await?;
        let rows = planner.table("sales").await?.count().await?;
        QuerySet { name: format!("Sweep with seed {seed}"), queries: generate(seed, rows)? }
    };
    Ok(select(all, &options.kinds, &options.queries)?)
}

/// Keeps the statements that have one of `kinds` and one of `numbers`. An empty list allows all statements.
fn select(all: QuerySet, kinds: &[String], numbers: &[usize]) -> Result<QuerySet, String> {
    let mut known: Vec<&str> = all.queries.iter().filter_map(|query| query.kind.as_deref()).collect();
    known.dedup();
    if let Some(kind) = kinds.iter().find(|kind| !known.contains(&kind.as_str())) {
        return Err(format!("the sweep has no kind {kind}, but {}", known.join(", ")));
    }
    let mut selected = all.only(numbers)?;
    selected.queries.retain(|query| kinds.is_empty() || query.kind.as_ref().is_some_and(|kind| kinds.contains(kind)));
    if selected.queries.is_empty() {
        return Err("none of --queries is of one of --kinds".to_owned());
    }
    Ok(selected)
}

/// Generates all statements for fact tables of `rows` rows. The statement at a given position belongs to the same category for
/// every seed.
fn generate(seed: u64, rows: usize) -> Result<Vec<Query>, String> {
    let offsets = [1, 5, 9].map(|tenths| (rows * tenths / 10).to_string());
    let mut lists = Lists::from([("offset".to_owned(), offsets.to_vec())]);
    let mut kinds = Vec::new();
    for entry in TEMPLATES.replace("\n ", " ").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let malformed = || format!("an entry of the sweep is malformed, or repeats a name: {entry}");
        let (head, body) = entry.split_once(':').ok_or_else(malformed)?;
        let name = match head.split(' ').collect::<Vec<_>>()[..] {
            ["list", name] => name,
            ["kind", name, count] => {
                kinds.push((name.to_owned(), count.parse::<usize>().map_err(|_| malformed())?));
                name
            }
            _ => return Err(malformed()),
        };
        let alternatives = body.split(" | ").map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
        if lists.insert(name.to_owned(), alternatives.collect()).is_some() {
            return Err(malformed());
        }
    }
    let mut seeds = StdRng::seed_from_u64(seed);
    let mut queries = Vec::new();
    for (kind, count) in kinds {
        // Each query category has its own random number generator, so that a change to its templates does not affect the other
        // categories.
        let mut sampler = Sampler { lists: &lists, unused: Lists::new(), random: StdRng::seed_from_u64(seeds.random()) };
        for _ in 0..count {
            let sql = sampler.expand(&kind, &mut HashMap::new())?;
            queries.push(Query { number: queries.len() + 1, sql, duckdb_sql: None, kind: Some(kind.clone()) });
        }
    }
    Ok(queries)
}

/// Generates random statements of one query category from its templates.
struct Sampler<'a> {
    lists: &'a Lists,
    /// For each placeholder, the values that have not been used yet, in random order. All values are used before any is
    /// repeated.
    unused: Lists,
    random: StdRng,
}

impl Sampler<'_> {
    /// Returns the text of the placeholder `name`. `bound` holds the placeholders that the statement has already used.
    fn expand(&mut self, name: &str, bound: &mut HashMap<String, String>) -> Result<String, String> {
        if let Some(text) = bound.get(name) {
            return Ok(text.clone());
        }
        let template = self.draw(name).ok_or_else(|| format!("the sweep has no list {name}"))?;
        let text = self.fill(&template, bound)?;
        bound.insert(name.to_owned(), text.clone());
        Ok(text)
    }

    /// Replaces each placeholder in `template` with its text.
    fn fill(&mut self, template: &str, bound: &mut HashMap<String, String>) -> Result<String, String> {
        let mut text = String::new();
        // Literal text and the names of placeholders alternate between the braces.
        for (part, is_name) in template.split(['{', '}']).zip([false, true].into_iter().cycle()) {
            if is_name {
                text.push_str(&self.expand(part, bound)?);
            } else {
                text.push_str(part);
            }
        }
        Ok(text)
    }

    fn draw(&mut self, name: &str) -> Option<String> {
        let unused = self.unused.entry(name.to_owned()).or_default();
        if unused.is_empty() {
            unused.clone_from(self.lists.get(name.trim_end_matches('2'))?);
            unused.shuffle(&mut self.random);
        }
        unused.pop()
    }
}
