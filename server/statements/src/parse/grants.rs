//! The statements that say who may read a view, and with whose rights.

use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_proto::Result;

use super::names::{NameChange, own_name};
use super::words::{Words, expected};

#[derive(Debug)]
pub(crate) enum GrantChange {
    Grant(Vec<String>),
    Revoke(Vec<String>),
    Owner(String),
}

/// Parses `GRANT`, `REVOKE` or `ALTER VIEW`. Returns `None` if the statement is of another kind.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<NameChange>> {
    let (parsed, form) = if words.take("GRANT") {
        (privilege(&mut words, "TO", GrantChange::Grant), "GRANT SELECT ON view TO role, …")
    } else if words.take("REVOKE") {
        (privilege(&mut words, "FROM", GrantChange::Revoke), "REVOKE SELECT ON view FROM role, …")
    } else if words.take("ALTER VIEW") {
        (owner(&mut words), "ALTER VIEW name OWNER TO role")
    } else {
        return None;
    };
    Some(parsed.filter(|_| words.is_empty()).unwrap_or_else(|| Err(expected(form))))
}

/// Parses the rest of a `GRANT` or `REVOKE`. `SELECT` is the only privilege, so `ALL` means the same.
fn privilege(words: &mut Words<'_>, preposition: &str, change: fn(Vec<String>) -> GrantChange) -> Option<Result<NameChange>> {
    (words.take_any(&["SELECT", "ALL PRIVILEGES", "ALL"]) && words.take("ON")).then_some(())?;
    words.take_any(&["TABLE", "VIEW"]);
    let view = words.table_reference().filter(|_| words.take(preposition))?;
    let change = change(words.names(&Token::Comma)?);
    Some(own_name(&view).map(|name| NameChange::Grants { name, change }))
}

fn owner(words: &mut Words<'_>) -> Option<Result<NameChange>> {
    let view = words.table_reference().filter(|_| words.take("OWNER TO"))?;
    let change = GrantChange::Owner(words.name()?);
    Some(own_name(&view).map(|name| NameChange::Grants { name, change }))
}
