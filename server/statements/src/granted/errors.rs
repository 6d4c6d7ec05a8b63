//! The errors of statements that read a granted view. The originals may quote hidden values, files and tables, so only the log gets them.

use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{Error, ErrorKind};

/// What the caller is told of an expression that failed, and the phrases that lead to it. `PostgreSQL`'s codes follow from the former.
const CAUSES: [(&str, &[&str]); 5] = [
    ("division by zero", &["divide by zero", "division by zero"]),
    ("overflow: a value is out of range", &["overflow", "out of range", "can't cast value", "too large to store"]),
    ("cannot cast value", &["cannot cast", "cast error", "invalid input syntax", "error parsing"]),
    ("a subquery returned more than one row", &["more than one row", "more than 1 row"]),
    ("a regular expression is malformed", &["regular expression", "regex"]),
];

/// The error of a statement that failed while it ran.
pub(crate) fn of_statement(error: Error) -> Error {
    let text = error.message.to_lowercase();
    let cause = match error.kind {
        ErrorKind::Cancelled => return error,
        ErrorKind::InvalidRequest => {
            let known = CAUSES.iter().find(|(_, phrases)| phrases.iter().any(|phrase| text.contains(phrase)));
            known.map_or("an expression failed", |(cause, _)| cause)
        }
        ErrorKind::ResourceExhausted => "the statement exceeded a limit, such as that of memory",
        ErrorKind::Changed => "a table changed while it was read",
        ErrorKind::Unsupported => "the statement needs something that is not supported",
        _ => "a table cannot be read",
    };
    logged(&error, &format!("{cause}. The statement reads a granted view, so only the server's log has the details"))
}

/// The error of a view that cannot be planned.
pub(super) fn of_view(name: &str, error: &Error) -> Error {
    logged(error, &format!("view {name:?} cannot be read. It is a granted view, so only the server's log has the details"))
}

fn logged(error: &Error, shown: &str) -> Error {
    flightcache_guard::exempt(|| {
        flightcache_base::log!(warn, cause = excerpt(&error.message), "a statement on a granted view failed");
    });
    Error::new(error.kind, shown)
}
