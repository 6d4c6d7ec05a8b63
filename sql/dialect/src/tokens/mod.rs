//! Rewrites syntax that the parser lacks or misreads into token sequences that it understands.
//!
//! | written | parsed |
//! |---|---|
//! | `FROM t WHERE a`, `TABLE t` | `SELECT * FROM t …` |
//! | `FROM t SELECT a` | `SELECT a FROM t` |
//! | `SUMMARIZE q` | `SELECT * FROM (q) AS "flightcache.summarize"` |
//! | `FROM t WHERE a USING SAMPLE 5%` | `FROM t, (SELECT 1) AS "flightcache.sample" TABLESAMPLE (5 PERCENT) WHERE a` |
//! | `t ASOF LEFT JOIN u` | `t CROSS JOIN (SELECT 1) AS "flightcache.asof" LEFT JOIN u` |
//! | `x AS MATERIALIZED (q)` | `x AS (q), "flightcache.materialized" AS (SELECT 1)` |
//! | `ALL ((q) UNION (r))` | `ALL (WITH "flightcache.query" AS (SELECT 1) (q) UNION (r))`, which the parser takes for a subquery |
//! | `FETCH FIRST (n) ROWS` | `LIMIT (n) FETCH FIRST "flightcache.count" ROWS`. The parser takes only a literal there |
//! | `LATERAL UNNEST(l)` | `UNNEST(l)`, which is lateral anyway |
//! | `a ISNULL`, `1_000` | `a IS NULL`, `1000`. The parser would take `ISNULL` and `_000` for aliases |
//! | `x IN list`, `FILTER (a)` | a custom operator, `FILTER (WHERE a)` |
//! | `PIVOT`, `UNPIVOT` | see `pivot.rs` |
//! | `INTERVAL (3) DAY` | `INTERVAL (+3) DAY`. The parser would take the 3 for a precision |
//!
//! Tokens keep their locations, so errors still point into the user's text.

mod operators;
mod pivot;
mod queries;
mod sample;

use datafusion::common::Result;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Span, Token, TokenWithSpan};

pub use self::operators::{IN_LIST, NOT_IN_LIST};
pub(crate) use self::pivot::{PIVOT_MARKER, UNPIVOT_MARKER};

/// Maximum depth of parentheses to which tokens are rewritten, which keeps the cost of moving tokens linear. The parser's own
/// nesting limit is far lower.
const MAX_LEVELS: usize = 256;

/// The alias of the subquery that `SUMMARIZE` describes.
pub(crate) const SUMMARIZE_ALIAS: &str = "flightcache.summarize";
/// The alias of a dummy table that is appended to `FROM` to carry a `USING SAMPLE` clause. The sample applies to all items before
/// it.
pub(crate) const SAMPLE_ALIAS: &str = "flightcache.sample";
/// The alias of a dummy table that marks the following join as an `ASOF` join.
pub(crate) const ASOF_ALIAS: &str = "flightcache.asof";
/// The name of a dummy common table expression that marks the preceding one as `MATERIALIZED`. In a plan, it is the prefix of the
/// alias on each copy of a materialized expression.
pub const MATERIALIZED_ALIAS: &str = "flightcache.materialized";
/// The name of a dummy common table expression that is inserted so that the parser recognizes the start of a subquery.
pub(crate) const QUERY_ALIAS: &str = "flightcache.query";
/// A placeholder for a computed `FETCH` count. The parser accepts only a literal there, so the real count is moved to `LIMIT`.
pub(crate) const COUNT_MARKER: &str = "flightcache.count";

/// Rewrites the dialect's syntax extensions in `tokens` as standard SQL. Call it before parsing.
pub fn standard_tokens(mut tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>> {
    join_digit_groups(&mut tokens);
    pivot::standard_pivots(&mut tokens)?;
    queries::standard_queries(standard_expressions(tokens))
}

/// Applies the rewrites of [`standard_tokens`] that a standalone expression also needs.
pub(crate) fn standard_expressions(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    operators::standard_operators(with_signed_counts(tokens))
}

/// Turns `INTERVAL (3) DAY` into `INTERVAL (+3) DAY`.
fn with_signed_counts(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    const UNITS: &str = "year quarter month week day hour minute second millisecond microsecond";
    let is_unit = |word: &str| UNITS.split(' ').any(|unit| word.trim_end_matches(['s', 'S']).eq_ignore_ascii_case(unit));
    let mut signed = Vec::with_capacity(tokens.len());
    let mut rest = tokens.into_iter();
    while let Some(token) = rest.next() {
        let has_count = keyword(&token.token) == Keyword::INTERVAL
            && matches!(ahead(rest.as_slice()).take(4).collect::<Vec<_>>()[..],
                [Token::LParen, Token::Number(..), Token::RParen, Token::Word(unit)] if is_unit(&unit.value));
        let span = token.span;
        signed.push(token);
        if has_count {
            signed.extend(rest.find(|token| token.token == Token::LParen));
            signed.push(TokenWithSpan::new(Token::Plus, span));
        }
    }
    signed
}

/// Restores the operators of `PostgreSQL`'s JSON that our tokenizer misreads.
pub fn json_operators(tokens: &mut Vec<TokenWithSpan>) {
    split_operators_from_words(tokens);
    question_operators(tokens);
}

/// Turns the tokens `meta#` and `>>` into `meta` and `#>>`, and likewise for `#>` and `@>`. This is needed because identifiers
/// in our dialect may contain `#` and `@`.
fn split_operators_from_words(tokens: &mut [TokenWithSpan]) {
    for at in 0..tokens.len() {
        let [first, next, rest @ ..] = &mut tokens[at..] else { break };
        let Token::Word(word) = &first.token else { continue };
        let operator = match (word.value.as_bytes(), &next.token) {
            ([_, .., b'#'], Token::Gt) => Token::HashArrow,
            ([_, .., b'#'], Token::ShiftRight) => Token::HashLongArrow,
            ([_, .., b'@'], Token::Gt) => Token::AtArrow,
            _ => continue,
        };
        // JSON operators such as `#>` never take a number, so `item#>5` is left as a comparison of the column `item#` with 5.
        if word.quote_style.is_none() && !matches!(ahead(rest).next(), Some(Token::Number(..))) {
            first.token = Token::make_word(&word.value[..word.value.len() - 1], None);
            first.span.end.column = first.span.end.column.saturating_sub(1);
            *next = TokenWithSpan::new(operator, Span::new(first.span.end, next.span.end));
        }
    }
}

/// Turns each `?` that follows an operand into the `jsonb` operator `?`, `?|` or `?&`. This also applies if the `?` has already
/// been numbered as a parameter.
fn question_operators(tokens: &mut Vec<TokenWithSpan>) {
    use Keyword as K;
    let mut follows_operand = false;
    for TokenWithSpan { token, span } in tokens.iter_mut().filter(|token| !matches!(token.token, Token::Whitespace(_))) {
        if follows_operand && matches!(token, Token::Placeholder(_)) && span.end.column == span.start.column + 1 {
            *token = Token::Question;
        }
        follows_operand =
            ends_operand(token) && !matches!(keyword(token), K::LIMIT | K::OFFSET | K::INTERVAL | K::FOR | K::ESCAPE);
    }
    tokens.dedup_by(|next, first| {
        first.token = match (&first.token, &next.token) {
            (Token::Question, Token::Pipe) => Token::QuestionPipe,
            (Token::Question, Token::Ampersand) => Token::QuestionAnd,
            _ => return false,
        };
        true
    });
}

/// Turns `1` and `_000` into `1000`.
fn join_digit_groups(tokens: &mut Vec<TokenWithSpan>) {
    tokens.dedup_by(|next, first| {
        let Token::Number(digits, _) = &mut first.token else { return false };
        match &next.token {
            Token::Word(word) if word.quote_style.is_none() && word.value.starts_with('_') => {
                let mut groups = word.value[1..].splitn(2, ['e', 'E']).flat_map(|part| part.split('_'));
                if !groups.all(|group| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit())) {
                    return false;
                }
                digits.push_str(&word.value.replace('_', ""));
            }
            // This token is the `.5` of `1_000.5`.
            Token::Number(fraction, _) if fraction.starts_with('.') && !digits.contains('.') => digits.push_str(fraction),
            _ => return false,
        }
        first.span.end = next.span.end;
        true
    });
}

pub(crate) fn keyword(token: &Token) -> Keyword {
    match token {
        Token::Word(word) if word.quote_style.is_none() => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Returns whether `token` is the unquoted word `text`, in any letter case. The word need not be a keyword of the parser.
fn is_word(token: &Token, text: &str) -> bool {
    matches!(token, Token::Word(word) if word.quote_style.is_none() && word.value.eq_ignore_ascii_case(text))
}

/// Returns whether an expression or a table may end with this token. If not, the next word is a name rather than a keyword.
fn ends_operand(token: &Token) -> bool {
    use Keyword as K;
    match token {
        Token::Word(_) => !matches!(
            keyword(token),
            K::SELECT
                | K::ALL
                | K::DISTINCT
                | K::AS
                | K::FROM
                | K::JOIN
                | K::ON
                | K::WHERE
                | K::BY
                | K::HAVING
                | K::QUALIFY
                | K::WITH
                | K::AND
                | K::OR
                | K::NOT
                | K::BETWEEN
                | K::LIKE
                | K::ILIKE
                | K::CASE
                | K::WHEN
                | K::THEN
                | K::ELSE
        ),
        Token::Number(..)
        | Token::Placeholder(_)
        | Token::SingleQuotedString(_)
        | Token::EscapedStringLiteral(_)
        | Token::DollarQuotedString(_)
        | Token::UnicodeStringLiteral(_)
        | Token::NationalStringLiteral(_)
        | Token::HexStringLiteral(_) => true,
        other => matches!(other, Token::RParen | Token::RBracket | Token::RBrace),
    }
}

/// Returns whether `token` ends the select list or the `FROM` clause, by starting a later clause such as `WHERE` or a set
/// operator such as `UNION`.
pub(crate) fn begins_clause(previous: &Token, token: &Token) -> bool {
    use Keyword as K;
    // A clause may also end with `ALL`, as in `GROUP BY ALL`. It does not end at `* EXCEPT`, where `EXCEPT` is an option of the
    // wildcard.
    let may_end = ends_operand(previous) || keyword(previous) == K::ALL;
    match keyword(token) {
        K::WHERE
        | K::GROUP
        | K::HAVING
        | K::QUALIFY
        | K::WINDOW
        | K::ORDER
        | K::LIMIT
        | K::OFFSET
        | K::FETCH
        | K::UNION
        | K::INTERSECT => (may_end || *previous == Token::Mul) && keyword(previous) != K::WITHIN,
        K::EXCEPT => may_end,
        _ => *token == Token::VerticalBarRightAngleBracket,
    }
}

/// Returns whether the tokens begin a query, possibly after opening parentheses.
fn begins_query<'a>(tokens: impl Iterator<Item = &'a Token>) -> bool {
    use Keyword as K;
    let first = tokens.take(MAX_LEVELS).find(|token| **token != Token::LParen);
    first.is_some_and(|first| matches!(keyword(first), K::SELECT | K::FROM | K::WITH | K::VALUES | K::TABLE))
}

/// Converts a space-separated SQL fragment into tokens located at `span`. The fragment may contain keywords, quoted names,
/// parentheses, commas, `*` and `1`.
fn spelled(text: &str, span: Span) -> impl Iterator<Item = TokenWithSpan> {
    text.split(' ').map(move |word| {
        let token = match word {
            "(" => Token::LParen,
            ")" => Token::RParen,
            "," => Token::Comma,
            "*" => Token::Mul,
            "1" => Token::Number(word.to_owned(), false),
            _ if word.starts_with('"') => Token::make_word(word.trim_matches('"'), Some('"')),
            _ => Token::make_keyword(word),
        };
        TokenWithSpan::new(token, span)
    })
}

/// Iterates over the tokens of `rest`, skipping whitespace and comments.
fn ahead(rest: &[TokenWithSpan]) -> impl Iterator<Item = &Token> {
    rest.iter().map(|token| &token.token).filter(|token| !matches!(token, Token::Whitespace(_)))
}
