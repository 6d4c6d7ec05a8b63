//! The data files that a Delta log names, and their arrangement in sorted blocks.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, StructArray};
use arrow::datatypes::{DataType, Int32Type, Int64Type};
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use flightcache_proto::Result;
use flightcache_tiers::memory::Charge;
use serde::Deserialize;

use super::paths;
use super::statistics::{Statistics, child};
use crate::formats::versioned::{MetadataReader, path_hash};

pub(super) const BLOCK_FILES: usize = 256;
/// Maximum overhead that the allocator adds to one allocation, in bytes.
const ALLOCATION_BYTES: usize = 16;

/// A hash of a file's path and of its deletion vector's id. Among the actions with the same key, the newest takes effect.
pub(super) type FileKey = [u8; 16];

#[derive(Clone)]
pub(super) struct LogFile {
    pub(super) key: FileKey,
    pub(super) url: Box<str>,
    pub(super) size: u64,
    pub(super) modified_ms: i64,
    /// Number of rows in the file, including deleted rows.
    pub(super) rows: Option<u64>,
    pub(super) deletes: Option<Arc<DeletionVectorDescriptor>>,
}

/// The row count in a file's statistics.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RowCount {
    num_records: u64,
}

/// Files with their partition values and statistics: the unit of caching.
pub(super) struct Block {
    pub(super) files: Vec<LogFile>,
    pub(super) statistics: Statistics,
}

/// Collects files into blocks. If the files would take too much memory, the statistics of the last columns are dropped.
pub(super) struct BlockBuilder<'a> {
    reader: &'a MetadataReader,
    partition_columns: usize,
    max_fields: usize,
    files: Vec<LogFile>,
    statistics: Vec<Statistics>,
    bytes: usize,
    charge: Option<Charge>,
}

fn long(array: &ArrayRef, row: usize) -> Option<i64> {
    array.is_valid(row).then_some(array.as_primitive_opt::<Int64Type>()?.value(row))
}

fn int(array: &ArrayRef, row: usize) -> Option<i32> {
    array.is_valid(row).then_some(array.as_primitive_opt::<Int32Type>()?.value(row))
}

fn text(array: &ArrayRef, row: usize) -> Option<&str> {
    match array.data_type() {
        _ if array.is_null(row) => None,
        DataType::LargeUtf8 => Some(array.as_string::<i64>().value(row)),
        DataType::Utf8View => Some(array.as_string_view().value(row)),
        _ => Some(array.as_string_opt::<i32>()?.value(row)),
    }
}

/// Returns the file key of an `add` action, a `remove` action or one of the kernel's scan rows.
pub(super) fn key_of(actions: &StructArray, row: usize) -> Option<FileKey> {
    let path = text(actions.column_by_name("path")?, row).filter(|_| actions.is_valid(row))?;
    let vectors = actions.column_by_name("deletionVector")?.as_struct_opt()?;
    if vectors.is_null(row) {
        return Some(path_hash(path));
    }
    let field = |name: &str| text(vectors.column_by_name(name)?, row);
    let offset = int(vectors.column_by_name("offset")?, row);
    Some(path_hash(&format!("{path}\n{}{}@{offset:?}", field("storageType")?, field("pathOrInlineDv")?)))
}

impl LogFile {
    /// Returns the files in a batch of the kernel's scan rows, or `None` if a row is invalid.
    pub(super) fn all(batch: &StructArray, location: &str) -> Option<Vec<Self>> {
        let vectors = batch.column_by_name("deletionVector")?.as_struct_opt()?;
        let vector = |row: usize| {
            let field = |name: &str| vectors.column_by_name(name);
            Some(Arc::new(DeletionVectorDescriptor {
                storage_type: text(field("storageType")?, row)?.parse().ok()?,
                path_or_inline_dv: text(field("pathOrInlineDv")?, row)?.to_owned(),
                offset: int(field("offset")?, row),
                size_in_bytes: int(field("sizeInBytes")?, row).filter(|&size| size >= 0)?,
                cardinality: long(field("cardinality")?, row).filter(|&rows| rows >= 0)?,
            }))
        };
        let records = batch.column_by_name("stats_parsed").and_then(|statistics| child(statistics, &["numRecords"]));
        // The kernel parses no statistics if the table keeps none for its columns, so the row count is then read from the JSON.
        let rows = |row: usize| match &records {
            Some(records) => long(records, row)?.try_into().ok(),
            None => Some(serde_json::from_str::<RowCount>(text(batch.column_by_name("stats")?, row)?).ok()?.num_records),
        };
        let [paths, sizes, times] = ["path", "size", "modificationTime"].map(|name| batch.column_by_name(name));
        let file = |row: usize| {
            Some(Self {
                key: key_of(batch, row)?,
                url: paths::of_path(location, text(paths?, row)?).into(),
                size: long(sizes?, row)?.try_into().ok()?,
                modified_ms: long(times?, row).unwrap_or_default(),
                rows: rows(row),
                deletes: if vectors.is_valid(row) { Some(vector(row)?) } else { None },
            })
        };
        (0..batch.len()).map(file).collect()
    }

    /// Compares two files by the order in which they are scanned. The order in which a log replay yields the files is not used,
    /// because it depends on which checkpoint the replay starts from.
    pub(super) fn scan_order(&self, other: &Self) -> Ordering {
        (self.modified_ms, &self.url, &self.key).cmp(&(other.modified_ms, &other.url, &other.key))
    }

    pub(super) fn weight_bytes(&self) -> usize {
        let vector_bytes = |vector: &DeletionVectorDescriptor| size_of_val(vector) + vector.path_or_inline_dv.len();
        let deletes_bytes = self.deletes.as_deref().map_or(0, |vector| vector_bytes(vector) + 3 * ALLOCATION_BYTES);
        size_of::<Self>() + self.url.len() + ALLOCATION_BYTES + deletes_bytes
    }
}

impl Block {
    pub(super) fn weight_bytes(&self) -> usize {
        self.files.iter().map(LogFile::weight_bytes).sum::<usize>() + self.statistics.weight_bytes()
    }
}

impl<'a> BlockBuilder<'a> {
    pub(super) fn new(reader: &'a MetadataReader, partition_columns: usize) -> Self {
        Self {
            reader,
            partition_columns,
            max_fields: usize::MAX,
            files: Vec::new(),
            statistics: Vec::new(),
            bytes: 0,
            charge: None,
        }
    }

    pub(super) fn push(&mut self, mut part: Block) -> Result<()> {
        if part.files.is_empty() {
            return Ok(());
        }
        part.statistics.truncate(self.max_fields);
        let mut fields = part.statistics.field_count();
        self.bytes += part.weight_bytes();
        self.files.extend(part.files);
        self.statistics.push(part.statistics);
        while self.bytes as u64 > self.reader.max_bytes() && fields > self.partition_columns {
            fields -= 1;
            self.max_fields = fields;
            self.bytes -= self.statistics.iter_mut().map(|part| part.truncate(fields)).sum::<usize>();
        }
        self.reader.check_size(self.reader.location(), self.bytes as u64)?;
        self.charge = None;
        self.charge = Some(self.reader.memory().charge(self.bytes as u64));
        Ok(())
    }

    /// Sorts the files by partition and then in scan order, and splits them into blocks. Sorting gives each block narrow bounds,
    /// regardless of the order in the log.
    pub(super) fn finish(self) -> Vec<Arc<Block>> {
        let Self { partition_columns, files, statistics: parts, .. } = self;
        let statistics = Statistics::concat(&parts);
        drop(parts);
        let by_partition = statistics.order(partition_columns);
        let mut order: Vec<usize> = (0..files.len()).collect();
        order.sort_by(|&a, &b| by_partition(a, b).then_with(|| files[a].scan_order(&files[b])));
        let mut files: Vec<Option<LogFile>> = files.into_iter().map(Some).collect();
        let block = |rows: &[usize]| {
            let mut block = Block { files: Vec::with_capacity(rows.len()), statistics: statistics.take(rows) };
            block.files.extend(rows.iter().filter_map(|&row| files[row].take()));
            Arc::new(block)
        };
        order.chunks(BLOCK_FILES).map(block).collect()
    }
}
