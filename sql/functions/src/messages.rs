//! `DataFusion`'s errors in words that name the cause. Some of its own print a Rust value, or call a user's mistake an internal error.

use crate::hint::without_far_hint;

const NOT_PLANNED: &str = "Physical plan does not support logical expression ";
const NO_SIGNATURE: &str = "Internal error: Function '";
const NO_MATCH: &str = "No function matches the given name and argument types";

/// The text of an error as a user is to see it. Most are returned as they are.
pub fn plain_message(message: String) -> String {
    of_unplanned(&message).or_else(|| of_wrong_types(&message)).unwrap_or_else(|| without_far_hint(message))
}

/// For an expression that the optimizer should have replaced, and could not.
fn of_unplanned(message: &str) -> Option<String> {
    let (before, dump) = message.split_once(NOT_PLANNED)?;
    let kind = dump.split(|letter: char| !letter.is_ascii_alphabetic()).next()?;
    let cause = match kind {
        "WindowFunction" => "a window function at this place. Filter by it with QUALIFY, or compute it in a subquery",
        "AggregateFunction" => "an aggregate at this place. Filter by it with HAVING, or compute it in a subquery",
        "GroupingSet" => "ROLLUP, CUBE or GROUPING SETS outside GROUP BY",
        "Unnest" => "unnest at this place. Write it in the select list or in FROM",
        "Wildcard" => "* at this place. Name the columns",
        _ => &format!("an expression of the kind {kind} at this place"),
    };
    Some(format!("{before}{cause}"))
}

/// For a call whose types fit none of several signatures. What follows the reason for each says it all.
fn of_wrong_types(message: &str) -> Option<String> {
    let (before, rest) = message.split_once(NO_SIGNATURE)?;
    let (name, rest) = rest.split_once("' failed to match any signature")?;
    Some(match rest.split_once(NO_MATCH) {
        Some((_, call)) => format!("{before}{NO_MATCH}{call}"),
        None => format!("{before}the function {name} does not take arguments of these types"),
    })
}
