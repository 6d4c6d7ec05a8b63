//! Deserializes a [`Node`] leniently, converting a value to the expected type if its meaning is unambiguous.
//!
//! | expected type | also accepted |
//! |---|---|
//! | a boolean | `1`, `"true"`, `"yes"`, `"on"` and their opposites |
//! | a number | the number in quotes |
//! | a list | one value |
//! | a field or a variant | any letter case, `-` for `_` |
//!
//! Errors get the line and the keys of the value that caused them.

use std::slice;

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::document::{Node, Value, key_name};
use super::file_error::FileError;
use super::values;

type Result<T> = std::result::Result<T, FileError>;

impl Node {
    /// Parses the value's text with the parser of a command-line flag.
    fn parsed<T>(&self, parse: impl Fn(&str) -> std::result::Result<T, String>) -> Result<T> {
        parse(&self.text().unwrap_or_default()).map_err(FileError::new)
    }

    fn visit_table<'de, V: Visitor<'de>>(&'de self, fields: &'static [&'static str], visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Table(_) => visitor.visit_map(Entries::new(self, fields)),
            Value::List(_) => Err(FileError::new("expected one table, found a list: write [name], not [[name]]")),
            _ => self.deserialize_any(visitor),
        }
    }
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = FileError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Text(text) => visitor.visit_str(text),
            Value::Integer(number) => match (i64::try_from(*number), u64::try_from(*number)) {
                (Ok(number), _) => visitor.visit_i64(number),
                (_, Ok(number)) => visitor.visit_u64(number),
                _ => Err(FileError::new("the number is out of range")),
            },
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Boolean(value) => visitor.visit_bool(*value),
            Value::List(items) => visitor.visit_seq(Items(items.iter())),
            Value::Table(_) => visitor.visit_map(Entries::new(self, &[])),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.parsed(values::boolean)?)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_u64(visitor)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.parsed(|text| text.trim().parse().map_err(|_| "expected a whole number, 0 or more".to_owned()))?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_f64(self.parsed(|text| text.trim().parse().map_err(|_| "expected a number such as 0.4".to_owned()))?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Items(self.items().iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.visit_table(&[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.visit_table(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let Some(text) = self.text() else { return visitor.visit_enum(MapAccessDeserializer::new(Entries::new(self, variants))) };
        match spelled(text.trim(), variants) {
            Some(variant) => visitor.visit_enum(StrDeserializer::new(variant)),
            None => Err(FileError::new(format!("expected one of `{}`", variants.join("`, `")))),
        }
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u128 f32 char str string bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

/// Returns the entry of `names` that matches `text`, ignoring case and treating `-` as `_`.
fn spelled(text: &str, names: &[&'static str]) -> Option<&'static str> {
    let text = key_name(text);
    names.iter().copied().find(|name| key_name(name) == text)
}

struct Items<'de>(slice::Iter<'de, Node>);

impl<'de> SeqAccess<'de> for Items<'de> {
    type Error = FileError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.0.next().map(|node| seed.deserialize(node).map_err(|error| error.at(node.line))).transpose()
    }
}

struct Entries<'de> {
    rest: slice::Iter<'de, (String, Node)>,
    /// The entry whose key was read last.
    current: Option<&'de (String, Node)>,
    /// The field names of the struct being read, to which keys are normalised. This is empty for a map, whose keys are unchanged.
    fields: &'static [&'static str],
}

impl<'de> Entries<'de> {
    fn new(table: &'de Node, fields: &'static [&'static str]) -> Self {
        Self { rest: table.entries().iter(), current: None, fields }
    }
}

impl<'de> MapAccess<'de> for Entries<'de> {
    type Error = FileError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.current = self.rest.next();
        let Some((key, node)) = self.current else { return Ok(None) };
        let key = spelled(key, self.fields).unwrap_or(key);
        seed.deserialize(StrDeserializer::<FileError>::new(key)).map(Some).map_err(|error| error.at(node.line))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        let (key, node) = self.current.take().ok_or_else(|| FileError::new("a value has no key"))?;
        seed.deserialize(node).map_err(|error| error.at(node.line).under(key))
    }
}
