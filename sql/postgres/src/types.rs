//! `PostgreSQL`'s data types, and their mapping to and from Arrow types.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, IntervalUnit, TimeUnit};
use datafusion::sql::sqlparser::ast::{self, ArrayElemTypeDef, ExactNumberInfo, TimezoneInfo};
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::schema::{JSON, UUID};

const EXTENSION_KEY: &str = "ARROW:extension:name";
/// The Arrow type for a `numeric` without a declared scale, unless the value is a literal. It has the same scale as a decimal
/// quotient.
pub(crate) const ANY_NUMERIC: DataType = DataType::Decimal128(38, 12);
pub(crate) const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);
pub(crate) const TIMESTAMP: DataType = DataType::Timestamp(TimeUnit::Microsecond, None);

/// A `PostgreSQL` type that is not an array. The discriminant is the type's OID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    Bool = 16,
    Bytea = 17,
    Char = 18,
    Name = 19,
    Int8 = 20,
    Int2 = 21,
    Int4 = 23,
    Text = 25,
    Oid = 26,
    Json = 114,
    Float4 = 700,
    Float8 = 701,
    Bpchar = 1042,
    Varchar = 1043,
    Date = 1082,
    Time = 1083,
    Timestamp = 1114,
    Timestamptz = 1184,
    Interval = 1186,
    Numeric = 1700,
    Uuid = 2950,
    Jsonb = 3802,
}

/// The properties of a type that `pg_type` lists.
pub(crate) struct Entry {
    pub(crate) scalar: Scalar,
    pub(crate) name: &'static str,
    sql_name: &'static str,
    pub(crate) array_oid: u32,
    /// Size of a value in bytes, or -1 for a variable-length type.
    bytes: i16,
    pub(crate) category: char,
}

const fn entry(scalar: Scalar, name: &'static str, sql_name: &'static str, array_oid: u32, bytes: i16, category: char) -> Entry {
    Entry { scalar, name, sql_name, array_oid, bytes, category }
}

static TYPES: [Entry; 22] = [
    entry(Scalar::Bool, "bool", "boolean", 1000, 1, 'B'),
    entry(Scalar::Bytea, "bytea", "bytea", 1001, -1, 'U'),
    entry(Scalar::Char, "char", "\"char\"", 1002, 1, 'S'),
    entry(Scalar::Name, "name", "name", 1003, 64, 'S'),
    entry(Scalar::Int8, "int8", "bigint", 1016, 8, 'N'),
    entry(Scalar::Int2, "int2", "smallint", 1005, 2, 'N'),
    entry(Scalar::Int4, "int4", "integer", 1007, 4, 'N'),
    entry(Scalar::Text, "text", "text", 1009, -1, 'S'),
    entry(Scalar::Oid, "oid", "oid", 1028, 4, 'N'),
    entry(Scalar::Json, "json", "json", 199, -1, 'U'),
    entry(Scalar::Float4, "float4", "real", 1021, 4, 'N'),
    entry(Scalar::Float8, "float8", "double precision", 1022, 8, 'N'),
    entry(Scalar::Bpchar, "bpchar", "character", 1014, -1, 'S'),
    entry(Scalar::Varchar, "varchar", "character varying", 1015, -1, 'S'),
    entry(Scalar::Date, "date", "date", 1182, 4, 'D'),
    entry(Scalar::Time, "time", "time without time zone", 1183, 8, 'D'),
    entry(Scalar::Timestamp, "timestamp", "timestamp without time zone", 1115, 8, 'D'),
    entry(Scalar::Timestamptz, "timestamptz", "timestamp with time zone", 1185, 8, 'D'),
    entry(Scalar::Interval, "interval", "interval", 1187, 16, 'T'),
    entry(Scalar::Numeric, "numeric", "numeric", 1231, -1, 'N'),
    entry(Scalar::Uuid, "uuid", "uuid", 2951, 16, 'U'),
    entry(Scalar::Jsonb, "jsonb", "jsonb", 3807, -1, 'U'),
];

/// A `PostgreSQL` scalar or array type. `Display` prints the name that `format_type` returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Type {
    pub scalar: Scalar,
    pub is_array: bool,
}

impl From<Scalar> for Type {
    fn from(scalar: Scalar) -> Self {
        Self { scalar, is_array: false }
    }
}

impl Type {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        TYPES.iter().flat_map(|entry| [false, true].map(|is_array| Self { scalar: entry.scalar, is_array }))
    }

    pub fn of_oid(oid: u32) -> Option<Self> {
        Self::all().find(|known| known.oid() == oid)
    }

    /// Returns the `PostgreSQL` type of an Arrow field. A list of lists maps to `json`, because a `PostgreSQL` array must be
    /// rectangular.
    pub fn of_field(field: &Field) -> Self {
        Self::of_arrow(field.data_type(), field.extension_type_name())
    }

    pub(crate) fn of_arrow(data_type: &DataType, extension: Option<&str>) -> Self {
        use DataType as T;
        let scalar = match data_type {
            T::Boolean => Scalar::Bool,
            T::Int8 | T::UInt8 | T::Int16 => Scalar::Int2,
            T::UInt16 | T::Int32 => Scalar::Int4,
            T::UInt32 | T::Int64 => Scalar::Int8,
            T::UInt64 | T::Decimal32(..) | T::Decimal64(..) | T::Decimal128(..) | T::Decimal256(..) => Scalar::Numeric,
            T::Float16 | T::Float32 => Scalar::Float4,
            T::Float64 => Scalar::Float8,
            T::Utf8 | T::LargeUtf8 | T::Utf8View if extension == Some(JSON) => Scalar::Json,
            T::Null | T::Utf8 | T::LargeUtf8 | T::Utf8View => Scalar::Text,
            T::FixedSizeBinary(16) if extension == Some(UUID) => Scalar::Uuid,
            T::Binary | T::LargeBinary | T::BinaryView | T::FixedSizeBinary(_) => Scalar::Bytea,
            T::Date32 | T::Date64 => Scalar::Date,
            T::Time32(_) | T::Time64(_) => Scalar::Time,
            T::Timestamp(_, None) => Scalar::Timestamp,
            T::Timestamp(_, Some(_)) => Scalar::Timestamptz,
            T::Interval(_) | T::Duration(_) => Scalar::Interval,
            T::Dictionary(_, values) => return Self::of_arrow(values, extension),
            T::RunEndEncoded(_, values) => return Self::of_arrow(values.data_type(), extension),
            T::List(item) | T::LargeList(item) | T::ListView(item) | T::LargeListView(item) | T::FixedSizeList(item, _)
                if !item.data_type().is_nested() =>
            {
                return Self { is_array: true, ..Self::of_field(item) };
            }
            _ => Scalar::Json,
        };
        scalar.into()
    }

    /// Converts a parsed SQL type, ignoring modifiers such as the length. Returns `None` if it is not a supported `PostgreSQL`
    /// type.
    pub fn of_sql(data_type: &ast::DataType) -> Option<Self> {
        use ast::DataType as T;
        let scalar = match data_type {
            T::Array(ArrayElemTypeDef::SquareBracket(item, _)) => return Some(Self { is_array: true, ..Self::of_sql(item)? }),
            T::Custom(name, _) => return Self::of_name(&name.0.last()?.as_ident()?.value.to_ascii_lowercase()),
            T::Bool | T::Boolean => Scalar::Bool,
            T::Bytea => Scalar::Bytea,
            T::SmallInt(_) | T::Int2(_) => Scalar::Int2,
            T::Int(_) | T::Integer(_) | T::Int4(_) => Scalar::Int4,
            T::BigInt(_) | T::Int8(_) => Scalar::Int8,
            T::Real | T::Float4 | T::Float(ExactNumberInfo::Precision(..=24)) => Scalar::Float4,
            T::Float(_) | T::Float8 | T::Double(_) | T::DoublePrecision => Scalar::Float8,
            T::Numeric(_) | T::Decimal(_) | T::Dec(_) => Scalar::Numeric,
            T::Text => Scalar::Text,
            T::Varchar(_) | T::CharacterVarying(_) | T::CharVarying(_) => Scalar::Varchar,
            T::Char(_) | T::Character(_) => Scalar::Bpchar,
            T::JSON => Scalar::Json,
            T::JSONB => Scalar::Jsonb,
            T::Uuid => Scalar::Uuid,
            T::Date => Scalar::Date,
            T::Time(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) => Scalar::Time,
            T::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) => Scalar::Timestamp,
            T::Timestamp(..) => Scalar::Timestamptz,
            T::Interval { fields: None, .. } => Scalar::Interval,
            _ => return None,
        };
        Some(scalar.into())
    }

    /// Looks up a type by its name in `pg_type`, such as `int4`, or by its SQL name, such as `integer`.
    pub(crate) fn of_name(name: &str) -> Option<Self> {
        let name = match name {
            "int" => "int4",
            "xid" => "oid",
            name => name,
        };
        let item = name.strip_suffix("[]").or_else(|| name.strip_prefix('_'));
        let entry = TYPES.iter().find(|entry| [entry.name, entry.sql_name].contains(&item.unwrap_or(name)))?;
        Some(Self { scalar: entry.scalar, is_array: item.is_some() })
    }

    pub(crate) fn entry(self) -> &'static Entry {
        TYPES.iter().find(|entry| entry.scalar == self.scalar).expect("each type has an entry")
    }

    pub fn oid(self) -> u32 {
        if self.is_array { self.entry().array_oid } else { self.scalar as u32 }
    }

    /// Returns the type's name in `pg_type`.
    pub fn name(self) -> String {
        format!("{}{}", if self.is_array { "_" } else { "" }, self.entry().name)
    }

    /// Returns the size of a value in bytes, or -1 for a variable-length type.
    pub fn bytes(self) -> i16 {
        if self.is_array { -1 } else { self.entry().bytes }
    }

    pub fn is_text(self) -> bool {
        !self.is_array && self.entry().category == 'S'
    }

    pub fn is_number(self) -> bool {
        !self.is_array && self.entry().category == 'N'
    }

    /// Returns the precision and scale of a `numeric` column, packed as in `atttypmod`. Returns -1 for other columns.
    pub fn modifier(data_type: &DataType) -> i32 {
        use DataType as T;
        match *data_type {
            _ if let Some((precision, scale)) = decimal(data_type) => {
                ((i32::from(precision) - i32::from(scale.min(0))) << 16 | i32::from(scale.max(0))) + 4
            }
            T::UInt64 => (20 << 16) + 4,
            T::List(ref item) | T::LargeList(ref item) | T::FixedSizeList(ref item, _) => Self::modifier(item.data_type()),
            _ => -1,
        }
    }

    /// Unpacks the precision and scale from a [`Self::modifier`]. Returns `None` unless the type is a `numeric` that has them.
    pub(crate) fn digits(self, modifier: i32) -> Option<(i32, i32)> {
        (self.scalar == Scalar::Numeric && modifier >= 4).then(|| ((modifier - 4) >> 16, (modifier - 4) & 0xffff))
    }

    /// Returns an unnamed Arrow field for values of this type. `zone` is the time zone for a `timestamptz`.
    pub(crate) fn field(self, zone: &Arc<str>) -> Field {
        if self.is_array {
            return Field::new_list("", Self::from(self.scalar).field(zone).with_name(Field::LIST_FIELD_DEFAULT_NAME), true);
        }
        let (data_type, extension) = match self.scalar {
            Scalar::Bool => (DataType::Boolean, None),
            Scalar::Bytea => (DataType::Binary, None),
            Scalar::Char | Scalar::Name | Scalar::Text | Scalar::Bpchar | Scalar::Varchar => (DataType::Utf8, None),
            Scalar::Int2 => (DataType::Int16, None),
            Scalar::Int4 => (DataType::Int32, None),
            Scalar::Int8 | Scalar::Oid => (DataType::Int64, None),
            Scalar::Json | Scalar::Jsonb => (DataType::Utf8, Some(JSON)),
            Scalar::Float4 => (DataType::Float32, None),
            Scalar::Float8 => (DataType::Float64, None),
            Scalar::Date => (DataType::Date32, None),
            Scalar::Time => (DataType::Time64(TimeUnit::Microsecond), None),
            Scalar::Timestamp => (TIMESTAMP, None),
            Scalar::Timestamptz => (DataType::Timestamp(TimeUnit::Microsecond, Some(Arc::clone(zone))), None),
            Scalar::Interval => (INTERVAL, None),
            Scalar::Numeric => (ANY_NUMERIC, None),
            Scalar::Uuid => (DataType::FixedSizeBinary(16), Some(UUID)),
        };
        let metadata: HashMap<_, _> = extension.map(|name| (EXTENSION_KEY.to_owned(), name.to_owned())).into_iter().collect();
        Field::new("", data_type, true).with_metadata(metadata)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.entry().sql_name, if self.is_array { "[]" } else { "" })
    }
}
