//! Classifies statements. The port itself runs those that concern the connection, and passes all others to the SQL engine.

use flightcache_statements::{SessionStatement, shown_setting};

use super::copy::CopyFormat;
use super::failure::{Failure, NOT_SUPPORTED, Result, SYNTAX_ERROR};
use super::script::Words;

pub(super) const INSERT_TAG: &str = "INSERT 0 {}";

#[derive(Debug)]
pub(super) enum Command {
    Empty,
    Query(String),
    /// A statement that writes rows or changes the catalog, and its `CommandComplete` tag. In the tag, `{}` stands for the row
    /// count.
    Change(String, &'static str),
    /// A `REFRESH` statement. Unlike a `Change`, it has no effect that a rollback would need to undo.
    Refresh(String),
    Copy(String, CopyFormat),
    Session(SessionStatement),
    /// `SHOW` with the name of a setting. `None` means `ALL`, as it does for `Close` and `Deallocate`.
    Show(Option<String>),
    Close(Option<String>),
    Deallocate(Option<String>),
    DiscardAll,
    /// A statement that is accepted without any effect, and its `CommandComplete` tag.
    Nothing(&'static str),
    Declare {
        name: String,
        query: String,
        is_binary: bool,
        is_held: bool,
    },
    /// `FETCH` or `MOVE` on a cursor. A `count` of `None` means all rows.
    Fetch {
        name: String,
        count: Option<u64>,
        is_move: bool,
    },
}

impl Command {
    pub(super) fn parse(sql: &str) -> Result<Self> {
        let mut words = Words::new(sql);
        let Some(first) = words.token() else { return Ok(Self::Empty) };
        let without_comments = &sql[sql.len() - words.rest().len() - first.len()..];
        let first = format!("{first:.16}").to_ascii_uppercase();
        let command = match first.as_str() {
            "INSERT" => return Ok(Self::Change(sql.to_owned(), INSERT_TAG)),
            "CREATE" | "DROP" => return Ok(Self::Change(sql.to_owned(), change_tag(&first, words))),
            "GRANT" => return Ok(Self::Change(sql.to_owned(), "GRANT")),
            "REVOKE" => return Ok(Self::Change(sql.to_owned(), "REVOKE")),
            "ALTER" if words.accept("VIEW") => return Ok(Self::Change(sql.to_owned(), "ALTER VIEW")),
            "REFRESH" => return Ok(Self::Refresh(sql.to_owned())),
            "COPY" => return copy(sql, words),
            "DECLARE" => return declare(words),
            "SET" | "RESET" | "BEGIN" | "START" | "COMMIT" | "END" | "ROLLBACK" | "ABORT" | "SAVEPOINT" | "RELEASE" => {
                return Ok(Self::Session(SessionStatement::of_postgres(without_comments)?));
            }
            "SHOW" => {
                let name = shown_setting(without_comments).filter(|name| !is_listing(name));
                return Ok(name.map_or_else(|| Self::Query(sql.to_owned()), |name| Self::Show((name != "all").then_some(name))));
            }
            "CLOSE" => all_or_name(&mut words).map(Self::Close),
            "DEALLOCATE" => {
                words.accept("PREPARE");
                all_or_name(&mut words).map(Self::Deallocate)
            }
            "DISCARD" if words.accept("ALL") => Some(Self::DiscardAll),
            "DISCARD" => words.accept_any(&["PLANS", "SEQUENCES", "TEMP", "TEMPORARY"]).map(|what| {
                Self::Nothing(match what {
                    "PLANS" => "DISCARD PLANS",
                    "SEQUENCES" => "DISCARD SEQUENCES",
                    _ => "DISCARD TEMP",
                })
            }),
            "LOCK" if is_weakest_lock(&mut words) => return Ok(Self::Nothing("LOCK TABLE")),
            "LOCK" => return Err(Failure::new(NOT_SUPPORTED, "LOCK is supported only IN ACCESS SHARE MODE")),
            "UNLISTEN" => words.token().map(|_| Self::Nothing("UNLISTEN")),
            "FETCH" | "MOVE" => fetch(&mut words, first == "MOVE")?,
            "USE" => {
                return Err(Failure::new(NOT_SUPPORTED, "USE is not supported: connect to the database, and SET search_path"));
            }
            _ => return Ok(Self::Query(sql.to_owned())),
        };
        command.filter(|_| words.is_at_end()).ok_or_else(|| syntax_error(&words))
    }
}

pub(super) fn syntax_error(words: &Words<'_>) -> Failure {
    let place = words.clone().token().map_or_else(|| "end of input".to_owned(), |token| format!("or near \"{token:.100}\""));
    Failure::new(SYNTAX_ERROR, format!("syntax error at {place}"))
}

/// Returns whether `SHOW name` is a listing that the SQL engine runs, such as `SHOW TABLES`, rather than a setting.
fn is_listing(name: &str) -> bool {
    ["tables", "views", "schemas", "catalogs", "databases", "functions", "grants"].contains(&name)
}

/// Parses `ALL` as `Some(None)` and a name as `Some(Some(name))`. Returns `None` if neither comes next.
#[allow(clippy::option_option)] // The inner one is `ALL`.
fn all_or_name(words: &mut Words<'_>) -> Option<Option<String>> {
    if words.accept("ALL") { Some(None) } else { words.value().map(Some) }
}

fn change_tag(verb: &str, mut words: Words<'_>) -> &'static str {
    words.accept("OR REPLACE");
    match (verb, words.accept_any(&["VIEW", "TABLE"])) {
        ("DROP", Some("VIEW")) => "DROP VIEW",
        ("DROP", _) => "DROP TABLE",
        (_, Some("VIEW")) => "CREATE VIEW",
        (_, Some(_)) if std::iter::from_fn(|| words.token()).any(|token| token.eq_ignore_ascii_case("AS")) => "SELECT {}",
        _ => "CREATE TABLE",
    }
}

/// Returns whether a `LOCK` statement requests `ACCESS SHARE` mode, as `pg_dump` does. That lock only prevents dropping a table,
/// and is accepted without effect.
fn is_weakest_lock(words: &mut Words<'_>) -> bool {
    std::iter::from_fn(|| words.token().map(|_| words.accept("IN ACCESS SHARE MODE"))).any(|is_found| is_found)
}

fn declare(mut words: Words<'_>) -> Result<Command> {
    let name = words.value().ok_or_else(|| syntax_error(&words))?;
    let mut is_binary = false;
    while let Some(option) = words.accept_any(&["BINARY", "INSENSITIVE", "ASENSITIVE", "NO SCROLL", "SCROLL"]) {
        is_binary |= option == "BINARY";
    }
    let form = words
        .accept_any(&["CURSOR FOR", "CURSOR WITH HOLD FOR", "CURSOR WITHOUT HOLD FOR"])
        .ok_or_else(|| syntax_error(&words))?;
    Ok(Command::Declare { name, query: words.rest().to_owned(), is_binary, is_held: form.contains("WITH HOLD") })
}

fn fetch(words: &mut Words<'_>, is_move: bool) -> Result<Option<Command>> {
    let backwards = || Failure::new("55000", "a cursor can only scan forward, by NEXT, a count or ALL");
    if words.accept_any(&["PRIOR", "FIRST", "LAST", "ABSOLUTE", "BACKWARD", "RELATIVE", "FORWARD -", "-"]).is_some() {
        return Err(backwards());
    }
    words.accept_any(&["FORWARD", "NEXT"]);
    let count = match words.clone().token().and_then(|token| token.parse::<u64>().ok()) {
        // `FETCH 0` would return the previous row again, which needs a backward scan.
        Some(0) if !is_move => return Err(backwards()),
        Some(count) => words.token().and(Some(count)),
        None => (!words.accept("ALL")).then_some(1),
    };
    words.accept_any(&["FROM", "IN"]);
    Ok(words.value().map(|name| Command::Fetch { name, count, is_move }))
}

fn copy(sql: &str, mut words: Words<'_>) -> Result<Command> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_reads_its_own_commands() {
        for (sql, expected) in [
            ("/* a */ -- b", "Empty"),
            ("(SELECT 'a", r#"Query("(SELECT 'a")"#),
            ("/* a */ commit", "Session(End { is_commit: true, is_chained: false })"),
            ("create table t as select 1", r#"Change("create table t as select 1", "SELECT {}")"#),
            ("DEALLOCATE PREPARE _Pg3_0", r#"Deallocate(Some("_pg3_0"))"#),
            (r#"FETCH FORWARD 10 FROM "A""b""#, r#"Fetch { name: "A\"b", count: Some(10), is_move: false }"#),
            (
                "DECLARE c BINARY CURSOR WITH HOLD FOR SELECT $1",
                r#"Declare { name: "c", query: " SELECT $1", is_binary: true, is_held: true }"#,
            ),
            ("COPY (SELECT (1), ')') TO STDOUT (FORMAT binary)", r#"Copy("SELECT (1), ')'", Binary)"#),
            (r#"COPY s."T" (a, b) TO STDOUT WITH BINARY"#, r#"Copy("SELECT a, b FROM  s.\"T\"", Binary)"#),
            ("LOCK TABLE s.t IN ACCESS SHARE MODE", r#"Nothing("LOCK TABLE")"#),
        ] {
            assert_eq!(format!("{:?}", Command::parse(sql).expect(sql)), expected);
        }
        for sql in ["FETCH -1 FROM c", "CLOSE a b", "CLOSE 'a", "LOCK t", "COPY t FROM STDIN", "COPY t TO STDOUT (FORMAT)"] {
            assert!(Command::parse(sql).is_err(), "{sql}");
        }
    }
}
