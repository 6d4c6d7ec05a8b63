//! One version of a Delta table: its files, with their partition values and statistics.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch};
use arrow::compute::concat;
use arrow::datatypes::{Field, Int32Type, Int64Type};
use datafusion::common::ScalarValue;
use delta_kernel::SnapshotRef;
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::StatsOptions;
use flightcache_datafusion::schema::conflict;
use flightcache_proto::Result;
use flightcache_proto::table::TableSummary;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde::Deserialize;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::deletes::DeletionVector;
use super::engine::LogEngine;
use super::statistics::{Statistics, child};
use super::{FORMAT, partition_values, paths, schema};
use crate::versioned::{
    Containers, MetadataReader, PinnedAt, PinnedState, Pruner, Selection, StateHeader, StatedRows, TableState, ValueRange,
    path_hash,
};
use crate::{DataFile, PartitionValues};

/// Estimated bytes of a field of the schema, and of a file beside its URL and its statistics.
const FIELD_BYTES: usize = 512;
const FILE_BYTES: usize = 112;

pub(super) struct DeltaState {
    header: StateHeader,
    /// When the log was asked for.
    pub(super) asked_at: Instant,
    /// In the order of the log's replay, as are the partition values and the statistics.
    files: Vec<LogFile>,
    places: HashMap<[u8; 16], u32>,
    partition_values: HashMap<String, ArrayRef>,
    statistics: Statistics,
}

struct LogFile {
    url: Box<str>,
    size: u64,
    modified_ms: i64,
    /// With the deleted ones.
    rows: Option<u64>,
    deletes: Option<Arc<DeletionVectorDescriptor>>,
}

/// The statistics of a file, as far as they count its rows.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RowCount {
    num_records: u64,
}

impl DeltaState {
    /// Replays the log. Returns the state with its bytes.
    pub(super) fn read(engine: &LogEngine, snapshot: &SnapshotRef) -> Result<(Self, u64)> {
        let location = engine.reader.location();
        let header = header(engine, snapshot)?;
        let scan = Arc::clone(snapshot).scan_builder().without_row_transforms().with_stats(StatsOptions::all_struct());
        let scan = scan.build().map_err(|error| engine.error(error))?;
        let mode = snapshot.table_configuration().column_mapping_mode();
        let logical = snapshot.schema();
        let columns = header.schema.fields().iter().zip(logical.fields());
        let (partitions, others): (Vec<_>, Vec<_>) = columns.partition(|(field, _)| header.partitions.contains(field.name()));
        let mut files = Vec::new();
        let mut parts_of_partitions = vec![Vec::new(); partitions.len()];
        let mut parts_of_statistics = Vec::new();
        let mut bytes = 0;
        for part in scan.scan_metadata(engine).map_err(|error| engine.error(error))? {
            let live = part.and_then(|part| ArrowEngineData::try_from_engine_data(part.scan_files.apply_selection_vector()?));
            let batch = RecordBatch::from(live.map_err(|error| engine.error(error))?);
            let read = LogFile::all(&batch, location)
                .ok_or_else(|| FORMAT.damaged(location, "a file of the log lacks a valid field"))?;
            bytes +=
                read.iter().map(|file| FILE_BYTES + file.url.len() * if file.deletes.is_some() { 2 } else { 1 }).sum::<usize>();
            engine.reader.check_size(location, bytes as u64)?;
            files.extend(read);
            for ((field, logical), parts) in partitions.iter().zip(&mut parts_of_partitions) {
                let values =
                    partition_values::of_column(&batch, logical.physical_name(mode), logical.data_type(), field.data_type());
                parts.push(values.map_err(|error| engine.error(error))?);
            }
            parts_of_statistics.push(batch.column_by_name("stats_parsed").cloned());
        }
        let mut partition_values = HashMap::new();
        for ((field, _), parts) in partitions.iter().zip(parts_of_partitions).filter(|_| !files.is_empty()) {
            let values = concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>()).map_err(|e| FORMAT.damaged(location, e))?;
            bytes += values.get_array_memory_size();
            partition_values.insert(field.name().clone(), values);
        }
        let mut statistics = Statistics::default();
        for (field, logical) in others {
            statistics.add(field, logical, mode, &parts_of_statistics);
        }
        bytes += statistics.weight_bytes();
        let bytes = (bytes + header.schema.flattened_fields().len() * FIELD_BYTES) as u64;
        engine.reader.check_size(location, bytes)?;
        files.shrink_to_fit();
        let places = files.iter().enumerate().map(|(at, file)| (path_hash(&file.url), at as u32)).collect();
        Ok((Self { header, asked_at: engine.asked_at, files, places, partition_values, statistics }, bytes))
    }

    fn data_file(&self, at: usize, reader: &MetadataReader) -> Result<DataFile> {
        let LogFile { url, size, deletes, .. } = &self.files[at];
        let value = |name: &String| Some((name.clone(), ScalarValue::try_from_array(self.partition_values.get(name)?, at).ok()?));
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
    let partitioning = configuration.logical_partition_columns().to_vec();
    let is_supported = |name: &&String| !schema.field_with_name(name).is_ok_and(|field| conflict(field).is_some());
    let partitions = partitioning.iter().filter(is_supported).cloned().collect();
    let summary = TableSummary {
        format: "delta".to_owned(),
        location: location.to_owned(),
        snapshot: Some(version.to_string()),
        committed_at_ms: snapshot.get_timestamp(engine).ok(),
        partitioning,
        ..TableSummary::default()
    };
    let pinned = PinnedState { id, location: location.to_owned(), at: PinnedAt::Delta { version } };
    Ok(StateHeader { pinned, identity: xxh3_64(metadata.id().as_bytes()), schema: Arc::new(schema), rules, partitions, summary })
}

impl LogFile {
    /// The files of a batch of the kernel's scan rows.
    fn all(batch: &RecordBatch, location: &str) -> Option<Vec<Self>> {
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
        // The kernel parses no statistics of a table that keeps none of its columns.
        let rows = |row: usize| match &records {
            Some(records) => long(records, row)?.try_into().ok(),
            None => Some(serde_json::from_str::<RowCount>(&text(batch.column_by_name("stats")?, row)?).ok()?.num_records),
        };
        let file = |row: usize| {
            Some(Self {
                url: paths::of_path(location, &text(batch.column_by_name("path")?, row)?).into(),
                size: long(batch.column_by_name("size")?, row)?.try_into().ok()?,
                modified_ms: long(batch.column_by_name("modificationTime")?, row).unwrap_or_default(),
                rows: rows(row),
                deletes: if vectors.is_valid(row) { Some(vector(row)?) } else { None },
            })
        };
        (0..batch.num_rows()).map(file).collect()
    }
}

impl Containers for DeltaState {
    fn count(&self) -> usize {
        self.files.len()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let Some(values) = self.partition_values.get(path[0].name()) else {
            return self.statistics.ranges(path, self.files.iter().map(|file| file.rows));
        };
        (0..values.len())
            .map(|at| ScalarValue::try_from_array(values, at).map(ValueRange::of_constant).unwrap_or_default())
            .collect()
    }
}

impl TableState for DeltaState {
    fn header(&self) -> &StateHeader {
        &self.header
    }

    fn select<'a>(
        &'a self,
        pruner: Option<&'a Pruner>,
        selection: &'a mut dyn Selection,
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
                selection
                    .push(self.data_file(at, reader)?, StatedRows { stored: *rows, max_deleted: deleted, is_exact: true })?;
            }
            Ok(())
        }
        .boxed()
    }

    fn find<'a>(&'a self, url: &'a str, reader: &'a MetadataReader) -> BoxFuture<'a, Result<Option<DataFile>>> {
        std::future::ready(self.places.get(&path_hash(url)).map(|&at| self.data_file(at as usize, reader)).transpose()).boxed()
    }
}
