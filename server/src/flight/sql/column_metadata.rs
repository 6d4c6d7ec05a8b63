//! The field metadata `ARROW:FLIGHT:SQL:*`, from which drivers take a column's SQL type, precision and scale.

use arrow::datatypes::{DataType, Field, Fields, TimeUnit};

use super::super::encode::MAX_FRAME_BYTES;

const PREFIX: &str = "ARROW:FLIGHT:SQL:";
/// Upper bound on the encoded size of one metadata entry in a schema message.
const ENTRY_BYTES: usize = 88;
const TYPE_ENTRIES: usize = 3;
const FLAGS: usize = 4;

/// Catalog, schema and name.
pub(super) type TableName<'a> = [&'a str; 3];

/// How much metadata each column gets. A schema must fit in one frame, so the columns of a very wide schema get less.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    Nothing,
    Type,
    All,
}

impl Detail {
    pub(super) fn fitting(fields: &Fields) -> Self {
        // The in-memory size of the fields is an upper bound on their encoded size.
        let entries = MAX_FRAME_BYTES.saturating_sub(fields.size()) / ENTRY_BYTES / fields.len().max(1);
        if entries >= TYPE_ENTRIES + FLAGS {
            Self::All
        } else if entries >= TYPE_ENTRIES {
            Self::Type
        } else {
            Self::Nothing
        }
    }
}

/// Adds Flight SQL column metadata to a field whose type has already been converted for drivers.
pub(super) fn describe(mut field: Field, table: Option<TableName<'_>>, detail: Detail) -> Field {
    let data_type = field.data_type().clone();
    let metadata = field.metadata_mut();
    // A file written from another server's result may already have these keys, with values that do not describe this column.
    metadata.retain(|key, _| !key.starts_with(PREFIX));
    let mut set = |key: &str, value: &str| metadata.insert(format!("{PREFIX}{key}"), value.to_owned());
    if detail >= Detail::Type {
        set("TYPE_NAME", type_name(&data_type));
        let (precision, scale) = digits(&data_type);
        for (key, count) in [("PRECISION", precision), ("SCALE", scale)] {
            if let Some(count) = count {
                set(key, &count.to_string());
            }
        }
    }
    if detail == Detail::All {
        let flags: [_; FLAGS] = [
            ("IS_AUTO_INCREMENT", false),
            ("IS_CASE_SENSITIVE", data_type == DataType::Utf8),
            ("IS_READ_ONLY", true),
            ("IS_SEARCHABLE", true),
        ];
        for (key, is_set) in flags {
            set(key, if is_set { "1" } else { "0" });
        }
        for (key, name) in ["CATALOG_NAME", "SCHEMA_NAME", "TABLE_NAME"].into_iter().zip(table.into_iter().flatten()) {
            set(key, name);
        }
    }
    field
}

/// Returns the SQL name of a type. The names of simple types match those of `GetXdbcTypeInfo`.
fn type_name(data_type: &DataType) -> &'static str {
    use DataType as T;
    match data_type {
        T::Null => "NULL",
        T::Boolean => "BOOLEAN",
        T::Int8 => "TINYINT",
        T::Int16 => "SMALLINT",
        T::Int32 => "INTEGER",
        T::Int64 => "BIGINT",
        T::UInt8 => "TINYINT UNSIGNED",
        T::UInt16 => "SMALLINT UNSIGNED",
        T::UInt32 => "INTEGER UNSIGNED",
        T::UInt64 => "BIGINT UNSIGNED",
        T::Float16 | T::Float32 => "REAL",
        T::Float64 => "DOUBLE",
        T::Decimal32(..) | T::Decimal64(..) | T::Decimal128(..) | T::Decimal256(..) => "DECIMAL",
        T::Utf8 | T::LargeUtf8 | T::Utf8View => "VARCHAR",
        T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_) => "BYTEA",
        T::Date32 | T::Date64 => "DATE",
        T::Time32(_) | T::Time64(_) => "TIME",
        T::Timestamp(_, None) => "TIMESTAMP",
        T::Timestamp(_, Some(_)) => "TIMESTAMP WITH TIME ZONE",
        T::Duration(_) | T::Interval(_) => "INTERVAL",
        T::List(_) | T::LargeList(_) | T::ListView(_) | T::LargeListView(_) | T::FixedSizeList(..) => "ARRAY",
        T::Struct(_) => "STRUCT",
        T::Map(..) => "MAP",
        T::Union(..) => "UNION",
        T::Dictionary(_, values) => type_name(values),
        T::RunEndEncoded(_, values) => type_name(values.data_type()),
    }
}

/// Returns a type's precision and scale as JDBC and ODBC define them: in digits for a number, and in characters for a date or
/// time.
fn digits(data_type: &DataType) -> (Option<i32>, Option<i32>) {
    use DataType as T;
    let whole = |digits| (Some(digits), Some(0));
    let with_fraction = |characters: i32, unit: &TimeUnit| match unit {
        TimeUnit::Second => whole(characters),
        TimeUnit::Millisecond => (Some(characters + 4), Some(3)),
        TimeUnit::Microsecond => (Some(characters + 7), Some(6)),
        TimeUnit::Nanosecond => (Some(characters + 10), Some(9)),
    };
    match data_type {
        T::Boolean => (Some(1), None),
        T::Int8 | T::UInt8 => whole(3),
        T::Int16 | T::UInt16 => whole(5),
        T::Int32 | T::UInt32 | T::Date32 | T::Date64 => whole(10),
        T::Int64 => whole(19),
        T::UInt64 => whole(20),
        T::Float32 => (Some(7), None),
        T::Float64 => (Some(15), None),
        T::Decimal128(precision, scale) | T::Decimal256(precision, scale) => {
            (Some(i32::from(*precision)), Some(i32::from(*scale)))
        }
        T::FixedSizeBinary(bytes) => (Some(*bytes), None),
        T::Time32(unit) | T::Time64(unit) => with_fraction(8, unit),
        T::Timestamp(unit, _) => with_fraction(19, unit),
        _ => (None, None),
    }
}
