//! Equality deletes: rows are deleted by the values of their key fields. NULL equals NULL.
//!
//! Streaming writers leave hundreds of equality delete files. The files with the same partition and key fields are merged into
//! one map from each key to the last sequence number that deleted it, so each row of a data file needs only one lookup.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, BooleanBufferBuilder, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat, is_null, nullif, sort, take_arrays};
use arrow::error::ArrowError;
use arrow::row::{Row, RowConverter, Rows, SortField};
use datafusion::common::DataFusionError;
use datafusion::common::hash_utils::{RandomState, create_hashes};
use flightcache_proto::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use roaring::RoaringTreemap;

use super::{DeleteFile, DeleteSet, FILES_AT_A_TIME};
use crate::formats::iceberg::FORMAT;
use crate::formats::iceberg::metadata::TableMetadata;
use crate::formats::versioned::MetadataReader;
use crate::snapshot::{ColumnMapper, DataFile, FileRole, PartitionValues};

/// Memory overhead of one key in the map, in bytes.
const KEY_BYTES: usize = 56;
/// Number of bits for each key in the filter that most rows fail, so that they need no look-up.
const FILTER_BITS: usize = 64;
/// A map has the keys of the newest 1, 8, 64 … files, so that data files of different ages share a few maps.
const FILES_FACTOR: usize = 8;

/// The equality delete files of one partition that have the same key fields.
pub(super) struct Group {
    pub(super) ids: Vec<i32>,
    /// The files, the newest first.
    files: Vec<DeleteFile>,
}

/// The keys of some delete files.
struct DeletedKeys {
    /// For each key in Arrow's row format, the last sequence number that deleted it.
    sequences: HashMap<Box<[u8]>, i64>,
    /// A bit for the hash of each key. Its length is a power of two.
    filter: BooleanBuffer,
    /// The values of the first key field in ascending order, unless one is NULL.
    first_values: Option<ArrayRef>,
}

impl Group {
    pub(super) fn new(ids: Vec<i32>, mut files: Vec<DeleteFile>) -> Self {
        files.sort_unstable_by_key(|file| std::cmp::Reverse((file.sequence, file.hash)));
        Self { ids, files }
    }

    /// Returns the delete files with a greater sequence number.
    pub(super) fn after(&self, sequence: i64) -> &[DeleteFile] {
        &self.files[..self.files.partition_point(|file| file.sequence > sequence)]
    }

    /// Returns the positions of the rows of `file` that the delete files [`after`](Self::after) `sequence` delete.
    pub(super) async fn matches(
        self: &Arc<Self>,
        reader: &MetadataReader,
        metadata: &Arc<TableMetadata>,
        file: &DataFile,
        sequence: i64,
    ) -> Result<RoaringTreemap> {
        let mut deleted = RoaringTreemap::new();
        let Some(older) = self.after(sequence).len().checked_sub(1) else { return Ok(deleted) };
        let count = FILES_FACTOR.pow(older.checked_ilog(FILES_FACTOR).map_or(0, |power| power + 1)).min(self.files.len());
        let mapper = self.mapper(metadata)?;
        // The types are part of the cache key, because widening a key field changes its encoded bytes.
        let types: Vec<String> = mapper.schema().fields().iter().map(|field| field.data_type().to_string()).collect();
        let what = format!("keys {} {} {types:?}", metadata.identity, DeleteSet::of(self.files[..count].iter()).hash);
        let read = |reader| Arc::clone(self).read(count, reader, Arc::clone(metadata));
        let keys = reader.cached(reader.location(), &what, read).await?;
        let role = keys.first_values.clone().map_or(FileRole::Data, FileRole::Searched);
        let mut batches = reader.files().rows(file.clone(), mapper, role);
        let mut first = 0;
        while let Some(batch) = batches.try_next().await? {
            if batch.num_columns() > 0 {
                let matches = keys.matches(&batch, sequence).map_err(|error| failed(&error))?;
                deleted.extend(matches.into_iter().map(|row| first + u64::from(row)));
            }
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

    /// Reads the keys of the newest `count` files.
    async fn read(
        self: Arc<Self>,
        count: usize,
        reader: MetadataReader,
        metadata: Arc<TableMetadata>,
    ) -> Result<(DeletedKeys, u64)> {
        let open = |delete: &DeleteFile| {
            let file = reader.data_file(metadata.identity, &delete.url, delete.size, PartitionValues::Stated(Arc::default()))?;
            let sequence = delete.sequence;
            Ok(reader.files().rows(file, self.mapper(&metadata)?, FileRole::Deletes).map_ok(move |batch| (batch, sequence)))
        };
        let files = self.files[..count].iter().map(open).collect::<Result<Vec<_>>>()?;
        let mut batches = futures::stream::iter(files).flatten_unordered(FILES_AT_A_TIME).boxed();
        let mut sequences = HashMap::new();
        let mut hashes = Vec::new();
        let mut first_values = Vec::new();
        let mut bytes = 0;
        while let Some((batch, sequence)) = batches.try_next().await.map_err(|error| FORMAT.of_delete_file(error))? {
            let columns = key_columns(&batch).map_err(|error| failed(&error))?;
            for key in &key_rows(&columns).map_err(|error| failed(&error))? {
                let last = sequences.entry(key.data().into()).or_insert_with(|| {
                    bytes += (KEY_BYTES + key.data().len()) as u64;
                    sequence
                });
                *last = sequence.max(*last);
            }
            hashes.extend(key_hashes(&columns).map_err(|error| failed(&error))?);
            first_values.extend((count <= FILES_FACTOR).then(|| Arc::clone(batch.column(0))));
            reader.check_size(reader.location(), bytes + size_of_val(&*hashes) as u64)?;
        }
        let bits = (sequences.len() * FILTER_BITS).next_power_of_two();
        let mut filter = BooleanBufferBuilder::new(bits);
        filter.append_n(bits, false);
        for hash in hashes {
            filter.set_bit(hash as usize & (bits - 1), true);
        }
        // Statistics say nothing of NULL and NaN. The keys of many files lie in most row groups.
        let first_values =
            concat(&first_values.iter().map(AsRef::as_ref).collect::<Vec<_>>()).and_then(|values| sort(&values, None)).ok();
        let first_values =
            first_values.filter(|it| it.null_count() == 0 && !it.data_type().is_nested() && !it.data_type().is_floating());
        bytes += (bits / 8 + first_values.as_ref().map_or(0, Array::get_array_memory_size)) as u64;
        Ok((DeletedKeys { sequences, filter: filter.finish(), first_values }, bytes))
    }
}

impl DeletedKeys {
    /// Returns the rows of a batch whose keys were deleted after `sequence`.
    fn matches(&self, batch: &RecordBatch, sequence: i64) -> Result<Vec<u32>, DataFusionError> {
        let columns = key_columns(batch)?;
        let may_match = |(_, hash): &(u32, u64)| self.filter.value(*hash as usize & (self.filter.len() - 1));
        let candidates = UInt32Array::from_iter_values((0..).zip(key_hashes(&columns)?).filter(may_match).map(|(row, _)| row));
        let keys = key_rows(&take_arrays(&columns, &candidates, None)?)?;
        let is_deleted = |(_, key): &(&u32, Row<'_>)| self.sequences.get(key.data()).is_some_and(|&last| last > sequence);
        Ok(candidates.values().iter().zip(&keys).filter(is_deleted).map(|(row, _)| *row).collect())
    }
}

/// Returns the key fields of a batch. A field of a NULL struct counts as NULL.
fn key_columns(batch: &RecordBatch) -> Result<Vec<ArrayRef>, ArrowError> {
    fn leaf(column: &ArrayRef) -> Result<ArrayRef, ArrowError> {
        column
            .as_struct_opt()
            .map_or_else(|| Ok(Arc::clone(column)), |parent| leaf(&nullif(parent.column(0), &is_null(parent)?)?))
    }
    batch.columns().iter().map(leaf).collect()
}

fn key_rows(columns: &[ArrayRef]) -> Result<Rows, ArrowError> {
    RowConverter::new(columns.iter().map(|column| SortField::new(column.data_type().clone())).collect())?.convert_columns(columns)
}

fn key_hashes(columns: &[ArrayRef]) -> Result<Vec<u64>, DataFusionError> {
    let mut hashes = vec![0; columns.first().map_or(0, Array::len)];
    create_hashes(columns, &RandomState::with_seed(0), &mut hashes)?;
    Ok(hashes)
}

fn failed(error: &dyn std::error::Error) -> Error {
    Error::internal(format!("the keys of equality deletes: {error}"))
}
