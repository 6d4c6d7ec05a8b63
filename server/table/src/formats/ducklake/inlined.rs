//! Rows that lie in the catalog's database instead of a data file.
//!
//! The database has one table of such rows for each version of a table's schema. Each of them is encoded as a small Parquet file
//! in memory, with the types and field ids of that version. A scan then reads it like any other file.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, ListArray, MapArray, RecordBatch, StructArray, new_null_array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, Schema};
use bytes::Bytes;
use datafusion::common::ScalarValue;
use flightcache_database::Value;
use flightcache_object::ObjectRef;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use xxhash_rust::xxh3::Xxh3Default;

use super::columns::{Column, ColumnHistory, plain_type};
use super::head::Version;
use super::lake::{Cells, Reading, damaged, visible};
use super::notation::{self, Datum};
use super::values;
use crate::formats::versioned::MetadataReader;

/// Maximum memory size of one table's inlined rows, in bytes.
const MAX_BYTES: u64 = 256 << 20;
/// The number of columns that precede the table's own: the row's id, its first snapshot, and the snapshot that deleted it.
const OWN_COLUMNS_FROM: usize = 3;

/// The inlined rows of a table at one snapshot.
#[derive(Clone, Default)]
pub(super) struct Inlined {
    /// The files by schema version.
    pub(super) files: BTreeMap<i64, InlinedFile>,
    /// The ids and types of the columns with a value that cannot be parsed.
    pub(super) unreadable: BTreeMap<i64, String>,
}

#[derive(Clone)]
pub(super) struct InlinedFile {
    pub(super) object: ObjectRef,
    pub(super) size: u64,
    /// The file's rows, to which those of later commits are appended.
    pub(super) rows: RecordBatch,
    /// A hash of the columns and the rows, as the database returned them.
    hash: u128,
}

/// The rows of one schema version, as the database returned them.
pub(super) struct InlinedRows {
    schema_version: i64,
    columns: Vec<Column>,
    rows: Vec<Cells>,
}

/// Reads the inlined rows that were added after the snapshot `after`, and are visible at `snapshot`.
pub(super) async fn read(
    reading: &mut Reading,
    table: i64,
    history: &ColumnHistory,
    after: i64,
    snapshot: i64,
) -> Result<Vec<InlinedRows>> {
    // Many schema versions have no row of their own in `schema_versions`. The table's last change before them counts then.
    let columns = format!(
        "table_name, schema_version, (SELECT max(v.begin_snapshot) FROM {} v \
         WHERE (v.table_id = i.table_id OR v.table_id IS NULL) AND v.schema_version <= i.schema_version)",
        reading.lake.table("schema_versions")
    );
    let mut all = Vec::new();
    for mut listed in reading.select(&columns, "inlined_data_tables", &format!("i WHERE i.table_id = {table}")).await? {
        let name = listed.text()?;
        let schema_version = listed.integer()?;
        let stored = reading.transaction.columns(&name).await?;
        let Some(([row_id, begin, end], own)) = stored.split_first_chunk::<OWN_COLUMNS_FROM>() else {
            return Err(damaged("a table of inlined rows is missing"));
        };
        // The first three columns have other names in version 1.1, where a user's column may have one of their old names.
        let renamed: Vec<String> = own.iter().enumerate().map(|(at, column)| format!("{} AS c{at}", column.selected())).collect();
        let selected: Vec<String> = (0..own.len()).map(|at| format!("c{at}")).collect();
        let sql = format!(
            "SELECT {} FROM (SELECT {} AS row_id, {} AS begin_snapshot, {} AS end_snapshot, {} FROM {}) i \
             WHERE {} ORDER BY begin_snapshot, row_id",
            selected.join(", "),
            row_id.selected(),
            begin.selected(),
            end.selected(),
            renamed.join(", "),
            reading.lake.database.table(&name),
            visible(after, snapshot),
        );
        let max_bytes = reading.max_bytes.min(MAX_BYTES);
        let rows = match reading.transaction.query(&sql, max_bytes).await {
            Err(error) if error.kind == ErrorKind::ResourceExhausted => return Err(too_large(max_bytes)),
            rows => rows?,
        };
        if rows.is_empty() {
            continue;
        }
        let columns = history.at(listed.optional_integer()?.unwrap_or(-1))?;
        // PostgreSQL cuts long names.
        let is_named_so = |at: usize| columns[at].name.to_lowercase().starts_with(&own[at].name.to_lowercase());
        if columns.len() != own.len() || !(0..own.len()).all(is_named_so) {
            return Err(damaged("a table of inlined rows lacks the columns of its schema version"));
        }
        all.push(InlinedRows { schema_version, columns, rows: rows.into_iter().map(Cells::new).collect() });
    }
    Ok(all)
}

fn too_large(max_bytes: u64) -> Error {
    let message = format!("a table's inlined rows take more than {max_bytes} bytes: run ducklake_flush_inlined_data");
    Error::new(ErrorKind::ResourceExhausted, message)
}

impl Inlined {
    /// Appends rows to the files of their schema versions. The files do not depend on the steps in which their rows were added,
    /// so all nodes give them the same names. May block.
    pub(super) fn append(mut self, added: Vec<InlinedRows>, version: Version, reader: &MetadataReader) -> Result<Self> {
        let failed = |error: &dyn std::error::Error| Error::internal(format!("encoding inlined rows: {error}"));
        for InlinedRows { schema_version, columns, mut rows } in added {
            let before = self.files.remove(&schema_version);
            let first = before.as_ref().map_or_else(|| hash_of(&(&columns, version)), |file| file.hash);
            let hash = rows.iter().fold(first, |hash, row| hash_of(&(hash, row.values())));
            let mut fields = Vec::new();
            let mut arrays = Vec::new();
            for column in &columns {
                let field = column.inlined_field();
                let parse = |row: &mut Cells| {
                    datum(row.value(), column, version).unwrap_or_else(|| {
                        self.unreadable.insert(column.id, column.kind.clone());
                        Datum::Null
                    })
                };
                let values = array(field.data_type(), rows.iter_mut().map(parse).collect());
                arrays.push(values.ok_or_else(|| damaged("an inlined map has a key that is NULL"))?);
                fields.push(field);
            }
            let schema = Arc::new(Schema::new(fields));
            let new = RecordBatch::try_new(Arc::clone(&schema), arrays).map_err(|e| failed(&e))?;
            let old = before.as_ref().map(|file| &file.rows);
            let rows = concat_batches(&schema, old.into_iter().chain([&new])).map_err(|e| failed(&e))?;
            let bytes = encode(&rows).map_err(|e| failed(&e))?;
            let size = bytes.len() as u64;
            // Cached footers and plans keep the bytes alive after the state is gone, so the bytes have a charge of their own.
            let object = reader.source().generated(reader.location(), hash, bytes, reader.memory().charge_resident(size))?;
            self.files.insert(schema_version, InlinedFile { object, size, rows, hash });
        }
        if self.weight_bytes() > MAX_BYTES { Err(too_large(MAX_BYTES)) } else { Ok(self) }
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        self.files.values().map(|file| file.rows.get_array_memory_size() as u64).sum()
    }
}

fn hash_of(value: &impl Hash) -> u128 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

fn encode(rows: &RecordBatch) -> parquet::errors::Result<Bytes> {
    let options = ArrowWriterOptions::new().with_skip_arrow_metadata(true);
    let mut writer = ArrowWriter::try_new_with_options(Vec::new(), rows.schema(), options)?;
    writer.write(rows)?;
    Ok(writer.into_inner()?.into_boxed_slice().into())
}

fn datum(value: Value, column: &Column, version: Version) -> Option<Datum> {
    let bytes_of = |bytes: &[u8]| Datum::Plain(ScalarValue::Binary(Some(bytes.to_vec())));
    match (value, column.kind.as_str()) {
        (Value::Null, _) => Some(Datum::Null),
        (Value::Bytes(bytes), "blob") => Some(bytes_of(&bytes)),
        (Value::Bytes(bytes), "variant") => {
            let (metadata, value) = bytes.split_at_checked(variant_metadata_bytes(&bytes)?)?;
            Some(Datum::Nested(vec![bytes_of(metadata), bytes_of(value)]))
        }
        (value, "list" | "map" | "struct") => notation::parse(&values::text_of(value)?, column, version),
        (value, kind) => values::parse(&values::text_of(value)?, &plain_type(kind)?).map(Datum::Plain),
    }
}

/// Returns the length of the metadata with which an inlined variant begins. The metadata consists of a header byte, the number of
/// keys, one more offset than there are keys, and the keys.
fn variant_metadata_bytes(bytes: &[u8]) -> Option<usize> {
    let header = bytes.first().filter(|&&header| header % 16 == 1)?;
    let width = usize::from(header >> 6) + 1;
    let number = |at: usize| Some(bytes.get(at..at + width)?.iter().rfold(0, |number, &byte| number << 8 | usize::from(byte)));
    let last_offset_at = 1 + width * (number(1)? + 1);
    Some(last_offset_at + width + number(last_offset_at)?)
}

fn array(data_type: &DataType, values: Vec<Datum>) -> Option<ArrayRef> {
    if values.is_empty() || data_type.is_null() {
        return Some(new_null_array(data_type, values.len()));
    }
    if !data_type.is_nested() {
        let null = ScalarValue::try_from(data_type).ok()?;
        let scalar = |value: Datum| match value {
            Datum::Plain(ScalarValue::IntervalMonthDayNano(Some(interval))) => {
                ScalarValue::FixedSizeBinary(16, Some(crate::schema::interval_bytes(interval)))
            }
            Datum::Plain(value) => value,
            _ => null.clone(),
        };
        return ScalarValue::iter_to_array(values.into_iter().map(scalar)).ok();
    }
    let nulls: NullBuffer = values.iter().map(|value| matches!(value, Datum::Nested(_))).collect();
    let parts = values.into_iter().map(|value| if let Datum::Nested(parts) = value { parts } else { Vec::new() });
    let parts: Vec<Vec<Datum>> = parts.collect();
    let offsets = OffsetBuffer::<i32>::from_lengths(parts.iter().map(Vec::len));
    Some(match data_type {
        DataType::List(item) => {
            let items = array(item.data_type(), parts.into_iter().flatten().collect())?;
            Arc::new(ListArray::try_new(Arc::clone(item), offsets, items, Some(nulls)).ok()?)
        }
        DataType::Map(entry, _) => {
            let entries = array(entry.data_type(), parts.into_iter().flatten().collect())?;
            Arc::new(MapArray::try_new(Arc::clone(entry), offsets, entries.as_struct().clone(), Some(nulls), false).ok()?)
        }
        DataType::Struct(fields) => {
            let mut rows: Vec<_> = parts.into_iter().map(Vec::into_iter).collect();
            let mut columns = Vec::new();
            for field in fields {
                columns.push(array(field.data_type(), rows.iter_mut().map(|row| row.next().unwrap_or(Datum::Null)).collect())?);
            }
            Arc::new(StructArray::try_new(fields.clone(), columns, Some(nulls)).ok()?)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variant_is_split_after_its_last_key() {
        assert_eq!(variant_metadata_bytes(&[0x01, 0, 0, 0x0C, 42]), Some(3));
        assert_eq!(variant_metadata_bytes(&[0x11, 2, 0, 1, 3, b'a', b'b', b'c', 0]), Some(8));
        assert_eq!(variant_metadata_bytes(&[0x41, 1, 0, 0, 0, 1, 0, b'a', 0]), Some(8));
        assert_eq!([&[][..], &[0x02, 0, 0], &[0x01, 9, 0]].map(variant_metadata_bytes), [None; 3]);
    }
}
