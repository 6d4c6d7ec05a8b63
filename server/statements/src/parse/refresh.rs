//! `REFRESH TABLE`, by which a job says that it has written to the store.

use datafusion::common::TableReference;
use flightcache_proto::Result;

use super::words::{Words, expected};

/// `None` if the statement is of another kind.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<TableReference>> {
    words.take("REFRESH").then(|| {
        let table = words.take("TABLE").then(|| words.whole(Words::table_reference)).flatten();
        table.ok_or_else(|| expected("REFRESH TABLE name, or REFRESH TABLE 'URL'"))
    })
}
