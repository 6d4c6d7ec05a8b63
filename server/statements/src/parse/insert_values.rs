//! The `VALUES` of an `INSERT`, cell by cell.
//!
//! As a query, `VALUES` would cast each column to one type first, and its parameters would have no types. So in
//! `VALUES (?, '007', DEFAULT), (?, now(), ? + 1)`:
//!
//! 1. a parameter, a string or an integer that stands alone goes straight to its column, so a batch of such rows needs no query at all;
//! 2. the other cells are the columns of one query, `SELECT (now()) AS c0, ($3 + 1) AS c1`;
//! 3. each cell is then converted to its column's type by itself.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::token_bytes;

use super::EXECUTABLE_COMMENT;
use super::words::Words;

/// A list with more expressions runs as an ordinary query.
const MAX_EXPRESSIONS: usize = 2_000;

pub(crate) enum Cell {
    /// `NULL` or `DEFAULT`.
    Null,
    Text(String),
    Integer(i64),
    /// Named as in `$1`.
    Parameter(String),
    /// A column of [`ValueRows::query`].
    Expression(usize),
}

#[derive(Default)]
pub(crate) struct ValueRows {
    pub(crate) rows: Vec<Vec<Cell>>,
    /// All of them, also those within expressions.
    pub(crate) parameters: BTreeSet<String>,
    /// Of all [`Cell::Text`].
    pub(crate) text_bytes: usize,
    expressions: Vec<String>,
}

impl ValueRows {
    /// `None` if the query, which is a part of `sql`, is anything but `VALUES` and rows.
    pub(super) fn parse(query: Words<'_>, sql: &str) -> Option<Self> {
        // The tokens within such a comment have wrong locations.
        if query.text(sql)?.contains(EXECUTABLE_COMMENT) {
            return None;
        }
        let mut reader = Reader::default();
        let mut tokens = query.tokens().iter().zip(token_bytes(sql, query.tokens()));
        let read = tokens.try_for_each(|(token, bytes)| reader.add(&token.token, &sql[bytes]));
        (read.is_continue() && matches!(reader.place, Place::AfterRow)).then_some(reader.values)
    }

    /// The query that computes the expressions, if there are any.
    pub(crate) fn query(&self) -> Option<String> {
        let columns: Vec<String> = self.expressions.iter().enumerate().map(|(at, text)| format!("({text}) AS c{at}")).collect();
        (!columns.is_empty()).then(|| format!("SELECT {}", columns.join(", ")))
    }

    /// The digits of an expression that is a plain number. The query may compute it as a double.
    pub(crate) fn number(&self, expression: usize) -> Option<&str> {
        let text = self.expressions[expression].trim_end();
        text.strip_prefix('-').unwrap_or(text).bytes().all(|byte| byte.is_ascii_digit() || byte == b'.').then_some(text)
    }

    pub(crate) fn expression_count(&self) -> usize {
        self.expressions.len()
    }
}

#[derive(Clone, Copy, Default)]
enum Place {
    #[default]
    Start,
    BeforeRow,
    /// With the brackets that are open within the cell.
    InCell(usize),
    AfterRow,
}

#[derive(Default)]
struct Reader {
    values: ValueRows,
    place: Place,
    row: Vec<Cell>,
    text: String,
    /// What the cell is, if its first token stays its only one.
    alone: Option<Cell>,
    question_marks: usize,
}

impl Reader {
    fn add(&mut self, token: &Token, text: &str) -> ControlFlow<()> {
        self.place = match (self.place, token) {
            (place, Token::Whitespace(_)) => {
                if !self.text.is_empty() {
                    self.text.push_str(text);
                }
                place
            }
            (Place::Start, Token::Word(word)) if word.keyword == Keyword::VALUES => Place::BeforeRow,
            (Place::BeforeRow, Token::LParen) => Place::InCell(0),
            (Place::AfterRow, Token::Comma) => Place::BeforeRow,
            (Place::InCell(0), Token::Comma) => {
                self.end_cell()?;
                Place::InCell(0)
            }
            (Place::InCell(0), Token::RParen) => {
                self.end_cell()?;
                self.values.rows.push(std::mem::take(&mut self.row));
                Place::AfterRow
            }
            (Place::InCell(depth), _) => {
                self.add_to_cell(token, text);
                Place::InCell(match token {
                    Token::LParen | Token::LBracket | Token::LBrace => depth + 1,
                    Token::RParen | Token::RBracket | Token::RBrace => depth.saturating_sub(1),
                    _ => depth,
                })
            }
            _ => return ControlFlow::Break(()),
        };
        ControlFlow::Continue(())
    }

    fn add_to_cell(&mut self, token: &Token, text: &str) {
        let is_first = self.text.is_empty();
        let alone = if let Token::Placeholder(name) = token {
            self.question_marks += usize::from(name == "?");
            let name = if name == "?" { format!("${}", self.question_marks) } else { name.clone() };
            self.text.extend([" ", name.as_str(), " "]);
            self.values.parameters.insert(name.clone());
            Some(Cell::Parameter(name))
        } else {
            self.text.push_str(text);
            match token {
                Token::Word(word) if matches!(word.keyword, Keyword::NULL | Keyword::DEFAULT) => Some(Cell::Null),
                Token::Number(digits, false) => digits.parse().ok().map(Cell::Integer),
                Token::SingleQuotedString(text) if is_first => {
                    self.values.text_bytes += text.len();
                    Some(Cell::Text(text.clone()))
                }
                _ => None,
            }
        };
        self.alone = alone.filter(|_| is_first);
    }

    fn end_cell(&mut self) -> ControlFlow<()> {
        let text = std::mem::take(&mut self.text);
        let expressions = &mut self.values.expressions;
        match self.alone.take() {
            Some(cell) => self.row.push(cell),
            None if text.is_empty() || expressions.len() == MAX_EXPRESSIONS => return ControlFlow::Break(()),
            None => {
                self.row.push(Cell::Expression(expressions.len()));
                expressions.push(text);
            }
        }
        ControlFlow::Continue(())
    }
}
