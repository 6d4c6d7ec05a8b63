//! One version of a Delta table: its files, with their partition values and statistics.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch, StructArray};
use arrow::compute::{cast, concat, is_null, nullif};
use arrow::datatypes::{DataType, Field, Int32Type, Int64Type};
use datafusion::common::ScalarValue;
use delta_kernel::SnapshotRef;
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::{PartitionValuesOptions, StatsOptions};
use flightcache_proto::Result;
use flightcache_proto::table::TableSummary;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::deletes::DeletionVector;
use super::engine::LogEngine;
use super::{FORMAT, paths, schema};
use crate::versioned::{
    Containers, MetadataReader, Nulls, PinnedAt, PinnedState, Pruner, Selection, StateHeader, TableState, ValueRange,
    above_prefix, path_hash,
};
use crate::{DataFile, PartitionValues};

/// Estimated bytes of a field of the schema, and of a file beside its URL and its statistics.
const FIELD_BYTES: usize = 512;
const FILE_BYTES: usize = 112;
/// Writers cut texts in statistics to so many characters by default.
const PREFIX_CHARS: usize = 32;
/// What Spark appends to a greatest text that it has cut.
const CUT_MARKS: [char; 3] = ['\u{7F}', '\u{FFFD}', char::MAX];
/// Some writers state decimals as doubles, which have so many digits exactly.
const EXACT_DIGITS: u8 = 15;

pub(super) struct DeltaState {
    header: StateHeader,
    /// When the log was asked for.
    pub(super) asked_at: Instant,
    /// In the order of the log's replay, as are the arrays of `columns`.
    files: Vec<LogFile>,
    places: HashMap<[u8; 16], u32>,
    columns: HashMap<String, ColumnValues>,
}

struct LogFile {
    url: Box<str>,
    size: u64,
    modified_ms: i64,
    /// With the deleted ones.
    rows: Option<u64>,
    deletes: Option<Arc<DeletionVectorDescriptor>>,
}

/// What the log says of a root column, with a value for each file.
enum ColumnValues {
    Partition(ArrayRef),
    Statistics { least: Option<ArrayRef>, greatest: Option<ArrayRef>, nulls: Option<ArrayRef> },
}

impl DeltaState {
    /// Replays the log. Returns the state with its bytes.
    pub(super) fn read(engine: &LogEngine, snapshot: &SnapshotRef) -> Result<(Self, u64)> {
        let location = engine.reader.location();
        let header = header(engine, snapshot)?;
        let scan = Arc::clone(snapshot).scan_builder().without_row_transforms().with_stats(StatsOptions::all_struct());
        let scan =
            scan.with_partition_values(PartitionValuesOptions::with_struct()).build().map_err(|error| engine.error(error))?;
        let mut files = Vec::new();
        let mut batches = Vec::new();
        let mut bytes = 0;
        for part in scan.scan_metadata(engine).map_err(|error| engine.error(error))? {
            let live = part.and_then(|part| ArrowEngineData::try_from_engine_data(part.scan_files.apply_selection_vector()?));
            let batch = StructArray::from(RecordBatch::from(live.map_err(|error| engine.error(error))?));
            let read = LogFile::all(&batch, location)
                .ok_or_else(|| FORMAT.damaged(location, "a file of the log lacks a valid field"))?;
            bytes +=
                read.iter().map(|file| FILE_BYTES + file.url.len() * if file.deletes.is_some() { 2 } else { 1 }).sum::<usize>();
            engine.reader.check_size(location, bytes as u64)?;
            files.extend(read);
            let parsed = |name: &str| batch.column_by_name(name).cloned();
            batches.push([parsed("partitionValues_parsed"), parsed("stats_parsed")]);
        }
        let mode = snapshot.table_configuration().column_mapping_mode();
        let mut columns = HashMap::new();
        for (field, logical) in header.schema.fields().iter().zip(snapshot.schema().fields()).filter(|_| !files.is_empty()) {
            let name = logical.physical_name(mode);
            let values = |part: usize, path: &[&str], data_type: &DataType| {
                let parts: Vec<ArrayRef> =
                    batches.iter().map(|batch| child(batch[part].as_ref()?, path)).collect::<Option<_>>()?;
                let all = concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>()).ok()?;
                cast(&all, data_type).ok()
            };
            let column = if header.partitions.contains(field.name()) {
                let missing =
                    || FORMAT.damaged(location, format_args!("the log lacks the values of partition column {:?}", field.name()));
                ColumnValues::Partition(values(0, &[name], field.data_type()).ok_or_else(missing)?)
            } else if field.data_type().is_nested() {
                continue;
            } else {
                let bounds = |which: &str| {
                    has_exact_bounds(field.data_type()).then(|| values(1, &[which, name], field.data_type())).flatten()
                };
                let nulls = values(1, &["nullCount", name], &DataType::Int64);
                ColumnValues::Statistics { least: bounds("minValues"), greatest: bounds("maxValues"), nulls }
            };
            bytes += column.weight_bytes();
            columns.insert(field.name().clone(), column);
        }
        let bytes = (bytes + header.schema.flattened_fields().len() * FIELD_BYTES) as u64;
        engine.reader.check_size(location, bytes)?;
        files.shrink_to_fit();
        let places = files.iter().enumerate().map(|(at, file)| (path_hash(&file.url), at as u32)).collect();
        Ok((Self { header, asked_at: engine.asked_at, files, places, columns }, bytes))
    }

    fn data_file(&self, at: usize, reader: &MetadataReader) -> Result<DataFile> {
        let LogFile { url, size, deletes, .. } = &self.files[at];
        let value = |name: &String| match self.columns.get(name) {
            Some(ColumnValues::Partition(values)) => Some((name.clone(), ScalarValue::try_from_array(values, at).ok()?)),
            _ => None,
        };
        let values = self.header.partitions.iter().map(value).collect::<Option<_>>();
        let values = values.ok_or_else(|| FORMAT.damaged(url, "a partition column is not in the schema"))?;
        let mut file = reader.data_file(self.header.identity, url, *size, PartitionValues::Stated(values))?;
        if let Some(descriptor) = deletes {
            file.deleted =
                Some(Arc::new(DeletionVector::new(reader, self.header.identity, file.object.shared_url(), descriptor)?));
        }
        Ok(file)
    }
}

fn header(engine: &LogEngine, snapshot: &SnapshotRef) -> Result<StateHeader> {
    let location = engine.reader.location();
    let configuration = snapshot.table_configuration();
    let metadata = configuration.metadata();
    if metadata.format_provider() != "parquet" {
        return Err(
            FORMAT.unsupported(location, format_args!("it has {} files, and only Parquet is read", metadata.format_provider()))
        );
    }
    let (schema, rules) = schema::to_arrow(location, &snapshot.schema(), configuration.column_mapping_mode())?;
    let version = snapshot.version();
    // A log that was written anew may have the same id and version, but its commit is another object.
    let commit = engine.listing().find(&format!("{version:020}.json")).map(|commit| (commit.version.clone(), commit.size));
    let id = xxh3_64(format!("{location} {} {version} {commit:?}", metadata.id()).as_bytes()).max(1);
    let partitions = configuration.logical_partition_columns().to_vec();
    let summary = TableSummary {
        format: "delta".to_owned(),
        location: location.to_owned(),
        snapshot: Some(version.to_string()),
        committed_at_ms: snapshot.get_timestamp(engine).ok(),
        partitioning: partitions.clone(),
        ..TableSummary::default()
    };
    let pinned = PinnedState { id, location: location.to_owned(), at: PinnedAt::Delta { version } };
    Ok(StateHeader { pinned, identity: xxh3_64(metadata.id().as_bytes()), schema: Arc::new(schema), rules, partitions, summary })
}

/// The field at a path of structs. It is NULL where one of those is.
fn child(array: &ArrayRef, path: &[&str]) -> Option<ArrayRef> {
    let Some((name, rest)) = path.split_first() else { return Some(Arc::clone(array)) };
    child(&nullif(array.as_struct_opt()?.column_by_name(name)?, &is_null(array).ok()?).ok()?, rest)
}

/// Statistics say nothing of NaN.
fn has_exact_bounds(data_type: &DataType) -> bool {
    !data_type.is_floating() && !matches!(data_type, DataType::Decimal128(digits, _) if *digits > EXACT_DIGITS)
}

impl LogFile {
    /// The files of a batch of the kernel's scan rows.
    fn all(batch: &StructArray, location: &str) -> Option<Vec<Self>> {
        let long = |array: &ArrayRef, row: usize| {
            array.is_valid(row).then(|| Some(array.as_primitive_opt::<Int64Type>()?.value(row))).flatten()
        };
        let int = |array: &ArrayRef, row: usize| {
            array.is_valid(row).then(|| Some(array.as_primitive_opt::<Int32Type>()?.value(row))).flatten()
        };
        let text = |array: &ArrayRef, row: usize| match ScalarValue::try_from_array(array, row).ok()? {
            ScalarValue::Utf8(text) | ScalarValue::LargeUtf8(text) | ScalarValue::Utf8View(text) => text,
            _ => None,
        };
        let vectors = batch.column_by_name("deletionVector")?.as_struct_opt()?;
        let vector = |row: usize| {
            let field = |name: &str| vectors.column_by_name(name);
            Some(Arc::new(DeletionVectorDescriptor {
                storage_type: text(field("storageType")?, row)?.parse().ok()?,
                path_or_inline_dv: text(field("pathOrInlineDv")?, row)?,
                offset: int(field("offset")?, row),
                size_in_bytes: int(field("sizeInBytes")?, row).filter(|&size| size >= 0)?,
                cardinality: long(field("cardinality")?, row).filter(|&rows| rows >= 0)?,
            }))
        };
        let records = batch.column_by_name("stats_parsed").and_then(|statistics| child(statistics, &["numRecords"]));
        let file = |row: usize| {
            Some(Self {
                url: paths::of_path(location, &text(batch.column_by_name("path")?, row)?).into(),
                size: long(batch.column_by_name("size")?, row)?.try_into().ok()?,
                modified_ms: long(batch.column_by_name("modificationTime")?, row).unwrap_or_default(),
                rows: records.as_ref().and_then(|records| long(records, row)?.try_into().ok()),
                deletes: if vectors.is_valid(row) { Some(vector(row)?) } else { None },
            })
        };
        (0..batch.len()).map(file).collect()
    }
}

impl ColumnValues {
    fn weight_bytes(&self) -> usize {
        match self {
            Self::Partition(values) => values.get_array_memory_size(),
            Self::Statistics { least, greatest, nulls } => {
                [least, greatest, nulls].into_iter().flatten().map(Array::get_array_memory_size).sum()
            }
        }
    }
}

/// A bound that allows for what writers cut off: digits below milliseconds, and the ends of long texts.
fn widened(bound: ScalarValue, is_greatest: bool) -> Option<ScalarValue> {
    match bound {
        ScalarValue::TimestampMicrosecond(micros, zone) => {
            Some(ScalarValue::TimestampMicrosecond(Some(micros?.checked_add(if is_greatest { 999 } else { -999 })?), zone))
        }
        ScalarValue::Utf8(Some(text)) if is_greatest && (text.ends_with(CUT_MARKS) || text.chars().count() >= PREFIX_CHARS) => {
            Some(above_prefix(text.trim_end_matches(CUT_MARKS))?.into())
        }
        other => (!other.is_null()).then_some(other),
    }
}

impl Containers for DeltaState {
    fn count(&self) -> usize {
        self.files.len()
    }

    fn ranges(&self, column: &Field) -> Vec<ValueRange> {
        let values = self.columns.get(column.name());
        let range = |at: usize| {
            let value = |values: &Option<ArrayRef>| ScalarValue::try_from_array(values.as_ref()?, at).ok();
            match values? {
                ColumnValues::Partition(values) => ScalarValue::try_from_array(values, at).ok().map(ValueRange::of_constant),
                ColumnValues::Statistics { least, greatest, nulls } => Some(ValueRange {
                    least: value(least).and_then(|bound| widened(bound, false)),
                    greatest: value(greatest).and_then(|bound| widened(bound, true)),
                    nulls: match value(nulls) {
                        Some(ScalarValue::Int64(Some(0))) => Nulls::None,
                        Some(ScalarValue::Int64(Some(nulls))) if self.files[at].rows == Some(nulls as u64) => Nulls::All,
                        _ => Nulls::Unknown,
                    },
                }),
            }
        };
        (0..self.files.len()).map(|at| range(at).unwrap_or_default()).collect()
    }
}

impl TableState for DeltaState {
    fn header(&self) -> &StateHeader {
        &self.header
    }

    fn select<'a>(
        &'a self,
        pruner: Option<&'a Pruner>,
        selection: &'a mut Selection,
        reader: &'a MetadataReader,
    ) -> BoxFuture<'a, Result<()>> {
        async move {
            let mut kept = Pruner::kept(pruner, self);
            // The order of a replay depends on where the checkpoint is.
            kept.sort_unstable_by_key(|&at| (self.files[at].modified_ms, &self.files[at].url));
            for at in kept {
                if selection.is_full() {
                    break;
                }
                let LogFile { rows, deletes, .. } = &self.files[at];
                let deleted = deletes.as_ref().map_or(0, |vector| vector.cardinality.cast_unsigned());
                selection.push(self.data_file(at, reader)?, rows.unwrap_or_default().saturating_sub(deleted))?;
            }
            Ok(())
        }
        .boxed()
    }

    fn find<'a>(&'a self, url: &'a str, reader: &'a MetadataReader) -> BoxFuture<'a, Result<Option<DataFile>>> {
        std::future::ready(self.places.get(&path_hash(url)).map(|&at| self.data_file(at as usize, reader)).transpose()).boxed()
    }
}
