//! Iceberg's manifests and manifest lists, format version 2. Each encoder follows the order of the fields in the schema above it.

use datafusion::common::ScalarValue;
use serde_json::{Value, json};

use super::avro::{self, Encoder};
use super::data_file::ColumnStatistics;
use super::{DataFile, Table};

/// The `status` value of a manifest entry whose file was added by the manifest's snapshot.
const ADDED: i64 = 1;

/// The kind of files that a manifest lists. Manifests and their entries use the same numbers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Data = 0,
    PositionDeletes = 1,
}

/// An entry of a manifest list.
pub(super) struct Manifest {
    url: String,
    size_bytes: u64,
    content: Content,
    /// The manifest's sequence number, which is also the id of the snapshot that added it.
    sequence_number: u64,
    files: u64,
    rows: u64,
}

impl Manifest {
    /// Encodes a manifest of added files, which will be stored at `path` in the table.
    pub(super) fn write(
        table: &Table,
        path: &str,
        content: Content,
        sequence_number: u64,
        files: &[DataFile],
    ) -> (Self, Vec<u8>) {
        let metadata = [
            ("schema", table_schema(table).to_string()),
            ("schema-id", "0".to_owned()),
            ("partition-spec", "[]".to_owned()),
            ("partition-spec-id", "0".to_owned()),
            ("format-version", "2".to_owned()),
            ("content", if content == Content::Data { "data" } else { "deletes" }.to_owned()),
        ];
        let bytes = avro::container(&entry_schema().to_string(), &metadata, files, |out, file| {
            encode_entry(out, table, content, sequence_number, file);
        });
        let manifest = Self {
            url: format!("{}/{path}", table.location),
            size_bytes: bytes.len() as u64,
            content,
            sequence_number,
            files: files.len() as u64,
            rows: files.iter().map(|file| file.rows).sum(),
        };
        (manifest, bytes)
    }
}

/// Encodes the manifest list of a snapshot.
pub(super) fn list(manifests: &[Manifest], sequence_number: u64) -> Vec<u8> {
    let metadata = [
        ("snapshot-id", sequence_number.to_string()),
        ("sequence-number", sequence_number.to_string()),
        ("format-version", "2".to_owned()),
    ];
    avro::container(&list_schema().to_string(), &metadata, manifests, encode_manifest)
}

/// Returns the table's schema in the JSON form that manifests and table metadata use.
pub(super) fn table_schema(table: &Table) -> Value {
    let fields: Value = table
        .columns
        .iter()
        .map(|column| {
            json!({"id": column.field_id, "name": column.name, "required": !column.is_nullable, "type": column.iceberg_type})
        })
        .collect();
    json!({"type": "struct", "schema-id": 0, "fields": fields})
}

fn entry_schema() -> Value {
    let by_column = |id, name, key_id: i32, value_type: &str| {
        let pair = [required(key_id, "key", "int"), required(key_id + 1, "value", value_type)];
        let items = record(&format!("k{key_id}_v{}", key_id + 1), &pair);
        optional(id, name, json!({"type": "array", "logicalType": "map", "items": items}))
    };
    let data_file = [
        required(134, "content", "int"),
        required(100, "file_path", "string"),
        required(101, "file_format", "string"),
        required(102, "partition", record("r102", &[])),
        required(103, "record_count", "long"),
        required(104, "file_size_in_bytes", "long"),
        by_column(108, "column_sizes", 117, "long"),
        by_column(109, "value_counts", 119, "long"),
        by_column(110, "null_value_counts", 121, "long"),
        by_column(125, "lower_bounds", 126, "bytes"),
        by_column(128, "upper_bounds", 129, "bytes"),
    ];
    let entry = [
        required(0, "status", "int"),
        optional(1, "snapshot_id", "long"),
        optional(3, "sequence_number", "long"),
        optional(4, "file_sequence_number", "long"),
        required(2, "data_file", record("r2", &data_file)),
    ];
    record("manifest_entry", &entry)
}

fn encode_entry(out: &mut Encoder, table: &Table, content: Content, snapshot_id: u64, file: &DataFile) {
    out.long(ADDED);
    out.optional(Some(snapshot_id), Encoder::count);
    // Write null for the entry's data sequence number and file sequence number. Iceberg readers then take both from the
    // manifest list.
    out.optional(None, Encoder::count);
    out.optional(None, Encoder::count);
    out.long(content as i64);
    out.bytes(format!("{}/{}", table.location, file.path));
    out.bytes("PARQUET");
    out.count(file.rows);
    out.count(file.size_bytes);
    encode_by_column(out, file, |known| Some(known.size_bytes), Encoder::count);
    encode_by_column(out, file, |_| Some(file.rows), Encoder::count);
    encode_by_column(out, file, |known| known.nulls, Encoder::count);
    encode_by_column(out, file, |known| bound(known.lower.as_ref()?), Encoder::bytes);
    encode_by_column(out, file, |known| bound(known.upper.as_ref()?), Encoder::bytes);
}

/// Encodes a map from field ids to the statistic that `value` selects. Columns for which it is unknown are omitted.
fn encode_by_column<T>(
    out: &mut Encoder,
    file: &DataFile,
    value: impl Fn(&ColumnStatistics) -> Option<T>,
    encode: impl Fn(&mut Encoder, T),
) {
    let pairs = file.statistics.iter().filter_map(|known| Some((known.field_id, value(known)?)));
    out.optional(Some(pairs), |out, pairs| {
        out.array(pairs, |out, (field_id, value)| {
            out.long(field_id.into());
            encode(out, value);
        });
    });
}

/// Encodes a column bound in the specification's binary single-value serialization. Returns `None` for floating-point
/// columns, since their NaNs are not counted.
pub(super) fn bound(value: &ScalarValue) -> Option<Vec<u8>> {
    match value {
        ScalarValue::Int32(Some(number)) | ScalarValue::Date32(Some(number)) => Some(number.to_le_bytes().to_vec()),
        ScalarValue::Int64(Some(number)) => Some(number.to_le_bytes().to_vec()),
        ScalarValue::Utf8(Some(text)) => Some(text.clone().into_bytes()),
        ScalarValue::Decimal128(Some(unscaled), ..) => {
            // Use the shortest two's complement form that still has a sign bit.
            let sign_bits = unscaled.leading_zeros().max(unscaled.leading_ones()) as usize;
            Some(unscaled.to_be_bytes()[(sign_bits - 1) / 8..].to_vec())
        }
        _ => None,
    }
}

fn list_schema() -> Value {
    let manifest = [
        required(500, "manifest_path", "string"),
        required(501, "manifest_length", "long"),
        required(502, "partition_spec_id", "int"),
        required(517, "content", "int"),
        required(515, "sequence_number", "long"),
        required(516, "min_sequence_number", "long"),
        required(503, "added_snapshot_id", "long"),
        required(504, "added_files_count", "int"),
        required(505, "existing_files_count", "int"),
        required(506, "deleted_files_count", "int"),
        required(512, "added_rows_count", "long"),
        required(513, "existing_rows_count", "long"),
        required(514, "deleted_rows_count", "long"),
    ];
    record("manifest_file", &manifest)
}

fn encode_manifest(out: &mut Encoder, manifest: &Manifest) {
    let Manifest { url, size_bytes, content, sequence_number, files, rows } = manifest;
    out.bytes(url);
    out.count(*size_bytes);
    out.count(0);
    out.long(*content as i64);
    for number in [*sequence_number, *sequence_number, *sequence_number, *files, 0, 0, *rows, 0, 0] {
        out.count(number);
    }
}

fn record(name: &str, fields: &[Value]) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

fn required(id: i32, name: &str, of_type: impl Into<Value>) -> Value {
    json!({"name": name, "type": of_type.into(), "field-id": id})
}

fn optional(id: i32, name: &str, of_type: impl Into<Value>) -> Value {
    json!({"name": name, "type": ["null", of_type.into()], "default": null, "field-id": id})
}
