//! The code that Iceberg, Delta and `DuckLake` share. In these formats, metadata names the files of each table state, and no file
//! is ever overwritten.
//!
//! ```text
//!  location --head: the newest metadata, within the freshness limit---> TableState --pruning.rs--> DataFiles --> Snapshot
//!  ticket ----------------- PinnedState: one state, on any node ---------^
//! ```
//!
//! All metadata is read through `reader.rs`, which checks paths, and is cached within the server's memory budget (`cache.rs`).
//! `row_counts.rs` counts rows without building a snapshot.
//!
//! Tests: `ci/tests/test_formats.py`, `ci/tests/test_format_changes.py`.

mod cache;
mod deletion_vector;
mod format;
mod pruning;
mod reader;
mod row_counts;
mod selection;

use std::sync::{Arc, LazyLock};

use arrow::array::{ArrayRef, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Field, Schema, SchemaRef};
use async_trait::async_trait;
use datafusion::common::ScalarValue;
use flightcache_proto::table::TableSummary;
use flightcache_proto::{Error, ErrorKind, Result};

pub(super) use self::cache::Cached;
pub(crate) use self::cache::MetadataCache;
pub(super) use self::deletion_vector::read_deletion_vector;
pub(super) use self::format::DELTA_LOG;
pub(crate) use self::format::{Format, is_metadata_file};
pub(super) use self::pruning::{Containers, Nulls, Pruner, RangeColumn, ValueRange, above_prefix};
pub(super) use self::reader::absolute_url;
pub(crate) use self::reader::{MetadataReader, ReadContext};
use self::selection::ScannedFiles;
pub(super) use self::selection::{Selection, StatedRows, path_hash};
use crate::definition::{PinnedAt, PinnedState, TableDefinition};
use crate::schema::MappingRules;
use crate::snapshot::{DataFile, PartitionFilter, PartitionValues, Snapshot, Wanted};

/// The description of a table state, without its files.
pub(crate) struct StateHeader {
    pub(crate) pinned: PinnedState,
    /// Distinguishes this table from a table that was recreated at the same location.
    pub(crate) identity: u64,
    pub(super) schema: SchemaRef,
    pub(super) rules: MappingRules,
    /// The names of the partition columns, whose values the metadata may state for each file.
    pub(super) partitions: Vec<String>,
    /// The table summary that the `info` command shows, without the values that are computed from data files.
    pub(crate) summary: TableSummary,
}

/// A snapshot that `VERSION AS OF` can name.
pub struct TableVersion {
    pub version: i64,
    pub committed_at_ms: Option<i64>,
    /// Whether the table has this snapshot's rows now.
    pub is_current: bool,
}

/// One state of an Iceberg, Delta or `DuckLake` table.
#[async_trait]
pub(crate) trait TableState: Send + Sync {
    fn header(&self) -> &StateHeader;

    /// Returns the snapshots of the table, the oldest first. This state must be the newest.
    async fn versions(&self, reader: &MetadataReader) -> Result<Vec<TableVersion>>;

    /// Adds the files that may have matching rows to `selection`, until the selection is full.
    async fn select(&self, pruner: Option<&Pruner>, selection: &mut dyn Selection, reader: &MetadataReader) -> Result<()>;

    /// Returns the files at `urls` in order, and stops at the first URL that is not part of this state. The scan's filter has
    /// probably selected these files, so a format may use `pruner` to decide which parts of its metadata to read first.
    async fn find(
        &self,
        urls: &[&str],
        pruner: &(dyn Fn() -> Option<Arc<Pruner>> + Sync),
        reader: &MetadataReader,
    ) -> Result<Vec<DataFile>>;
}

/// A state of a table, as one request sees it.
pub(crate) struct VersionedTable {
    pub(crate) state: Cached<dyn TableState>,
    pub(crate) reader: MetadataReader,
}

impl VersionedTable {
    /// Returns a snapshot with the files that a scan may need. No footer is read.
    pub(crate) async fn snapshot(&self, definition: &TableDefinition, wanted: Wanted<'_>) -> Result<Snapshot> {
        let mut selection = ScannedFiles { files: Vec::new(), missing_rows: wanted.rows };
        self.select(wanted.filter, &mut selection).await?;
        let mut files = selection.files;
        let mut matches = may_match(files.iter(), self.state.header(), wanted.filter).into_iter();
        files.retain(|_| matches.next().unwrap_or(true));
        Ok(self.with_files(definition, files))
    }

    fn pruner(&self, filter: Option<&dyn PartitionFilter>) -> Option<Pruner> {
        let schema = &self.state.header().schema;
        Pruner::new(filter?.bind(schema)?, schema)
    }

    async fn select(&self, filter: Option<&dyn PartitionFilter>, selection: &mut dyn Selection) -> Result<()> {
        let pruner = self.pruner(filter);
        self.state.select(pruner.as_ref(), selection, &self.reader).await.map_err(|error| self.reader.outdated(error))
    }

    /// Returns a snapshot with the files at `urls`, which a ticket names.
    pub(crate) async fn of_urls(
        &self,
        definition: &TableDefinition,
        urls: Vec<&str>,
        filter: Option<&dyn PartitionFilter>,
    ) -> Result<Snapshot> {
        let pruner = LazyLock::new(|| self.pruner(filter).map(Arc::new));
        let pruner = || (*pruner).clone();
        let files = self.state.find(&urls, &pruner, &self.reader).await.map_err(|error| self.reader.outdated(error))?;
        if let Some(url) = urls.get(files.len()) {
            return Err(Error::invalid(format!("ticket: {url} is no part of {}", definition.url())));
        }
        Ok(self.with_files(definition, files))
    }

    pub(crate) fn with_files(&self, definition: &TableDefinition, files: Vec<DataFile>) -> Snapshot {
        let header = self.state.header();
        let schema = Arc::clone(&header.schema);
        let mut snapshot = Snapshot::new(header.pinned.id, files, move || schema);
        snapshot.rules = MappingRules { table: Some(definition.url().into()), ..header.rules.clone() };
        snapshot.partitions.clone_from(&header.partitions);
        snapshot.pinned = Some(definition.pinned_at(&header.pinned).to_string());
        snapshot.summary = Some(header.summary.clone());
        snapshot
    }
}

impl PinnedState {
    pub(crate) fn format(&self) -> Format {
        match self.at {
            PinnedAt::Iceberg { .. } => Format::Iceberg,
            PinnedAt::Delta { .. } => Format::Delta,
            PinnedAt::DuckLake { .. } => Format::DuckLake,
        }
    }

    /// Fails with `Changed` unless the `loaded` state equals this pinned state.
    pub(crate) fn check(&self, loaded: &StateHeader) -> Result<()> {
        if loaded.pinned == *self {
            return Ok(());
        }
        let message = format!("{}: the {} table was made anew since the scan was planned", self.location, self.format());
        Err(Error::new(ErrorKind::Changed, message))
    }
}

/// Evaluates a filter on the files' partition values, and returns whether each file may match. This prunes by conditions that
/// bounds cannot decide, such as `extract(month FROM day) = 3`. The result is empty if the filter cannot be evaluated this way.
fn may_match<'a>(
    files: impl Iterator<Item = &'a DataFile>,
    header: &StateHeader,
    filter: Option<&dyn PartitionFilter>,
) -> Vec<bool> {
    let Some(filter) = filter.filter(|_| !header.partitions.is_empty()) else { return Vec::new() };
    let files: Vec<&DataFile> = files.collect();
    let column = |name: &String| -> Option<(Field, (ArrayRef, BooleanBuffer))> {
        let field = header.schema.field_with_name(name).ok()?;
        let null = ScalarValue::try_from(field.data_type()).ok()?;
        let values: Vec<Option<ScalarValue>> = files.iter().map(|file| stated_value(file, name)).collect();
        let unknown = values.iter().map(Option::is_none).collect();
        let values = ScalarValue::iter_to_array(values.into_iter().map(|value| value.unwrap_or_else(|| null.clone()))).ok()?;
        Some((field.clone().with_nullable(true), (values, unknown)))
    };
    let (fields, (values, unknown)): (Vec<_>, (Vec<_>, Vec<_>)) = header.partitions.iter().filter_map(column).unzip();
    let values = RecordBatch::try_new(Arc::new(Schema::new(fields)), values);
    values.map_or_default(|values| filter.may_match(&values, &unknown).files.iter().collect())
}

fn stated_value(file: &DataFile, column: &str) -> Option<ScalarValue> {
    let PartitionValues::Stated(values) = &file.partition_values else { return None };
    values.iter().find(|(name, _)| name == column).map(|(_, value)| value.clone())
}
