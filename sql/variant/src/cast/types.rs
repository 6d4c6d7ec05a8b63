//! The types that a variant can be cast to.

use arrow::datatypes::{DataType, Field, TimeUnit};

use crate::schema::{as_variant, is_variant, unshredded_type, with_extension};

/// A SQL type that a variant can be cast to. Unlike Arrow's types, each has one canonical name, which `extraction/syntax.rs`
/// defines.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CastType {
    Variant,
    /// JSON text, in which a string value is quoted.
    Json,
    /// A non-nested type, as its basic Arrow type, such as `Utf8` for all strings. A timestamp with a time zone always has the
    /// zone UTC.
    Flat(DataType),
    List(Box<CastType>),
    Struct(Vec<(String, CastType)>),
}

impl CastType {
    /// Returns the cast type for a field's values, or `None` if a variant cannot be cast to that type.
    pub fn of(field: &Field) -> Option<Self> {
        use DataType as T;
        Some(Self::Flat(match field.data_type() {
            _ if is_variant(field) => return Some(Self::Variant),
            text if text.is_string() && field.extension_type_name() == Some("arrow.json") => return Some(Self::Json),
            T::List(item) | T::LargeList(item) => return Some(Self::List(Box::new(Self::of(item)?))),
            T::Struct(fields) if !fields.is_empty() => {
                let members = fields.iter().map(|field| Some((field.name().clone(), Self::of(field)?)));
                return members.collect::<Option<_>>().map(Self::Struct);
            }
            T::Utf8 | T::LargeUtf8 | T::Utf8View => T::Utf8,
            T::Binary | T::LargeBinary | T::BinaryView => T::Binary,
            T::Timestamp(unit, zone) => T::Timestamp(*unit, zone.as_ref().map(|_| "UTC".into())),
            T::Decimal32(precision, scale) | T::Decimal64(precision, scale) | T::Decimal128(precision, scale) => {
                let is_valid = (1..=38).contains(precision) && (0..=*precision as i8).contains(scale);
                is_valid.then_some(T::Decimal128(*precision, *scale))?
            }
            flat @ (T::Boolean
            | T::Float32
            | T::Float64
            | T::FixedSizeBinary(16)
            | T::Date32
            | T::Time64(TimeUnit::Microsecond | TimeUnit::Nanosecond)) => flat.clone(),
            integer if integer.is_integer() => integer.clone(),
            _ => return None,
        }))
    }

    /// Returns a nullable Arrow field of this type.
    pub fn field(&self, name: &str) -> Field {
        match self {
            Self::Variant => as_variant(Field::new(name, unshredded_type(), true)),
            Self::Json => Field::new(name, DataType::Utf8, true),
            Self::Flat(uuid @ DataType::FixedSizeBinary(_)) => with_extension(Field::new(name, uuid.clone(), true), "arrow.uuid"),
            Self::Flat(flat) => Field::new(name, flat.clone(), true),
            Self::List(item) => Field::new_list(name, item.field(Field::LIST_FIELD_DEFAULT_NAME), true),
            Self::Struct(members) => {
                Field::new_struct(name, members.iter().map(|(name, member)| member.field(name)).collect::<Vec<_>>(), true)
            }
        }
    }

    /// Returns whether the session's time zone may change the result of a cast to this type.
    pub fn depends_on_zone(&self) -> bool {
        match self {
            Self::Variant | Self::Json => false,
            Self::Flat(flat) => matches!(flat, DataType::Utf8 | DataType::Date32 | DataType::Timestamp(..)),
            Self::List(item) => item.depends_on_zone(),
            Self::Struct(members) => members.iter().any(|(_, member)| member.depends_on_zone()),
        }
    }
}
