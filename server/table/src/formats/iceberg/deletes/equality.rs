//! Equality deletes: rows are deleted by the values of their key fields. NULL equals NULL.
//!
//! Streaming writers leave hundreds of equality delete files. The files with the same partition and key fields are merged into
//! one map from each key to the last sequence number that deleted it, so each row of a data file needs only one lookup.

use std::collections::HashMap;
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch};
use arrow::compute::{is_null, nullif};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, Rows, SortField};
use flightcache_proto::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use roaring::RoaringTreemap;
use xxhash_rust::xxh3::Xxh3Default;

use super::{DeleteFile, FILES_AT_A_TIME};
use crate::formats::iceberg::FORMAT;
use crate::formats::iceberg::metadata::TableMetadata;
use crate::formats::versioned::MetadataReader;
use crate::snapshot::{ColumnMapper, DataFile, FileRole, PartitionValues};

/// Memory overhead of one key in the map, in bytes.
const KEY_BYTES: usize = 56;

/// The equality delete files of one partition that have the same key fields.
pub(super) struct Group {
    pub(super) ids: Vec<i32>,
    files: Vec<Arc<DeleteFile>>,
    hash: u64,
}

/// For each deleted key in Arrow's row format, the last sequence number that deleted it.
type DeletedKeys = HashMap<Box<[u8]>, i64>;

impl Group {
    pub(super) fn new(ids: Vec<i32>, files: Vec<Arc<DeleteFile>>) -> Self {
        let mut hasher = Xxh3Default::new();
        files.hash(&mut hasher);
        Self { ids, files, hash: hasher.finish() }
    }

    /// Returns the delete files that apply to a data file with this sequence number.
    pub(super) fn after(&self, sequence: i64) -> impl Iterator<Item = &Arc<DeleteFile>> {
        self.files.iter().filter(move |file| file.sequence > sequence)
    }

    /// Returns the positions of the rows that the group deletes in `file`, whose sequence number is `sequence`.
    pub(super) async fn matches(
        self: &Arc<Self>,
        reader: &MetadataReader,
        metadata: &Arc<TableMetadata>,
        file: &DataFile,
        sequence: i64,
    ) -> Result<RoaringTreemap> {
        let mapper = self.mapper(metadata)?;
        // The types are part of the cache key, because widening a key field changes its encoded bytes.
        let types: Vec<String> = mapper.schema().fields().iter().map(|field| field.data_type().to_string()).collect();
        let what = format!("keys {} {} {types:?}", metadata.identity, self.hash);
        let keys = reader.cached(reader.location(), &what, |reader| Arc::clone(self).read(reader, Arc::clone(metadata))).await?;
        let mut batches = reader.files().rows(file.clone(), mapper, FileRole::Data);
        let mut deleted = RoaringTreemap::new();
        let mut first = 0;
        while let Some(batch) = batches.try_next().await? {
            let rows = key_rows(&batch)?;
            let is_deleted = |&row: &usize| keys.get(rows.row(row).data()).is_some_and(|&last| last > sequence);
            deleted.extend((0..batch.num_rows()).filter(is_deleted).map(|row| first + row as u64));
            first += batch.num_rows() as u64;
        }
        Ok(deleted)
    }

    /// Returns a mapper that reads the key fields of the equality deletes. Each key field is read as its top-level column, with
    /// all unrelated struct fields removed.
    fn mapper(&self, metadata: &TableMetadata) -> Result<ColumnMapper> {
        let fields = self.ids.iter().map(|&id| metadata.key_field(id)).collect::<Result<Vec<_>>>()?;
        let (schema, rules) = metadata.to_arrow(&fields)?;
        Ok(ColumnMapper::new(Arc::new(schema), rules))
    }

    async fn read(self: Arc<Self>, reader: MetadataReader, metadata: Arc<TableMetadata>) -> Result<(DeletedKeys, u64)> {
        let open = |delete: &Arc<DeleteFile>| {
            let file = reader.data_file(metadata.identity, &delete.url, delete.size, PartitionValues::Stated(Arc::default()))?;
            let sequence = delete.sequence;
            Ok(reader.files().rows(file, self.mapper(&metadata)?, FileRole::Deletes).map_ok(move |batch| (batch, sequence)))
        };
        let files = self.files.iter().map(open).collect::<Result<Vec<_>>>()?;
        let mut batches = futures::stream::iter(files).flatten_unordered(FILES_AT_A_TIME).boxed();
        let mut keys = DeletedKeys::new();
        let mut bytes = 0;
        while let Some((batch, sequence)) = batches.try_next().await.map_err(|error| FORMAT.of_delete_file(error))? {
            for key in &key_rows(&batch)? {
                let last = keys.entry(key.data().into()).or_insert_with(|| {
                    bytes += (KEY_BYTES + key.data().len()) as u64;
                    sequence
                });
                *last = sequence.max(*last);
            }
            reader.check_size(reader.location(), bytes)?;
        }
        Ok((keys, bytes))
    }
}

/// Encodes the keys of a batch in Arrow's row format. A field of a NULL struct counts as NULL.
fn key_rows(batch: &RecordBatch) -> Result<Rows> {
    fn leaf(column: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        column
            .as_struct_opt()
            .map_or_else(|| Ok(Arc::clone(column)), |parent| leaf(&nullif(parent.column(0), &is_null(parent)?)?))
    }
    let rows = || {
        let columns = batch.columns().iter().map(leaf).collect::<Result<Vec<_>, _>>()?;
        RowConverter::new(columns.iter().map(|column| SortField::new(column.data_type().clone())).collect())?
            .convert_columns(&columns)
    };
    rows().map_err(|e| Error::internal(format!("the keys of equality deletes: {e}")))
}
