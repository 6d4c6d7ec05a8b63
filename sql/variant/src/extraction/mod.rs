//! A part of a variant, as a type. `syntax.rs` has its text, and `leaf.rs` the short way for a shredded path.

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

/// Stands for a null that `->` has found, which is not NULL. No integer that is read has a width of 0.
const FOUND_NULL: Value<'static> = Value::Int(0, 0);

/// A path within a variant, and the type of the result. Its text follows the variant's name: `.user.id::BIGINT`.
///
/// The result is NULL wherever the variant is, and where the path leads nowhere.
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
    /// An item of an array. The first is 1, and the last -1.
    Position(i64),
}

/// What is made of the value at a path. A variant's own null becomes NULL, unless this says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Target {
    /// With `is_try`, a value that cannot be cast becomes NULL. `zone` is the session's time zone, unless that is UTC.
    Cast { to: CastType, is_try: bool, zone: Option<Arc<str>> },
    /// The result of `->`. A null within the variant is `null`.
    JsonValue,
    /// The result of `->>`.
    JsonText,
    /// The name of the value's type.
    TypeName,
    /// True for any value.
    Present,
    /// Bytes that are equal and ordered as the values are.
    SortKey,
    /// A decimal that compares with a constant number as the value does. See [`crate::ranked_constant`].
    RankedNumber,
    /// A text that compares with a constant text as the value does.
    RankedText,
}

impl Target {
    /// The value itself, as a variant that is not shredded.
    pub const VARIANT: Self = Self::cast(CastType::Variant);
    pub const JSON: Self = Self::cast(CastType::Json);

    /// A cast in UTC, which fails for a value that cannot be cast.
    pub const fn cast(to: CastType) -> Self {
        Self::Cast { to, is_try: false, zone: None }
    }
}

impl Extraction {
    /// `None` if it has no text: it is too long, or has a position of 0, an unknown zone, or a type that [`CastType::of`] never
    /// returns.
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

    /// The one extraction that does this and then `next`; `None` if there is none.
    pub fn then(&self, next: &Self) -> Option<Self> {
        let is_arrow = matches!(next.target, Target::JsonValue | Target::JsonText);
        // A null at this path is NULL already, and `->` would make it `null`.
        let would_find_null = next.target == Target::JsonValue && next.steps.is_empty() && !self.steps.is_empty();
        let is_same_value = match &self.target {
            Target::JsonValue => is_arrow,
            own => !would_find_null && (*own == Target::VARIANT || *own == Target::JSON && is_arrow),
        };
        is_same_value.then(|| Self::new([&self.steps[..], &next.steps].concat(), next.target.clone()))?
    }

    /// The keys of objects with which the path begins, up to its first position in an array.
    pub fn leading_keys(&self) -> Vec<&str> {
        self.steps.iter().map_while(|step| if let Step::Key(key) = step { Some(key.as_str()) } else { None }).collect()
    }

    /// Whether it fails for a value of another type. Then it must see only the rows that a statement wants it for.
    pub fn may_fail(&self) -> bool {
        let is_total = |to: &CastType| matches!(to, CastType::Variant | CastType::Json | CastType::Flat(DataType::Utf8));
        matches!(&self.target, Target::Cast { to, is_try: false, .. } if !is_total(to))
    }

    /// The nullable field of the result. It does not depend on how the variant is shredded.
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

    /// The part of each variant of a struct array. The array may lack the shredded fields that are off the path.
    ///
    /// It may also lack the `value` of each object on the path whose `typed_value` has the next key.
    ///
    /// Each error is an [`ArrowError::ExternalError`] around the [`Error`] of [`Extraction::extract`].
    pub fn apply(&self, variants: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        self.extract(variants).map_err(|error| ArrowError::ExternalError(Box::new(error)))
    }

    /// Like [`Extraction::apply`]. An array of a type that variants are shredded as stands for variants of its values.
    ///
    /// Damaged bytes are `Corrupt`, and a value that cannot be cast is `InvalidRequest`.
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
