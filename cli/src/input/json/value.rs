//! A line of JSON as a tree. Unlike `serde_json::Value`, it keeps the order of keys and the digits of numbers, and refuses a
//! repeated key.

use std::collections::HashSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// It displays as JSON.
pub(super) enum Value {
    Null,
    Boolean(bool),
    Number(String),
    Text(String),
    List(Vec<Value>),
    Object(Vec<(String, Value)>),
}

impl Value {
    /// Takes `NaN`, `Infinity` and `-Infinity` too, which Python writes. `serde_json` bounds the depth.
    pub(super) fn parse(line: &str) -> serde_json::Result<Self> {
        let parse = |json: &[u8]| {
            let mut deserializer = serde_json::Deserializer::from_slice(json);
            let value = (&mut Builder { rest: line }).deserialize(&mut deserializer)?;
            deserializer.end().map(|()| value)
        };
        parse(line.as_bytes()).or_else(|_| parse(&with_zeros_for_words(line)))
    }

    /// One, and one for each item of its lists: a column has no more values for it.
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

/// `serde_json` rounds numbers before it hands them over, so their text is looked up in the line.
struct Builder<'a> {
    /// What follows the last number.
    rest: &'a str,
}

impl Builder<'_> {
    /// The parser has accepted the line up to the end of the next number.
    fn number(&mut self) -> Value {
        let (digits, rest) = next_number(self.rest).unwrap_or_default();
        self.rest = rest;
        Value::Number(digits.to_owned())
    }
}

/// The first number outside strings, and what follows it.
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

/// A line whose non-finite numbers are zeros of the same width.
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
