//! Converts the SQL types of declared columns to Arrow types.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, Field, Fields, IntervalUnit, TimeUnit};
use datafusion::sql::sqlparser::ast::{ArrayElemTypeDef, DataType as Sql, ExactNumberInfo, TimezoneInfo};
use flightcache_datafusion::schema::{EXTENSION_NAME, JSON, UUID};

/// Returns a nullable field of a SQL type, or `None` if Parquet files have no such type.
pub(crate) fn field(name: &str, sql: &Sql) -> Option<Field> {
    let extension = match sql {
        Sql::Custom(custom, modifiers) if modifiers.is_empty() && custom.to_string().eq_ignore_ascii_case("variant") => {
            return Some(super::extension_types::variant(name, true));
        }
        Sql::Uuid => Some(UUID),
        Sql::JSON | Sql::JSONB => Some(JSON),
        _ => None,
    };
    let metadata: HashMap<_, _> = extension.map(|name| (EXTENSION_NAME.to_owned(), name.to_owned())).into_iter().collect();
    Some(Field::new(name, data_type(sql)?, true).with_metadata(metadata))
}

fn data_type(sql: &Sql) -> Option<DataType> {
    Some(match sql {
        Sql::Bool | Sql::Boolean => DataType::Boolean,
        Sql::TinyInt(_) => DataType::Int8,
        Sql::SmallInt(_) | Sql::Int2(_) | Sql::Int16 => DataType::Int16,
        Sql::Int(_) | Sql::Integer(_) | Sql::Int4(_) | Sql::Int32 => DataType::Int32,
        Sql::BigInt(_) | Sql::Int8(_) | Sql::Int64 => DataType::Int64,
        Sql::TinyIntUnsigned(_) | Sql::UTinyInt | Sql::UInt8 => DataType::UInt8,
        Sql::SmallIntUnsigned(_) | Sql::USmallInt | Sql::UInt16 => DataType::UInt16,
        Sql::IntUnsigned(_) | Sql::IntegerUnsigned(_) | Sql::UInt32 => DataType::UInt32,
        Sql::BigIntUnsigned(_) | Sql::UBigInt | Sql::UInt64 => DataType::UInt64,
        Sql::Float(ExactNumberInfo::None | ExactNumberInfo::Precision(..=24)) | Sql::Real | Sql::Float4 | Sql::Float32 => {
            DataType::Float32
        }
        Sql::Float(_) | Sql::Double(_) | Sql::DoublePrecision | Sql::Float8 | Sql::Float64 => DataType::Float64,
        Sql::Decimal(number) | Sql::Numeric(number) | Sql::Dec(number) => decimal(number)?,
        Sql::Char(_)
        | Sql::Character(_)
        | Sql::Varchar(_)
        | Sql::CharacterVarying(_)
        | Sql::Text
        | Sql::String(_)
        | Sql::JSON
        | Sql::JSONB => DataType::Utf8,
        Sql::Binary(_) | Sql::Varbinary(_) | Sql::Blob(_) | Sql::Bytea | Sql::Bytes(_) => DataType::Binary,
        Sql::Uuid => DataType::FixedSizeBinary(16),
        Sql::Date => DataType::Date32,
        Sql::Time(digits, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) => {
            DataType::Time64(unit(*digits).max(TimeUnit::Microsecond))
        }
        Sql::Timestamp(digits, TimezoneInfo::WithTimeZone | TimezoneInfo::Tz) => {
            DataType::Timestamp(unit(*digits), Some("UTC".into()))
        }
        Sql::Timestamp(digits, _) | Sql::TimestampNtz(digits) | Sql::Datetime(digits) => DataType::Timestamp(unit(*digits), None),
        Sql::Interval { .. } => DataType::Interval(IntervalUnit::MonthDayNano),
        Sql::Array(
            ArrayElemTypeDef::AngleBracket(item) | ArrayElemTypeDef::SquareBracket(item, _) | ArrayElemTypeDef::Parenthesis(item),
        ) => DataType::List(Arc::new(field("element", item)?)),
        Sql::Struct(fields, _) => {
            let fields = fields.iter().map(|child| field(&child.field_name.as_ref()?.value, &child.field_type));
            DataType::Struct(fields.collect::<Option<Fields>>()?)
        }
        Sql::Map(key, value) => {
            let entry = Fields::from(vec![field("key", key)?.with_nullable(false), field("value", value)?]);
            DataType::Map(Arc::new(Field::new("key_value", DataType::Struct(entry), false)), false)
        }
        _ => return None,
    })
}

/// Returns the time unit for a number of fractional digits of a second. The default is microseconds, which can hold any year.
fn unit(digits: Option<u64>) -> TimeUnit {
    match digits {
        Some(0) => TimeUnit::Second,
        Some(1..=3) => TimeUnit::Millisecond,
        Some(4..=6) | None => TimeUnit::Microsecond,
        Some(_) => TimeUnit::Nanosecond,
    }
}

fn decimal(number: &ExactNumberInfo) -> Option<DataType> {
    let (precision, scale) = match *number {
        // The default is the same as in `CAST(… AS DECIMAL)`.
        ExactNumberInfo::None => (38, 10),
        ExactNumberInfo::Precision(precision) => (precision, 0),
        ExactNumberInfo::PrecisionAndScale(precision, scale) => (precision, scale),
    };
    let precision = u8::try_from(precision).ok().filter(|precision| (1..=DECIMAL256_MAX_PRECISION).contains(precision))?;
    let scale = i8::try_from(scale).ok().filter(|scale| (0..=precision.cast_signed()).contains(scale))?;
    Some(if precision > DECIMAL128_MAX_PRECISION {
        DataType::Decimal256(precision, scale)
    } else {
        DataType::Decimal128(precision, scale)
    })
}
