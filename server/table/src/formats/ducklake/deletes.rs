//! Combines into one bitmap all the reasons for which a row of a data file is not part of a snapshot.
//!
//! | reason | recorded in |
//! |---|---|
//! | The row was deleted | the database, or a delete file. A delete file may also hold the deletes of later snapshots |
//! | The row was inserted by a later snapshot | a hidden column of a merged or flushed data file |

use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Field, Int64Type, Schema};
use flightcache_proto::Result;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use roaring::RoaringTreemap;
use xxhash_rust::xxh3::Xxh3Default;

use super::FORMAT;
use super::files::{DeleteFile, File};
use crate::formats::versioned::{MetadataReader, StatedRows};
use crate::schema::{MappingRules, with_field_id};
use crate::snapshot::{ColumnMapper, DeletedRows, DeletedRowsSource, FileRole, PartitionValues};

/// The name and the field id of the column with the snapshot that inserted or deleted each row.
const SNAPSHOT_COLUMN: &str = "_ducklake_internal_snapshot_id";
const SNAPSHOT_FIELD_ID: i64 = 2_147_483_539;

#[derive(Clone)]
pub(super) struct FileDeletes {
    pub(super) reader: MetadataReader,
    /// The identity under which the data file's footer is cached.
    pub(super) identity: u64,
    pub(super) file: Arc<File>,
    /// The snapshot that is read, or `None` for the newest, which no file has anything after.
    pub(super) as_of: Option<i64>,
}

impl File {
    /// Returns `as_of` if the file has rows that were inserted after that snapshot.
    fn has_rows_after(&self, as_of: Option<i64>) -> Option<i64> {
        as_of.filter(|&snapshot| self.partial_max > Some(snapshot))
    }

    /// Returns the row counts that the catalog states. They are exact only if no row is left out, because deletes can overlap.
    pub(super) fn stated_rows(&self, as_of: Option<i64>) -> StatedRows {
        let later_rows = self.has_rows_after(as_of).map(|_| self.rows.max(1));
        let deletes = self.delete_files.iter().map(|delete| delete.rows.max(1)).chain(later_rows);
        let max_deleted = deletes.fold(self.inlined_deletes.len() as u64, u64::saturating_add);
        StatedRows { stored: Some(self.rows), max_deleted, is_exact: max_deleted == 0 }
    }
}

impl FileDeletes {
    async fn bitmap(self, rows: u64) -> Result<(DeletedRows, u64)> {
        let mut deleted: RoaringTreemap = self.file.inlined_deletes.iter().copied().collect();
        for delete in &self.file.delete_files {
            self.add_deleted(delete, &mut deleted).await?;
        }
        if let Some(snapshot) = self.file.has_rows_after(self.as_of) {
            self.add_later(snapshot, &mut deleted).await?;
        }
        let deleted = DeletedRows::at(deleted.iter().take_while(|&position| position < rows), rows);
        let bytes = deleted.weight_bytes() as u64;
        Ok((deleted, bytes))
    }

    async fn add_deleted(&self, delete: &DeleteFile, deleted: &mut RoaringTreemap) -> Result<()> {
        let file = self.reader.data_file(self.identity, &delete.url, delete.size, PartitionValues::Stated(Arc::default()))?;
        // The catalog does not reliably say whether the file has the column of snapshots. If it is missing, it reads as NULL.
        let fields = vec![Field::new("pos", DataType::Int64, false), Field::new(SNAPSHOT_COLUMN, DataType::Int64, true)];
        let rules = MappingRules { is_declared: true, ..MappingRules::default() };
        let mut batches = self.reader.files().rows(file, ColumnMapper::new(Arc::new(Schema::new(fields)), rules), FileRole::Data);
        while let Some(batch) = batches.try_next().await.map_err(|error| FORMAT.of_delete_file(error))? {
            let positions = batch.column(0).as_primitive::<Int64Type>().values();
            for (&position, snapshot) in positions.iter().zip(batch.column(1).as_primitive::<Int64Type>()) {
                if self.as_of.is_none() || snapshot <= self.as_of {
                    deleted
                        .insert(position.try_into().map_err(|_| FORMAT.damaged(&delete.url, "a deleted position is negative"))?);
                }
            }
        }
        Ok(())
    }

    async fn add_later(&self, snapshot: i64, deleted: &mut RoaringTreemap) -> Result<()> {
        let file =
            self.reader.data_file(self.identity, &self.file.url, self.file.size, PartitionValues::Stated(Arc::default()))?;
        let field = with_field_id(Field::new(SNAPSHOT_COLUMN, DataType::Int64, false), SNAPSHOT_FIELD_ID);
        let rules = MappingRules { by_field_id: true, is_declared: true, ..MappingRules::default() };
        let mut batches =
            self.reader.files().rows(file, ColumnMapper::new(Arc::new(Schema::new(vec![field])), rules), FileRole::Data);
        let mut first = 0;
        while let Some(batch) = batches.try_next().await? {
            let snapshots = batch.column(0).as_primitive::<Int64Type>().values();
            deleted.extend((first..).zip(snapshots).filter(|(_, inserted)| **inserted > snapshot).map(|(position, _)| position));
            first += batch.num_rows() as u64;
        }
        Ok(())
    }
}

impl DeletedRowsSource for FileDeletes {
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>> {
        async move {
            DeletedRows::check_rows(&self.file.url, rows)?;
            let mut hasher = Xxh3Default::new();
            (self.identity, &self.file, self.as_of, rows).hash(&mut hasher);
            let what = format!("deleted rows {}", hasher.finish());
            let deleted = self.reader.cached(&self.file.url, &what, |_| self.clone().bitmap(rows)).await;
            Ok(deleted.map_err(|error| self.reader.outdated(error))?.shared())
        }
        .boxed()
    }
}
