//! Commits of a Delta table, by the Delta Transaction Log Protocol: JSON actions with statistics, and deletion vectors. All paths are relative.

use arrow::datatypes::{Decimal128Type, DecimalType as _};
use datafusion::common::ScalarValue;
use flate2::Crc;
use roaring::RoaringTreemap;
use serde_json::{Value, json};
use uuid::Uuid;

use super::data_file::ColumnStatistics;
use super::{Change, DataFile, Objects, Result, Table};

/// The format version, which is the first byte of a file of deletion vectors.
const VECTOR_FILE_VERSION: u8 = 1;
/// The magic number that precedes a bitmap in Roaring's portable 64-bit format.
const BITMAP_MAGIC: u32 = 1_681_511_377;

#[derive(Default)]
pub(super) struct Log {
    next_version: u64,
}

impl Log {
    pub(super) fn commit(&mut self, table: &Table, change: Change<'_>, now_ms: u64) -> Result<Objects> {
        let operation = if matches!(change, Change::Append(_)) { "WRITE" } else { "DELETE" };
        let mut actions = vec![json!({"commitInfo": {"timestamp": now_ms, "operation": operation, "operationParameters": {}}})];
        if self.next_version == 0 {
            actions.extend(creation(table, now_ms));
        }
        let mut objects = Objects::new();
        match change {
            Change::Append(files) => actions.extend(files.iter().map(|file| add(table, file, None, now_ms))),
            Change::Delete(deletes) => {
                let uuid = Uuid::new_v4();
                let mut vectors = vec![VECTOR_FILE_VERSION];
                for (file, rows) in deletes {
                    let vector = write_vector(&mut vectors, uuid, rows)?;
                    actions.push(json!({"remove": {"path": file.path, "deletionTimestamp": now_ms, "dataChange": true}}));
                    actions.push(add(table, file, Some(vector), now_ms));
                }
                objects.push((format!("deletion_vector_{uuid}.bin"), vectors));
            }
        }
        let mut lines = Vec::new();
        for action in actions {
            serde_json::to_writer(&mut lines, &action)?;
            lines.push(b'\n');
        }
        objects.push((format!("_delta_log/{:020}.json", self.next_version), lines));
        self.next_version += 1;
        Ok(objects)
    }
}

/// Returns the `protocol` and `metaData` actions that create the table.
fn creation(table: &Table, now_ms: u64) -> [Value; 2] {
    let fields: Vec<Value> = table
        .columns
        .iter()
        .map(|column| json!({"name": column.name, "type": column.delta_type, "nullable": column.is_nullable, "metadata": {}}))
        .collect();
    [
        json!({"protocol": {
            "minReaderVersion": 3,
            "minWriterVersion": 7,
            "readerFeatures": ["deletionVectors"],
            "writerFeatures": ["deletionVectors", "invariants"],
        }}),
        json!({"metaData": {
            "id": table.uuid.to_string(),
            "format": {"provider": "parquet", "options": {}},
            "schemaString": json!({"type": "struct", "fields": fields}).to_string(),
            "partitionColumns": [],
            "configuration": {"delta.enableDeletionVectors": "true"},
            "createdTime": now_ms,
        }}),
    ]
}

fn add(table: &Table, file: &DataFile, vector: Option<Value>, now_ms: u64) -> Value {
    let mut add = json!({
        "path": file.path,
        "partitionValues": {},
        "size": file.size_bytes,
        "modificationTime": now_ms,
        "dataChange": true,
        "stats": statistics(table, file, vector.is_none()),
    });
    if let Some(vector) = vector {
        add["deletionVector"] = vector;
    }
    json!({"add": add})
}

/// Returns the statistics JSON of a file. The JSON is built as text, so that
/// decimals keep all their digits.
fn statistics(table: &Table, file: &DataFile, has_tight_bounds: bool) -> String {
    let members = |value: fn(&ColumnStatistics) -> Option<String>| {
        let columns = table.columns.iter().zip(&file.statistics);
        let members = columns.filter_map(|(column, known)| Some(format!("{}:{}", json!(column.name), value(known)?)));
        members.collect::<Vec<_>>().join(",")
    };
    format!(
        r#"{{"numRecords":{},"minValues":{{{}}},"maxValues":{{{}}},"nullCount":{{{}}},"tightBounds":{has_tight_bounds}}}"#,
        file.rows,
        members(|known| bound(known.lower.as_ref()?)),
        members(|known| bound(known.upper.as_ref()?)),
        members(|known| Some(known.nulls?.to_string())),
    )
}

/// Formats a column bound as JSON. Returns `None` for floating-point columns, since Parquet's bounds leave out NaN.
fn bound(value: &ScalarValue) -> Option<String> {
    match value {
        ScalarValue::Int32(_) | ScalarValue::Int64(_) => Some(value.to_string()),
        ScalarValue::Date32(_) | ScalarValue::Utf8(_) => Some(json!(value.to_string()).to_string()),
        ScalarValue::Decimal128(Some(unscaled), precision, scale) => {
            Some(Decimal128Type::format_decimal(*unscaled, *precision, *scale))
        }
        _ => None,
    }
}

/// Appends a deletion vector (its size, bitmap and checksum) to `file`, and returns the vector's descriptor.
fn write_vector(file: &mut Vec<u8>, uuid: Uuid, rows: &RoaringTreemap) -> Result<Value> {
    let mut bitmap = BITMAP_MAGIC.to_le_bytes().to_vec();
    rows.serialize_into(&mut bitmap)?;
    let mut checksum = Crc::new();
    checksum.update(&bitmap);
    let offset = file.len();
    file.extend(u32::try_from(bitmap.len())?.to_be_bytes());
    file.extend(&bitmap);
    file.extend(checksum.sum().to_be_bytes());
    Ok(json!({
        "storageType": "u",
        "pathOrInlineDv": z85::encode(uuid.as_bytes()),
        "offset": offset,
        "sizeInBytes": bitmap.len(),
        "cardinality": rows.len(),
    }))
}
