//! Resolves table paths to URLs in the statements of a connection that `flightcache.open` has created.
//!
//! The URLs are written into the statement's text, so a view that the statement creates refers to the same files for every
//! client.
//!
//! Tests: `python/tests/test_open_servers.py`.

use std::collections::HashSet;

use datafusion::common::TableReference;
use datafusion::prelude::SessionContext;
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use flightcache_frontend::{Text, identifiers, time_travel};

/// Turns the quoted paths that stand for tables into URLs below `source`. Returns `None` if there are none, or the syntax is wrong.
///
/// Each string that looks like a path is replaced by a marker. The parser then shows which of the markers are tables.
pub(crate) fn resolve(sql: &str, source: &str, session: &SessionContext) -> Option<String> {
    sql.find('\'')?;
    let state = session.state();
    let mut tokens = identifiers::tokens_of(&state, &Text::new(sql)).ok()?;
    let is_registered = |name: &str| session.table_exist(TableReference::bare(name)).unwrap_or(false);
    let mut paths = Vec::new();
    let mut tables = HashSet::new();
    let mut is_in_read_parquet = false;
    let mut follows_read_parquet = false;
    for token in tokens.iter_mut().filter(|token| !matches!(token.token, Token::Whitespace(_))) {
        match &mut token.token {
            Token::SingleQuotedString(text)
                if !text.contains("://") && (is_in_read_parquet || is_path(text) && !is_registered(text)) =>
            {
                let marker = format!("path://{}", paths.len());
                tables.extend(is_in_read_parquet.then(|| marker.clone()));
                paths.push((token.span, std::mem::replace(text, marker.clone()), marker));
            }
            Token::SingleQuotedString(_) | Token::LBracket | Token::Comma => {}
            other => is_in_read_parquet = follows_read_parquet && *other == Token::LParen,
        }
        let word = if let Token::Word(word) = &token.token { word.value.to_lowercase() } else { String::new() };
        follows_read_parquet = word == "read_parquet" || word == "parquet_scan";
    }
    paths.first()?;
    for statement in time_travel::parse_statements(tokens, &GenericDialect).ok()? {
        let named = state.resolve_table_references(&statement).ok()?;
        tables.extend(named.iter().map(|name| time_travel::split_name(name.table()).0.to_owned()));
    }
    let mut resolved = sql.to_owned();
    for (span, path, _) in paths.iter().rev().filter(|(_, _, marker)| tables.contains(marker)) {
        let base = if path.starts_with('/') { "file://" } else { source };
        let url = [base, path.trim_start_matches("./")].concat().replace('\'', "''");
        resolved.replace_range(offset(sql, span.start)..offset(sql, span.end), &format!("'{url}'"));
    }
    Some(resolved)
}

/// Returns whether a text is a path rather than a name, such as `orders` or `shop/orders`.
fn is_path(text: &str) -> bool {
    text.starts_with("./")
        || text.starts_with('/')
        || text.ends_with('/')
        || text.contains('*')
        || text.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("parquet"))
}

/// Returns the byte offset of a location, whose line and column count from 1.
fn offset(sql: &str, at: Location) -> usize {
    let line: usize = sql.split_inclusive('\n').take(at.line.saturating_sub(1) as usize).map(str::len).sum();
    line + sql[line..].chars().take(at.column.saturating_sub(1) as usize).map(char::len_utf8).sum::<usize>()
}
