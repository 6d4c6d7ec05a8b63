//! Parses the `VALUES` of an `INSERT` cell by cell.
//!
//! As a query, `VALUES` would cast each column to one type first, and its parameters would have no types. So in
//! `VALUES (?, '007', DEFAULT), (?, now(), ? + 1)`:
//!
//! 1. a parameter, a string or an integer that stands alone goes straight to its column, so such rows need no query at all;
//! 2. the other cells are the columns of one query, `SELECT (now()) AS c0, ($3 + 1) AS c1`;
//! 3. each cell is then converted to its column's type by itself.

use std::collections::BTreeSet;

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::token_bytes;

use super::EXECUTABLE_COMMENT;
use super::words::Words;

/// Maximum number of expressions in an `INSERT … VALUES` list whose values are converted individually. A list with more
/// expressions runs as an ordinary query.
const MAX_EXPRESSIONS: usize = 2_000;

pub(crate) enum Cell {
    /// `NULL` or `DEFAULT`.
    Null,
    Text(String),
    Integer(i64),
    /// A parameter, with a name such as `$1`.
    Parameter(String),
    /// The index of a column of [`ValueRows::query`].
    Expression(usize),
}

#[derive(Default)]
pub(crate) struct ValueRows {
    pub(crate) rows: Vec<Vec<Cell>>,
    /// The names of all parameters, including those within expressions.
    pub(crate) parameters: BTreeSet<String>,
    /// Total bytes of all [`Cell::Text`] values.
    pub(crate) text_bytes: usize,
    expressions: Vec<String>,
    question_marks: usize,
}

impl ValueRows {
    /// Parses `query`, which is a part of `sql`. Returns `None` unless the query consists only of `VALUES` and its rows.
    pub(super) fn parse(mut query: Words<'_>, sql: &str) -> Option<Self> {
        // Give up if the text has an executable comment in the style of MySQL, because the tokenizer reports wrong source
        // locations for the tokens inside it.
        if query.text(sql)?.contains(EXECUTABLE_COMMENT) || !query.take("VALUES") {
            return None;
        }
        let bytes = token_bytes(sql, query.tokens());
        let mut tokens = query.tokens().iter().zip(bytes).map(|(token, bytes)| (&token.token, &sql[bytes]));
        let is_visible = |(token, _): &(&Token, &str)| !matches!(token, Token::Whitespace(_));
        let mut values = Self::default();
        while let (Token::LParen, _) = tokens.find(is_visible)? {
            let mut row = Vec::new();
            while values.take_cell(&mut tokens, &mut row)? == &Token::Comma {}
            values.rows.push(row);
            match tokens.find(is_visible) {
                Some((Token::Comma, _)) => {}
                other => return other.is_none().then_some(values),
            }
        }
        None
    }

    /// Adds the next cell to a row. Returns the comma or the parenthesis that ends it.
    fn take_cell<'a>(
        &mut self,
        tokens: &mut impl Iterator<Item = (&'a Token, &'a str)>,
        row: &mut Vec<Cell>,
    ) -> Option<&'a Token> {
        let mut text = String::new();
        // The cell's value, as long as the cell consists of a single token.
        let mut alone = None;
        let mut depth = 0_usize;
        let end = loop {
            let (token, written) = tokens.next()?;
            match token {
                Token::Comma | Token::RParen if depth == 0 => break token,
                Token::Whitespace(_) if text.is_empty() => continue,
                Token::LParen | Token::LBracket | Token::LBrace => depth += 1,
                Token::RParen | Token::RBracket | Token::RBrace => depth = depth.saturating_sub(1),
                _ => {}
            }
            let is_first = text.is_empty();
            let cell = self.cell_of(token, is_first);
            match &cell {
                Some(Cell::Parameter(name)) => text.extend([" ", name, " "]),
                _ => text.push_str(written),
            }
            if !matches!(token, Token::Whitespace(_)) {
                alone = cell.filter(|_| is_first);
            }
        };
        row.push(match alone {
            Some(cell) => cell,
            None if text.is_empty() || self.expressions.len() == MAX_EXPRESSIONS => return None,
            None => {
                self.expressions.push(text);
                Cell::Expression(self.expressions.len() - 1)
            }
        });
        Some(end)
    }

    /// Returns the `VALUES` cell for `token`, assuming that the cell has no other tokens. Also records parameters and counts the
    /// bytes of strings.
    fn cell_of(&mut self, token: &Token, is_first: bool) -> Option<Cell> {
        match token {
            Token::Placeholder(name) => {
                self.question_marks += usize::from(name == "?");
                let name = if name == "?" { format!("${}", self.question_marks) } else { name.clone() };
                self.parameters.insert(name.clone());
                Some(Cell::Parameter(name))
            }
            Token::Word(word) if matches!(word.keyword, Keyword::NULL | Keyword::DEFAULT) => Some(Cell::Null),
            Token::Number(digits, false) => digits.parse().ok().map(Cell::Integer),
            Token::SingleQuotedString(text) if is_first => {
                self.text_bytes += text.len();
                Some(Cell::Text(text.clone()))
            }
            _ => None,
        }
    }

    /// Returns the query that computes the expressions, or `None` if there are no expressions.
    pub(crate) fn query(&self) -> Option<String> {
        let columns: Vec<String> = self.expressions.iter().enumerate().map(|(at, text)| format!("({text}) AS c{at}")).collect();
        (!columns.is_empty()).then(|| format!("SELECT {}", columns.join(", ")))
    }

    /// Returns the original text of the expression at this index, if it is a numeric literal. The text is exact, whereas
    /// evaluating the literal might round it to a double.
    pub(crate) fn number(&self, expression: usize) -> Option<&str> {
        let text = self.expressions[expression].trim_end();
        text.strip_prefix('-').unwrap_or(text).bytes().all(|byte| byte.is_ascii_digit() || byte == b'.').then_some(text)
    }

    pub(crate) fn expression_count(&self) -> usize {
        self.expressions.len()
    }
}
