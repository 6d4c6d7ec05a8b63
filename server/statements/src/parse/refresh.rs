//! Parses `REFRESH TABLE`, with which a client reports that it has written to the store.

use datafusion::common::TableReference;
use flightcache_proto::Result;

use super::words::{Words, expected};

/// Parses `REFRESH TABLE`. Returns `None` if the statement is of another kind.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<TableReference>> {
    words.take("REFRESH").then(|| {
        // The PostgreSQL port puts a parameter's value in parentheses.
        let name = |words: &mut Words<'_>| match words.parenthesized() {
            Some(value) => value.whole(Words::string).map(TableReference::bare),
            None => words.table_reference(),
        };
        let table = words.take("TABLE").then(|| words.whole(name)).flatten();
        table.ok_or_else(|| expected("REFRESH TABLE name, or REFRESH TABLE 'URL'"))
    })
}
