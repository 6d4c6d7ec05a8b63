//! Parses one JSON row into a tree. Unlike `serde_json::Value`, it preserves the order of keys and the digits of numbers, and
//! rejects duplicate keys.

use std::collections::HashSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// A parsed JSON value. `Display` formats it as JSON again.
pub(super) enum Value {
    Null,
    Boolean(bool),
    Number(String),
    Text(String),
    List(Vec<Value>),
    Object(Vec<(String, Value)>),
}

impl Value {
    /// Parses JSON, and also accepts `NaN`, `Infinity` and `-Infinity`, which Python writes. `serde_json` limits the nesting
    /// depth.
    pub(super) fn parse(line: &str) -> serde_json::Result<Self> {
        let parse = |json: &[u8]| {
            let mut deserializer = serde_json::Deserializer::from_slice(json);
            let value = (&mut Builder { rest: line }).deserialize(&mut deserializer)?;
            deserializer.end().map(|()| value)
        };
        parse(line.as_bytes()).or_else(|_| parse(&with_zeros_for_words(line)))
    }

    /// Returns 1 plus the number of array items at all nesting levels. This is an upper bound on the entries that the value adds
    /// to any one Arrow column.
    pub(super) fn size(&self) -> usize {
        1 + match self {
            Self::List(items) => items.iter().map(Self::size).sum(),
            Self::Object(entries) => entries.iter().map(|(_, value)| value.size() - 1).sum(),
            _ => 0,
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let string = |text: &str| serde_json::Value::from(text);
        match self {
            Self::Null => f.write_str("null"),
            Self::Boolean(value) => write!(f, "{value}"),
            Self::Number(digits) => f.write_str(digits),
            Self::Text(text) => write!(f, "{}", string(text)),
            Self::List(items) => write!(f, "[{}]", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
            Self::Object(entries) => {
                let entries: Vec<String> = entries.iter().map(|(key, value)| format!("{}:{value}", string(key))).collect();
                write!(f, "{{{}}}", entries.join(","))
            }
        }
    }
}

/// A serde visitor that builds a `Value`. It copies each number from the source text, because `serde_json` rounds numbers.
struct Builder<'a> {
    /// The source text that follows the most recently visited number.
    rest: &'a str,
}

impl Builder<'_> {
    /// Takes the next number from the source text. The parser has already validated the text up to the end of that number.
    fn number(&mut self) -> Value {
        let (digits, rest) = next_number(self.rest).unwrap_or_default();
        self.rest = rest;
        Value::Number(digits.to_owned())
    }
}

/// Returns the first number in `json` that is not inside a string, and the text after it.
fn next_number(json: &str) -> Option<(&str, &str)> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    let start = json.bytes().position(|byte| {
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        !is_in_string && matches!(byte, b'-' | b'0'..=b'9' | b'N' | b'I')
    })?;
    let rest = &json[start..];
    Some(rest.split_at(rest.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count()))
}

/// Replaces each `NaN`, `Infinity` and `-Infinity` in `line` by a zero padded to the same width, so that `serde_json` accepts it.
fn with_zeros_for_words(line: &str) -> Vec<u8> {
    let mut json = line.as_bytes().to_vec();
    let mut rest = line;
    while let Some((number, after)) = next_number(rest) {
        if matches!(number, "NaN" | "Infinity" | "-Infinity") {
            let word = &mut json[line.len() - after.len() - number.len()..][..number.len()];
            word.fill(b' ');
            word[0] = b'0';
        }
        rest = after;
    }
    json
}

impl<'de> DeserializeSeed<'de> for &mut Builder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Builder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, _: i64) -> Result<Value, E> {
        Ok(self.number())
    }

    fn visit_u64<E>(self, _: u64) -> Result<Value, E> {
        Ok(self.number())
    }

    fn visit_f64<E>(self, _: f64) -> Result<Value, E> {
        Ok(self.number())
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(&mut *self)? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = object.next_key::<String>()? {
            entries.push((key, object.next_value_seed(&mut *self)?));
        }
        let mut keys = HashSet::with_capacity(entries.len());
        if let Some((key, _)) = entries.iter().find(|(key, _)| !keys.insert(key)) {
            return Err(de::Error::custom(format!("the key {key:?} is there twice")));
        }
        Ok(Value::Object(entries))
    }
}
