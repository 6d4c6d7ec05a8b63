//! Rewrites `x IN list` and `FILTER (condition)`. The parser requires a parenthesis after `IN`, and `WHERE` within `FILTER`.

use datafusion::sql::sqlparser::keywords::Keyword as K;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

use super::{ahead, ends_operand, is_word, keyword, spelled};

/// The custom binary operator that `x IN list` is parsed as.
pub const IN_LIST: &str = "IN";
/// The custom binary operator that `x NOT IN list` is parsed as.
pub const NOT_IN_LIST: &str = "NOT IN";

/// Words that introduce a table. In `unnest(…) filter (a)`, for example, `filter (a)` is a table alias and not a `FILTER` clause.
const BEFORE_TABLES: [&str; 6] = ["lateral", "unnest", "range", "generate_series", "read_parquet", "parquet_scan"];

pub(super) fn standard_operators(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    // The `IN` of `SHOW COLUMNS IN t` is not an operator.
    if ahead(&tokens).next().is_some_and(|first| keyword(first) == K::SHOW) {
        return tokens;
    }
    let mut copy: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    // `openers` holds the token before each open parenthesis. `closed` is the token before the pair that was closed last.
    let mut openers = Vec::new();
    let mut closed = Token::EOF;
    let mut rest = tokens.into_iter();
    while let Some(mut token) = rest.next() {
        let mut behind = copy.iter().enumerate().rev().filter(|(_, token)| !matches!(token.token, Token::Whitespace(_)));
        let mut back = || behind.next().map_or((0, &Token::EOF), |(at, token)| (at, &token.token));
        let next = || ahead(rest.as_slice()).next().unwrap_or(&Token::EOF);
        if token.token == Token::LParen {
            let (_, opener) = back();
            let is_filter = keyword(opener) == K::FILTER && *back().1 == Token::RParen && is_call(&closed);
            openers.push(opener.clone());
            if is_filter && keyword(next()) != K::WHERE {
                let span = token.span;
                copy.extend(spelled("( WHERE", span));
                continue;
            }
        } else if token.token == Token::RParen {
            closed = openers.pop().unwrap_or(Token::EOF);
        } else if keyword(&token.token) == K::IN
            && *next() != Token::LParen
            && keyword(next()) != K::UNNEST
            && openers.last().is_none_or(|opener| keyword(opener) != K::POSITION)
        {
            let (at, previous) = back();
            if keyword(previous) == K::NOT && ends_operand(back().1) {
                copy.truncate(at);
                token.token = Token::CustomBinaryOperator(NOT_IN_LIST.to_owned());
            } else if ends_operand(previous) {
                token.token = Token::CustomBinaryOperator(IN_LIST.to_owned());
            }
        }
        copy.push(token);
    }
    copy
}

fn is_call(opener: &Token) -> bool {
    matches!(opener, Token::Word(_)) && ends_operand(opener) && !BEFORE_TABLES.iter().any(|word| is_word(opener, word))
}
