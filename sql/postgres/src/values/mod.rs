//! Converts values to and from `PostgreSQL`'s formats. See the chapters *Data Types* and *Frontend/Backend Protocol* of its
//! manual.
//!
//! ```text
//!  array --Column--> Value --+-- text.rs --> text --input.rs, interval.rs--> constant
//!                            +-- binary.rs <--> bytes
//!                            +-- json.rs --> JSON
//!  batch --Column--> rows/ --> messages
//! ```

mod binary;
mod calendar;
mod input;
mod interval;
mod json;
pub mod rows;
mod text;

use std::ops::Range;

use arrow::array::timezone::Tz;
use arrow::array::{Array, ArrayRef, AsArray as _, LargeBinaryArray, StringViewArray};
use arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::compute::cast;
use arrow::datatypes::{
    DataType, Decimal128Type, Decimal256Type, Field, Float32Type, Float64Type, Int64Type, IntervalMonthDayNano,
    IntervalMonthDayNanoType, i256,
};
use arrow::error::ArrowError;
use flightcache_frontend::literals::unit_ns;
use flightcache_variant::{is_variant, variants_as_json};

pub use self::binary::text_of_binary;
pub(crate) use self::input::parse;
pub(crate) use self::interval::Interval;
pub use self::interval::IntervalStyle;
pub use self::json::Numbers;
use crate::types::{ANY_NUMERIC, INTERVAL, Scalar, Type};

const SECOND_NS: i64 = 1_000_000_000;
const DAY_S: i64 = 86_400;
const DAY_NS: i64 = DAY_S * SECOND_NS;

/// The field metadata with the least number of decimal places that a `numeric` of unknown scale shows.
pub(crate) const SHOWN_PLACES: &str = "flightcache.shown_places";

/// Returns the least number of decimal places that a column shows, if it omits the trailing zeros beyond them.
pub(crate) fn shown_places(field: &Field) -> Option<i8> {
    field.metadata().get(SHOWN_PLACES).filter(|_| *field.data_type() == ANY_NUMERIC)?.parse().ok()
}

#[derive(Clone, Copy)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Float4(f32),
    Float8(f64),
    /// A decimal, as its unscaled value and its scale.
    Numeric(i256, i8),
    Text(&'a str),
    Json(&'a str),
    Bytes(&'a [u8]),
    Uuid(&'a [u8]),
    /// Days since 1970.
    Date(i64),
    /// Nanoseconds since midnight.
    Time(i64),
    /// Seconds since 1970, nanoseconds within the second, and for a `timestamptz` the UTC offset to display, in seconds.
    Timestamp(i64, u32, Option<i32>),
    /// The date or timestamp `infinity` or `-infinity`. It is stored as the largest integer or its negation, as in files that
    /// `DuckDB` writes.
    Infinite {
        is_negative: bool,
    },
    Interval(Interval, IntervalStyle),
    /// A list, as the column that holds its items, and its start and exclusive end in that column.
    List(&'a Column, usize, usize),
    /// A map, as the columns that hold its keys and values, and its start and exclusive end in those columns.
    Map(&'a [Column; 2], usize, usize),
    Struct(&'a [(String, Column)], usize),
}

/// An Arrow array that is prepared for reading row by row as `PostgreSQL` values.
pub struct Column {
    nulls: Option<NullBuffer>,
    values: Values,
    interval_style: IntervalStyle,
    /// The least number of decimal places of a decimal. If it is `None`, all places are shown.
    pub(crate) shown_places: Option<i8>,
    /// Whether truncating the column's times to microseconds lost any non-zero digits.
    pub is_truncated: bool,
}

enum Values {
    Null,
    Bool(BooleanBuffer),
    Int(ScalarBuffer<i64>),
    Float4(ScalarBuffer<f32>),
    Float8(ScalarBuffer<f64>),
    Decimal(ScalarBuffer<i128>, i8),
    WideDecimal(ScalarBuffer<i256>, i8),
    Text(StringViewArray),
    Json(StringViewArray),
    Bytes(LargeBinaryArray),
    Uuid(LargeBinaryArray),
    /// Dates, and the number of stored units per day.
    Date(ScalarBuffer<i64>, i64),
    /// Times of day, and the number of nanoseconds per stored unit. `Duration` and `Timestamp` have the same second field.
    Time(ScalarBuffer<i64>, i64),
    Duration(ScalarBuffer<i64>, i64),
    Timestamp(ScalarBuffer<i64>, i64, Option<Tz>),
    Interval(ScalarBuffer<IntervalMonthDayNano>),
    List(OffsetBuffer<i64>, Box<Column>),
    Map(OffsetBuffer<i32>, Box<[Column; 2]>),
    Struct(Vec<(String, Column)>),
    /// For each row of a union, the index of its child column and the offset in that column. The second field holds the children.
    Union(Vec<(usize, usize)>, Vec<Column>),
}

impl Column {
    /// Prepares an Arrow array for reading. Timestamps with a time zone are shown in `zone`, or in their own zone if it is
    /// `None`.
    pub fn new(field: &Field, array: &ArrayRef, zone: Option<Tz>) -> Result<Self, ArrowError> {
        use DataType as T;
        if is_variant(field) {
            let (field, texts) = variants_as_json(field, array).map_err(|error| ArrowError::ExternalError(error.into()))?;
            return Self::new(&field, &texts, zone);
        }
        let integers =
            |array: &ArrayRef| Ok::<_, ArrowError>(cast(array, &T::Int64)?.as_primitive::<Int64Type>().values().clone());
        let scalar = Type::of_arrow(array.data_type(), field.extension_type_name()).scalar;
        let values = match array.data_type() {
            T::Null => Values::Null,
            T::Boolean => Values::Bool(array.as_boolean().values().clone()),
            T::UInt64 => return Self::new(field, &cast(array, &T::Decimal128(20, 0))?, zone),
            T::Decimal32(_, scale) | T::Decimal64(_, scale) => {
                return Self::new(field, &cast(array, &T::Decimal128(38, *scale))?, zone);
            }
            T::Dictionary(_, values) => return Self::new(field, &cast(array, values)?, zone),
            T::RunEndEncoded(_, values) => return Self::new(field, &cast(array, values.data_type())?, zone),
            T::Int8 | T::Int16 | T::Int32 | T::Int64 | T::UInt8 | T::UInt16 | T::UInt32 => Values::Int(integers(array)?),
            T::Float16 | T::Float32 => Values::Float4(cast(array, &T::Float32)?.as_primitive::<Float32Type>().values().clone()),
            T::Float64 => Values::Float8(array.as_primitive::<Float64Type>().values().clone()),
            T::Decimal128(_, scale) => Values::Decimal(array.as_primitive::<Decimal128Type>().values().clone(), *scale),
            T::Decimal256(_, scale) => Values::WideDecimal(array.as_primitive::<Decimal256Type>().values().clone(), *scale),
            T::Utf8 | T::LargeUtf8 | T::Utf8View => {
                let texts = cast(array, &T::Utf8View)?.as_string_view().clone();
                if scalar == Scalar::Json { Values::Json(texts) } else { Values::Text(texts) }
            }
            T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_) => {
                let bytes = cast(array, &T::LargeBinary)?.as_binary().clone();
                if scalar == Scalar::Uuid { Values::Uuid(bytes) } else { Values::Bytes(bytes) }
            }
            T::Date32 => Values::Date(integers(array)?, 1),
            T::Date64 => Values::Date(integers(array)?, DAY_S * 1_000),
            T::Time32(unit) => Values::Time(integers(&cast(array, &T::Int32)?)?, unit_ns(*unit)),
            T::Time64(unit) => Values::Time(integers(array)?, unit_ns(*unit)),
            T::Duration(unit) => Values::Duration(integers(array)?, unit_ns(*unit)),
            T::Timestamp(unit, own) => {
                let shown_in = own.as_deref().map(|own| zone.map_or_else(|| own.parse(), Ok)).transpose()?;
                Values::Timestamp(integers(array)?, unit_ns(*unit), shown_in)
            }
            T::Interval(_) => {
                Values::Interval(cast(array, &INTERVAL)?.as_primitive::<IntervalMonthDayNanoType>().values().clone())
            }
            T::List(item) | T::LargeList(item) | T::ListView(item) | T::LargeListView(item) | T::FixedSizeList(item, _) => {
                let lists = cast(array, &T::LargeList(item.clone()))?;
                let lists = lists.as_list::<i64>();
                Values::List(lists.offsets().clone(), Box::new(Self::new(item, lists.values(), zone)?))
            }
            T::Map(..) => {
                let maps = array.as_map();
                let (key, value) = maps.entries_fields();
                Values::Map(
                    maps.offsets().clone(),
                    Box::new([Self::new(key, maps.keys(), zone)?, Self::new(value, maps.values(), zone)?]),
                )
            }
            T::Struct(fields) => {
                let members = fields.iter().zip(array.as_struct().columns());
                let members = members.map(|(field, array)| Ok((field.name().clone(), Self::new(field, array, zone)?)));
                Values::Struct(members.collect::<Result<_, ArrowError>>()?)
            }
            T::Union(fields, _) => {
                let union = array.as_union();
                let member = |row| fields.iter().position(|(id, _)| id == union.type_id(row)).unwrap_or_default();
                let members = fields.iter().map(|(id, field)| Self::new(field, union.child(id), zone));
                Values::Union(
                    (0..union.len()).map(|row| (member(row), union.value_offset(row))).collect(),
                    members.collect::<Result<_, _>>()?,
                )
            }
        };
        Ok(Self {
            nulls: array.nulls().cloned(),
            values,
            interval_style: IntervalStyle::Postgres,
            shown_places: shown_places(field),
            is_truncated: false,
        })
    }

    /// Sets the style in which the column's intervals are written, at any depth.
    pub fn set_interval_style(&mut self, style: IntervalStyle) {
        self.interval_style = style;
        let set = |column: &mut Self| column.set_interval_style(style);
        match &mut self.values {
            Values::List(_, items) => set(items),
            Values::Map(_, entries) => entries.iter_mut().for_each(set),
            Values::Struct(members) => members.iter_mut().map(|(_, member)| member).for_each(set),
            Values::Union(_, members) => members.iter_mut().for_each(set),
            _ => {}
        }
    }

    /// Truncates times to microseconds, which is `PostgreSQL`'s precision. Nested values that are sent as JSON keep their
    /// nanoseconds.
    #[must_use]
    pub fn in_microseconds(mut self) -> Self {
        let nulls = self.nulls.clone();
        let mut is_truncated = false;
        let mut truncate = |row: usize, value: i64| {
            is_truncated |= value % 1_000 != 0 && nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row));
            value.div_euclid(1_000)
        };
        match &mut self.values {
            Values::Time(values, unit @ 1) | Values::Duration(values, unit @ 1) | Values::Timestamp(values, unit @ 1, _) => {
                *values = values.iter().enumerate().map(|(row, value)| truncate(row, *value)).collect();
                *unit = 1_000;
            }
            Values::Interval(values) => {
                let truncated = |(row, value): (usize, &IntervalMonthDayNano)| {
                    IntervalMonthDayNano::new(value.months, value.days, truncate(row, value.nanoseconds).saturating_mul(1_000))
                };
                *values = values.iter().enumerate().map(truncated).collect();
            }
            Values::List(_, items) if !matches!(items.values, Values::List(..)) => {
                let null = Self { nulls: None, values: Values::Null, ..**items };
                **items = std::mem::replace(&mut **items, null).in_microseconds();
                is_truncated = items.is_truncated;
            }
            _ => {}
        }
        Self { is_truncated, ..self }
    }

    fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    pub fn value(&self, row: usize) -> Value<'_> {
        if self.is_null(row) {
            return Value::Null;
        }
        match &self.values {
            Values::Null => Value::Null,
            Values::Bool(values) => Value::Bool(values.value(row)),
            Values::Int(values) => Value::Int(values[row]),
            Values::Float4(values) => Value::Float4(values[row]),
            Values::Float8(values) => Value::Float8(values[row]),
            Values::Decimal(values, scale) => {
                let mut digits = values[row];
                let mut places = *scale;
                while self.shown_places.is_some_and(|least| places > least) && digits % 10 == 0 {
                    digits /= 10;
                    places -= 1;
                }
                Value::Numeric(i256::from_i128(digits), places)
            }
            Values::WideDecimal(values, scale) => Value::Numeric(values[row], *scale),
            Values::Text(values) => Value::Text(values.value(row)),
            Values::Json(values) => Value::Json(values.value(row)),
            Values::Bytes(values) => Value::Bytes(values.value(row)),
            Values::Uuid(values) => Value::Uuid(values.value(row)),
            Values::Date(values, 1) if values[row].abs() == i64::from(i32::MAX) => {
                Value::Infinite { is_negative: values[row] < 0 }
            }
            Values::Timestamp(values, ..) if values[row].checked_abs() == Some(i64::MAX) => {
                Value::Infinite { is_negative: values[row] < 0 }
            }
            Values::Date(values, day) => Value::Date(values[row].div_euclid(*day)),
            Values::Time(values, unit) => Value::Time(values[row].saturating_mul(*unit)),
            Values::Duration(values, unit) => {
                let day = DAY_NS / unit;
                let interval = Interval { months: 0, days: values[row] / day, nanoseconds: values[row] % day * unit };
                Value::Interval(interval, self.interval_style)
            }
            Values::Timestamp(values, unit, zone) => {
                let second = SECOND_NS / unit;
                let seconds = values[row].div_euclid(second);
                let offset = zone.map(|zone| calendar::offset_at(zone, seconds));
                Value::Timestamp(seconds, (values[row].rem_euclid(second) * unit) as u32, offset)
            }
            Values::Interval(values) => {
                let IntervalMonthDayNano { months, days, nanoseconds } = values[row];
                Value::Interval(Interval { months: months.into(), days: days.into(), nanoseconds }, self.interval_style)
            }
            Values::List(offsets, items) => Value::List(items, offsets[row] as usize, offsets[row + 1] as usize),
            Values::Map(offsets, entries) => Value::Map(entries, offsets[row] as usize, offsets[row + 1] as usize),
            Values::Struct(members) => Value::Struct(members, row),
            Values::Union(rows, members) => members[rows[row].0].value(rows[row].1),
        }
    }

    fn values(&self, rows: Range<usize>) -> impl Iterator<Item = Value<'_>> {
        rows.map(|row| self.value(row))
    }
}
