//! Reads shredded variants. A value is in `typed_value` if it has that column's type, and is otherwise encoded in `value`. An
//! object may be split between both.

use std::ops::Range;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StructArray, new_null_array};
use arrow::datatypes::{
    DataType, Date32Type, Decimal32Type, Decimal64Type, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type, Time64MicrosecondType, TimeUnit, TimestampMicrosecondType, TimestampNanosecondType,
};
use flightcache_proto::Result;

use super::encoded::decode;
use super::{Array, Items, Object, Place, Value, corrupt, unsupported};
use crate::schema::{TYPED_VALUE, VALUE};

/// The `value` and `typed_value` columns at one level of a shredded variant: the top level, an object's field, or an array's
/// items.
#[derive(Default)]
pub(super) struct Shredded<'a> {
    group: Option<&'a StructArray>,
    value: Option<&'a ArrayRef>,
    typed: Option<&'a ArrayRef>,
    /// The columns of each shredded field, sorted by key, if `typed_value` is a struct.
    fields: Vec<(&'a str, Shredded<'a>)>,
    /// The columns of the array items, if `typed_value` is a list.
    items: Option<Box<Shredded<'a>>>,
}

impl<'a> Shredded<'a> {
    pub(super) fn of_primitives(typed: &'a ArrayRef) -> Self {
        Self { typed: Some(typed).filter(|typed| !typed.data_type().is_null()), ..Self::default() }
    }

    /// Finds the `value` and `typed_value` columns of `group` and of its nested groups. As in Arrow itself, only the type's
    /// nesting bounds the recursion.
    pub(super) fn of_group(group: &'a StructArray) -> Result<Self> {
        let column = |name| group.column_by_name(name).filter(|column| !column.data_type().is_null());
        let within = |array: &'a ArrayRef| {
            Self::of_group(array.as_struct_opt().ok_or_else(|| corrupt("a shredded field or item is no group"))?)
        };
        let mut shredded = Self { group: Some(group), value: column(VALUE), typed: column(TYPED_VALUE), ..Self::default() };
        let Some(typed) = shredded.typed else { return Ok(shredded) };
        match typed.data_type() {
            DataType::Struct(fields) => {
                for (field, array) in fields.iter().zip(typed.as_struct().columns()) {
                    shredded.fields.push((field.name(), within(array)?));
                }
                shredded.fields.sort_by_key(|(key, _)| *key);
            }
            DataType::List(_) => shredded.items = Some(Box::new(within(typed.as_list::<i32>().values())?)),
            DataType::LargeList(_) => shredded.items = Some(Box::new(within(typed.as_list::<i64>().values())?)),
            DataType::ListView(_) => shredded.items = Some(Box::new(within(typed.as_list_view::<i32>().values())?)),
            // Reject a type that variants cannot hold, even if the column has no values.
            other => _ = primitive(&new_null_array(other, 1), 0)?,
        }
        Ok(shredded)
    }

    /// Returns the value in row `at`, or `None` if it is missing.
    pub(super) fn get(&'a self, at: usize, place: Place<'a>) -> Result<Option<Value<'a>>> {
        if self.group.is_some_and(|group| group.is_null(at)) {
            return Ok(None);
        }
        let bytes = self.value.map_or(Ok(None), |value| bytes_at(value, at))?;
        let encoded = bytes.map(|mut bytes| decode(&mut bytes, place)).transpose()?;
        let Some(typed) = self.typed.filter(|typed| typed.is_valid(at)) else { return Ok(encoded) };
        Ok(Some(match (typed.data_type(), encoded, &self.items) {
            (DataType::Struct(_), None, _) => {
                Value::Object(Object { place: place.deeper()?, encoded: None, shredded: &self.fields, at })
            }
            (DataType::Struct(_), Some(Value::Object(rest)), _) => Value::Object(Object { shredded: &self.fields, at, ..rest }),
            (_, Some(_), _) => return Err(corrupt("it has both a value and a typed_value, and they are not parts of an object")),
            (_, None, Some(items)) => {
                Value::Array(Array { place: place.deeper()?, items: Items::Shredded(items, rows_of_list(typed, at)) })
            }
            (_, None, None) => primitive(typed, at)?,
        }))
    }
}

fn rows_of_list(lists: &ArrayRef, at: usize) -> Range<usize> {
    let (start, length) = if let Some(lists) = lists.as_list_opt::<i32>() {
        (lists.value_offsets()[at] as usize, lists.value_length(at) as usize)
    } else if let Some(lists) = lists.as_list_opt::<i64>() {
        (lists.value_offsets()[at] as usize, lists.value_length(at) as usize)
    } else {
        let lists = lists.as_list_view::<i32>();
        (lists.value_offset(at) as usize, lists.value_size(at) as usize)
    };
    start..start + length
}

pub(super) fn bytes_at(array: &ArrayRef, at: usize) -> Result<Option<&[u8]>> {
    Ok(Some(match array.data_type() {
        _ if array.is_null(at) => return Ok(None),
        DataType::Binary => array.as_binary::<i32>().value(at),
        DataType::LargeBinary => array.as_binary::<i64>().value(at),
        DataType::BinaryView => array.as_binary_view().value(at),
        other => return Err(corrupt(format_args!("its bytes are of type {other}"))),
    }))
}

fn primitive(array: &ArrayRef, at: usize) -> Result<Value<'_>> {
    use DataType as T;
    let decimal = |digits: i128, precision: u8, scale: i8| Value::Decimal { digits, precision, scale: scale as u8 };
    Ok(match *array.data_type() {
        T::Boolean => Value::Bool(array.as_boolean().value(at)),
        T::Int8 => Value::Int(array.as_primitive::<Int8Type>().value(at).into(), 8),
        T::Int16 => Value::Int(array.as_primitive::<Int16Type>().value(at).into(), 16),
        T::Int32 => Value::Int(array.as_primitive::<Int32Type>().value(at).into(), 32),
        T::Int64 => Value::Int(array.as_primitive::<Int64Type>().value(at), 64),
        T::Float32 => Value::Float(array.as_primitive::<Float32Type>().value(at)),
        T::Float64 => Value::Double(array.as_primitive::<Float64Type>().value(at)),
        T::Decimal32(p, s @ 0..=38) => decimal(array.as_primitive::<Decimal32Type>().value(at).into(), p, s),
        T::Decimal64(p, s @ 0..=38) => decimal(array.as_primitive::<Decimal64Type>().value(at).into(), p, s),
        T::Decimal128(p, s @ 0..=38) => decimal(array.as_primitive::<Decimal128Type>().value(at), p, s),
        T::Utf8 => Value::Text(array.as_string::<i32>().value(at)),
        T::LargeUtf8 => Value::Text(array.as_string::<i64>().value(at)),
        T::Utf8View => Value::Text(array.as_string_view().value(at)),
        T::Binary | T::LargeBinary | T::BinaryView => Value::Bytes(bytes_at(array, at)?.unwrap_or_default()),
        T::FixedSizeBinary(16) => Value::Uuid(array.as_fixed_size_binary().value(at).try_into().map_err(corrupt)?),
        T::Date32 => Value::Date(array.as_primitive::<Date32Type>().value(at)),
        T::Time64(TimeUnit::Microsecond) => Value::Time(array.as_primitive::<Time64MicrosecondType>().value(at)),
        T::Timestamp(TimeUnit::Microsecond, ref zone) => {
            let ticks = array.as_primitive::<TimestampMicrosecondType>().value(at);
            Value::Timestamp { ticks, is_nanos: false, is_instant: zone.is_some() }
        }
        T::Timestamp(TimeUnit::Nanosecond, ref zone) => {
            let ticks = array.as_primitive::<TimestampNanosecondType>().value(at);
            Value::Timestamp { ticks, is_nanos: true, is_instant: zone.is_some() }
        }
        ref other => return Err(unsupported(other)),
    })
}
