//! The columns of a table at each snapshot, and their Arrow types.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Field, Fields, IntervalUnit, Schema, TimeUnit};
use datafusion::common::ScalarValue;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::schema::{EXTENSION_NAME, JSON, unsupported_field};
use flightcache_proto::Result;
use flightcache_variant::unshredded_type;

use super::lake::{Reading, damaged};
use super::values;
use crate::schema::{FieldNames, MappingRules, extension_types, with_field_id};

/// Maximum number of levels of a nested type.
const MAX_DEPTH: usize = 64;

/// All versions of a table's columns and nested fields, in the order of the columns.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ColumnHistory(Vec<ColumnRow>);

#[derive(Debug, PartialEq, Eq)]
struct ColumnRow {
    id: i64,
    begin: i64,
    end: Option<i64>,
    parent: Option<i64>,
    name: String,
    kind: String,
    default: Option<String>,
}

/// A column or a nested field at one snapshot.
#[derive(Clone, Debug, Hash)]
pub(super) struct Column {
    /// The column's id, which is its field id in Parquet.
    pub(super) id: i64,
    pub(super) name: String,
    /// The type's name in the catalog, such as `int32` or `list`.
    pub(super) kind: String,
    /// The value of the rows that were written before the column was added.
    default: Option<String>,
    pub(super) children: Vec<Column>,
}

impl ColumnHistory {
    pub(super) async fn read(reading: &mut Reading, table: i64) -> Result<Self> {
        let columns = "column_id, begin_snapshot, end_snapshot, parent_column, column_name, column_type, initial_default";
        let rest = format!("WHERE table_id = {table} ORDER BY column_order, column_id, begin_snapshot");
        let mut history = Vec::new();
        for mut row in reading.select(columns, "column", &rest).await? {
            history.push(ColumnRow {
                id: row.integer()?,
                begin: row.integer()?,
                end: row.optional_integer()?,
                parent: row.optional_integer()?,
                name: row.text()?,
                kind: row.text()?.to_ascii_lowercase(),
                default: row.optional_text(),
            });
        }
        Ok(Self(history))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the columns at a snapshot. There are none if the table did not exist then.
    pub(super) fn at(&self, snapshot: i64) -> Result<Vec<Column>> {
        let mut by_parent: HashMap<Option<i64>, Vec<&ColumnRow>> = HashMap::new();
        for row in self.0.iter().filter(|row| row.begin <= snapshot && row.end.is_none_or(|end| end > snapshot)) {
            by_parent.entry(row.parent).or_default().push(row);
        }
        children(&mut by_parent, None, 0)
    }

    /// Returns the only type that a column has had. Any integer type stands for the others, because their values have the same
    /// text. Statistics of an earlier type may not bound the converted values.
    pub(super) fn lasting_type(&self, id: i64) -> Option<&str> {
        let is_integer = |kind: &str| plain_type(kind).is_some_and(|data_type| data_type.is_integer());
        let mut kinds = self.0.iter().filter(|row| row.id == id).map(|row| row.kind.as_str());
        let first = kinds.next()?;
        kinds.all(|kind| kind == first || is_integer(kind) && is_integer(first)).then_some(first)
    }
}

fn children(by_parent: &mut HashMap<Option<i64>, Vec<&ColumnRow>>, parent: Option<i64>, depth: usize) -> Result<Vec<Column>> {
    if depth > MAX_DEPTH {
        return Err(damaged("a column is nested too deeply"));
    }
    let mut columns = Vec::new();
    for row in by_parent.remove(&parent).unwrap_or_default() {
        let children = children(by_parent, Some(row.id), depth + 1)?;
        columns.push(Column {
            id: row.id,
            name: row.name.clone(),
            kind: row.kind.clone(),
            default: row.default.clone(),
            children,
        });
    }
    Ok(columns)
}

impl Column {
    /// Returns the Arrow field, or else the name of an unsupported type within the column.
    ///
    /// Every field is nullable. The catalog's `nulls_allowed` is wrong for added fields, and a merged file has rows from before and
    /// after a constraint.
    fn field(&self, is_inlined: bool) -> Result<Field, &str> {
        let name = &self.name;
        let children = self.children.iter().map(|child| child.field(is_inlined)).collect::<Result<Vec<_>, _>>()?;
        let of_type = |data_type: DataType| Field::new(name, data_type, true);
        let field = match (self.kind.as_str(), &children[..]) {
            ("struct", [_, ..]) => of_type(DataType::Struct(children.into())),
            ("list", [item]) => of_type(DataType::List(Arc::new(item.clone()))),
            ("map", [key, value]) => {
                let entry = DataType::Struct(Fields::from(vec![key.clone().with_nullable(false), value.clone()]));
                of_type(DataType::Map(Arc::new(Field::new("key_value", entry, false)), false))
            }
            // Parquet's own intervals have neither a sign nor microseconds.
            ("interval", _) if is_inlined => of_type(DataType::FixedSizeBinary(16)),
            ("variant", _) if is_inlined => of_type(unshredded_type()),
            ("variant", _) => extension_types::variant(name, true),
            ("uuid", _) if !is_inlined => extension_types::uuid(name, true),
            ("json", _) if !is_inlined => {
                of_type(DataType::Utf8).with_metadata([(EXTENSION_NAME.to_owned(), JSON.to_owned())].into())
            }
            (kind, _) => of_type(plain_type(kind).ok_or(kind)?),
        };
        Ok(with_field_id(field, self.id))
    }

    /// Returns the field in which inlined values are written to Parquet. The values of an unsupported type are left out.
    pub(super) fn inlined_field(&self) -> Field {
        self.field(true).unwrap_or_else(|_| with_field_id(Field::new(&self.name, DataType::Null, true), self.id))
    }

    /// Adds the defaults of this column and its fields. Fails with the name of a type whose default cannot be parsed.
    fn add_defaults(&self, defaults: &mut HashMap<String, ScalarValue>) -> Result<(), String> {
        if let Some(text) = &self.default {
            let value = plain_type(&self.kind).and_then(|data_type| values::parse(text, &data_type));
            defaults.insert(self.id.to_string(), value.ok_or_else(|| format!("{} with an unknown form of default", self.kind))?);
        }
        self.children.iter().try_for_each(|child| child.add_defaults(defaults))
    }
}

/// Returns the table's schema, and the rules for finding its columns in files. `unreadable` has the ids and the types of the
/// columns whose inlined values cannot be parsed.
pub(super) fn schema(columns: &[Column], unreadable: &BTreeMap<i64, String>) -> (Schema, MappingRules) {
    let mut defaults = HashMap::new();
    let mut field = |column: &Column| -> Result<Field, String> {
        let field = column.field(false)?;
        column.add_defaults(&mut defaults)?;
        match unreadable.get(&column.id) {
            Some(kind) => Err(format!("{kind} with an unknown form of inlined value")),
            None => Ok(field),
        }
    };
    let unsupported = |column: &Column, kind: &str| with_field_id(unsupported_field(&column.name, excerpt(kind)), column.id);
    let fields: Fields = columns.iter().map(|column| field(column).unwrap_or_else(|kind| unsupported(column, &kind))).collect();
    let mut time_steps_ns = HashMap::new();
    let mut ahead: Vec<&Column> = columns.iter().collect();
    while let Some(column) = ahead.pop() {
        ahead.extend(&column.children);
        let step_ns = match column.kind.as_str() {
            "timestamp_s" => 1_000_000_000,
            "timestamp_ms" => 1_000_000,
            "timestamp" | "timestamp_us" => 1_000,
            _ => continue,
        };
        time_steps_ns.insert(column.id.to_string(), step_ns);
    }
    let rules = MappingRules {
        time_steps_ns: Arc::new(time_steps_ns),
        by_field_id: true,
        by_name: FieldNames::Unknown,
        defaults: Arc::new(defaults),
        is_declared: true,
        ..MappingRules::default()
    };
    (Schema::new(fields), rules)
}

/// Returns the Arrow type of a type that is not nested.
pub(super) fn plain_type(kind: &str) -> Option<DataType> {
    let utc = || Some("UTC".into());
    Some(match kind {
        "null" => DataType::Null,
        "boolean" => DataType::Boolean,
        "int8" => DataType::Int8,
        "int16" => DataType::Int16,
        "int32" => DataType::Int32,
        "int64" => DataType::Int64,
        "uint8" => DataType::UInt8,
        "uint16" => DataType::UInt16,
        "uint32" => DataType::UInt32,
        "uint64" => DataType::UInt64,
        "int128" | "uint128" => DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0),
        "float32" => DataType::Float32,
        "float64" => DataType::Float64,
        "date" => DataType::Date32,
        // Data files hold a `timetz` in UTC, and a `timestamp_s` in microseconds.
        "time" | "timetz" => DataType::Time64(TimeUnit::Microsecond),
        "time_ns" => DataType::Time64(TimeUnit::Nanosecond),
        "timestamp" | "timestamp_us" | "timestamp_s" => DataType::Timestamp(TimeUnit::Microsecond, None),
        "timestamp_ms" => DataType::Timestamp(TimeUnit::Millisecond, None),
        "timestamp_ns" => DataType::Timestamp(TimeUnit::Nanosecond, None),
        "timestamptz" => DataType::Timestamp(TimeUnit::Microsecond, utc()),
        "timestamptz_ns" => DataType::Timestamp(TimeUnit::Nanosecond, utc()),
        "interval" => DataType::Interval(IntervalUnit::MonthDayNano),
        "varchar" | "json" => DataType::Utf8,
        "blob" => DataType::Binary,
        "uuid" => DataType::FixedSizeBinary(16),
        _ => {
            let (precision, scale) = kind.strip_prefix("decimal(")?.strip_suffix(')')?.split_once(',')?;
            let precision = precision.trim().parse().ok().filter(|digits| (1..=DECIMAL128_MAX_PRECISION).contains(digits))?;
            let scale = scale.trim().parse::<u8>().ok().filter(|&scale| scale <= precision)?;
            DataType::Decimal128(precision, scale.cast_signed())
        }
    })
}

#[cfg(test)]
impl Column {
    pub(super) fn of(name: &str, kind: &str, children: Vec<Self>) -> Self {
        Self { id: 0, name: name.to_owned(), kind: kind.to_owned(), default: None, children }
    }
}
