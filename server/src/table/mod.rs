//! Tables: a URL or a name in, a [`Snapshot`] out. Knows nothing of chunks, and reads footers through a [`FooterReader`].
//!
//! ```text
//!  name --names.rs--> definition.rs: a URL, and declared columns --directory/--> Snapshot: id, schema, files
//!                                                                                   |
//!                               mapping.rs: where the table's columns are in one file, with conversion.rs for other types
//! ```
//!
//! A format lists the files of a [`Table`], and makes its snapshot. The one format is the directory: an object, a prefix or a glob.
//!
//! Reading order: [`Snapshot`], `directory`, `common_type`, `mapping`, [`Conversion`].

mod common_type;
mod conversion;
mod definition;
mod deleted_rows;
mod directory;
mod field_names;
mod file_metadata;
mod mapping;
mod names;
mod rules;
mod snapshot;
mod sql_types;

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::SchemaRef;
use flightcache_datafusion::schema::{self, SnapshotHeader};
use flightcache_proto::{Error, ErrorKind, Result, Share};
use futures::future::BoxFuture;
use tokio::time::Instant;

pub use self::conversion::Conversion;
pub use self::definition::TableDefinition;
pub use self::deleted_rows::{DeletedRows, DeletedRowsSource};
use self::directory::{Directory, ListingCache};
pub(crate) use self::directory::{FEW_FILES, FOOTERS_AT_A_TIME, ListedVersions};
pub(crate) use self::field_names::position as column_position;
pub(crate) use self::file_metadata::of_part as metadata_of_part;
pub use self::mapping::{ColumnMapper, ColumnSource};
pub use self::names::MAX_NAME_BYTES;
pub(crate) use self::names::{NamedDefinition, TableRegistry};
pub use self::rules::MappingRules;
pub use self::snapshot::{DataFile, FileHead, LeftOut, PartitionValues, Snapshot, TimestampNeed};
use crate::access::Caller;
use crate::memory::Memory;
use crate::object::{ObjectRef, SourceRegistry, UrlTarget};
use crate::telemetry::meter::ScanMeter;

/// Reads what a table's format needs to know of its files.
pub trait FooterReader: Sync {
    /// What a file's footer says. `is_of_many` says that too many files are read to keep all their footers in memory.
    fn head<'a>(&'a self, file: &'a DataFile, is_of_many: bool) -> BoxFuture<'a, Result<Arc<FileHead>>>;

    /// Whether a file begins with Parquet's magic bytes.
    fn begins_as_parquet<'a>(&'a self, file: &'a DataFile) -> BoxFuture<'a, Result<bool>>;

    /// Whether an object has no bytes.
    fn is_empty<'a>(&'a self, object: &'a ObjectRef) -> BoxFuture<'a, bool>;

    /// Counts the requests to the store.
    fn meter(&self) -> &Arc<ScanMeter>;
}

/// A scan's filter, as far as partition values decide it.
pub trait PartitionFilter: Sync {
    /// The files that may have matching rows. `values` has a row for each file. `unknown` has, for each of its columns, the files whose
    /// value is not known without opening them.
    fn may_match(&self, values: &RecordBatch, unknown: &[BooleanBuffer]) -> FileMatches;

    /// Tells it from other filters.
    fn hash(&self) -> u64;
}

/// The files that a filter may match.
pub struct FileMatches {
    pub files: BooleanBuffer,
    /// The same filter may match others later, as it calls `now()`.
    pub depends_on_time: bool,
}

/// What a scan needs of a table. The less it needs, the fewer files are opened.
#[derive(Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// The scan names its columns, so the files that it reads are enough to tell their types.
    pub names_columns: bool,
    /// Any so many rows will do.
    pub rows: Option<u64>,
    pub filter: Option<&'a dyn PartitionFilter>,
}

/// The tables of a server: its sources, their listings, and names.
pub struct Tables {
    sources: SourceRegistry,
    listings: ListingCache,
    names: Arc<TableRegistry>,
}

/// A table whose files are listed. All its snapshots are of that listing.
pub struct Table {
    definition: TableDefinition,
    directory: Directory,
}

impl Tables {
    pub fn new(sources: SourceRegistry, memory: &Arc<Memory>) -> Self {
        Self { sources, listings: ListingCache::new(memory), names: Arc::default() }
    }

    pub fn sources(&self) -> &SourceRegistry {
        &self.sources
    }

    pub(crate) fn names(&self) -> &Arc<TableRegistry> {
        &self.names
    }

    /// What a URL, a name or a definition's text stands for, and where that lies. Denied if the caller may not read it. No I/O.
    pub fn resolve(&self, table: &str, caller: &Caller) -> Result<(TableDefinition, UrlTarget)> {
        // A name that the caller may not read is as unknown as any other text.
        let named = (!table.contains("://")).then(|| self.names.get(table, caller)).flatten();
        let definition = TableDefinition::parse(named.as_ref().map_or(table, |named| &named.text))?;
        let target = self.sources.resolve(definition.url(), caller)?;
        Ok((definition, target))
    }

    /// Lists a table's files, as fresh as its source asks.
    pub async fn open(&self, table: &str, caller: &Caller, footers: &dyn FooterReader) -> Result<Table> {
        let (definition, target) = self.resolve(table, caller)?;
        let directory = Directory::open(target, self, caller, footers).await?;
        Ok(Table { definition: definition.at(directory.url()), directory })
    }

    /// The part of a snapshot that a ticket names. The ticket is untrusted: each key is checked for its segments, source and rights.
    pub async fn of_share(&self, share: &Share, caller: &Caller, footers: &dyn FooterReader) -> Result<Snapshot> {
        let objects = share.objects.iter().map(|object| self.sources.object(&object.url, caller)).collect::<Result<Vec<_>>>()?;
        if objects.is_empty() {
            return Err(Error::invalid("ticket: a share of no objects"));
        }
        // The logs name the scan's URL, so it has to cover everything that is read.
        if objects.iter().any(|object| object.url() != share.scan.url) {
            let scan = self.sources.resolve(&share.scan.url, caller)?;
            if let Some(other) = objects.iter().find(|object| !scan.matches(object.url())) {
                return Err(Error::invalid(format!("ticket: {} is no part of {}", other.url(), share.scan.url)));
            }
        }
        let files: Vec<DataFile> = objects.into_iter().map(DataFile::new).collect();
        let Some(given) = &share.schema else { return directory::of_files(files, footers).await };
        let (header, schema) = schema::read_with_header(given).map_err(|e| Error::invalid(format!("ticket: its schema: {e}")))?;
        schema::check_widths(&schema)?;
        let SnapshotHeader { id, is_declared, .. } = header;
        let rules = MappingRules { is_declared, ..MappingRules::default() };
        let mut snapshot = Snapshot::new(id, files, move || Arc::new(schema));
        snapshot.rules = rules;
        Ok(snapshot)
    }

    /// The versions of a directory's objects, as a listing has them that was requested no earlier than `since`.
    pub(crate) async fn versions_since(
        &self,
        url: &str,
        since: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<ListedVersions>> {
        // The URL is that of a plan, whose caller's rights were checked.
        let UrlTarget::Many(pattern) = self.sources.resolve(url, &Caller::everybody())? else { return Ok(None) };
        match self.listings.list(pattern.url().into(), pattern, Some(since), meter).await {
            Err(error) if error.kind == ErrorKind::NotFound => Err(Error::new(ErrorKind::Changed, error.message)),
            listing => Ok(Some(ListedVersions(listing?))),
        }
    }

    /// Invalidates the listings that a URL may be in, or be of.
    pub(crate) fn invalidate(&self, url: &str) {
        self.listings.invalidate_around(&HashSet::from([url]));
    }

    /// Invalidates the listings that may name objects which reads found changed.
    pub(crate) fn invalidate_around(&self, urls: &HashSet<&str>) {
        self.listings.invalidate_resident_around(urls);
    }

    pub(crate) fn invalidate_all(&self) {
        self.listings.clear();
    }
}

impl Table {
    /// Its definition, whose URL is canonical: a directory's ends in `/`.
    pub fn definition(&self) -> &TableDefinition {
        &self.definition
    }

    /// Its state, with the files that a scan may need.
    pub async fn snapshot(&self, wanted: Wanted<'_>, footers: &dyn FooterReader) -> Result<Snapshot> {
        self.directory.snapshot(&self.definition, wanted, footers).await
    }

    /// Its schema, and what tickets say with it. Opens no file if the columns are declared.
    pub async fn schema(&self, footers: &dyn FooterReader) -> Result<(SnapshotHeader, SchemaRef)> {
        let snapshot = match self.directory.declared(&self.definition)? {
            Some(declared) => declared,
            None => self.snapshot(Wanted::default(), footers).await?,
        };
        Ok((snapshot.header(), Arc::clone(snapshot.schema())))
    }
}
