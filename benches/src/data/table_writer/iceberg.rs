//! Commits of an Iceberg table, format version 2, without a catalog: `version-hint.text` names the current metadata file.
//!
//! Each commit adds one manifest and one snapshot. A snapshot's id is its sequence number.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Schema};
use bytes::Bytes;
use parquet::arrow::{ArrowWriter, PARQUET_FIELD_ID_META_KEY};
use roaring::RoaringTreemap;
use serde_json::{Value, json};

use super::manifest::{self, Content, Manifest};
use super::{Change, DataFile, Objects, Result, Table, uuid_text};

/// The reserved ids of the columns of a position delete file.
const FILE_PATH_FIELD_ID: i32 = 2_147_483_546;
const POSITION_FIELD_ID: i32 = 2_147_483_545;

#[derive(Default)]
pub(super) struct Log {
    manifests: Vec<Manifest>,
    snapshots: Vec<Value>,
}

impl Log {
    pub(super) fn commit(&mut self, table: &Table, change: Change<'_>, now_ms: u64) -> Result<Objects> {
        let number = self.snapshots.len() as u64 + 1;
        let mut objects = Objects::new();
        let mut delete_files = Vec::new();
        let (operation, content, files) = match change {
            Change::Append(files) => ("append", Content::Data, files),
            Change::Delete(deletes) => {
                for (at, (data_file, rows)) in deletes.iter().enumerate() {
                    let path = format!("data/deletes-{number}-{at}.parquet");
                    let parquet = position_deletes(&format!("{}/{}", table.location, data_file.path), rows)?;
                    let (file, _) = DataFile::read(&path, &parquet)?;
                    delete_files.push(file);
                    objects.push((path, parquet.into()));
                }
                ("delete", Content::PositionDeletes, delete_files.as_slice())
            }
        };
        let manifest_path = format!("metadata/manifest-{number}.avro");
        let (manifest, bytes) = Manifest::write(table, &manifest_path, content, number, files);
        self.manifests.push(manifest);
        objects.push((manifest_path, bytes));

        let list_path = format!("metadata/snap-{number}.avro");
        let mut snapshot = json!({
            "snapshot-id": number,
            "sequence-number": number,
            "timestamp-ms": now_ms,
            "manifest-list": format!("{}/{list_path}", table.location),
            "summary": {"operation": operation},
            "schema-id": 0,
        });
        if number > 1 {
            snapshot["parent-snapshot-id"] = json!(number - 1);
        }
        self.snapshots.push(snapshot);
        objects.push((list_path, manifest::list(&self.manifests, number)));
        objects.push((format!("metadata/v{number}.metadata.json"), self.metadata(table, now_ms).to_string().into_bytes()));
        objects.push(("metadata/version-hint.text".to_owned(), number.to_string().into_bytes()));
        Ok(objects)
    }

    fn metadata(&self, table: &Table, now_ms: u64) -> Value {
        let current = self.snapshots.len();
        let history: Vec<Value> = self
            .snapshots
            .iter()
            .map(|snapshot| json!({"snapshot-id": snapshot["snapshot-id"], "timestamp-ms": snapshot["timestamp-ms"]}))
            .collect();
        // Readers need a name mapping for Parquet files that have no field ids.
        let name_mapping: Value =
            table.columns.iter().map(|column| json!({"field-id": column.field_id, "names": [column.name]})).collect();
        json!({
            "format-version": 2,
            "table-uuid": uuid_text(table.uuid),
            "location": table.location,
            "last-sequence-number": current,
            "last-updated-ms": now_ms,
            "last-column-id": table.columns.iter().map(|column| column.field_id).max(),
            "schemas": [manifest::table_schema(table)],
            "current-schema-id": 0,
            "partition-specs": [{"spec-id": 0, "fields": []}],
            "default-spec-id": 0,
            "last-partition-id": 999,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "default-sort-order-id": 0,
            "properties": {"schema.name-mapping.default": name_mapping.to_string()},
            "current-snapshot-id": current,
            "refs": {"main": {"snapshot-id": current, "type": "branch"}},
            "snapshots": self.snapshots,
            "snapshot-log": history,
        })
    }
}

/// Returns a position delete file that deletes `rows` from the data file at `data_url`.
fn position_deletes(data_url: &str, rows: &RoaringTreemap) -> Result<Bytes> {
    let field = |name: &str, data_type, id: i32| {
        Field::new(name, data_type, false).with_metadata(HashMap::from([(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())]))
    };
    let fields = vec![field("file_path", DataType::Utf8, FILE_PATH_FIELD_ID), field("pos", DataType::Int64, POSITION_FIELD_ID)];
    let urls = StringArray::from_iter_values(std::iter::repeat_n(data_url, rows.len() as usize));
    let positions = Int64Array::from_iter_values(rows.iter().map(|row| row as i64));
    let batch = RecordBatch::try_new(Arc::new(Schema::new(fields)), vec![Arc::new(urls), Arc::new(positions)])?;
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), None)?;
    writer.write(&batch)?;
    Ok(writer.into_inner()?.into())
}
