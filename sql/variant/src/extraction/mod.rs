//! Extracts the value at a path from a variant, and converts it to a type. `syntax.rs` has the text form of an extraction, and
//! `leaf.rs` the fast path for shredded columns.

mod leaf;
mod syntax;

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray};
use arrow::datatypes::{DataType, Field};
use arrow::error::ArrowError;
use flightcache_proto::{Error, Result};

use crate::cast::{CastType, cast};
use crate::order::{RANKED_NUMBER, ranked_numbers, ranked_texts, sort_keys};
use crate::read::{Value, with_values};
use crate::text::{Json, texts, write_json, write_type, write_unquoted};

/// A sentinel that means that `->` found a null inside a variant. It becomes the JSON text `null` rather than SQL NULL. It
/// cannot collide with a real integer, because its bit width is 0.
const FOUND_NULL: Value<'static> = Value::Int(0, 0);

/// A path within a variant, and the type to convert its value to. The text form, such as `.user.id::BIGINT`, is appended to the
/// variant column's name.
///
/// The result is NULL if the variant is NULL, or if the path does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Extraction {
    steps: Vec<Step>,
    target: Target,
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Step {
    /// A member of an object. Letter case matters.
    Key(String),
    /// An item of an array. Position 1 is the first item, and -1 is the last.
    Position(i64),
}

/// The conversion that is applied to the value at a path. A variant null becomes SQL NULL, unless noted otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Target {
    /// A cast to the type `to`. If `is_try` is set, a value that cannot be cast becomes NULL. `zone` is the session's time zone,
    /// or `None` for UTC.
    Cast { to: CastType, is_try: bool, zone: Option<Arc<str>> },
    /// The value as JSON, as `->` returns it. A null within the variant becomes the text `null`.
    JsonValue,
    /// The value as `->>` returns it: JSON, except that a string is not quoted.
    JsonText,
    /// The name of the value's type.
    TypeName,
    /// True if the path has a non-null value, and NULL otherwise.
    Present,
    /// A binary key whose equality and byte order match those of the variant values.
    SortKey,
    /// Converts the value to a decimal that can replace it in comparisons with numeric constants, without changing their
    /// results. See [`crate::ranked_constant`].
    RankedNumber,
    /// Converts the value to a string that can replace it in comparisons with string constants, without changing their results.
    RankedText,
}

impl Target {
    /// The value itself, as a variant that is not shredded.
    pub const VARIANT: Self = Self::cast(CastType::Variant);
    pub const JSON: Self = Self::cast(CastType::Json);

    /// Returns a cast to `to` that uses the time zone UTC, and fails for a value that cannot be cast.
    pub const fn cast(to: CastType) -> Self {
        Self::Cast { to, is_try: false, zone: None }
    }
}

impl Extraction {
    /// Creates an extraction, or returns `None` if it has no valid text form. That happens if it is too long, or has an array
    /// position of 0, an unknown time zone, or a type that [`CastType::of`] never returns.
    pub fn new(steps: Vec<Step>, target: Target) -> Option<Self> {
        let extraction = Self { steps, target };
        Self::parse(&extraction.to_string()).filter(|parsed| *parsed == extraction)
    }

    /// Reads the text that `Display` writes, which begins with `.`, `[` or `:`.
    pub fn parse(text: &str) -> Option<Self> {
        syntax::extraction(text)
    }

    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Combines this extraction and a following `next` into a single extraction, if an equivalent one exists.
    pub fn then(&self, next: &Self) -> Option<Self> {
        let is_arrow = matches!(next.target, Target::JsonValue | Target::JsonText);
        // Detect a path lookup that is followed by a plain conversion to JSON. The two must not be merged. Separately they turn
        // a variant null into SQL NULL, but merged they would return the JSON text `null`.
        let would_find_null = next.target == Target::JsonValue && next.steps.is_empty() && !self.steps.is_empty();
        let is_same_value = match &self.target {
            Target::JsonValue => is_arrow,
            own => !would_find_null && (*own == Target::VARIANT || *own == Target::JSON && is_arrow),
        };
        is_same_value.then(|| Self::new([&self.steps[..], &next.steps].concat(), next.target.clone()))?
    }

    /// Returns the object keys at the start of the path, up to the first array position.
    pub fn leading_keys(&self) -> Vec<&str> {
        self.steps.iter().map_while(|step| if let Step::Key(key) = step { Some(key.as_str()) } else { None }).collect()
    }

    /// Returns whether the extraction can fail for a value of the wrong type. If so, it must not be evaluated on rows that the
    /// statement excludes.
    pub fn may_fail(&self) -> bool {
        let is_total = |to: &CastType| matches!(to, CastType::Variant | CastType::Json | CastType::Flat(DataType::Utf8));
        matches!(&self.target, Target::Cast { to, is_try: false, .. } if !is_total(to))
    }

    /// Returns the nullable field of the result, which does not depend on how the variant is shredded.
    pub fn field(&self, name: &str) -> Field {
        let data_type = match &self.target {
            Target::Cast { to, .. } => return to.field(name),
            Target::JsonValue | Target::JsonText | Target::TypeName | Target::RankedText => DataType::Utf8,
            Target::Present => DataType::Boolean,
            Target::SortKey => DataType::Binary,
            Target::RankedNumber => RANKED_NUMBER,
        };
        Field::new(name, data_type, true)
    }

    /// Applies the extraction to each variant of a struct array. The array may omit shredded fields that are not on the path.
    ///
    /// It may also omit the `value` column of an object on the path, if the object's `typed_value` has the next key.
    ///
    /// Each error is an [`ArrowError::ExternalError`] around the [`Error`] of [`Extraction::extract`].
    pub fn apply(&self, variants: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        self.extract(variants).map_err(|error| ArrowError::ExternalError(Box::new(error)))
    }

    /// Applies the extraction like [`Extraction::apply`], but returns our own error type. An array of a primitive type is treated
    /// as variants that hold its values.
    ///
    /// The error kind is `Corrupt` for damaged bytes, and `InvalidRequest` for a value that cannot be cast.
    pub fn extract(&self, variants: &ArrayRef) -> Result<ArrayRef> {
        if let Some(result) = self.of_typed_leaf(variants) {
            return Ok(result);
        }
        with_values(variants, |roots| {
            if self.steps.is_empty() {
                return self.results(roots);
            }
            let mut parts = Vec::with_capacity(roots.len());
            for root in roots {
                parts.push(match self.find(root)? {
                    Some(Value::Null) if self.target == Target::JsonValue => FOUND_NULL,
                    found => found.unwrap_or(Value::Null),
                });
            }
            self.results(&parts)
        })
    }

    fn find<'a>(&self, root: &Value<'a>) -> Result<Option<Value<'a>>> {
        let mut value = root.clone();
        for step in &self.steps {
            let found = match (step, &value) {
                (Step::Key(key), Value::Object(object)) => object.get(key)?,
                (Step::Position(position), Value::Array(array)) => {
                    let at = if *position > 0 { position - 1 } else { array.len() as i64 + position };
                    usize::try_from(at).ok().filter(|at| *at < array.len()).map(|at| array.get(at)).transpose()?
                }
                _ => None,
            };
            let Some(found) = found else { return Ok(None) };
            value = found;
        }
        Ok(Some(value))
    }

    fn results(&self, values: &[Value<'_>]) -> Result<ArrayRef> {
        match &self.target {
            Target::Cast { to, is_try, zone } => {
                let zone = zone.as_deref().map(str::parse).transpose().map_err(|e: ArrowError| Error::invalid(e.to_string()))?;
                cast(values, to, zone, *is_try)
            }
            Target::JsonValue => texts(values, |value, out| {
                write_json(if matches!(value, Value::Int(0, 0)) { &Value::Null } else { value }, Json::Extracted, out)
            }),
            Target::JsonText => texts(values, write_unquoted),
            Target::TypeName => texts(values, write_type),
            Target::Present => {
                Ok(Arc::new(values.iter().map(|value| (!matches!(value, Value::Null)).then_some(true)).collect::<BooleanArray>()))
            }
            Target::SortKey => sort_keys(values),
            Target::RankedNumber => Ok(ranked_numbers(values)),
            Target::RankedText => ranked_texts(values),
        }
    }
}
