//! Statements that any few rows answer: `SELECT * FROM 's3://lake/trips/' LIMIT 10`.
//!
//! A table is opened before its statement is planned, which takes the footers of all its objects. These statements need the first few only. They
//! are told by their tokens, so that no clause can be overlooked.

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};
use flightcache_datafusion::time_travel;

/// Longer statements are not read a second time for this.
const MAX_SQL_BYTES: usize = 1 << 20;

/// The `n` of `SELECT columns FROM table LIMIT n`, however the dialect spells it.
///
/// Not 0, with which tools ask for the schema of the whole table.
pub(super) fn bare_limit(sql: &str) -> Option<u64> {
    if sql.len() > MAX_SQL_BYTES {
        return None;
    }
    let tokens = Tokenizer::new(&GenericDialect {}, sql).tokenize_with_location().ok()?;
    let tokens = flightcache_dialect::standard_tokens(time_travel::without_clauses(tokens)).ok()?;
    let mut tokens: Vec<Token> = tokens.into_iter().map(|token| token.token).collect();
    tokens.retain(|token| !matches!(token, Token::Whitespace(_) | Token::SemiColon));
    let (select, rest, rows) = match &tokens[..] {
        [select, rest @ .., limit, Token::Number(rows, _)] if is(limit, "limit") => (select, rest, rows),
        [select, rest @ .., fetch, first, Token::Number(rows, _), unit, only]
            if is(fetch, "fetch") && is(first, "first") && is(unit, "rows") && is(only, "only") =>
        {
            (select, rest, rows)
        }
        _ => return None,
    };
    let (columns, from) = match rest {
        // Its rows describe whole tables.
        [.., Token::Word(schema), Token::Period, _] if schema.value.eq_ignore_ascii_case(INFORMATION_SCHEMA) => return None,
        [columns @ .., from, function, Token::LParen, Token::SingleQuotedString(_), Token::RParen]
            if is(function, "read_parquet") =>
        {
            (columns, from)
        }
        [columns @ .., from, _, Token::Period, _, Token::Period, _] | [columns @ .., from, _] => (columns, from),
        _ => return None,
    };
    let is_bare = is(select, "select")
        && is(from, "from")
        && columns.split(|token| *token == Token::Comma).all(|column| matches!(column, [Token::Mul | Token::Word(_)]));
    rows.parse().ok().filter(|&rows| is_bare && rows > 0)
}

fn is(token: &Token, text: &str) -> bool {
    matches!(token, Token::Word(word) if word.quote_style.is_none() && word.value.eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_clause_needs_the_whole_table() {
        assert_eq!(bare_limit("select a, \"B\", * from 's3://lake/' /* few */ limit 10;"), Some(10));
        assert_eq!(bare_limit("SELECT * FROM prod.sales.orders VERSION AS OF 41 LIMIT 3"), Some(3));
        assert_eq!(bare_limit("FROM read_parquet('s3://lake/') FETCH FIRST 4 ROWS ONLY"), Some(4));
        for sql in [
            "SUMMARIZE FROM t LIMIT 1",
            "FROM t USING SAMPLE 5 LIMIT 1",
            "SELECT * FROM prod.information_schema.columns LIMIT 1",
            "SELECT * FROM t VERSION AS OF 1 WHERE a LIMIT 1",
            "SELECT * FROM t LIMIT 0",
            "SELECT DISTINCT a FROM t LIMIT 1",
            "SELECT max(a) FROM t LIMIT 1",
            "SELECT a FROM t WHERE a LIMIT 1",
            "SELECT a FROM t LIMIT 1 OFFSET 5",
            "SELECT a FROM t, u LIMIT 1",
            "SELECT a FROM u EXCEPT SELECT a FROM t LIMIT 1",
        ] {
            assert_eq!(bare_limit(sql), None, "{sql}");
        }
    }
}
