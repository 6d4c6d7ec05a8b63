//! Parses `DuckDB`'s notations for a sample size: `10%`, `10 ROWS`, `reservoir(10)`, `10 PERCENT (bernoulli)`.

use datafusion::common::Result;
use datafusion::sql::sqlparser::tokenizer::{Span, Token, TokenWithSpan};

use super::{ahead, is_word, spelled};
use crate::refuse;

/// Parses the sample size after `TABLESAMPLE` or `USING SAMPLE`. Returns the tokens of `TABLESAMPLE (n PERCENT|ROWS)` and the
/// number of non-whitespace tokens that they replace. Returns `None` for other forms, which are left to the parser.
pub(super) fn standard_sample(rest: &[TokenWithSpan], span: Span) -> Result<Option<(Vec<TokenWithSpan>, usize)>> {
    let is_method = |token: &Token| ["reservoir", "bernoulli", "system"].iter().any(|method| is_word(token, method));
    let tokens: Vec<&Token> = ahead(rest).take(12).collect();
    let (mut method, is_nested, left) = match &tokens[..] {
        [method, Token::LParen, left @ ..] if is_method(method) => (Some(*method), true, left),
        [Token::LParen, left @ ..] => (None, true, left),
        left => (None, false, left),
    };
    let [size @ Token::Number(..), left @ ..] = left else { return Ok(None) };
    let (is_percent, left) = match left {
        [unit, left @ ..] if **unit == Token::Mod || is_word(unit, "percent") => (Some(true), left),
        [unit, left @ ..] if is_word(unit, "rows") => (Some(false), left),
        left => (None, left),
    };
    if is_nested && left.first() != Some(&&Token::RParen) {
        return Ok(None);
    }
    let mut left = &left[usize::from(is_nested)..];
    match left {
        [Token::LParen, named, Token::RParen, after @ ..] if method.is_none() && is_method(named) => {
            method = Some(*named);
            left = after;
        }
        [Token::LParen, named, Token::Comma, ..] if is_method(named) => return refuse("a sample with a seed"),
        _ => {}
    }
    if left.first().is_some_and(|next| is_word(next, "repeatable")) {
        return refuse("a sample with a seed (REPEATABLE)");
    }
    let is_reservoir = method.is_some_and(|method| is_word(method, "reservoir"));
    // A bare number counts rows, except in the standard's `BERNOULLI (10)` and `SYSTEM (10)`.
    let is_percent = is_percent.unwrap_or(method.is_some() && !is_reservoir);
    if is_percent && is_reservoir {
        return refuse("a reservoir sample of a percentage");
    }
    let size = TokenWithSpan::new((*size).clone(), span);
    let unit = if is_percent { "PERCENT )" } else { "ROWS )" };
    let standard = spelled("TABLESAMPLE (", span).chain([size]).chain(spelled(unit, span));
    Ok(Some((standard.collect(), tokens.len() - left.len())))
}
