//! What a statement asks for. The door itself runs those about the connection, and leaves all others to the engine.

use super::copy::CopyFormat;
use super::failure::{Failure, NOT_SUPPORTED, Result, SYNTAX_ERROR};
use super::script::{Kind, Lexer};
use super::settings::{self, DEFAULT_READ_ONLY, READ_ONLY, SEARCH_PATH, TIME_ZONE};

#[derive(Debug)]
pub(super) enum Command {
    Empty,
    Query(String),
    /// It writes rows, or creates or drops a name. With the tag of its completion, in which `{}` stands for the rows.
    Change(String, &'static str),
    Copy(String, CopyFormat),
    /// No value resets it.
    Set {
        name: String,
        value: Option<String>,
        is_local: bool,
    },
    /// No name stands for all, here and below.
    Reset(Option<String>),
    Show(Option<String>),
    Close(Option<String>),
    Deallocate(Option<String>),
    DiscardAll,
    /// It asks for what holds anyway.
    Nothing(&'static str),
    Begin {
        is_read_only: Option<bool>,
    },
    End {
        is_commit: bool,
        is_chained: bool,
    },
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    Declare {
        name: String,
        query: String,
        is_binary: bool,
        is_held: bool,
    },
    /// No count stands for all rows.
    Fetch {
        name: String,
        count: Option<u64>,
        is_move: bool,
    },
}

impl Command {
    pub(super) fn parse(sql: &str) -> Result<Self> {
        let mut words = Lexer::new(sql);
        let Some((_, first)) = words.token() else { return Ok(Self::Empty) };
        let first = format!("{first:.16}").to_ascii_uppercase();
        let command = match first.as_str() {
            "INSERT" => return Ok(Self::Change(sql.to_owned(), "INSERT 0 {}")),
            "CREATE" | "DROP" => return Ok(Self::Change(sql.to_owned(), change_tag(&first, words))),
            "GRANT" => return Ok(Self::Change(sql.to_owned(), "GRANT")),
            "REVOKE" => return Ok(Self::Change(sql.to_owned(), "REVOKE")),
            "ALTER" if words.accept("VIEW") => return Ok(Self::Change(sql.to_owned(), "ALTER VIEW")),
            "COPY" => return copy(sql, words),
            "DECLARE" => return declare(words),
            "SET" => set(&mut words)?,
            "SHOW" => match all_or(&mut words, setting_name).filter(|_| words.is_at_end()) {
                Some(name) if name.as_deref().is_none_or(|name| !is_listing(name)) => Some(Self::Show(name)),
                _ => return Ok(Self::Query(sql.to_owned())),
            },
            "RESET" => all_or(&mut words, setting_name).map(Self::Reset),
            "CLOSE" => all_or(&mut words, Lexer::value).map(Self::Close),
            "DEALLOCATE" => {
                words.accept("PREPARE");
                all_or(&mut words, Lexer::value).map(Self::Deallocate)
            }
            "DISCARD" if words.accept("ALL") => Some(Self::DiscardAll),
            "DISCARD" => words.accept_any(&["PLANS", "SEQUENCES", "TEMP", "TEMPORARY"]).map(|what| {
                Self::Nothing(match what {
                    "PLANS" => "DISCARD PLANS",
                    "SEQUENCES" => "DISCARD SEQUENCES",
                    _ => "DISCARD TEMP",
                })
            }),
            "LOCK" => lock(&mut words),
            "UNLISTEN" => words.token().map(|_| Self::Nothing("UNLISTEN")),
            "BEGIN" | "START" => {
                words.accept_any(&["TRANSACTION", "WORK"]);
                Some(Self::Begin { is_read_only: modes(&mut words)? })
            }
            "COMMIT" | "END" | "ROLLBACK" | "ABORT" => {
                words.accept_any(&["TRANSACTION", "WORK"]);
                if first == "ROLLBACK" && words.accept_any(&["TO SAVEPOINT", "TO"]).is_some() {
                    words.value().map(Self::RollbackTo)
                } else {
                    let is_chained = words.accept_any(&["AND CHAIN", "AND NO CHAIN"]) == Some("AND CHAIN");
                    Some(Self::End { is_commit: matches!(first.as_str(), "COMMIT" | "END"), is_chained })
                }
            }
            "SAVEPOINT" => words.value().map(Self::Savepoint),
            "RELEASE" => {
                words.accept("SAVEPOINT");
                words.value().map(Self::Release)
            }
            "FETCH" | "MOVE" => fetch(&mut words, first == "MOVE")?,
            "USE" => {
                return Err(Failure::new(NOT_SUPPORTED, "USE is not supported: connect to the database, and SET search_path"));
            }
            _ => return Ok(Self::Query(sql.to_owned())),
        };
        command.filter(|_| words.is_at_end()).ok_or_else(|| syntax_error(words))
    }
}

pub(super) fn syntax_error(mut words: Lexer<'_>) -> Failure {
    let place = words.token().map_or_else(|| "end of input".to_owned(), |(_, token)| format!("or near \"{token:.100}\""));
    Failure::new(SYNTAX_ERROR, format!("syntax error at {place}"))
}

/// The engine's own forms of `SHOW`.
fn is_listing(name: &str) -> bool {
    ["tables", "views", "schemas", "catalogs", "databases", "functions", "grants"].contains(&name)
}

/// `None` if neither comes next.
#[allow(clippy::option_option)] // The inner one is `ALL`.
fn all_or<'a>(words: &mut Lexer<'a>, name: fn(&mut Lexer<'a>) -> Option<String>) -> Option<Option<String>> {
    if words.accept("ALL") { Some(None) } else { name(words).map(Some) }
}

fn change_tag(verb: &str, mut words: Lexer<'_>) -> &'static str {
    words.accept("OR REPLACE");
    match (verb, words.accept_any(&["VIEW", "TABLE"])) {
        ("DROP", Some("VIEW")) => "DROP VIEW",
        ("DROP", _) => "DROP TABLE",
        (_, Some("VIEW")) => "CREATE VIEW",
        (_, Some(_)) if std::iter::from_fn(|| words.token()).any(|(_, token)| token.eq_ignore_ascii_case("AS")) => "SELECT {}",
        _ => "CREATE TABLE",
    }
}

fn setting_name(words: &mut Lexer<'_>) -> Option<String> {
    let phrases = [
        ("TIME ZONE", TIME_ZONE),
        ("TRANSACTION ISOLATION LEVEL", "transaction_isolation"),
        ("SESSION AUTHORIZATION", "session_authorization"),
        ("NAMES", "client_encoding"),
        ("SCHEMA", SEARCH_PATH),
    ];
    if let Some((_, name)) = phrases.iter().find(|(phrase, _)| words.accept(phrase)) {
        return Some((*name).to_owned());
    }
    let mut name = words.value()?;
    while words.accept(".") {
        name.extend([".", &words.value()?]);
    }
    Some(name)
}

fn set(words: &mut Lexer<'_>) -> Result<Option<Command>> {
    let mut after_scope = *words;
    let scope = after_scope.accept_any(&["LOCAL", "SESSION"]);
    if !after_scope.clone().accept("AUTHORIZATION") {
        *words = after_scope;
    }
    if let Some(phrase) = words.accept_any(&["CHARACTERISTICS AS TRANSACTION", "TRANSACTION"]) {
        let name = if phrase == "TRANSACTION" { READ_ONLY } else { DEFAULT_READ_ONLY };
        let set = |is_on: bool| Command::Set { name: name.to_owned(), value: Some(is_on.to_string()), is_local: false };
        return Ok(Some(modes(words)?.map_or(Command::Nothing("SET"), set)));
    }
    let Some(name) = setting_name(words) else { return Ok(None) };
    words.accept_any(&["TO", "="]);
    let value = if words.accept_any(&["DEFAULT", "LOCAL"]).is_some() {
        None
    } else if words.accept("INTERVAL") {
        let offset = words.value();
        words.accept_any(&["HOUR TO MINUTE", "HOUR"]);
        offset.map(|offset| settings::zone_of_offset(&offset))
    } else {
        let Some(value) = setting_value(words, name.eq_ignore_ascii_case(SEARCH_PATH)) else { return Ok(None) };
        Some(value)
    };
    Ok(Some(Command::Set { name, value, is_local: scope == Some("LOCAL") }))
}

/// All that is left. It may be a list, or a number with a sign and a fraction.
fn setting_value(words: &mut Lexer<'_>, is_of_names: bool) -> Option<String> {
    let mut value = None::<String>;
    while let Some((kind, token)) = words.clone().token() {
        let part = match (kind, words.value()) {
            (Kind::Symbol, _) if token == "," => ", ".to_owned(),
            (Kind::Symbol, _) if "+-.".contains(token) => token.to_owned(),
            (_, Some(name)) if is_of_names => flightcache_postgres::quote_name(&name),
            (_, part) => part?,
        };
        value.get_or_insert_default().push_str(&part);
    }
    value
}

/// Checks a transaction's modes. Returns whether it is read only, if they say so.
fn modes(words: &mut Lexer<'_>) -> Result<Option<bool>> {
    let mut is_read_only = None;
    loop {
        match words.accept_any(&["READ ONLY", "READ WRITE", "ISOLATION LEVEL", ",", "NOT DEFERRABLE", "DEFERRABLE"]) {
            Some(mode @ ("READ ONLY" | "READ WRITE")) => is_read_only = Some(mode == "READ ONLY"),
            Some("ISOLATION LEVEL") if words.accept_any(&["READ COMMITTED", "READ UNCOMMITTED"]).is_none() => {
                return Err(Failure::new(NOT_SUPPORTED, settings::ONE_ISOLATION_LEVEL));
            }
            Some(_) => {}
            None => return Ok(is_read_only),
        }
    }
}

/// `pg_dump` takes the weakest lock, which only keeps a table from being dropped. Its snapshots need none, and no other lock is held.
fn lock(words: &mut Lexer<'_>) -> Option<Command> {
    while !words.accept("IN ACCESS SHARE MODE") {
        words.token()?;
    }
    words.accept("NOWAIT");
    Some(Command::Nothing("LOCK TABLE"))
}

fn declare(mut words: Lexer<'_>) -> Result<Command> {
    let name = words.value().ok_or_else(|| syntax_error(words))?;
    let mut is_binary = false;
    while let Some(option) = words.accept_any(&["BINARY", "INSENSITIVE", "ASENSITIVE", "NO SCROLL", "SCROLL"]) {
        is_binary |= option == "BINARY";
    }
    let form = words
        .accept_any(&["CURSOR FOR", "CURSOR WITH HOLD FOR", "CURSOR WITHOUT HOLD FOR"])
        .ok_or_else(|| syntax_error(words))?;
    Ok(Command::Declare { name, query: words.rest().to_owned(), is_binary, is_held: form.contains("WITH HOLD") })
}

fn fetch(words: &mut Lexer<'_>, is_move: bool) -> Result<Option<Command>> {
    let backwards = || Failure::new("55000", "a cursor can only scan forward, by NEXT, a count or ALL");
    if words.accept_any(&["PRIOR", "FIRST", "LAST", "ABSOLUTE", "BACKWARD", "RELATIVE", "FORWARD -", "-"]).is_some() {
        return Err(backwards());
    }
    words.accept_any(&["FORWARD", "NEXT"]);
    let count = match words.clone().token().and_then(|(_, token)| token.parse::<u64>().ok()) {
        // It would fetch the last row again.
        Some(0) if !is_move => return Err(backwards()),
        Some(count) => words.token().and(Some(count)),
        None => (!words.accept("ALL")).then_some(1),
    };
    words.accept_any(&["FROM", "IN"]);
    Ok(words.value().map(|name| Command::Fetch { name, count, is_move }))
}

fn copy(sql: &str, mut words: Lexer<'_>) -> Result<Command> {
    let query = words.bracketed().map_or_else(
        || {
            let start = words.rest();
            while words.token().is_some() && words.accept(".") {}
            let table = &start[..start.len() - words.rest().len()];
            format!("SELECT {} FROM {table}", words.bracketed().unwrap_or("*"))
        },
        str::to_owned,
    );
    if words.accept("FROM") {
        return Err(Failure::new(NOT_SUPPORTED, "COPY FROM is not supported: load a file with `flightcache put`, or use INSERT"));
    }
    if words.accept("TO STDOUT") {
        Ok(Command::Copy(query, CopyFormat::parse(words)?))
    } else {
        Ok(Command::Change(sql.to_owned(), "COPY {}"))
    }
}
