//! A small writer of Delta tables, for the quickstart. It appends Parquet files and deletes rows by position.
//!
//! It shares no code with the server's readers. `data_file` reads a file's columns and statistics. `delta` turns a commit into the objects
//! to store.

mod data_file;
mod delta;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use roaring::RoaringTreemap;
use uuid::Uuid;

use data_file::Column;
pub(crate) use data_file::DataFile;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Creates one table in a directory of a store.
pub(crate) struct TableWriter {
    store: Arc<dyn ObjectStore>,
    directory: String,
    table: Table,
    log: delta::Log,
}

/// The table-level properties that the log records.
struct Table {
    uuid: Uuid,
    /// The table's columns, taken from its first file.
    columns: Vec<Column>,
}

/// The change that one commit makes to a table.
#[derive(Clone, Copy)]
enum Change<'a> {
    Append(&'a [DataFile]),
    Delete(&'a [(DataFile, RoaringTreemap)]),
}

/// The objects of a commit, by their paths in the table's directory. They are stored in order, and the last one publishes the commit.
type Objects = Vec<(String, Vec<u8>)>;

impl TableWriter {
    /// Creates a writer for a new table, which has no commits yet.
    pub(crate) fn new(store: Arc<dyn ObjectStore>, directory: &str) -> Self {
        let table = Table { uuid: Uuid::new_v4(), columns: Vec::new() };
        Self { store, directory: directory.to_owned(), table, log: delta::Log::default() }
    }

    /// Stores a Parquet file for a later [`Self::append`]. The path is relative to the table, and must need no escaping in a URL.
    pub(crate) async fn put_file(&mut self, path: &str, parquet: Bytes) -> Result<DataFile> {
        let described = DataFile::read(path, &parquet);
        let (file, columns) = described.map_err(|error| format!("{}/{path}: {error}", self.directory))?;
        if self.table.columns.is_empty() {
            self.table.columns = columns;
        } else if self.table.columns != columns {
            return Err(format!("{}/{path}: its columns differ from those of the table's first file", self.directory).into());
        }
        self.put(path, parquet).await?;
        Ok(file)
    }

    /// Commits the addition of `files` to the table.
    pub(crate) async fn append(&mut self, files: &[DataFile]) -> Result<()> {
        self.commit(Change::Append(files)).await
    }

    /// Commits the deletion of rows, by their positions in their files. The files must have no deleted rows yet.
    pub(crate) async fn delete(&mut self, rows: &[(DataFile, RoaringTreemap)]) -> Result<()> {
        self.commit(Change::Delete(rows)).await
    }

    async fn commit(&mut self, change: Change<'_>) -> Result<()> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
        let objects = self.log.commit(&self.table, change, now_ms)?;
        for (path, bytes) in objects {
            self.put(&path, bytes.into()).await?;
        }
        Ok(())
    }

    async fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        self.store.put(&Path::parse(format!("{}/{path}", self.directory))?, bytes.into()).await?;
        Ok(())
    }
}
