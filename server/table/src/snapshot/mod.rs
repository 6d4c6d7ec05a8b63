//! Snapshots, which describe one state of a table independently of its format.

mod deleted_rows;
pub(crate) mod file_metadata;
mod mapping;
mod readers;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::SnapshotHeader;
use flightcache_object::{ObjectRef, hive_directories};
use flightcache_proto::table::TableSummary;
use flightcache_proto::{Error, ObjectId, Version};
use tokio::time::Instant;

pub use self::deleted_rows::{DeletedRows, DeletedRowsSource};
pub use self::file_metadata::of_part;
pub use self::mapping::ColumnMapper;
pub(crate) use self::mapping::{misfit, partition_value};
pub use self::readers::{DataFileReader, FOOTERS_AT_A_TIME, FileMatches, FileRole, FooterReader, PartitionFilter, Wanted};
use crate::schema::MappingRules;

/// One state of a table: an id, a schema and files.
pub struct Snapshot {
    /// Identifies this state among the states of the table. Zero if the snapshot comes from a ticket without an id.
    pub id: u64,
    /// The files that a scan may need, in the order of their rows.
    pub files: Vec<DataFile>,
    /// How the table's columns are found in its files.
    pub rules: MappingRules,
    /// The names of the partition columns.
    pub partitions: Vec<String>,
    pub left_out: LeftOut,
    /// Whether some files were not opened. Those files may have columns that the schema lacks.
    pub is_partial: bool,
    /// Whether the table is a single object that determines the schema. If so, tickets need not carry the schema.
    pub is_one_object: bool,
    /// For an Iceberg or Delta table, the definition text with which any node can open exactly this state.
    pub pinned: Option<String>,
    /// For an Iceberg or Delta table, the summary that the `info` command shows, without the values that are computed from data
    /// files.
    pub summary: Option<TableSummary>,
    /// The schema, which is built on first use because a scan with a cached plan does not need it.
    schema: LazyLock<SchemaRef, Box<dyn FnOnce() -> SchemaRef + Send>>,
}

/// The number of files in a directory that are excluded from its table, by reason.
pub type LeftOut = BTreeMap<String, u64>;

/// A Parquet file of a snapshot.
#[derive(Clone)]
pub struct DataFile {
    pub object: ObjectRef,
    /// The version that a listing stated, and when the listing was requested.
    pub listed: Option<(Version, Instant)>,
    /// The file's size in bytes, if it is known without opening the file.
    pub size: Option<u64>,
    pub partition_values: PartitionValues,
    pub origin: FileOrigin,
    pub deleted: Option<Arc<dyn DeletedRowsSource>>,
    /// The error for any scan that needs this file, such as that it is not Parquet.
    pub refusal: Option<Error>,
}

/// How a file was found to belong to its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// The file was found by its key in the object store, and may be overwritten.
    Key,
    /// The file is listed in Iceberg or Delta metadata, and so is never overwritten. `is_current` says whether that metadata is
    /// known to be the newest, so that a retry would find nothing newer.
    Metadata { is_current: bool, table: TableIdentity },
}

/// Distinguishes a table from an earlier table at the same location, whose files may have had the same names and sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableIdentity {
    /// A hash of the table id in the table's metadata.
    pub id: u64,
    /// When this node first saw the table. A file version that the store has confirmed since then belongs to this table.
    pub known_since: Instant,
}

/// The values of the partition columns in one file.
#[derive(Clone, Debug)]
pub enum PartitionValues {
    /// The values are the text in the `key=value` directories of the file's key.
    InPath,
    /// The table's metadata states the values, by column name.
    Stated(Arc<[(String, ScalarValue)]>),
}

/// The facts from a file's footer that a table needs.
#[derive(Clone, Debug)]
pub struct FileHead {
    /// The object and its version, if the store states one.
    pub id: Option<Arc<ObjectId>>,
    /// One field for each root column.
    pub schema: SchemaRef,
    pub rows: u64,
    /// Indexes of the root columns that are all NULL according to statistics. Writers choose arbitrary types for such columns.
    pub null_columns: Box<[usize]>,
    /// The root columns whose statistics constrain the timestamp unit, each as its index and its constraint.
    pub timestamp_needs: Box<[(usize, TimestampNeed)]>,
    /// The cached result of `file_metadata::pandas_hash`.
    pub pandas_hash: OnceLock<u64>,
}

/// What a column's timestamps require of the table's time unit. Nanoseconds span only the years 1677 to 2262. If files differ,
/// the greatest variant decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimestampNeed {
    /// No statistics show whether the timestamps fit the range of nanoseconds.
    MaybeRange,
    /// Some timestamps have digits finer than microseconds.
    Digits,
    /// Some timestamps lie outside the range of nanoseconds.
    Range,
}

impl Snapshot {
    /// Creates a snapshot that has no partition columns, and whose columns are matched by name.
    pub fn new(id: u64, files: Vec<DataFile>, schema: impl FnOnce() -> SchemaRef + Send + 'static) -> Self {
        Self {
            id,
            files,
            rules: MappingRules::default(),
            partitions: Vec::new(),
            left_out: LeftOut::new(),
            is_partial: false,
            is_one_object: false,
            pinned: None,
            summary: None,
            schema: LazyLock::new(Box::new(schema)),
        }
    }

    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns the snapshot's properties that tickets carry along with the schema.
    pub fn header(&self) -> SnapshotHeader {
        SnapshotHeader {
            id: self.id,
            partitions: self.partitions.clone(),
            is_declared: self.rules.is_declared,
            pinned: self.pinned.clone(),
        }
    }
}

impl DataFile {
    /// Creates a file of a directory, of which only the key is known.
    pub fn new(object: ObjectRef) -> Self {
        Self {
            object,
            listed: None,
            size: None,
            partition_values: PartitionValues::InPath,
            origin: FileOrigin::Key,
            deleted: None,
            refusal: None,
        }
    }

    /// Returns the file's partition values by column name. If a name occurs twice, the later value takes precedence.
    pub(super) fn partition_values(&self) -> Vec<(String, ScalarValue)> {
        match &self.partition_values {
            PartitionValues::InPath => {
                hive_directories(self.object.path_in_source()).map(|(name, value)| (name, ScalarValue::Utf8(value))).collect()
            }
            PartitionValues::Stated(values) => values.to_vec(),
        }
    }
}
