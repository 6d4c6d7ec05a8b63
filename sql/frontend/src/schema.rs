//! Serializes schemas as Arrow IPC messages, and defines the metadata that tables store in their schemas.

use arrow::datatypes::{DataType, Field, Schema};
use arrow::ipc::writer::{DictionaryTracker, IpcDataGenerator, IpcWriteOptions};
use flightcache_proto::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

/// The key of a field's metadata that names its extension type.
pub const EXTENSION_NAME: &str = "ARROW:extension:name";
/// Arrow's canonical extension type of UUIDs.
pub const UUID: &str = "arrow.uuid";
/// The zone of a column whose files have different zones. It is another name of UTC, in which SQL computes no local times.
pub const MIXED_ZONES: &str = "Etc/Universal";
/// The key of a field's metadata that marks a double which is an integer in some files.
pub const MIXED_NUMBERS: &str = "flightcache.mixed_numbers";
/// The key of a file's metadata by which Iceberg marks its data files. A copy of their rows must not have it.
pub const ICEBERG_SCHEMA: &str = "iceberg.schema";
pub use flightcache_proto::table::PADDED_KEY;
/// Arrow's canonical extension type of JSON.
pub const JSON: &str = "arrow.json";
/// Arrow's canonical extension type of Parquet's variants.
pub const VARIANT: &str = "arrow.parquet.variant";

/// The key of a schema's metadata that holds its [`SnapshotHeader`], as JSON.
const SNAPSHOT: &str = "flightcache.snapshot";
/// The field metadata key that holds the error message for a column that has incompatible types in different files.
const CONFLICT: &str = "flightcache.conflict";
/// The field metadata key that marks a column as unreadable because its type is unsupported, rather than because its type
/// differs between files.
const UNSUPPORTED: &str = "flightcache.unsupported";
/// Maximum size of a fixed-width value. Larger types are rejected, because every row takes that much memory, even if it is NULL.
const MAX_FIXED_BYTES: u64 = 2 << 20;

/// Identifies the table snapshot that a schema belongs to.
///
/// The header is stored in the schema's metadata. Clients copy a table's schema into their tickets unchanged, so they pass
/// the header on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotHeader {
    /// The snapshot's identifier, which differs between any two states of a table.
    pub id: u64,
    /// The names of the partition columns.
    pub partitions: Vec<String>,
    /// Whether the column types were declared, by a user or by the table's metadata, rather than inferred from the files.
    pub is_declared: bool,
    /// For an Iceberg or Delta table, a reference with which any node can open exactly this snapshot, including its deletes and
    /// column mappings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pinned: Option<String>,
}

pub fn write(schema: &Schema) -> Vec<u8> {
    let mut tracker = DictionaryTracker::new(false);
    let options = IpcWriteOptions::default();
    IpcDataGenerator::default().schema_to_bytes_with_dictionary_tracker(schema, &mut tracker, &options).ipc_message
}

/// Decodes a schema from an untrusted Arrow IPC message.
pub fn read(message: &[u8]) -> Result<Schema, String> {
    let message = arrow::ipc::root_as_message(message).map_err(|e| format!("it cannot be read: {e}"))?;
    let schema = message.header_as_schema().ok_or("it is none")?;
    // Arrow's converter panics on a type that it does not know.
    std::panic::catch_unwind(|| arrow::ipc::convert::fb_to_schema(schema)).map_err(|_| "it has unknown types".to_owned())
}

/// Encodes a table's schema as an Arrow IPC message, with `header` in its metadata.
pub fn write_with_header(header: &SnapshotHeader, schema: &Schema) -> Vec<u8> {
    let mut schema = schema.clone();
    schema.metadata.extend(serde_json::to_string(header).map(|header| (SNAPSHOT.to_owned(), header)));
    write(&schema)
}

/// Reads what [`write_with_header`] or [`write()`] wrote.
pub fn read_with_header(message: &[u8]) -> Result<(SnapshotHeader, Schema), String> {
    let mut schema = read(message)?;
    let header = schema.metadata.remove(SNAPSHOT).map(|header| serde_json::from_str(&header)).transpose();
    Ok((header.map_err(|e| format!("its snapshot cannot be read: {e}"))?.unwrap_or_default(), schema))
}

/// Builds the field for a column that has incompatible types in different files. Its type is `Null`, which any expression
/// accepts, so a statement that uses the column fails with `message` rather than with a type error.
pub fn conflicting_field(name: &str, message: String) -> Field {
    Field::new(name, DataType::Null, true).with_metadata([(CONFLICT.to_owned(), message)].into())
}

/// Builds the field for a column that has or contains an unsupported type. It behaves like a [`conflicting_field`].
pub fn unsupported_field(name: &str, type_name: &str) -> Field {
    let message = format!("column {name:?} has values of the type {type_name}, which is not supported: leave the column out");
    let mut field = conflicting_field(name, message);
    field.metadata_mut().insert(UNSUPPORTED.to_owned(), String::new());
    field
}

/// Returns the error to report when this column is read, if its type is unsupported or differs incompatibly between files.
/// Returns `None` for readable columns.
pub fn conflict(field: &Field) -> Option<Error> {
    let message = field.metadata().get(CONFLICT).filter(|_| field.data_type().is_null())?;
    let kind = if field.metadata().contains_key(UNSUPPORTED) { ErrorKind::Unsupported } else { ErrorKind::InvalidRequest };
    Some(Error::new(kind, message.clone()))
}

/// Fails if a column's fixed-width values are too large to send. Even a NULL takes the full width.
pub fn check_widths(schema: &Schema) -> Result<(), Error> {
    match schema.fields().iter().find(|field| fixed_bytes(field.data_type()) > MAX_FIXED_BYTES) {
        None => Ok(()),
        Some(field) => {
            let message = format!(
                "column {:?}: each value takes {} bytes, the bound is {MAX_FIXED_BYTES}",
                field.name(),
                fixed_bytes(field.data_type())
            );
            Err(Error::new(ErrorKind::Unsupported, message))
        }
    }
}

/// Returns the minimum number of bytes that a value of this type takes, even if it is NULL. A variable-length list counts as one
/// element.
pub fn fixed_bytes(data_type: &DataType) -> u64 {
    match data_type {
        DataType::FixedSizeBinary(width) => u64::from(width.unsigned_abs()),
        DataType::FixedSizeList(field, len) => fixed_bytes(field.data_type()).saturating_mul(u64::from(len.unsigned_abs())),
        DataType::Struct(fields) => fields.iter().map(|field| fixed_bytes(field.data_type())).fold(1, u64::saturating_add),
        DataType::List(field) | DataType::LargeList(field) | DataType::ListView(field) | DataType::LargeListView(field) => {
            fixed_bytes(field.data_type()).max(8)
        }
        DataType::Map(field, _) => fixed_bytes(field.data_type()).max(8),
        other => other.primitive_width().unwrap_or(8) as u64,
    }
}

/// Returns the value type of a dictionary, and any other type unchanged.
pub fn plain(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::Dictionary(_, values) => plain(values),
        other => other,
    }
}
