//! Rewrites queries that do not begin with `SELECT`, and moves clauses to where the parser expects them.
//!
//! Tokens are copied to the output one by one. Each open parenthesis has a [`Level`], which records where the clauses of its
//! query begin in the output. When a clause ends, its tokens are moved to their standard position.

use std::vec::IntoIter;

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::keywords::Keyword as K;
use datafusion::sql::sqlparser::tokenizer::{Span, Token, TokenWithSpan};

use super::sample::standard_sample;
use super::{
    ASOF_ALIAS, COUNT_MARKER, MATERIALIZED_ALIAS, MAX_LEVELS, QUERY_ALIAS, SAMPLE_ALIAS, SUMMARIZE_ALIAS, ahead, begins_clause,
    begins_query, ends_operand, is_word, keyword, spelled,
};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    /// A query may begin with the next token.
    #[default]
    Start,
    /// In `WITH …`, `EXPLAIN …` or `CREATE …`, after which a query may begin.
    Prefix,
    Query,
    /// In an expression, or in a statement without a query.
    Other,
}

/// The rewriter's state for one nesting level: a statement, or the content of a pair of parentheses. Indexes refer to the output
/// tokens.
#[derive(Default)]
struct Level {
    position: Position,
    /// Whether these parentheses can contain only a table or a query, and not an expression.
    holds_table: bool,
    /// In a query of the form `FROM t SELECT …`, the token index of `FROM`. `late_select` is the token index of its `SELECT`.
    leading_from: Option<usize>,
    late_select: Option<usize>,
    /// The index in the output tokens at which the `FROM` clause ends.
    from_end: Option<usize>,
    /// The location of the `SUMMARIZE` keyword, if this nesting level began with it.
    summarize: Option<Span>,
    /// Whether `AS MATERIALIZED` has been read, and the parenthesized query after it has not ended yet.
    is_materialized: bool,
    /// The index of the first token at this nesting level, if that token is an opening parenthesis. The parser would read it as
    /// the start of an expression, even if it starts a query.
    leading_parenthesis: Option<usize>,
    /// Whether the current tokens belong to a `FETCH` count that is not a literal.
    is_in_count: bool,
}

struct Copier {
    rest: IntoIter<TokenWithSpan>,
    copy: Vec<TokenWithSpan>,
    /// The last token that was read, other than whitespace.
    previous: Token,
    level: Level,
    outer: Vec<Level>,
}

pub(super) fn standard_queries(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>> {
    let mut copier = Copier {
        copy: Vec::with_capacity(tokens.len()),
        rest: tokens.into_iter(),
        previous: Token::EOF,
        level: Level { holds_table: true, ..Level::default() },
        outer: Vec::new(),
    };
    while let Some(token) = copier.rest.next() {
        if matches!(token.token, Token::Whitespace(_)) {
            copier.copy.push(token);
        } else {
            let previous = token.token.clone();
            copier.read(token)?;
            copier.previous = previous;
        }
        if copier.outer.len() > MAX_LEVELS {
            copier.copy.extend(copier.rest);
            return Ok(copier.copy);
        }
    }
    copier.end_level();
    Ok(copier.copy)
}

impl Copier {
    fn read(&mut self, token: TokenWithSpan) -> Result<()> {
        match &token.token {
            Token::LParen => {
                let opener = keyword(&self.previous);
                // The `FROM` in `trim(FROM s)` does not begin a query.
                let position = if opener == K::TRIM { Position::Other } else { Position::Start };
                let holds_table = matches!(opener, K::FROM | K::JOIN | K::AS);
                if self.level.position == Position::Start {
                    self.level.position = Position::Query;
                    self.level.leading_parenthesis = (!self.level.holds_table).then_some(self.copy.len());
                }
                self.outer.push(std::mem::replace(&mut self.level, Level { position, holds_table, ..Level::default() }));
            }
            Token::RParen => {
                self.end_level();
                self.level = self.outer.pop().unwrap_or_default();
                if std::mem::take(&mut self.level.is_materialized) {
                    self.copy.extend(spelled(&format!(") , \"{MATERIALIZED_ALIAS}\" AS ( SELECT 1"), token.span));
                }
            }
            Token::SemiColon => {
                self.end_level();
                self.level = Level { holds_table: true, ..Level::default() };
            }
            _ if self.previous == Token::Period => {}
            word if keyword(word) == K::AS
                && let Some(length) = materialized_length(self.rest.as_slice()) =>
            {
                self.skip(length);
                self.level.is_materialized = length == 1;
            }
            _ if matches!(self.level.position, Position::Start | Position::Prefix) => {
                self.read_before_query(token);
                return Ok(());
            }
            _ => return self.read_within(token),
        }
        self.copy.push(token);
        Ok(())
    }

    fn read_before_query(&mut self, token: TokenWithSpan) {
        let is_start = self.level.position == Position::Start;
        let is_statement = is_start && self.outer.is_empty();
        let next = ahead(self.rest.as_slice()).next().unwrap_or(&Token::EOF);
        let is_name_next = matches!(next, Token::Word(_) | Token::SingleQuotedString(_));
        let follows_prefix = matches!(keyword(&self.previous), K::EXPLAIN | K::ANALYZE | K::VERBOSE | K::AS);
        let is_table_here = self.level.holds_table && (is_start || follows_prefix || self.previous == Token::RParen);
        if is_table_here
            && is_word(&token.token, "summarize")
            && (is_name_next || *next == Token::LParen)
            && keyword(next) != K::AS
        {
            let is_query =
                *next == Token::LParen || matches!(keyword(next), K::SELECT | K::FROM | K::WITH | K::VALUES | K::TABLE);
            if self.level.summarize.replace(token.span).is_none() {
                self.copy.extend(spelled("SELECT * FROM (", token.span));
                self.level.position = Position::Start;
                if !is_query {
                    self.begin_with_from(token.span);
                }
                return;
            }
        }
        self.level.position = match keyword(&token.token) {
            K::FROM => return self.begin_with_from(token.span),
            K::TABLE if is_table_here && is_name_next => return self.begin_with_from(token.span),
            K::VALUES if is_start && !self.level.holds_table && *next == Token::LParen => {
                self.mark_query(self.copy.len());
                Position::Query
            }
            K::SELECT | K::VALUES => Position::Query,
            K::WITH => Position::Prefix,
            K::EXPLAIN | K::DESCRIBE | K::DESC | K::CREATE if is_statement => Position::Prefix,
            K::SHOW | K::DELETE | K::INSERT | K::UPDATE | K::COPY if follows_prefix || self.previous == Token::RParen => {
                Position::Other
            }
            _ if is_start => Position::Other,
            _ => Position::Prefix,
        };
        self.copy.push(token);
    }

    fn begin_with_from(&mut self, span: Span) {
        self.level.position = Position::Query;
        self.level.leading_from = Some(self.copy.len());
        self.copy.extend(spelled("FROM", span));
    }

    fn read_within(&mut self, token: TokenWithSpan) -> Result<()> {
        let word = keyword(&token.token);
        let next = ahead(self.rest.as_slice()).next().unwrap_or(&Token::EOF);
        let test =
            [("isnull", "IS NULL"), ("notnull", "IS NOT NULL")].into_iter().find(|(short, _)| is_word(&token.token, short));
        if let Some((_, test)) = test.filter(|_| ends_operand(&self.previous) && *next != Token::LParen) {
            self.copy.extend(spelled(test, token.span));
            return Ok(());
        }
        if word == K::LATERAL && keyword(next) == K::UNNEST {
            return Ok(());
        }
        if word == K::USING && keyword(next) == K::SAMPLE {
            return self.read_using_sample(token.span);
        }
        let is_join = matches!(keyword(next), K::JOIN | K::INNER | K::LEFT | K::RIGHT | K::FULL | K::SEMI | K::ANTI);
        if word == K::ASOF && is_join && ends_operand(&self.previous) {
            self.copy.extend(spelled(&format!("CROSS JOIN ( SELECT 1 ) AS \"{ASOF_ALIAS}\""), token.span));
            return Ok(());
        }
        if word == K::TABLESAMPLE
            && let Some((sample, length)) = standard_sample(self.rest.as_slice(), token.span)?
        {
            self.skip(length);
            self.copy.extend(sample);
            return Ok(());
        }
        if word == K::SELECT && self.level.leading_from.is_some() {
            self.level.late_select.get_or_insert(self.copy.len());
        }
        if self.level.position == Position::Query && begins_clause(&self.previous, &token.token) {
            let start = self.level.leading_parenthesis.take().filter(|_| self.previous == Token::RParen);
            if let Some(start) =
                start.filter(|start| begins_query(ahead(&self.copy[*start..])) && !self.is_argument(*start, word))
            {
                self.mark_query(start);
            }
            if !matches!(word, K::UNION | K::INTERSECT | K::EXCEPT) {
                self.end_from();
            } else if let Some(length) = quantifier_length(self.rest.as_slice()) {
                self.end_from();
                self.copy.push(token);
                let quantifier = self.skip(length);
                self.copy.extend(quantifier);
                self.level = Level { holds_table: true, summarize: self.level.summarize, ..Level::default() };
                return Ok(());
            }
        }
        if word == K::FETCH && has_computed_count(self.rest.as_slice()) {
            self.skip(1);
            self.copy.extend(spelled("LIMIT", token.span));
            self.level.is_in_count = true;
            return Ok(());
        }
        if matches!(word, K::ROW | K::ROWS) && std::mem::take(&mut self.level.is_in_count) {
            self.copy.extend(spelled(&format!("FETCH FIRST \"{COUNT_MARKER}\""), token.span));
        }
        self.copy.push(token);
        Ok(())
    }

    fn read_using_sample(&mut self, span: Span) -> Result<()> {
        self.skip(1);
        let Some((sample, length)) = standard_sample(self.rest.as_slice(), span)? else {
            return plan_err!("USING SAMPLE takes a number, as in USING SAMPLE 100 ROWS or USING SAMPLE 10 PERCENT");
        };
        self.skip(length);
        let end = self.end_from();
        let item = format!(", ( SELECT 1 ) AS \"{SAMPLE_ALIAS}\"");
        self.copy.splice(end..end, spelled(&item, span).chain(sample));
        Ok(())
    }

    /// Returns whether a clause belongs to the call whose arguments begin at `start`, as in `list((SELECT 1) ORDER BY a)`.
    fn is_argument(&self, start: usize, clause: K) -> bool {
        let before = self.copy[..start].iter().rev().filter(|token| !matches!(token.token, Token::Whitespace(_))).nth(1);
        !matches!(clause, K::UNION | K::INTERSECT | K::EXCEPT)
            && before.is_some_and(|before| ends_operand(&before.token) && !matches!(keyword(&before.token), K::ANY | K::SOME))
    }

    /// Inserts a dummy `WITH` clause at index `at` of the output, so that the parser recognizes a query there.
    fn mark_query(&mut self, at: usize) {
        let span = self.copy.last().map_or(Span::empty(), |token| token.span);
        self.copy.splice(at..at, spelled(&format!("WITH \"{QUERY_ALIAS}\" AS ( SELECT 1 )"), span));
    }

    /// Consumes and returns the next `length` input tokens, not counting whitespace.
    fn skip(&mut self, length: usize) -> Vec<TokenWithSpan> {
        self.rest.by_ref().filter(|token| !matches!(token.token, Token::Whitespace(_))).take(length).collect()
    }

    /// Ends the `FROM` clause, and returns the output index of its end. If the query began with `FROM`, the select list is moved
    /// in front of it, or `SELECT *` is inserted.
    fn end_from(&mut self) -> usize {
        match (self.level.leading_from.take(), self.level.late_select.take()) {
            (Some(from), Some(select)) => self.copy[from..].rotate_left(select - from),
            (Some(from), None) => {
                let span = self.copy[from].span;
                self.copy.splice(from..from, spelled("SELECT *", span));
            }
            (None, _) => {}
        }
        *self.level.from_end.get_or_insert(self.copy.len())
    }

    fn end_level(&mut self) {
        self.end_from();
        if let Some(span) = self.level.summarize.take() {
            self.copy.extend(spelled(&format!(") AS \"{SUMMARIZE_ALIAS}\""), span));
        }
    }
}

/// Returns whether the count after `FETCH` is parenthesized or is a cast. The `PostgreSQL` port writes parameters in these forms.
fn has_computed_count(rest: &[TokenWithSpan]) -> bool {
    let [first, count, next] = ahead(rest).take(3).collect::<Vec<_>>()[..] else { return false };
    matches!(keyword(first), K::FIRST | K::NEXT)
        && (*count == Token::LParen || keyword(count) == K::CAST || *next == Token::DoubleColon)
}

/// Counts the words such as `ALL` and `BY NAME` after a set operator. Returns `None` if no query follows them, in which case the
/// preceding word was not a set operator.
fn quantifier_length(rest: &[TokenWithSpan]) -> Option<usize> {
    let is_quantifier = |token: &&Token| matches!(keyword(token), K::ALL | K::DISTINCT | K::BY | K::NAME);
    let length = ahead(rest).take(3).take_while(is_quantifier).count();
    begins_query(ahead(rest).skip(length)).then_some(length)
}

/// Counts the words of `[NOT] MATERIALIZED` after `AS`. Returns `None` if they are absent, or if no query follows, in which case
/// `materialized` is an alias.
fn materialized_length(rest: &[TokenWithSpan]) -> Option<usize> {
    let length = 1 + usize::from(keyword(ahead(rest).next()?) == K::NOT);
    let mut tokens = ahead(rest).skip(length - 1);
    (keyword(tokens.next()?) == K::MATERIALIZED && *tokens.next()? == Token::LParen && begins_query(tokens)).then_some(length)
}
