//! Parameters that are written `?`, as JDBC, ADBC and `DuckDB` have them. `DataFusion` knows only `$1` and `$name`.

use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// Turns each `?` into `$1`, `$2` and so on.
pub fn number_placeholders(tokens: &mut [TokenWithSpan]) {
    let unnumbered = tokens.iter_mut().filter(|token| matches!(&token.token, Token::Placeholder(text) if text == "?"));
    for (token, position) in unnumbered.zip(1..) {
        token.token = Token::Placeholder(format!("${position}"));
    }
}
