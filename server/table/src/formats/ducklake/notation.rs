//! Parses inlined lists, maps and structs, which the catalog holds as text in one of two notations.
//!
//! | notation | written for | a text | a date |
//! |---|---|---|---|
//! | cast | lists, maps and all within them; structs since `DuckDB` 2.0 | `a`, or `'it\'s'` if it has special characters | `2020-01-01` |
//! | literal | other structs before `DuckDB` 2.0 | `'a'`, `'it''s'`, `CONCAT('a', chr(0), 'b')` | `CAST('2020-01-01' AS DATE)` |

use datafusion::common::ScalarValue;

use super::columns::{Column, plain_type};
use super::head::Version;
use super::values;

/// An inlined value.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Datum {
    Null,
    Plain(ScalarValue),
    /// The fields of a struct, the items of a list, or the entries of a map. An entry is a struct of a key and a value.
    Nested(Vec<Datum>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Notation {
    Cast,
    Literal,
}

/// Parses a nested value. A text with two backslashes in a row can be valid in both notations, so the notation of the
/// catalog's version is tried first.
pub(super) fn parse(text: &str, column: &Column, version: Version) -> Option<Datum> {
    let notations =
        if version == Version::V1_0 { [Notation::Literal, Notation::Cast] } else { [Notation::Cast, Notation::Literal] };
    notations.into_iter().find_map(|notation| {
        let mut parser = Parser(text);
        parser.value(column, notation).filter(|_| parser.0.is_empty())
    })
}

/// Holds the text that is not parsed yet. The depth of its recursion is that of the column's type.
struct Parser<'a>(&'a str);

impl Parser<'_> {
    fn value(&mut self, column: &Column, notation: Notation) -> Option<Datum> {
        if self.0.strip_prefix("NULL").is_some_and(|rest| rest.starts_with([',', ']', '}'])) {
            return self.take("NULL").map(|()| Datum::Null);
        }
        match (column.kind.as_str(), &column.children[..]) {
            // ducklake-sdk quotes nested values within others, and does not quote the keys of structs.
            (_, [_, ..]) if self.0.starts_with('\'') => parse(&self.quoted(notation)?, column, Version::V1_1),
            ("list", [item]) => self.sequence("[", "]", |parser, _| parser.value(item, Notation::Cast)),
            ("map", [key, value]) => self.sequence("{", "}", |parser, _| {
                let key = parser.value(key, Notation::Cast)?;
                parser.take("=")?;
                Some(Datum::Nested(vec![key, parser.value(value, Notation::Cast)?]))
            }),
            ("struct", fields) => {
                let parsed = self.sequence("{", "}", |parser, at| {
                    let field = fields.get(at)?;
                    if parser.take(&field.name).is_none() {
                        parser.quoted(notation).filter(|name| name.eq_ignore_ascii_case(&field.name))?;
                    }
                    parser.take(": ")?;
                    parser.value(field, notation)
                });
                parsed.filter(|parsed| matches!(parsed, Datum::Nested(values) if values.len() == fields.len()))
            }
            (kind, _) => {
                let data_type = plain_type(kind)?;
                let text = match notation {
                    Notation::Cast if self.0.starts_with('\'') => self.quoted(notation)?,
                    Notation::Cast => self.bare(),
                    Notation::Literal => self.literal().or_else(|| (!data_type.is_string()).then(|| self.bare()))?,
                };
                values::parse(&text, &data_type).map(Datum::Plain)
            }
        }
    }

    /// Parses items that commas separate. `item` receives the number of the items before it.
    fn sequence(&mut self, open: &str, close: &str, item: impl Fn(&mut Self, usize) -> Option<Datum>) -> Option<Datum> {
        self.take(open)?;
        let mut items = Vec::new();
        while self.take(close).is_none() {
            if !items.is_empty() {
                self.take(", ")?;
            }
            items.push(item(self, items.len())?);
        }
        Some(Datum::Nested(items))
    }

    /// Parses a SQL expression that consists of quoted texts.
    fn literal(&mut self) -> Option<String> {
        if self.take("CAST(").is_some() {
            let text = self.quoted(Notation::Literal)?;
            self.take(" AS ")?;
            self.0 = self.0.split_once(')')?.1;
            return Some(text);
        }
        if self.take("CONCAT(").is_none() {
            return self.quoted(Notation::Literal);
        }
        let mut text = self.quoted(Notation::Literal)?;
        while self.take(", chr(0), ").is_some() {
            text.push('\0');
            text += &self.quoted(Notation::Literal)?;
        }
        self.take(")").map(|()| text)
    }

    fn quoted(&mut self, notation: Notation) -> Option<String> {
        self.take("'")?;
        let mut text = String::new();
        loop {
            match (self.character()?, notation) {
                ('\\', Notation::Cast) => text.push(self.character().filter(|escaped| matches!(escaped, '\\' | '\''))?),
                ('\'', Notation::Literal) if self.take("'").is_some() => text.push('\''),
                ('\'', _) => return Some(text),
                (other, _) => text.push(other),
            }
        }
    }

    /// Parses a value without quotes, in which the characters of the notation occur only between brackets.
    fn bare(&mut self) -> String {
        let mut depth = 0;
        let end = self.0.find(|character| {
            let is_end = depth == 0 && matches!(character, ',' | '=' | ']' | '}' | '\'');
            depth += i32::from(matches!(character, '[' | '{')) - i32::from(matches!(character, ']' | '}'));
            is_end
        });
        let (text, rest) = self.0.split_at(end.unwrap_or(self.0.len()));
        self.0 = rest;
        text.to_owned()
    }

    fn character(&mut self) -> Option<char> {
        let character = self.0.chars().next()?;
        self.0 = &self.0[character.len_utf8()..];
        Some(character)
    }

    fn take(&mut self, expected: &str) -> Option<()> {
        self.0 = self.0.strip_prefix(expected)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(name: &str, kind: &str) -> Column {
        Column::of(name, kind, Vec::new())
    }

    fn texts(texts: &[Option<&str>]) -> Datum {
        Datum::Nested(texts.iter().map(|text| text.map_or(Datum::Null, |text| Datum::Plain(text.into()))).collect())
    }

    #[test]
    fn lists_and_maps_have_the_notation_of_casts() {
        let list = Column::of("l", "list", vec![leaf("element", "varchar")]);
        let parsed = parse(r"['a, b', 'it\'s', 'NULL', NULL, '', x\y, NULLS]", &list, Version::V1_0);
        let expected = [Some("a, b"), Some("it's"), Some("NULL"), None, Some(""), Some(r"x\y"), Some("NULLS")];
        assert_eq!(parsed, Some(texts(&expected)));
        let map = Column::of("m", "map", vec![leaf("key", "varchar"), leaf("value", "varchar")]);
        let entries = vec![texts(&[Some("k=1"), Some("2")]), texts(&[Some("a"), None])];
        assert_eq!(parse("{'k=1'=2, a=NULL}", &map, Version::V1_0), Some(Datum::Nested(entries)));
        assert_eq!(["[a", "[a]]", "['a]", "[a,b]"].map(|text| parse(text, &list, Version::V1_0)), [None, None, None, None]);
    }

    #[test]
    fn a_struct_may_have_either_notation_in_either_version() {
        let column = Column::of("s", "struct", vec![leaf("t", "varchar"), leaf("d", "date")]);
        let row = |text: &str| Datum::Nested(vec![Datum::Plain(text.into()), Datum::Plain(ScalarValue::Date32(Some(1)))]);
        for version in [Version::V1_0, Version::V1_1] {
            for (text, expected) in [
                (r"{'t': 'it''s\', 'd': CAST('1970-01-02' AS DATE)}", r"it's\"),
                (r"{'t': CONCAT('a', chr(0), ''), 'd': CAST('1970-01-02' AS DATE)}", "a\0"),
                (r"{'t': 'it\'s\\', 'd': 1970-01-02}", r"it's\"),
                ("{t: [x, y], d: 1970-01-02}", "[x, y]"),
                ("'{t: x, d: 1970-01-02}'", "x"),
                (r"{'t': a\b, 'd': 1970-01-02}", r"a\b"),
            ] {
                assert_eq!(parse(text, &column, version), Some(row(expected)), "{text}");
            }
            assert_eq!(parse("{'t': 'a'}", &column, version), None);
            assert_eq!(parse("{'u': 'a', 'd': NULL}", &column, version), None);
        }
    }
}
