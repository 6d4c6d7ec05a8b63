//! One state of a table, in whichever format.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::SnapshotHeader;
use flightcache_object::{ObjectRef, hive_directories};
use flightcache_proto::table::TableSummary;
use flightcache_proto::{ObjectId, Version};
use tokio::time::Instant;

use super::deleted_rows::DeletedRowsSource;
use super::directory::{MixedTypes, OpenedFile};
use super::rules::MappingRules;

/// One state of a table: an id, a schema and files.
pub struct Snapshot {
    /// Differs between two states of a table. Zero if a ticket states none.
    pub id: u64,
    /// The files that a scan may need, in the order of their rows.
    pub files: Vec<DataFile>,
    /// How the table's columns are found in its files.
    pub rules: MappingRules,
    /// The names of the partition columns.
    pub partitions: Vec<String>,
    pub left_out: LeftOut,
    /// Some files were not opened, and they may have columns that the schema lacks.
    pub is_partial: bool,
    /// The table is one object, which determines the schema. Tickets need not carry it.
    pub is_one_object: bool,
    /// Of an Iceberg or Delta table: the text by which any node opens this very state.
    pub pinned: Option<String>,
    /// Of such a table: what `info` says, as far as that does not depend on the files.
    pub summary: Option<TableSummary>,
    /// The files whose footers make the schema. There are none if it is declared, or stated by the table's format.
    pub(crate) merged_from: Arc<[OpenedFile]>,
    /// A cached plan makes the schema unnecessary, so it is made on first use.
    schema: LazyLock<SchemaRef, Box<dyn FnOnce() -> SchemaRef + Send>>,
}

/// How many files of a directory are no part of its table, by reason.
pub type LeftOut = BTreeMap<String, u64>;

/// A Parquet file of a snapshot.
#[derive(Clone)]
pub struct DataFile {
    pub object: ObjectRef,
    /// The version that a listing stated, and when the listing was requested.
    pub listed: Option<(Version, Instant)>,
    /// Its size in bytes, if that is known without opening it.
    pub size: Option<u64>,
    pub partition_values: PartitionValues,
    pub origin: FileOrigin,
    pub deleted: Option<Arc<dyn DeletedRowsSource>>,
}

/// What says that a file belongs to its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// Its key. The file may be overwritten.
    Key,
    /// The table's metadata, whose files are never overwritten. If that `is_current`, starting over finds no newer metadata.
    Metadata { is_current: bool, table: TableIdentity },
}

/// Tells a table from an earlier one at its location, whose files may have had the same names and sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableIdentity {
    /// A hash of the id that its metadata states.
    pub id: u64,
    /// When this node first saw it. A file's version that the store has confirmed since then is this table's.
    pub known_since: Instant,
}

/// The values of the partition columns in one file.
#[derive(Clone, Debug)]
pub enum PartitionValues {
    /// The `key=value` directories of its key have them, as text.
    InPath,
    /// The format states them, by column name.
    Stated(Arc<[(String, ScalarValue)]>),
}

/// What a table needs to know of a file's footer.
#[derive(Clone, Debug)]
pub struct FileHead {
    /// The object and its version, if the store states one.
    pub id: Option<Arc<ObjectId>>,
    /// One field for each root column.
    pub schema: SchemaRef,
    pub rows: u64,
    /// Root columns that statistics show to be all NULL. Writers pick any type for those.
    pub null_columns: Box<[usize]>,
    /// Root columns whose timestamps have a need, by their statistics.
    pub timestamp_needs: Box<[(usize, TimestampNeed)]>,
    /// Root columns that statistics show to have other values than a `key=value` directory of the same name states.
    pub unlike_directory: Box<[usize]>,
    /// See `file_metadata::pandas_hash`.
    pub pandas_hash: OnceLock<u64>,
}

/// What a column's timestamps need of a unit. Nanoseconds span only the years 1677 to 2262. Among files, the greatest need decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimestampNeed {
    /// No statistics say whether they lie within these years.
    MaybeRange,
    /// Some have digits finer than microseconds.
    Digits,
    /// Some lie outside these years.
    Range,
}

impl Snapshot {
    /// A snapshot without partitions, whose columns are found by name.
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
            merged_from: Arc::default(),
            schema: LazyLock::new(Box::new(schema)),
        }
    }

    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Compares the types of the files that were opened.
    #[doc(hidden)]
    pub fn mixed_types(&self) -> MixedTypes {
        MixedTypes::find(self.schema.fields(), &self.merged_from)
    }

    /// What tickets carry of it, beside the schema.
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
    /// A file of a directory, of which only the key is known.
    pub fn new(object: ObjectRef) -> Self {
        Self {
            object,
            listed: None,
            size: None,
            partition_values: PartitionValues::InPath,
            origin: FileOrigin::Key,
            deleted: None,
        }
    }

    /// Its partition values by column name. Of two with the same name, the later one holds.
    pub(super) fn partition_values(&self) -> Vec<(String, ScalarValue)> {
        match &self.partition_values {
            PartitionValues::InPath => {
                hive_directories(self.object.path_in_source()).map(|(name, value)| (name, ScalarValue::Utf8(value))).collect()
            }
            PartitionValues::Stated(values) => values.to_vec(),
        }
    }
}
