//! A part of a variant, as a type.

use arrow::array::ArrayRef;
use arrow::datatypes::{DataType, Field};
use arrow::error::ArrowError;

/// A path within a variant, and the type of the result. Its text follows the variant's name: `.user.id::BIGINT`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Extraction {}

impl Extraction {
    /// Reads the text that `Display` writes, which begins with `.`, `[` or `:`.
    pub fn parse(_text: &str) -> Option<Self> {
        None
    }

    /// The one extraction that does this and then `next`; `None` if there is none.
    pub fn then(&self, _next: &Self) -> Option<Self> {
        None
    }

    /// Whether it fails for a value of another type. Then it must see only the rows that a statement wants it for.
    pub fn may_fail(&self) -> bool {
        true
    }

    /// The keys of objects with which the path begins, up to its first position in an array.
    pub fn leading_keys(&self) -> Vec<&str> {
        Vec::new()
    }

    /// The nullable field of the result. It does not depend on how the variant is shredded.
    pub fn field(&self, name: &str) -> Field {
        Field::new(name, DataType::Null, true)
    }

    /// The part of each variant of a struct array. The array may lack the shredded fields that are off the path.
    ///
    /// It may also lack the `value` of each object on the path whose `typed_value` has the next key.
    pub fn apply(&self, _variants: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        Err(ArrowError::NotYetImplemented("variants".to_owned()))
    }

    /// Whether the path has keys only, and the result for a value that is shredded as `shredded` is Arrow's cast of that value.
    pub fn is_cast_of(&self, _shredded: &DataType) -> bool {
        false
    }
}

impl std::fmt::Display for Extraction {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Ok(())
    }
}
