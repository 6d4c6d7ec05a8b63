//! The names that `DuckDB` has for Arrow's types.

use arrow::datatypes::{DataType, Field, TimeUnit};
use flightcache_proto::text::quote_identifier;
use flightcache_variant::is_variant;

/// Returns a type's SQL name as `typeof` shows it, such as `BIGINT`, `DECIMAL(9,2)` or `VARCHAR[]`.
pub fn type_name(data_type: &DataType) -> String {
    use DataType as T;
    let name = match data_type {
        T::Null => "\"NULL\"",
        T::Boolean => "BOOLEAN",
        T::Int8 => "TINYINT",
        T::Int16 => "SMALLINT",
        T::Int32 => "INTEGER",
        T::Int64 => "BIGINT",
        T::UInt8 => "UTINYINT",
        T::UInt16 => "USMALLINT",
        T::UInt32 => "UINTEGER",
        T::UInt64 => "UBIGINT",
        T::Float16 | T::Float32 => "FLOAT",
        T::Float64 => "DOUBLE",
        T::Utf8 | T::LargeUtf8 | T::Utf8View => "VARCHAR",
        T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_) => "BLOB",
        T::Date32 | T::Date64 => "DATE",
        T::Time32(_) | T::Time64(_) => "TIME",
        T::Timestamp(_, Some(_)) => "TIMESTAMP WITH TIME ZONE",
        // DuckDB reads Parquet timestamps of all three units as microseconds.
        T::Timestamp(TimeUnit::Second | TimeUnit::Millisecond | TimeUnit::Microsecond, None) => "TIMESTAMP",
        T::Timestamp(TimeUnit::Nanosecond, None) => "TIMESTAMP_NS",
        T::Duration(_) | T::Interval(_) => "INTERVAL",
        T::Decimal32(precision, scale)
        | T::Decimal64(precision, scale)
        | T::Decimal128(precision, scale)
        | T::Decimal256(precision, scale) => return format!("DECIMAL({precision},{scale})"),
        T::List(item) | T::LargeList(item) | T::ListView(item) | T::LargeListView(item) | T::FixedSizeList(item, _) => {
            return format!("{}[]", of_field(item));
        }
        T::Dictionary(_, values) => return type_name(values),
        T::RunEndEncoded(_, values) => return type_name(values.data_type()),
        T::Struct(fields) => return with_members("STRUCT", fields.iter().map(|field| member(field))),
        T::Union(fields, _) => {
            return with_members("UNION", fields.iter().map(|(_, field)| member(field)));
        }
        T::Map(entries, _) => match entries.data_type() {
            T::Struct(pair) => return with_members("MAP", pair.iter().map(|field| of_field(field))),
            _ => "MAP",
        },
    };
    name.to_owned()
}

fn with_members(kind: &str, members: impl Iterator<Item = String>) -> String {
    format!("{kind}({})", members.collect::<Vec<_>>().join(", "))
}

fn of_field(field: &Field) -> String {
    if is_variant(field) { "VARIANT".to_owned() } else { type_name(field.data_type()) }
}

fn member(field: &Field) -> String {
    let name = field.name();
    let is_word =
        name.starts_with(|first: char| !first.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let name = if is_word { name.to_owned() } else { quote_identifier(name) };
    format!("{name} {}", of_field(field))
}
