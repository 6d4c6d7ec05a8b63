//! Infers Arrow types from the JSON values of all rows. A string is always text, even if it looks like a number or a date.

use std::collections::HashMap;

use arrow::datatypes::{DataType, Field};

use super::value::Value;
use crate::input::infer::NumberRange;
use crate::input::{MAX_COLUMNS, quoted};
use flightcache_text::number::{DecimalMark, Number, is_non_finite};

/// Maximum nesting depth of a JSON value. Arrow's readers reject schemas that are much deeper.
const MAX_DEPTH: usize = 32;

#[derive(Clone, PartialEq)]
pub(super) enum InferredType {
    /// Only nulls have been seen so far.
    Unknown,
    Declared(Field),
    Boolean,
    Number(NumberRange),
    Text,
    List(Box<InferredType>),
    Object(Members),
}

/// The keys seen in JSON objects, each with its inferred type, in order of first appearance.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Members {
    types: Vec<(String, InferredType)>,
    positions: HashMap<String, usize>,
}

impl Members {
    /// Returns the inferred type of `key`, inserting `initial()` if the key is new. `at` is the key's position in its object. `keys`
    /// counts the distinct keys at all nesting levels, to enforce the column limit.
    pub(super) fn inferred_type(
        &mut self,
        key: &str,
        at: usize,
        keys: &mut usize,
        initial: impl FnOnce() -> InferredType,
    ) -> Result<&mut InferredType, String> {
        let position = self.position(key, at).unwrap_or(self.types.len());
        if position == self.types.len() {
            *keys += 1;
            if *keys > MAX_COLUMNS {
                return Err(format!("there are more than {MAX_COLUMNS} different keys"));
            }
            self.positions.insert(key.to_owned(), position);
            self.types.push((key.to_owned(), initial()));
        }
        Ok(&mut self.types[position].1)
    }

    /// Returns the position of a known key. Most objects have their keys in the same order, so position `at` is tried first.
    pub(super) fn position(&self, key: &str, at: usize) -> Option<usize> {
        if self.types.get(at).is_some_and(|(known, _)| known == key) { Some(at) } else { self.positions.get(key).copied() }
    }

    pub(super) fn fields(&self) -> Vec<Field> {
        self.types.iter().map(|(key, inferred_type)| inferred_type.field(key)).collect()
    }
}

impl InferredType {
    pub(super) fn observe(&mut self, value: &Value<'_>, keys: &mut usize, depth: usize) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(format!("it is nested more than {MAX_DEPTH} levels deep"));
        }
        if matches!(self, Self::Unknown) {
            *self = match value {
                Value::Null => Self::Unknown,
                Value::Boolean(_) => Self::Boolean,
                Value::Number(_) => Self::Number(NumberRange::default()),
                Value::Text(_) => Self::Text,
                Value::List(_) => Self::List(Box::new(Self::Unknown)),
                Value::Object(_) => Self::Object(Members::default()),
            };
        }
        match (self, value) {
            (Self::Declared(_), _) | (_, Value::Null) | (Self::Boolean, Value::Boolean(_)) | (Self::Text, Value::Text(_)) => {
                Ok(())
            }
            (Self::Number(range), Value::Number(word)) if is_non_finite(word) => {
                range.has_non_finite = true;
                Ok(())
            }
            (Self::Number(range), Value::Number(digits)) => {
                range.observe(&Number::parse(digits, DecimalMark::Point).ok_or("an exponent is out of range")?);
                Ok(())
            }
            (Self::List(inferred_type), Value::List(items)) => {
                items.iter().try_for_each(|item| inferred_type.observe(item, keys, depth + 1))
            }
            (Self::Object(members), Value::Object(entries)) => entries.iter().enumerate().try_for_each(|(at, (key, value))| {
                members.inferred_type(key, at, keys, || Self::Unknown)?.observe(value, keys, depth + 1)
            }),
            (inferred_type, value) => {
                Err(format!("{} follows values of type {}", described(value), inferred_type.field("").data_type()))
            }
        }
    }

    fn field(&self, name: &str) -> Field {
        let data_type = match self {
            Self::Declared(field) => return field.clone(),
            Self::Boolean => DataType::Boolean,
            Self::Number(range) => range.data_type(),
            Self::List(item) => DataType::List(item.field(Field::LIST_FIELD_DEFAULT_NAME).into()),
            Self::Object(members) if !members.types.is_empty() => DataType::Struct(members.fields().into()),
            // An object that is always empty becomes text, because Parquet cannot store a struct without fields.
            Self::Unknown | Self::Text | Self::Object(_) => DataType::Utf8,
        };
        Field::new(name, data_type, true)
    }
}

/// Returns a short description of a JSON value for an error message.
pub(super) fn described(value: &Value<'_>) -> String {
    match value {
        Value::Text(text) => format!("the string {}", quoted(text)),
        Value::List(_) => "an array".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        scalar => format!("{:.60}", scalar.to_string()),
    }
}
