//! Builds *layers*, which hold the file changes of a range of Delta commits, by replaying the log or by merging other layers.

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, RecordBatch, StructArray};
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::StatsOptions;
use delta_kernel::schema::{DataType as Delta, StructField, StructType};
use delta_kernel::{JsonHandler as _, KernelError, KernelResult, SnapshotRef};
use flightcache_proto::Result;

use super::engine::LogEngine;
use super::files::{Block, BlockBuilder, FileKey, LogFile, key_of};
use super::layer::{LayerContents, LayerIndex, is_superseded};
use super::statistics::Statistics;
use super::{FORMAT, partition_values};
use crate::formats::versioned::{MetadataReader, StateHeader};

/// Replays the Delta log files of `snapshot`, and returns the resulting file entries as a layer. If `is_whole` is set, the log
/// files cover the whole table. Otherwise they are only the commits since the previous layer.
pub(super) fn replay(engine: &LogEngine, snapshot: &SnapshotRef, header: &StateHeader, is_whole: bool) -> Result<LayerContents> {
    let superseded = if is_whole { Vec::new() } else { changed_keys(engine, snapshot).map_err(|error| engine.error(error))? };
    let location = engine.reader.location();
    let scan = Arc::clone(snapshot).scan_builder().without_row_transforms().with_stats(StatsOptions::all_struct());
    let scan = scan.build().map_err(|error| engine.error(error))?;
    let mode = snapshot.table_configuration().column_mapping_mode();
    let logical = snapshot.schema();
    let columns = header.schema.fields().iter().zip(logical.fields());
    let (partitions, others): (Vec<_>, Vec<_>) = columns.partition(|(field, _)| header.partitions.contains(field.name()));
    let mut blocks = BlockBuilder::new(&engine.reader, header.partitions.len());
    for part in scan.scan_metadata(engine).map_err(|error| engine.error(error))? {
        let live = part.and_then(|part| Ok(ArrowEngineData::try_from_engine_data(part.scan_files.apply_selection_vector()?)?));
        let batch = RecordBatch::from(live.map_err(|error| engine.error(error))?);
        let files = LogFile::all(&StructArray::from(batch.clone()), location)
            .ok_or_else(|| FORMAT.damaged(location, "a file of the log lacks a valid field"))?;
        let mut statistics = Statistics::default();
        for (field, logical) in &partitions {
            let values = partition_values::of_column(&batch, logical.physical_name(mode), logical.data_type(), field.data_type());
            statistics.add_partition(field, values.map_err(|error| engine.error(error))?);
        }
        if let Some(parsed) = batch.column_by_name("stats_parsed") {
            for (field, logical) in &others {
                statistics.add(field, logical, mode, parsed, &files);
            }
        }
        blocks.push(Block { files, statistics })?;
    }
    Ok(LayerContents::new(blocks.finish(), superseded, &engine.reader))
}

/// Returns the file keys that the commits of a snapshot add or remove. Fails if the commits also change the metadata or the
/// protocol.
fn changed_keys(engine: &LogEngine, snapshot: &SnapshotRef) -> KernelResult<Vec<FileKey>> {
    let text = |name: &str| StructField::nullable(name, Delta::STRING);
    let nested = |name: &str, fields: Vec<StructField>| StructType::try_new(fields).map(|kind| StructField::nullable(name, kind));
    let vector = vec![text("storageType"), text("pathOrInlineDv"), StructField::nullable("offset", Delta::INTEGER)];
    let file = vec![text("path"), nested("deletionVector", vector)?];
    let schema = StructType::try_new([
        nested("add", file.clone())?,
        nested("remove", file)?,
        nested("metaData", vec![text("id")])?,
        nested("protocol", vec![StructField::nullable("minReaderVersion", Delta::INTEGER)])?,
    ])?;
    let commits: Vec<_> = snapshot.log_segment().listed.ascending_commit_files.iter().map(|file| file.location.clone()).collect();
    let mut keys = Vec::new();
    for batch in engine.read_json_files(&commits, Arc::new(schema), None)? {
        let batch = RecordBatch::from(ArrowEngineData::try_from_engine_data(batch?)?);
        let [adds, removes, metadata, protocol] = [0, 1, 2, 3].map(|at| batch.column(at).as_struct());
        for row in 0..batch.num_rows() {
            if metadata.is_valid(row) || protocol.is_valid(row) {
                return Err(KernelError::generic("a commit changes the table's metadata"));
            }
            if let Some(actions) = [adds, removes].into_iter().find(|actions| actions.is_valid(row)) {
                keys.push(key_of(actions, row).ok_or_else(|| KernelError::generic("a file of the log lacks a valid field"))?);
            }
        }
    }
    Ok(keys)
}

/// Merges the file entries of consecutive commit ranges, given oldest first in `layers`. The result is the same as if [`replay`]
/// had read all their commits at once.
pub(super) fn merge(
    layers: Vec<(Arc<LayerIndex>, Vec<Arc<Block>>)>,
    header: &StateHeader,
    is_whole: bool,
    reader: &MetadataReader,
) -> Result<LayerContents> {
    let (indexes, layers): (Vec<_>, Vec<_>) = layers.into_iter().unzip();
    let mut merged = BlockBuilder::new(reader, header.partitions.len());
    for (at, blocks) in layers.into_iter().enumerate() {
        for block in blocks {
            let live: Vec<usize> =
                (0..block.files.len()).filter(|&row| !is_superseded(&block.files[row], &indexes[at + 1..])).collect();
            let files = live.iter().map(|&row| block.files[row].clone()).collect();
            merged.push(Block { files, statistics: block.statistics.take(&live) })?;
        }
    }
    let superseded = indexes.iter().filter(|_| !is_whole).flat_map(|index| &index.superseded).copied().collect();
    Ok(LayerContents::new(merged.finish(), superseded, reader))
}
