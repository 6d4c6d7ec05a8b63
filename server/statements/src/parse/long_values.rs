//! `VALUES` of many rows, planned a piece at a time.
//!
//! Tokens, syntax tree and plan take over a kilobyte for each value, and every optimizer rule would visit each. So:
//!
//! 1. [`fold_long_values`] turns `VALUES (1, 'a'), (2, 'b'), …` into `SELECT * FROM flightcache_values($rows$(1, 'a'), (2, 'b'), …$rows$)`, before the
//!    text is parsed. The rows are now one token.
//! 2. That table function (`plan/folded_values.rs`) plans them in pieces, each as a `VALUES` of its own, and keeps only their arrays.
//! 3. Each column is cast to the common type of its pieces, by the rule that `VALUES` applies to rows.
//!
//! No upstream issue is known. A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` plans values
//! compactly.

use std::ops::{ControlFlow, Range};

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::for_each_token;

use super::EXECUTABLE_COMMENT;
use super::limits::MAX_SQL_BYTES;

pub(crate) const VALUES_FUNCTION: &str = "flightcache_values";
const QUOTE: &str = "$rows$";
/// Rows of fewer bytes are left to the planner.
const MIN_BYTES: usize = 64 << 10;
/// A piece ends with the row that reaches this many bytes.
const PIECE_BYTES: usize = 32 << 10;

/// The same statement, with its long lists of rows folded. Lists with parameters or subqueries stay as they are.
pub(crate) fn fold_long_values(sql: String) -> String {
    if !(MIN_BYTES..=MAX_SQL_BYTES).contains(&sql.len()) || sql.contains(QUOTE) || sql.contains(EXECUTABLE_COMMENT) {
        return sql;
    }
    let mut folded = String::new();
    let mut copied = 0;
    for list in lists(&sql) {
        let (open, close) = if list.is_table { ("(", ")") } else { ("", "") };
        let rows = &sql[list.rows.bytes()];
        folded.extend([&sql[copied..list.start], open, "SELECT * FROM ", VALUES_FUNCTION, "(", QUOTE, rows, QUOTE, ")", close]);
        copied = list.rows.bytes().end;
    }
    if copied == 0 { sql } else { folded + &sql[copied..] }
}

/// Cuts the argument of the table function into pieces of whole rows. `None` if it is anything but rows.
pub(crate) fn pieces_of_rows(text: &str) -> Option<Vec<&str>> {
    if text.contains(EXECUTABLE_COMMENT) {
        return None;
    }
    let mut rows = Rows::default();
    let read = for_each_token(
        text,
        |token, bytes| if rows.add(token, bytes) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) },
    );
    let is_whole = read.is_continue() && rows.is_whole() && rows.bytes().end == text.trim_end().len();
    is_whole.then(|| rows.pieces.into_iter().map(|piece| &text[piece]).collect())
}

/// A `VALUES` in a text.
struct List {
    /// The offset of the keyword.
    start: usize,
    /// It stands in place of a table, without parentheses.
    is_table: bool,
    rows: Rows,
}

/// The lists of a query that are worth folding.
fn lists(sql: &str) -> Vec<List> {
    let mut lists = Vec::new();
    let mut current: Option<List> = None;
    let mut is_table = false;
    let is_long = |list: &List| list.rows.is_whole() && list.rows.bytes().len() >= MIN_BYTES;
    let _ = for_each_token(sql, |token, bytes| {
        let keyword = match token {
            Token::Whitespace(_) => return ControlFlow::Continue(()),
            Token::Word(word) => word.keyword,
            _ => Keyword::NoKeyword,
        };
        if current.as_mut().is_some_and(|list| list.rows.add(token, bytes.clone())) {
            return ControlFlow::Continue(());
        }
        lists.extend(current.take().filter(is_long));
        match keyword {
            Keyword::VALUES => current = Some(List { start: bytes.start, is_table, rows: Rows::default() }),
            // The text of a view is kept as it was written.
            Keyword::CREATE => return ControlFlow::Break(()),
            _ => {}
        }
        is_table = matches!(keyword, Keyword::FROM | Keyword::JOIN) || *token == Token::Comma;
        ControlFlow::Continue(())
    });
    lists.extend(current.filter(is_long));
    lists
}

/// Recognises `(…), (…), …`, a token at a time.
#[derive(Default)]
struct Rows {
    /// The bytes of whole rows, and of the commas between those of one piece.
    pieces: Vec<Range<usize>>,
    /// Open parentheses.
    depth: usize,
    is_after_row: bool,
}

impl Rows {
    /// Returns whether the token continues the rows.
    fn add(&mut self, token: &Token, bytes: Range<usize>) -> bool {
        match (token, self.depth) {
            (Token::Whitespace(_), _) => {}
            (Token::Comma, 0) if self.is_after_row => self.is_after_row = false,
            (Token::LParen, 0) if !self.is_after_row => {
                self.depth = 1;
                if self.pieces.last().is_none_or(|piece| piece.len() >= PIECE_BYTES) {
                    self.pieces.push(bytes);
                }
            }
            (_, 0) | (Token::Placeholder(_), _) => return false,
            (Token::Word(word), _) if matches!(word.keyword, Keyword::SELECT | Keyword::VALUES | Keyword::FROM) => return false,
            (Token::LParen, _) => self.depth += 1,
            (Token::RParen, _) => {
                self.depth -= 1;
                self.is_after_row = self.depth == 0;
                if let Some(piece) = self.pieces.last_mut() {
                    piece.end = bytes.end;
                }
            }
            _ => {}
        }
        true
    }

    fn is_whole(&self) -> bool {
        self.is_after_row
    }

    fn bytes(&self) -> Range<usize> {
        self.pieces.first().zip(self.pieces.last()).map_or(0..0, |(first, last)| first.start..last.end)
    }
}
