//! Lists table problems for the admin page. They come from table discovery and from this node's requests.
//!
//! Tests: `ci/tests/test_table_problems.py`.

use flightcache_cluster::now_ms;
use flightcache_engine::engine::Engine;
use flightcache_table::TableDefinition;
use serde::Serialize;

use crate::access::Caller;

const MAX_AMBIGUOUS_NAMES: usize = 200;

#[derive(Serialize)]
pub(super) struct Problem {
    /// The kind of problem: `missing_tables`, `ambiguous_name`, `unreadable`, or the code of a warning.
    code: &'static str,
    table: Option<String>,
    message: String,
    /// When a request last encountered the problem, in milliseconds since 1970. It is `None` if table discovery found the
    /// problem. Such a problem is listed for as long as discovery keeps finding it.
    at_ms: Option<u64>,
}

/// Returns the problems of the tables that `caller` may read. A grant on a view does not reveal the problems of its tables.
pub(super) fn visible_to(caller: &Caller, engine: &Engine) -> Vec<Problem> {
    let names = engine.tables().names();
    let gaps = names.search_gaps(caller).into_iter();
    let gaps = gaps.map(|message| Problem { code: "missing_tables", table: None, message, at_ms: None });
    let ambiguous = names.ambiguous_names(caller).into_iter();
    let ambiguous = ambiguous.map(|(url, message)| Problem { code: "ambiguous_name", table: Some(url), message, at_ms: None });
    let met = engine.ledger().table_problems().recent().into_iter().filter(|(url, _)| TableDefinition::may_read(url, caller));
    let met = met.map(|(url, problem)| {
        let at_ms = now_ms().saturating_sub(problem.met_at.elapsed().as_millis() as u64);
        Problem { code: problem.code, table: Some(url), message: problem.message, at_ms: Some(at_ms) }
    });
    gaps.chain(ambiguous.take(MAX_AMBIGUOUS_NAMES)).chain(met).collect()
}
