//! Finds time travel clauses among a statement's tokens.

use std::ops::Range;

use datafusion::sql::sqlparser::tokenizer::{Span, Token, TokenWithSpan};

use super::AsOf;

/// Maximum number of keywords in a time travel clause, as in `FOR TIMESTAMP AS OF TIMESTAMP`.
const MAX_WORDS: usize = 5;

/// The time travel clauses that were found in a statement.
#[derive(Default)]
pub(super) struct Clauses {
    /// The clauses that were removed from the tokens, each with the location of the preceding token, which should be a table's
    /// name.
    pub(super) taken: Vec<(Span, AsOf)>,
    /// Whether some `AS OF` is followed by something other than a literal. Such a clause is left in the tokens.
    pub(super) has_expression: bool,
}

enum Found {
    Literal(Range<usize>, AsOf),
    Expression,
}

/// Removes the time travel clauses from `tokens`, and returns them.
pub(super) fn take(tokens: &mut Vec<TokenWithSpan>) -> Clauses {
    let mut clauses = Clauses::default();
    let mut before: Option<usize> = None;
    let mut removed: Vec<Range<usize>> = Vec::new();
    for at in 0..tokens.len() {
        if is_space(&tokens[at]) || removed.last().is_some_and(|clause| clause.contains(&at)) {
            continue;
        }
        match (find(tokens, at), before) {
            (Some(Found::Literal(clause, as_of)), Some(name)) => {
                // The parser records the location of an identifier, but not that of a table name in single quotes.
                if let Token::SingleQuotedString(text) = &tokens[name].token {
                    tokens[name].token = Token::make_word(text, Some('"'));
                }
                clauses.taken.push((tokens[name].span, as_of));
                removed.push(clause);
            }
            (found, _) => {
                clauses.has_expression |= matches!(found, Some(Found::Expression));
                before = Some(at);
            }
        }
    }
    for clause in removed.into_iter().rev() {
        tokens.drain(clause);
    }
    clauses
}

/// Returns whether the token at index `at` belongs to a time travel clause, and so is not a column name.
pub(crate) fn is_in_clause(tokens: &[TokenWithSpan], at: usize) -> bool {
    let mut starts = (0..=at).rev().filter(|&start| !is_space(&tokens[start])).take(MAX_WORDS);
    starts.any(|start| matches!(find(tokens, start), Some(Found::Literal(clause, _)) if clause.contains(&at)))
}

/// Parses the time travel clause that begins at index `start`, if there is one.
fn find(tokens: &[TokenWithSpan], start: usize) -> Option<Found> {
    let mut rest = Cursor { tokens, end: start };
    rest.take_word(&["for"]);
    let is_version = rest.take_word(&["version", "system_version"]);
    if !((is_version || rest.take_word(&["timestamp", "system_time"])) && rest.take_word(&["as"]) && rest.take_word(&["of"])) {
        return None;
    }
    // In `SELECT version AS of FROM t` these words are a column and its alias.
    if matches!(rest.peek(), Some(Token::Comma)) || rest.clone().take_word(&["from"]) {
        return None;
    }
    let as_of = if is_version { rest.take_version().map(AsOf::Version) } else { rest.take_timestamp().map(AsOf::Timestamp) };
    let is_whole =
        matches!(rest.peek(), None | Some(Token::Word(_) | Token::Comma | Token::RParen | Token::SemiColon | Token::EOF));
    Some(as_of.filter(|_| is_whole).map_or(Found::Expression, |as_of| Found::Literal(start..rest.end, as_of)))
}

fn is_space(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Whitespace(_))
}

/// Reads tokens, and skips spaces and comments.
#[derive(Clone)]
struct Cursor<'a> {
    tokens: &'a [TokenWithSpan],
    /// The index after the last token that was taken.
    end: usize,
}

impl<'a> Cursor<'a> {
    fn peek(&self) -> Option<&'a Token> {
        self.clone().take()
    }

    fn take(&mut self) -> Option<&'a Token> {
        let tokens = self.tokens;
        self.end += tokens[self.end..].iter().position(|token| !is_space(token))? + 1;
        Some(&tokens[self.end - 1].token)
    }

    /// Takes the next token if it is one of these words, unquoted.
    fn take_word(&mut self, words: &[&str]) -> bool {
        let Some(Token::Word(word)) = self.peek() else { return false };
        word.quote_style.is_none() && words.iter().any(|known| word.value.eq_ignore_ascii_case(known)) && self.take().is_some()
    }

    fn take_version(&mut self) -> Option<String> {
        let number = match self.take()? {
            Token::SingleQuotedString(text) => return Some(text.clone()),
            Token::Number(digits, _) => digits.clone(),
            Token::Minus => match self.take()? {
                Token::Number(digits, _) => format!("-{digits}"),
                _ => return None,
            },
            _ => return None,
        };
        number.parse::<i64>().ok().map(|number| number.to_string())
    }

    fn take_timestamp(&mut self) -> Option<String> {
        self.take_word(&["timestamp", "timestamptz", "date"]);
        match self.take()? {
            Token::SingleQuotedString(text) => Some(text.clone()),
            _ => None,
        }
    }
}
