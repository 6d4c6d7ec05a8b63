//! An open table, of any format.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Field, SchemaRef};
use datafusion::common::ScalarValue;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::schema::SnapshotHeader;
use flightcache_object::ObjectRef;
use flightcache_proto::{Error, Result};
use tokio::time::Instant;

use crate::definition::TableDefinition;
use crate::formats::Directory;
use crate::formats::{Ends, Format, ListedDirectory, PartialDirectory, TableVersion, VersionedTable};
use crate::snapshot::{FooterReader, PartitionFilter, Snapshot, Wanted};

/// An open table. All its snapshots come from the same listing, or from the same state of its metadata.
pub struct Table {
    pub(super) definition: TableDefinition,
    pub(super) files: TableFiles,
}

pub(crate) enum TableFiles {
    Directory(Directory),
    Versioned(VersionedTable),
}

impl Table {
    /// Returns the table's definition. Its URL is canonical, so the URL of a directory ends in `/`.
    pub fn definition(&self) -> &TableDefinition {
        &self.definition
    }

    /// Returns whether this is an Iceberg or Delta table, whose metadata states the schema and whose files are never overwritten.
    pub fn is_versioned(&self) -> bool {
        matches!(self.files, TableFiles::Versioned(_))
    }

    /// Returns the table's format, as written after `STORED AS`, and the URL of its directory or object.
    pub fn format_and_location(&self) -> (&'static str, &str) {
        let TableFiles::Versioned(table) = &self.files else { return ("PARQUET", self.definition.url()) };
        let pinned = &table.state.header().pinned;
        let format = match pinned.format() {
            Format::Iceberg => "ICEBERG",
            Format::Delta => "DELTA",
            Format::DuckLake => "DUCKLAKE",
        };
        (format, &pinned.location)
    }

    /// Adds the table and its snapshot to a request's record.
    pub fn note_snapshot(&self, meter: &ScanMeter) {
        let summary = if let TableFiles::Versioned(table) = &self.files { Some(&table.state.header().summary) } else { None };
        meter.reads_snapshot(self.format_and_location().1, summary.and_then(|summary| summary.snapshot.as_deref()));
    }

    /// Returns the snapshots that time travel can open, the oldest first.
    pub async fn versions(&self) -> Result<Vec<TableVersion>> {
        let TableFiles::Versioned(table) = &self.files else {
            let url = self.definition.url();
            return Err(Error::invalid(format!("{url}: it has no snapshots, as it is no Iceberg, Delta or DuckLake table")));
        };
        table.state.versions(&table.reader).await
    }

    /// Returns a hash of a directory table's listings, and the time of the oldest listing. Returns `None` unless the listings
    /// include every file's version. While they are fresh, no file needs to be revalidated individually. For a large directory,
    /// only the listings that the request has used so far are included.
    pub fn versioned_listing(&self) -> Option<(u64, Instant)> {
        self.directory()?.listed()?.versioned_listing()
    }

    /// Returns an id of the table's snapshot or listing. A single object has none.
    pub fn state_id(&self) -> Option<u64> {
        match &self.files {
            TableFiles::Directory(_) => self.versioned_listing().map(|(id, _)| id),
            TableFiles::Versioned(table) => Some(table.state.header().pinned.id),
        }
    }

    /// Returns a snapshot of the table with the files that a scan may need.
    pub async fn snapshot(&self, wanted: Wanted<'_>, footers: &dyn FooterReader) -> Result<Snapshot> {
        match &self.files {
            TableFiles::Directory(directory) => directory.snapshot(&self.definition, wanted, Ends::Skipped, footers).await,
            TableFiles::Versioned(table) => table.snapshot(&self.definition, wanted).await,
        }
    }

    /// Returns the table's schema, and the header that accompanies the schema in tickets. Opens no file if the columns are
    /// declared, or stated by the table's metadata.
    pub async fn schema(&self, footers: &dyn FooterReader) -> Result<(SnapshotHeader, SchemaRef)> {
        let stated = match &self.files {
            TableFiles::Directory(directory) => directory.declared(&self.definition)?,
            TableFiles::Versioned(table) => Some(table.with_files(&self.definition, Vec::new())),
        };
        let snapshot = match (stated, self.partial_directory()) {
            (Some(stated), _) => stated,
            (None, Some(directory)) if directory.has_sampled_schema(footers).await? => {
                directory.snapshot(Wanted { names_columns: true, rows: Some(0), filter: None }, footers).await?
            }
            (None, _) => self.snapshot(Wanted::default(), footers).await?,
        };
        Ok((snapshot.header(), Arc::clone(snapshot.schema())))
    }

    pub(crate) fn directory(&self) -> Option<&Directory> {
        if let TableFiles::Directory(directory) = &self.files { Some(directory) } else { None }
    }

    /// Returns the URLs of a directory's files. For a large directory, these are only the files that its snapshots have listed.
    /// The result is empty for other formats, which have no listing.
    pub fn listed_urls(&self) -> Vec<Arc<str>> {
        self.directory().and_then(Directory::listed).map_or_default(ListedDirectory::listed_urls)
    }

    /// Returns the modification time of a directory's file, in milliseconds since 1970.
    pub fn modified_ms(&self, object: &ObjectRef) -> Option<i64> {
        self.directory()?.listed()?.modified_ms(object)
    }

    /// Returns a handle for opening only the files of this table that a statement needs. Returns `None` if the table is not a
    /// listed directory, if its columns are declared, or if it uses `full_schema`.
    pub fn partial_directory(&self) -> Option<PartialDirectory<'_>> {
        let TableFiles::Directory(Directory::Listed(listed)) = &self.files else { return None };
        let is_fixed = listed.has_full_schema(&self.definition) || self.definition.declaration().ok()?.is_complete;
        (!is_fixed).then_some(PartialDirectory { definition: &self.definition, listed })
    }

    /// Returns the partition columns, if the table is a listed directory.
    pub fn listed_partitions(&self) -> Option<&[Field]> {
        Some(self.directory()?.listed()?.partitions(&self.definition))
    }

    /// Returns the same open table with the column `folder_time` added. Returns `None` if the table already has that column, or
    /// has no dated folders.
    pub fn with_hidden_folder_time(&self) -> Option<Self> {
        let (directory, definition) = (self.directory()?, self.definition.clone().with_folder_time(Some(true)));
        let is_hidden = directory.has_folder_time(&definition) && !directory.has_folder_time(&self.definition);
        is_hidden.then(|| Self { definition, files: TableFiles::Directory(directory.clone()) })
    }

    /// Lists the folders of a directory that may match `filter`. Afterwards, [`Table::versioned_listing`] covers these folders.
    pub async fn list(&self, filter: Option<&dyn PartitionFilter>, footers: &dyn FooterReader) -> Result<()> {
        let Some(listed) = self.directory().and_then(Directory::listed) else { return Ok(()) };
        listed.scan(&self.definition, footers).list_for(filter).await
    }

    /// Lists all of a large directory, and adds the partition columns that the sample of its paths missed. Does nothing if the
    /// columns are declared. Existing partition columns keep their types unless `with_types` is set. Returns whether the
    /// partition columns now differ from the sampled ones.
    pub async fn list_all_keys(&self, with_types: bool, footers: &dyn FooterReader) -> Result<bool> {
        let Some(ListedDirectory::Large(large)) = self.directory().and_then(Directory::listed) else { return Ok(false) };
        Ok(!self.definition.declaration()?.is_complete && large.list_all_keys(with_types, footers.meter()).await?)
    }

    /// Like [`PartialDirectory::extreme`], but also works for a directory with declared columns or with `full_schema`.
    pub async fn extreme(&self, column: &Field, is_greatest: bool, footers: &dyn FooterReader) -> Result<Option<ScalarValue>> {
        let TableFiles::Directory(Directory::Listed(listed)) = &self.files else { return Ok(None) };
        if !listed.partitions(&self.definition).iter().any(|key| key.name().to_lowercase() == column.name().to_lowercase()) {
            return Ok(None);
        }
        PartialDirectory { definition: &self.definition, listed }.extreme(column, is_greatest, footers).await
    }

    /// Returns the distinct values of the partition `columns`, and the number of rows for each. The counts are exact for the
    /// values that match `filter`, which must refer to no other columns. Returns `None` unless the table's metadata states these
    /// values for every file.
    pub async fn rows_by_partition(
        &self,
        columns: &[String],
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<Option<(RecordBatch, Vec<u64>)>> {
        let TableFiles::Versioned(table) = &self.files else { return Ok(None) };
        table.rows_by_partition(columns, filter, footers).await
    }
}
