//! What a table needs from a request: readers of its Parquet files, and the scan's filter.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExpr;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::ObjectRef;
use flightcache_proto::Result;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;

use super::mapping::ColumnMapper;
use super::{DataFile, FileHead};

/// Reads what a table format needs to know about Parquet files, on behalf of one request.
pub trait FooterReader: Sync {
    /// Returns the schema, row count and other facts from a file's footer. Set `is_of_many` if the request reads too many files
    /// to keep all their footers in memory.
    fn head<'a>(&'a self, file: &'a DataFile, is_of_many: bool) -> BoxFuture<'a, Result<Arc<FileHead>>>;

    /// Returns the number of rows of a file, if its footer is in memory.
    fn resident_rows(&self, _file: &DataFile) -> Option<u64> {
        None
    }

    /// Returns whether a file begins with Parquet's magic bytes.
    fn begins_as_parquet<'a>(&'a self, file: &'a DataFile) -> BoxFuture<'a, Result<bool>>;

    /// Returns whether an object has a size of zero bytes.
    fn is_empty<'a>(&'a self, object: &'a ObjectRef) -> BoxFuture<'a, bool>;

    /// Returns the meter that counts this request's calls to the object store.
    fn meter(&self) -> &Arc<ScanMeter>;

    /// Returns the time at which the request arrived.
    fn arrived_at(&self) -> Instant;

    /// Returns an owned reader for a revalidation that may outlive the request.
    fn detached(&self) -> Box<dyn FooterReader + Send>;

    fn data_files(&self) -> Arc<dyn DataFileReader>;
}

/// The role of a Parquet file in its table.
#[derive(Clone, Debug)]
pub enum FileRole {
    /// A data file, which holds rows of the table.
    Data,
    /// A data file whose first column is searched for these ascending values. A row group whose statistics rule them all out is
    /// returned as a batch without columns.
    Searched(ArrayRef),
    /// A delete file, which identifies deleted rows.
    Deletes,
}

/// Gives Iceberg and Delta tables access to the cache of Parquet files. A reader may outlive its request, because other requests
/// may wait for a load that uses the reader.
pub trait DataFileReader: Send + Sync {
    /// Streams all rows of a file, with the columns of `mapper`. A delete file that lacks one of these columns is corrupt.
    fn rows(&self, file: DataFile, mapper: ColumnMapper, role: FileRole) -> BoxStream<'static, Result<RecordBatch>>;

    /// Makes the next request for the table at `location` look up the table's newest state.
    fn invalidate_table(&self, location: &str);

    /// Invalidates the footers of all files below a location.
    fn invalidate_files(&self, location: &str);
}

/// A scan's filter, used to prune files before they are opened.
pub trait PartitionFilter: Sync {
    /// Returns the files that may have matching rows. `values` holds one row of partition values per file. For each column of
    /// `values`, `unknown` marks the files whose value cannot be known without opening the file.
    fn may_match(&self, values: &RecordBatch, unknown: &[BooleanBuffer]) -> FileMatches;

    /// Binds the whole filter to a table's schema. Returns `None` if the filter does not fit the schema.
    fn bind(&self, schema: &SchemaRef) -> Option<Arc<dyn PhysicalExpr>>;

    /// Returns a hash that distinguishes this filter from other filters.
    fn hash(&self) -> u64;
}

/// The files that a filter may match.
pub struct FileMatches {
    pub files: BooleanBuffer,
    /// Whether the filter calls `now()`, so that it may match different files later.
    pub depends_on_time: bool,
}

/// What a scan needs from a table. The less a scan needs, the fewer files are opened.
#[derive(Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// Whether the scan lists its columns by name. If so, the column types are taken only from the files that the scan reads.
    pub names_columns: bool,
    /// The scan's row limit, if it does not matter which of the table's rows are returned.
    pub rows: Option<u64>,
    pub filter: Option<&'a dyn PartitionFilter>,
}

pub const FOOTERS_AT_A_TIME: usize = 32;
