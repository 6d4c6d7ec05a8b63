//! A message's text: where its statements end, and where their parameters are.
//!
//! This runs outside the statement's guard, so it reads the text in one pass and keeps no tokens. Strings, quoted names and comments end
//! where they do for the engine.

use std::ops::Range;

use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use flightcache_postgres::{Scalar, Type, quote_literal};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A key word, a name or a number.
    Word,
    QuotedName,
    String,
    /// `$1`
    Parameter,
    Symbol,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

impl Lexer<'_> {
    /// The tokens of a text, and their bytes.
    fn all(text: &str) -> impl Iterator<Item = (Kind, Range<usize>)> {
        let mut lexer = Lexer::new(text);
        std::iter::from_fn(move || lexer.advance())
    }

    fn advance(&mut self) -> Option<(Kind, Range<usize>)> {
        loop {
            let rest = self.rest().trim_start();
            let start = self.text.len() - rest.len();
            let is_of_word = |c: char| c.is_alphanumeric() || c == '_';
            let word = rest.find(|c| !is_of_word(c) && c != '$').unwrap_or(rest.len());
            let (kind, length) = match rest.as_bytes() {
                [] => return None,
                [b'-', b'-', ..] => (None, rest.find(['\n', '\r']).unwrap_or(rest.len())),
                [b'/', b'*', ..] => (None, comment_length(rest.as_bytes())),
                [b'\'', ..] => (Some(Kind::String), quoted_length(rest.as_bytes(), false)),
                [b'e' | b'E', b'\'', ..] => (Some(Kind::String), 1 + quoted_length(&rest.as_bytes()[1..], true)),
                [b'"' | b'`', ..] => (Some(Kind::QuotedName), quoted_length(rest.as_bytes(), false)),
                [b'$', ..] => match rest[1..].find(|c| !is_of_word(c)).map_or(rest, |end| &rest[..=end]) {
                    tag if rest[tag.len()..].starts_with('$') => {
                        let (tag, body) = rest.split_at(tag.len() + 1);
                        (Some(Kind::String), body.find(tag).map_or(rest.len(), |end| end + 2 * tag.len()))
                    }
                    name => (
                        Some(if name[1..].parse::<u16>().is_ok_and(|number| number > 0) {
                            Kind::Parameter
                        } else {
                            Kind::Symbol
                        }),
                        name.len(),
                    ),
                },
                _ if word > 0 => (Some(Kind::Word), word),
                _ => (Some(Kind::Symbol), rest.ceil_char_boundary(1)),
            };
            self.at = start + length;
            if let Some(kind) = kind {
                return Some((kind, start..self.at));
            }
        }
    }
}

fn comment_length(text: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut at = 0;
    while let Some(pair) = text.get(at..at + 2) {
        depth = depth + usize::from(pair == b"/*") - usize::from(pair == b"*/");
        at += if pair == b"/*" || pair == b"*/" { 2 } else { 1 };
        if depth == 0 {
            return at;
        }
    }
    text.len()
}

fn quoted_length(text: &[u8], has_escapes: bool) -> usize {
    let mut at = 1;
    while let Some(&byte) = text.get(at) {
        if byte == text[0] && text.get(at + 1) != Some(&byte) {
            return at + 1;
        }
        at += if byte == text[0] || has_escapes && byte == b'\\' { 2 } else { 1 };
    }
    text.len()
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    pub(super) fn rest(self) -> &'a str {
        &self.text[self.at..]
    }

    pub(super) fn is_at_end(mut self) -> bool {
        self.advance().is_none()
    }

    pub(super) fn token(&mut self) -> Option<(Kind, &'a str)> {
        self.advance().map(|(kind, bytes)| (kind, &self.text[bytes]))
    }

    /// Takes key words or symbols, such as `"TIME ZONE"`, if all of them come next.
    pub(super) fn accept(&mut self, phrase: &str) -> bool {
        let mut ahead = *self;
        let is_there = phrase.split(' ').all(|word| ahead.token().is_some_and(|(_, token)| token.eq_ignore_ascii_case(word)));
        if is_there {
            *self = ahead;
        }
        is_there
    }

    /// Takes the first of several phrases that comes next.
    pub(super) fn accept_any(&mut self, phrases: &[&'static str]) -> Option<&'static str> {
        phrases.iter().copied().find(|phrase| self.accept(phrase))
    }

    /// A word in lower case, or what is within quotes.
    pub(super) fn value(&mut self) -> Option<String> {
        let (kind, token) = self.token()?;
        let unquoted = |token: &str| {
            let (quote, rest) = token.split_at_checked(1).filter(|(quote, _)| *quote != "$")?;
            Some(rest.strip_suffix(quote)?.replace(&quote.repeat(2), quote))
        };
        match kind {
            Kind::Word => Some(token.to_ascii_lowercase()),
            Kind::String if token.starts_with(['e', 'E']) => {
                let parts: Vec<String> =
                    unquoted(&token[1..])?.split("\\\\").map(|part| part.replace("\\t", "\t").replace("\\n", "\n")).collect();
                Some(parts.join("\\"))
            }
            Kind::String | Kind::QuotedName => unquoted(token),
            Kind::Parameter | Kind::Symbol => None,
        }
    }

    /// Takes brackets, if they come next. Returns the text within them.
    pub(super) fn bracketed(&mut self) -> Option<&'a str> {
        let mut ahead = *self;
        let start = ahead.accept("(").then_some(ahead.at)?;
        let mut depth = 1_usize;
        while depth > 0 {
            let (_, token) = ahead.token()?;
            depth = depth + usize::from(token == "(") - usize::from(token == ")");
        }
        *self = ahead;
        Some(&self.text[start..ahead.at - 1])
    }
}

/// The statements that are not empty. Each keeps the comments before it.
pub(super) fn statements(text: &str) -> impl Iterator<Item = &str> {
    let ends =
        Lexer::all(text).filter(move |(_, bytes)| &text[bytes.clone()] == ";").map(|(_, bytes)| bytes.start).chain([text.len()]);
    let mut start = 0;
    ends.map(move |end| text[std::mem::replace(&mut start, end + 1)..end].trim())
        .filter(|statement| !Lexer::new(statement).is_at_end())
}

/// Each `$1`, with its index from 0.
fn parameters(sql: &str) -> impl Iterator<Item = (usize, Range<usize>)> {
    let places = Lexer::all(sql).filter(|(kind, _)| *kind == Kind::Parameter);
    places.filter_map(|(_, bytes)| Some((sql[bytes.start + 1..bytes.end].parse::<usize>().ok()? - 1, bytes)))
}

/// Completes the types that the client has stated: one for each parameter, and that of its cast where it has one, as in `$1::uuid`.
pub(super) fn parameter_types(sql: &str, mut types: Vec<Option<Type>>) -> Vec<Option<Type>> {
    for (index, bytes) in parameters(sql) {
        types.resize(types.len().max(index + 1), None);
        let mut after = Lexer::new(&sql[bytes.end..]);
        let is_in_cast = || sql[..bytes.start].trim_end().strip_suffix('(').is_some_and(|before| ends_with_word(before, "cast"));
        if types[index].is_none() && (after.accept(": :") || is_in_cast() && after.accept("AS")) {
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

/// The statement with `constant(index)` for each parameter. `None` if it would have more than `max_bytes`.
pub(super) fn with_constants(sql: &str, max_bytes: usize, constant: impl Fn(usize) -> String) -> Option<String> {
    let mut text = String::with_capacity(sql.len());
    let mut copied = 0;
    for (index, bytes) in parameters(sql) {
        text.extend([&sql[copied..bytes.start], &constant(index)]);
        copied = bytes.end;
        if text.len() > max_bytes {
            return None;
        }
    }
    Some(text + &sql[copied..])
}

/// An expression with a type. The brackets keep it one value whatever is around it, and its column without a name.
pub(super) fn typed(expr: &str, of_type: Type) -> String {
    if of_type.is_text() {
        format!("({expr})")
    } else {
        format!("((({expr}))::{}{})", Type::from(of_type.scalar).name(), if of_type.is_array { "[]" } else { "" })
    }
}

/// A parameter's value as a constant. Text is read as whatever it meets.
pub(super) fn constant(text: Option<&str>, of_type: Type) -> String {
    match text {
        None if of_type.is_text() => "(NULL)".to_owned(),
        None => typed("NULL", of_type),
        Some(text) if of_type.scalar == Scalar::Char && of_type.is_array => {
            typed(&quote_literal(text), Type { scalar: Scalar::Text, is_array: true })
        }
        Some(text) => typed(&quote_literal(text), of_type),
    }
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
            "a$1",
        ] {
            let first = format!(r"SELECT {hiding}, '\', $2");
            assert_eq!(statements(&format!("{first};; /* */ ; é")).collect::<Vec<_>>(), [&first, "é"], "{hiding}");
            assert_eq!(parameters(&first).map(|(index, _)| index).collect::<Vec<_>>(), [1], "{hiding}");
        }
    }

    #[test]
    fn any_prefix_of_a_text_can_be_read() {
        let text = r#"é $é$ $é$ $ $1 $99999 E'\é' 'ü''' "ö" /*ä*/ --ß ≠"#;
        for (end, _) in text.char_indices() {
            let mut lexer = Lexer::new(&text[..end]);
            while !lexer.is_at_end() {
                lexer.value();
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
