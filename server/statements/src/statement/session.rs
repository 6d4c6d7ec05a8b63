//! The statements with which drivers set a connection up: `SET`, `RESET`, `USE`, `BEGIN`, `COMMIT` and `ROLLBACK`.

use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_proto::{Error, ErrorKind, Result};

use super::super::settings::{self, READ_ONLY, TIME_ZONE, check_setting};
use super::words::{Words, expected};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionStatement {
    /// Asks for what holds anyway.
    AlreadyHolds,
    /// Whether the connection refuses to change names.
    SetReadOnly(bool),
    /// `None` resets it.
    SetTimeZone(Option<String>),
    /// `SET LOCAL`, which may ask only for the zone that holds.
    ExpectTimeZone(String),
    ResetAll,
    Begin,
    Commit,
    Rollback,
}

/// `None` if the statement is of another kind.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<SessionStatement>> {
    Some(if words.take("SET") {
        set(words)
    } else if words.take_any(&["RESET", "DISCARD"]) {
        reset(words)
    } else if words.take("USE") {
        use_schema(words)
    } else if words.take_any(&["BEGIN TRANSACTION", "BEGIN WORK", "BEGIN", "START TRANSACTION"]) {
        modes(words).and_then(refuse_read_write).map(|()| SessionStatement::Begin)
    } else if words.take_any(&["COMMIT", "END"]) {
        end(words, SessionStatement::Commit)
    } else if words.take_any(&["ROLLBACK", "ABORT"]) {
        end(words, SessionStatement::Rollback)
    } else {
        return None;
    })
}

fn set(mut words: Words<'_>) -> Result<SessionStatement> {
    if words.take_any(&["SESSION CHARACTERISTICS AS TRANSACTION", "SESSION TRANSACTION"]) {
        return Ok(modes(words)?.map_or(SessionStatement::AlreadyHolds, SessionStatement::SetReadOnly));
    }
    if words.take("TRANSACTION") {
        return refuse_read_write(modes(words)?).map(|()| SessionStatement::AlreadyHolds);
    }
    let is_local = words.take("LOCAL");
    words.take("SESSION");
    let name = setting_name(&mut words).ok_or_else(|| expected("SET name = value"))?;
    let setting = settings::find(&name)?;
    let _ = words.take("TO") || words.take_token(&Token::Eq);
    let is_default = words.take_any(&["DEFAULT", "LOCAL"]);
    let value = if is_default { words.is_empty().then(|| setting.value.to_owned()) } else { value(words) };
    let value = value.ok_or_else(|| expected(&format!("SET {} = '{}'", setting.name, setting.value)))?;
    if setting.name == TIME_ZONE {
        return Ok(if is_local {
            SessionStatement::ExpectTimeZone(value)
        } else {
            SessionStatement::SetTimeZone((!is_default).then_some(value))
        });
    }
    if setting.name == READ_ONLY && !is_local {
        let is_on = settings::boolean(&value).ok_or_else(|| Error::invalid(format!("{READ_ONLY} is on or off")))?;
        return Ok(SessionStatement::SetReadOnly(is_on));
    }
    check_setting(&name, &value).map(|()| SessionStatement::AlreadyHolds)
}

fn reset(mut words: Words<'_>) -> Result<SessionStatement> {
    let name = setting_name(&mut words).filter(|_| words.is_empty()).ok_or_else(|| expected("RESET name or RESET ALL"))?;
    if name == "all" {
        return Ok(SessionStatement::ResetAll);
    }
    Ok(match settings::find(&name)?.name {
        READ_ONLY => SessionStatement::SetReadOnly(false),
        TIME_ZONE => SessionStatement::SetTimeZone(None),
        _ => SessionStatement::AlreadyHolds,
    })
}

pub(super) fn setting_name(words: &mut Words<'_>) -> Option<String> {
    for (phrase, name) in [("TIME ZONE", "timezone"), ("TRANSACTION ISOLATION LEVEL", "transaction_isolation")] {
        if words.take(phrase) {
            return Some(name.to_owned());
        }
    }
    words.names(&Token::Period).map(|parts| parts.join("."))
}

/// A setting's value, without quotes. It may be a list.
fn value(mut words: Words<'_>) -> Option<String> {
    if words.take("INTERVAL") {
        let offset = words.string()?;
        words.take_any(&["HOUR TO MINUTE", "HOUR"]);
        return words.is_empty().then_some(offset);
    }
    let mut value = String::new();
    while let Some(token) = words.next_token() {
        match token {
            Token::Word(word) => value.push_str(&word.value),
            Token::SingleQuotedString(text) | Token::Number(text, _) => value.push_str(text),
            Token::Comma | Token::Period | Token::Plus | Token::Minus => value.push_str(&token.to_string()),
            _ => return None,
        }
    }
    Some(value).filter(|value| !value.is_empty())
}

fn use_schema(mut words: Words<'_>) -> Result<SessionStatement> {
    let kind = ["CATALOG", "DATABASE", "SCHEMA"].into_iter().find(|kind| words.take(kind));
    let name =
        words.names(&Token::Period).filter(|_| words.is_empty()).ok_or_else(|| expected("USE flightcache.public"))?.join(".");
    let checked = match kind {
        Some(kind) => check_setting(kind, &name),
        None => check_setting("catalog", &name).or_else(|_| check_setting("schema", &name)),
    };
    checked.map(|()| SessionStatement::AlreadyHolds)
}

/// Checks a transaction's modes. Returns whether it is read only, if they say so.
fn modes(mut words: Words<'_>) -> Result<Option<bool>> {
    let mut is_read_only = None;
    while !words.is_empty() {
        if words.take("READ ONLY") {
            is_read_only = Some(true);
        } else if words.take("READ WRITE") {
            is_read_only = Some(false);
        } else if words.take("ISOLATION LEVEL") {
            let level = ["READ COMMITTED", "READ UNCOMMITTED"].into_iter().find(|level| words.take(level));
            check_setting("transaction_isolation", level.unwrap_or_default())?;
        } else if !words.take_token(&Token::Comma) && !words.take("NOT DEFERRABLE") {
            return Err(expected("the modes READ ONLY and ISOLATION LEVEL READ COMMITTED, or none"));
        }
    }
    Ok(is_read_only)
}

fn refuse_read_write(is_read_only: Option<bool>) -> Result<()> {
    if is_read_only != Some(false) {
        return Ok(());
    }
    let message = "READ WRITE is refused: there are no transactions. Write READ ONLY, and create or drop names without BEGIN";
    Err(Error::new(ErrorKind::Unsupported, message))
}

fn end(mut words: Words<'_>, statement: SessionStatement) -> Result<SessionStatement> {
    words.take_any(&["TRANSACTION", "WORK"]);
    words.take("AND NO CHAIN");
    if words.is_empty() { Ok(statement) } else { Err(expected("COMMIT or ROLLBACK alone, since there are no transactions")) }
}
