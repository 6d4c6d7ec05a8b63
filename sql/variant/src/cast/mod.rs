//! Casts variant values to SQL types, with the same results as `DuckDB`. The cast of an array or an object fails if the cast of
//! any element fails.

pub(crate) mod numbers;
pub(crate) mod times;
mod types;

use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::array::{
    ArrayRef, ArrowPrimitiveType, BooleanArray, FixedSizeBinaryArray, ListArray, PrimitiveArray, StructArray, make_array,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::nullif;
use arrow::datatypes::{
    DataType, Date32Type, Decimal128Type, Field, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type, UInt8Type,
    UInt16Type, UInt32Type, UInt64Type,
};
use flightcache_proto::{Error, ErrorKind, Result};
use parquet_variant::Uuid;

pub use self::types::CastType;
use crate::read::{Array, Object, Value};
use crate::text::{ByteStrings, Json, texts, write_json, write_text, write_type};
use crate::unshred::variants_or_nulls;

/// Casts variant values to an Arrow array of the type `to`. A value that cannot be cast is an error, or becomes NULL if `is_try`
/// is set.
pub(crate) fn cast(values: &[Value<'_>], to: &CastType, zone: Option<Tz>, is_try: bool) -> Result<ArrayRef> {
    let mut column = Column::new(values, zone);
    let array = column.cast(to)?;
    let Some(row) = column.failed.iter().position(|has_failed| *has_failed) else { return Ok(array) };
    if is_try {
        return nullif(&array, &column.failed.into()).map_err(internal);
    }
    let [mut kind, mut text] = [String::new(), String::new()];
    write_type(&values[row], &mut kind)?;
    write_text(&values[row], zone, &mut text)?;
    Err(Error::invalid(format!("the VARIANT '{text:.100}' of type {kind:.100} cannot be cast to {to}; try_cast makes it NULL")))
}

#[allow(clippy::needless_pass_by_value)] // Errors are mapped by value.
pub(crate) fn internal(error: arrow::error::ArrowError) -> Error {
    Error::internal(format!("a part of a VARIANT: {error}"))
}

struct Column<'a, 'b> {
    values: &'a [Value<'b>],
    zone: Option<Tz>,
    /// For each row, whether its value could not be cast.
    failed: Vec<bool>,
}

impl<'a, 'b> Column<'a, 'b> {
    fn new(values: &'a [Value<'b>], zone: Option<Tz>) -> Self {
        Self { values, zone, failed: vec![false; values.len()] }
    }

    fn cast(&mut self, to: &CastType) -> Result<ArrayRef> {
        match to {
            CastType::Variant => variants_or_nulls(self.values),
            CastType::Json => texts(self.values, |value, out| write_json(value, Json::Cast, out)),
            CastType::Flat(flat) => self.flat(flat),
            CastType::List(item) => self.lists(item),
            CastType::Struct(members) => self.structs(members),
        }
    }

    /// Applies `convert` to each non-null value, and marks a row as failed if `convert` returns `None`.
    fn each<T>(&mut self, convert: impl Fn(&'a Value<'b>) -> Option<T>) -> impl Iterator<Item = Option<T>> {
        self.values.iter().zip(&mut self.failed).map(move |(value, has_failed)| {
            let converted = if matches!(value, Value::Null) { return None } else { convert(value) };
            *has_failed = converted.is_none();
            converted
        })
    }

    fn primitives<T: ArrowPrimitiveType>(&mut self, convert: impl Fn(&Value<'_>) -> Option<T::Native>) -> ArrayRef {
        Arc::new(self.each(convert).collect::<PrimitiveArray<T>>())
    }

    fn integers<T: ArrowPrimitiveType<Native: TryFrom<i128>>>(&mut self) -> ArrayRef {
        self.primitives::<T>(|value| numbers::to_integer(value)?.try_into().ok())
    }

    fn flat(&mut self, to: &DataType) -> Result<ArrayRef> {
        use DataType as T;
        let zone = self.zone;
        let retyped = |array: ArrayRef| array.to_data().into_builder().data_type(to.clone()).build().map(make_array);
        Ok(match *to {
            T::Boolean => Arc::new(self.each(numbers::to_boolean).collect::<BooleanArray>()),
            T::Int8 => self.integers::<Int8Type>(),
            T::Int16 => self.integers::<Int16Type>(),
            T::Int32 => self.integers::<Int32Type>(),
            T::Int64 => self.integers::<Int64Type>(),
            T::UInt8 => self.integers::<UInt8Type>(),
            T::UInt16 => self.integers::<UInt16Type>(),
            T::UInt32 => self.integers::<UInt32Type>(),
            T::UInt64 => self.integers::<UInt64Type>(),
            T::Float32 => self.primitives::<Float32Type>(numbers::to_float),
            T::Float64 => self.primitives::<Float64Type>(numbers::to_double),
            T::Decimal128(precision, scale) => {
                retyped(self.primitives::<Decimal128Type>(|value| numbers::to_decimal(value, precision, scale as u8)))
                    .map_err(internal)?
            }
            T::Date32 => self.primitives::<Date32Type>(|value| times::to_date(value, zone)),
            T::Time64(unit) => retyped(self.primitives::<Int64Type>(|value| times::to_time(value, unit))).map_err(internal)?,
            T::Timestamp(unit, ref label) => {
                retyped(self.primitives::<Int64Type>(|value| times::to_timestamp(value, unit, label.is_some(), zone)))
                    .map_err(internal)?
            }
            T::Utf8 => texts(self.values, |value, out| write_text(value, zone, out))?,
            T::Binary => {
                let all: Vec<_> = self.each(to_bytes).collect();
                let mut strings = ByteStrings::default();
                all.iter().try_for_each(|bytes| strings.push(bytes.as_deref().unwrap_or_default()))?;
                Arc::new(strings.finish(Some(all.iter().map(Option::is_some).collect())))
            }
            T::FixedSizeBinary(16) => {
                Arc::new(FixedSizeBinaryArray::try_from_sparse_iter_with_size(self.each(to_uuid), 16).map_err(internal)?)
            }
            _ => return Err(Error::new(ErrorKind::Unsupported, format!("a VARIANT cannot be cast to {to}"))),
        })
    }

    fn lists(&mut self, item: &CastType) -> Result<ArrayRef> {
        self.refuse_texts('[')?;
        let arrays: Vec<_> = self.each(|value| if let Value::Array(array) = value { Some(array) } else { None }).collect();
        let values = arrays.iter().flatten().flat_map(|array| array.items()).collect::<Result<Vec<_>>>()?;
        let mut items = Column::new(&values, self.zone);
        let array = items.cast(item)?;
        let lengths = arrays.iter().map(|array| array.map_or(0, Array::len));
        i32::try_from(values.len()).map_err(|_| Error::new(ErrorKind::ResourceExhausted, "a batch of VARIANTs is too large"))?;
        let offsets = OffsetBuffer::<i32>::from_lengths(lengths);
        for (has_failed, ends) in self.failed.iter_mut().zip(offsets.windows(2)) {
            *has_failed |= items.failed[ends[0] as usize..ends[1] as usize].contains(&true);
        }
        let nulls: NullBuffer = arrays.iter().map(Option::is_some).collect();
        let field = Arc::new(item.field(Field::LIST_FIELD_DEFAULT_NAME));
        Ok(Arc::new(ListArray::try_new(field, offsets, array, Some(nulls)).map_err(internal)?))
    }

    /// Casts objects to structs, matching keys in any letter case. A missing member becomes NULL, but the cast fails for an
    /// object that has none of the `members`.
    fn structs(&mut self, members: &[(String, CastType)]) -> Result<ArrayRef> {
        self.refuse_texts('{')?;
        let objects = self.each(|value| if let Value::Object(object) = value { Some(object) } else { None });
        let objects = objects.map(|object| object.map(Object::members).transpose()).collect::<Result<Vec<_>>>()?;
        let mut is_empty: Vec<bool> = objects.iter().map(Option::is_some).collect();
        let mut arrays = Vec::new();
        for (name, member) in members {
            let find = |(object, is_empty): (&Option<Vec<(&str, Value<'b>)>>, &mut bool)| {
                let alike = object.iter().flatten().filter(|(key, _)| key.eq_ignore_ascii_case(name));
                let found = alike.min_by_key(|(key, _)| key != name);
                *is_empty &= found.is_none();
                found.map_or(Value::Null, |(_, value)| value.clone())
            };
            let values: Vec<_> = objects.iter().zip(&mut is_empty).map(find).collect();
            let mut column = Column::new(&values, self.zone);
            arrays.push(column.cast(member)?);
            self.fail(column.failed);
        }
        self.fail(is_empty);
        let fields = members.iter().map(|(name, member)| member.field(name)).collect();
        let nulls: NullBuffer = objects.iter().map(Option::is_some).collect();
        Ok(Arc::new(StructArray::try_new(fields, arrays, Some(nulls)).map_err(internal)?))
    }

    fn fail(&mut self, rows: Vec<bool>) {
        self.failed.iter_mut().zip(rows).for_each(|(has_failed, fails)| *has_failed |= fails);
    }

    /// Fails if any value is a string that starts with `bracket`. `DuckDB` would parse it as a list or a struct, so returning
    /// NULL from `try_cast` would be wrong.
    fn refuse_texts(&self, bracket: char) -> Result<()> {
        if self.values.iter().any(|value| matches!(value, Value::Text(text) if text.trim_start().starts_with(bracket))) {
            return Err(Error::new(ErrorKind::Unsupported, "a string in a VARIANT is not parsed as a list or a struct"));
        }
        Ok(())
    }
}

/// Casts a value to bytes. A string must be ASCII, with other bytes escaped as in `\xFF`.
fn to_bytes(value: &Value<'_>) -> Option<Vec<u8>> {
    match value {
        Value::Bytes(bytes) => Some(bytes.to_vec()),
        Value::Uuid(bytes) => Some(bytes.to_vec()),
        Value::Text(text) if text.is_ascii() => {
            let mut parts = text.split('\\');
            let mut bytes = parts.next()?.as_bytes().to_vec();
            for part in parts {
                let (hex, rest) = part.strip_prefix('x')?.split_at_checked(2).filter(|(hex, _)| !hex.starts_with('+'))?;
                bytes.push(u8::from_str_radix(hex, 16).ok()?);
                bytes.extend_from_slice(rest.as_bytes());
            }
            Some(bytes)
        }
        _ => None,
    }
}

fn to_uuid(value: &Value<'_>) -> Option<[u8; 16]> {
    match *value {
        Value::Uuid(bytes) => Some(bytes),
        Value::Bytes(bytes) => bytes.try_into().ok(),
        Value::Text(text) => Uuid::try_parse(text).ok().map(Uuid::into_bytes),
        _ => None,
    }
}
