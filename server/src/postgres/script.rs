//! Splits SQL text into statements, and finds their parameters.
//!
//! This runs outside the guard that limits a statement's memory, so it streams the tokens instead of collecting them.

use std::ops::Range;

use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::TokenStream;
use flightcache_postgres::Type;

/// A cursor over the tokens of a text that skips whitespace and comments.
#[derive(Clone, Debug)]
pub(super) struct Words<'a>(TokenStream<'a>);

impl<'a> Words<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self(TokenStream::new(text))
    }

    pub(super) fn rest(&self) -> &'a str {
        self.0.rest()
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.clone().token().is_none()
    }

    /// Consumes the next token, and returns the result of calling `read` with the token and its source text.
    fn take<T>(&mut self, read: impl FnOnce(&Token, &'a str) -> T) -> Option<T> {
        loop {
            let rest = self.rest();
            let (token, bytes) = self.0.advance()?;
            if !matches!(token, Token::Whitespace(_)) {
                return Some(read(token, &rest[..bytes.len()]));
            }
        }
    }

    /// Consumes the next token, and returns its source text.
    pub(super) fn token(&mut self) -> Option<&'a str> {
        self.take(|_, text| text)
    }

    /// Consumes a sequence of keywords or symbols, such as `"TIME ZONE"`, if all of it comes next. Returns whether it did.
    pub(super) fn accept(&mut self, phrase: &str) -> bool {
        let mut ahead = self.clone();
        let is_there = phrase.split(' ').all(|word| ahead.token().is_some_and(|token| token.eq_ignore_ascii_case(word)));
        if is_there {
            *self = ahead;
        }
        is_there
    }

    /// Consumes and returns the first of `phrases` that matches the next tokens.
    pub(super) fn accept_any(&mut self, phrases: &[&'static str]) -> Option<&'static str> {
        phrases.iter().copied().find(|phrase| self.accept(phrase))
    }

    /// Consumes a token. Returns a word or a number in lower case, or the contents of a quoted name or string.
    pub(super) fn value(&mut self) -> Option<String> {
        self.take(|token, text| match token {
            Token::Word(word) if word.quote_style.is_some() => Some(word.value.clone()),
            Token::Word(_) | Token::Number(..) => Some(text.to_ascii_lowercase()),
            Token::SingleQuotedString(value) | Token::EscapedStringLiteral(value) => Some(value.clone()),
            _ => None,
        })?
    }

    /// Consumes a parenthesised group if one comes next, and returns the text inside it.
    pub(super) fn bracketed(&mut self) -> Option<&'a str> {
        let mut ahead = self.clone();
        let inner = ahead.accept("(").then_some(ahead.rest())?;
        let mut depth = 1_usize;
        while depth > 0 {
            let token = ahead.token()?;
            depth = depth + usize::from(token == "(") - usize::from(token == ")");
        }
        *self = ahead;
        Some(&inner[..inner.len() - self.rest().len() - 1])
    }
}

/// Splits `text` into its non-empty statements. Each includes the comments that precede it.
pub(super) fn statements(text: &str) -> impl Iterator<Item = &str> {
    let mut words = Words::new(text);
    std::iter::from_fn(move || {
        let mut start = words.rest();
        while words.token()? == ";" {
            start = words.rest();
        }
        if words.rest().contains(';') && std::iter::from_fn(|| words.token()).any(|token| token == ";") {
            return Some(start[..start.len() - words.rest().len() - 1].trim());
        }
        words = Words::new("");
        Some(start.trim())
    })
}

/// Finds placeholders such as `$1`. Each item has the zero-based index, the byte range, and a cursor after the placeholder.
fn parameters(sql: &str) -> impl Iterator<Item = (usize, Range<usize>, Words<'_>)> {
    let mut words = Words::new(if sql.contains('$') { sql } else { "" });
    std::iter::from_fn(move || {
        loop {
            let token = words.token()?;
            if let Some(index) = token.strip_prefix('$').and_then(|number| number.parse::<u16>().ok()?.checked_sub(1)) {
                let end = sql.len() - words.rest().len();
                return Some((usize::from(index), end - token.len()..end, words.clone()));
            }
        }
    })
}

/// Extends the client's `types` to one entry per parameter. An unspecified type is taken from a cast, as in `$1::uuid`, if there
/// is one.
pub(super) fn parameter_types(sql: &str, mut types: Vec<Option<Type>>) -> Vec<Option<Type>> {
    for (index, bytes, mut after) in parameters(sql) {
        types.resize(types.len().max(index + 1), None);
        let is_in_cast = || sql[..bytes.start].trim_end().strip_suffix('(').is_some_and(|before| ends_with_word(before, "cast"));
        if types[index].is_none() && (after.accept("::") || is_in_cast() && after.accept("AS")) {
            let name: String =
                after.rest().chars().take(64).take_while(|c| c.is_ascii_alphanumeric() || "_. [](,)".contains(*c)).collect();
            let parsed = Parser::new(&PostgreSqlDialect {}).try_with_sql(&name).and_then(|mut parser| parser.parse_data_type());
            types[index] = parsed.ok().as_ref().and_then(Type::of_sql);
        }
    }
    types
}

fn ends_with_word(text: &str, word: &str) -> bool {
    text.trim_end().as_bytes().rchunks(word.len()).next().is_some_and(|last| last.eq_ignore_ascii_case(word.as_bytes()))
}

/// Replaces each parameter by `constant(index)`. Returns `None` if the replacements make the text longer than `max_bytes`.
pub(super) fn with_constants(sql: &str, max_bytes: usize, constant: impl Fn(usize) -> String) -> Option<String> {
    let mut text = String::with_capacity(sql.len());
    let mut copied = 0;
    for (index, bytes, _) in parameters(sql) {
        text.extend([&sql[copied..bytes.start], &constant(index)]);
        copied = bytes.end;
        if text.len() > max_bytes {
            return None;
        }
    }
    Some(text + &sql[copied..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_comments_hide_semicolons_and_parameters() {
        for hiding in [
            "';$1'",
            "'a'';$1'",
            r"E'\';$1'",
            "\";$1\"",
            "`;$1`",
            "$$;$1$$",
            "$t$ $$;$1 $t$",
            "-- ;$1\n",
            "-- ;$1\r",
            "/* /* */ ;$1 */",
            "/*! ;$1 */",
            "a$1",
        ] {
            let first = format!(r"SELECT {hiding}, '\', $2");
            assert_eq!(statements(&format!("{first};; /* */ ; é")).collect::<Vec<_>>(), [&first, "é"], "{hiding}");
            assert_eq!(parameters(&first).map(|(index, ..)| index).collect::<Vec<_>>(), [1], "{hiding}");
        }
    }

    #[test]
    fn a_malformed_token_belongs_to_the_last_statement() {
        assert_eq!(statements("; SELECT 1; SELECT 'a; b").collect::<Vec<_>>(), ["SELECT 1", "SELECT 'a; b"]);
    }

    #[test]
    fn any_prefix_of_a_text_can_be_read() {
        let text = r#"é $é$ $é$ $ $1 $99999 E'\é' 'ü''' "ö" /*ä*/ --ß ≠"#;
        for (end, _) in text.char_indices() {
            let mut words = Words::new(&text[..end]);
            while !words.is_at_end() {
                words.value();
            }
        }
    }

    #[test]
    fn a_cast_gives_a_parameter_its_type() {
        let types = parameter_types("SELECT $1::oid[], CAST($2 AS double precision), $3 AS date, $5::int", vec![None; 1]);
        let names: Vec<_> = types.iter().map(|known| known.map(Type::name)).collect();
        assert_eq!(names, [Some("_oid"), Some("float8"), None, None, Some("int4")].map(|name| name.map(str::to_owned)));
    }
}
