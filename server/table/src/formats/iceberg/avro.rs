//! Reads the records of manifests and manifest lists, which are Avro files.

use std::collections::{HashMap, HashSet};
use std::sync::Once;

use apache_avro::types::Value;
use apache_avro::validator::{self, RecordFieldNameValidator, SchemaNameValidator};
use apache_avro::{AvroResult, Schema};
use flightcache_proto::{Error, Result};

use super::{FORMAT, values};

/// Maximum size in bytes of a block of records, and of any value in a block. Writers end blocks at 64 KiB.
const MAX_BLOCK_BYTES: usize = 64 << 20;
/// Maximum number of fields in a record within an array. Such records are key-value pairs or partition summaries.
const MAX_ITEM_FIELDS: usize = 8;

/// One record of an Avro file.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    url: &'a str,
    fields: &'a [(String, Value)],
}

/// A validator that accepts any name. Java and `PyIceberg` write partition column names such as `año` unescaped, although Avro's
/// specification forbids that.
struct AnyName;

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl SchemaNameValidator for AnyName {
    /// Returns the offset at which the name begins, after its namespace.
    fn validate(&self, name: &str) -> AvroResult<usize> {
        Ok(name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

/// Calls `visit` for each record of an Avro file, and returns the key-value metadata from the file's header.
pub(super) fn for_each(
    url: &str,
    bytes: &[u8],
    mut visit: impl FnMut(Record<'_>) -> Result<()>,
) -> Result<HashMap<String, Vec<u8>>> {
    static CONFIGURED: Once = Once::new();
    CONFIGURED.call_once(|| {
        apache_avro::util::max_allocation_bytes(MAX_BLOCK_BYTES);
        // Errors are ignored, because a program that embeds the server may have set its own validators.
        _ = validator::set_record_field_name_validator(Box::new(AnyName));
        _ = validator::set_schema_name_validator(Box::new(AnyName));
    });
    let reader = apache_avro::Reader::new(bytes).map_err(|e| FORMAT.damaged(url, e))?;
    if !is_bounded(reader.writer_schema(), &mut HashSet::new()) {
        return Err(FORMAT.damaged(url, "its Avro schema is not that of a manifest"));
    }
    // The header and each block end with the same sync marker, so a complete file with blocks has its last 16 bytes at least
    // twice. The Avro library does not notice a file that is truncated within the first bytes of a block.
    let (before, marker) = bytes.split_at(bytes.len().saturating_sub(16));
    let has_blocks = before.windows(16).any(|bytes| bytes == marker);
    let metadata = reader.user_metadata().clone();
    for value in reader {
        match value.map_err(|e| FORMAT.damaged(url, e))? {
            Value::Record(fields) if has_blocks => visit(Record { url, fields: &fields })?,
            _ => return Err(FORMAT.damaged(url, "it is cut off, or its values are no records")),
        }
    }
    Ok(metadata)
}

/// Returns whether a schema prevents a small input from decoding to a huge number of values. This requires that no record
/// contains itself, and that each array item takes at least one byte.
fn is_bounded(schema: &Schema, records: &mut HashSet<String>) -> bool {
    let takes_bytes =
        |schema: &Schema| !matches!(schema, Schema::Null | Schema::Record(_) | Schema::Fixed(_) | Schema::Ref { .. });
    match schema {
        Schema::Record(record) => {
            records.insert(record.name.to_string());
            record.fields.iter().all(|field| is_bounded(&field.schema, records))
        }
        Schema::Ref { name } => !records.contains(&name.to_string()),
        Schema::Union(union) => union.variants().iter().all(|variant| is_bounded(variant, records)),
        Schema::Array(array) => {
            let is_item = match &*array.items {
                Schema::Record(item) => {
                    (1..=MAX_ITEM_FIELDS).contains(&item.fields.len())
                        && item.fields.iter().all(|field| takes_bytes(&field.schema))
                }
                item => takes_bytes(item),
            };
            is_item && is_bounded(&array.items, records)
        }
        Schema::Map(_) => false,
        _ => true,
    }
}

/// Unwraps a value from its union, or returns `None` if the value is NULL.
fn present(value: &Value) -> Option<&Value> {
    match value {
        Value::Null => None,
        Value::Union(_, value) => present(value),
        value => Some(value),
    }
}

fn long(value: &Value) -> Option<i64> {
    match present(value)? {
        Value::Int(number) => Some((*number).into()),
        Value::Long(number) => Some(*number),
        _ => None,
    }
}

impl<'a> Record<'a> {
    fn get(self, name: &str) -> Option<&'a Value> {
        present(&self.fields.iter().find(|(field, _)| field == name)?.1)
    }

    fn of(self, value: &'a Value) -> Option<Self> {
        if let Value::Record(fields) = present(value)? { Some(Self { fields, ..self }) } else { None }
    }

    /// Returns the error for a field that is missing or has an invalid value.
    pub(super) fn invalid(self, name: &str) -> Error {
        FORMAT.damaged(self.url, format_args!("a record has no valid {name}"))
    }

    pub(super) fn long(self, name: &str) -> Option<i64> {
        long(self.get(name)?)
    }

    /// Returns the value of a required, non-negative integer field.
    pub(super) fn count(self, name: &str) -> Result<u64> {
        self.long(name).and_then(|number| number.try_into().ok()).ok_or_else(|| self.invalid(name))
    }

    pub(super) fn flag(self, name: &str) -> Option<bool> {
        if let Value::Boolean(flag) = self.get(name)? { Some(*flag) } else { None }
    }

    pub(super) fn text(self, name: &str) -> Option<&'a str> {
        if let Value::String(text) = self.get(name)? { Some(text) } else { None }
    }

    pub(super) fn bytes(self, name: &str) -> Option<&'a [u8]> {
        if let Value::Bytes(bytes) = self.get(name)? { Some(bytes) } else { None }
    }

    pub(super) fn record(self, name: &str) -> Result<Self> {
        self.get(name).and_then(|value| self.of(value)).ok_or_else(|| self.invalid(name))
    }

    fn items(self, name: &str) -> &'a [Value] {
        if let Some(Value::Array(items)) = self.get(name) { items } else { &[] }
    }

    pub(super) fn records(self, name: &str) -> impl Iterator<Item = Self> + use<'a> {
        self.items(name).iter().filter_map(move |item| self.of(item))
    }

    pub(super) fn longs(self, name: &str) -> impl Iterator<Item = i64> + use<'a> {
        self.items(name).iter().filter_map(long)
    }

    /// Returns the values of a data file's partition tuple, serialized like bounds. Numbers use their widest type, so a value is
    /// the same before and after its column is widened.
    pub(super) fn partition_values(self) -> Result<Vec<Option<Box<[u8]>>>> {
        let serialized = |value: &Value| -> Option<Vec<u8>> {
            Some(match value {
                Value::Boolean(flag) => vec![u8::from(*flag)],
                Value::Int(number) => i64::from(*number).to_le_bytes().to_vec(),
                Value::Date(days) => days.to_le_bytes().to_vec(),
                Value::Long(number)
                | Value::TimeMicros(number)
                | Value::TimestampMicros(number)
                | Value::TimestampNanos(number)
                | Value::LocalTimestampMicros(number)
                | Value::LocalTimestampNanos(number) => number.to_le_bytes().to_vec(),
                Value::Float(number) => f64::from(*number).to_le_bytes().to_vec(),
                Value::Double(number) => number.to_le_bytes().to_vec(),
                Value::String(text) => text.as_bytes().to_vec(),
                Value::Bytes(bytes) | Value::Fixed(_, bytes) => bytes.clone(),
                Value::Uuid(uuid) => uuid.as_bytes().to_vec(),
                Value::Decimal(number) => values::decimal_bytes(values::decimal(&Vec::<u8>::try_from(number).ok()?)?),
                _ => return None,
            })
        };
        let value = |value: &Value| serialized(value).map(Into::into).ok_or_else(|| self.invalid("partition"));
        // BigQuery writes NULL for the empty tuple.
        let fields = if self.get("partition").is_some() { self.record("partition")?.fields } else { &[] };
        fields.iter().map(|(_, field)| present(field).map(value).transpose()).collect()
    }
}
