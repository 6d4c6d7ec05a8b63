//! The suite `functions`: a call of each scalar function and cast, on columns with few and with many distinct values.
//!
//! Aggregates reduce the results of a call to one row, so the transfer is not measured. The seed chooses the constants, and
//! whether an operand is a column or a field of a struct.

use std::collections::HashMap;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::{Lists, Sampler};
use crate::commands::sql::suite::Query;

/// The calls, and the functions that have none. The file's header describes its syntax.
const CALLS: &str = include_str!("functions.txt");
/// The beginning of the kinds of the hundred most used calls.
pub(super) const COMMON: &str = "common";

/// A call of `functions.txt`, with its placeholders.
struct Call {
    /// `common` or `other`.
    group: &'static str,
    /// The aggregates over the call's result `a`.
    aggregates: &'static str,
    ours: &'static str,
    /// The spelling for `DuckDB`, if it differs.
    duckdb: Option<&'static str>,
}

/// Returns the calls, and the alternatives of their placeholders.
fn parse() -> Result<(Vec<Call>, Lists), String> {
    let mut calls = Vec::new();
    let mut lists = Lists::new();
    let mut reductions = HashMap::new();
    let mut section = None;
    for line in CALLS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let malformed = || format!("a line of the suite `functions` is malformed: {line}");
        if let Some(call) = line.strip_prefix("    ") {
            let (group, aggregates) = section.ok_or_else(malformed)?;
            let (ours, duckdb) = call.split_once(" => ").map_or((call, None), |(ours, duckdb)| (ours, Some(duckdb)));
            calls.push(Call { group, aggregates, ours, duckdb });
            continue;
        }
        let (head, body) = line.split_once(':').ok_or_else(malformed)?;
        match head.split_once(' ').ok_or_else(malformed)? {
            ("list", name) => {
                lists.insert(name.to_owned(), body.trim().split(" | ").map(str::to_owned).collect());
            }
            ("reduce", returns) => {
                reductions.insert(returns, body.trim());
            }
            (group @ (COMMON | "other"), returns) => section = Some((group, *reductions.get(returns).ok_or_else(malformed)?)),
            ("skip", _) if !body.is_empty() => {}
            _ => return Err(malformed()),
        }
    }
    Ok((calls, lists))
}

/// Generates two statements for each call: one over few distinct values, and one over many.
pub(super) fn generate(seed: u64) -> Result<Vec<Query>, String> {
    let (calls, lists) = parse()?;
    let mut sampler = Sampler { lists: &lists, unused: Lists::new(), random: StdRng::seed_from_u64(seed) };
    let mut queries = Vec::new();
    for section in calls.chunk_by(|left, right| left.group == right.group) {
        for size in ["few", "many"] {
            for Call { group, aggregates, ours, duckdb } in section {
                // An empty pair of braces belongs to a pattern of `format`.
                let mut bound = HashMap::from([(String::new(), "{}".to_owned())]);
                let mut statement = |call: &str| {
                    let call = sampler.fill(call, &mut bound)?;
                    Ok::<_, String>(format!("select {aggregates} from (select {call} as a from {size}_values)"))
                };
                let sql = statement(ours)?;
                let duckdb_sql = duckdb.map(statement).transpose()?;
                queries.push(Query { number: queries.len() + 1, sql, duckdb_sql, kind: Some(format!("{group}-{size}")) });
            }
        }
    }
    Ok(queries)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the names in a text that are followed by an opening parenthesis.
    fn called(sql: &str) -> impl Iterator<Item = &str> {
        let before = sql.rsplit('(').skip(1);
        before.filter_map(|part| part.rsplit(|letter: char| !letter.is_alphanumeric() && letter != '_').next())
    }

    /// A test in `sql/functions` checks that the reference lists every registered function.
    #[test]
    fn each_scalar_function_of_the_reference_has_a_call_or_a_reason() {
        let (_, table) = include_str!("../../../../../docs/reference/sql.md").split_once("\n| kind | functions |\n").unwrap();
        let (scalars, _) = table.split_once("\n| aggregates |").unwrap();
        let documented: BTreeSet<&str> =
            scalars.split('`').skip(1).step_by(2).filter_map(|code| code.split('(').next()).collect();
        assert!(documented.len() > 250, "{documented:?}");
        let measured: BTreeSet<&str> = parse().unwrap().0.iter().flat_map(|call| called(call.ours)).collect();
        let skips = CALLS.lines().filter_map(|line| line.strip_prefix("skip ")?.split_once(':'));
        let skipped: BTreeSet<&str> = skips.flat_map(|(names, _)| names.split(' ')).collect();
        assert_eq!(&documented - &measured, skipped, "functions.txt must skip exactly the functions that it does not call");
    }

    #[test]
    fn a_hundred_calls_are_common() {
        let queries = generate(1).unwrap();
        for kind in ["common-few", "common-many"] {
            assert_eq!(queries.iter().filter(|query| query.kind.as_deref() == Some(kind)).count(), 100);
        }
    }

    #[test]
    fn both_spellings_get_the_same_operands() {
        let statements = |seed| generate(seed).unwrap().into_iter().map(|query| query.sql).collect::<Vec<_>>();
        assert_eq!(statements(1), statements(1));
        assert_ne!(statements(1), statements(2));
        assert!(statements(1).iter().any(|sql| sql.contains("format('{} of {}', ")));
        for query in generate(1).unwrap().iter().filter(|query| query.sql.contains("regexp_like(")) {
            assert_eq!(query.duckdb_sql, Some(query.sql.replace("regexp_like", "regexp_matches")));
        }
    }
}
