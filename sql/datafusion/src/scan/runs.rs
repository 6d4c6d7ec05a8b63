//! Cuts the files of a partition into *runs*, which are groups of objects that one request reads.

use std::sync::Arc;

use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::FileGroup;
use flightcache_proto::action::TableObject;

use super::opener::ObjectRun;
use super::source::CachedSource;

/// Maximum number of objects that one request reads on a single node. The request's plan holds the footers of all these objects.
const MAX_RUN_OBJECTS: usize = 64;
/// Maximum total number of column chunks in the objects of a request to other nodes, if the request has more than
/// `MAX_RUN_OBJECTS` objects.
const MAX_RUN_CHUNKS: u64 = 128 << 10;
/// Maximum number of objects in one request to other nodes. The limit keeps the Flight ticket small.
const MAX_REMOTE_RUN_OBJECTS: u64 = 4 << 10;
const MANY_STATES: f64 = 4_096.0;

/// Combines the files of one partition into groups (runs) that are read with one request each. A run ends once its files total
/// `max_bytes`.
pub(crate) fn runs(files: &FileGroup, source: &CachedSource, max_bytes: u64) -> FileGroup {
    let max_objects = if source.is_local() && !has_many_states(source) { MAX_RUN_OBJECTS } else { max_remote_objects(files) };
    runs_of_equal_length(files, max_objects, max_bytes)
}

/// Returns whether the aggregate computed by a scan may have very many groups.
///
/// Each request builds and caches its own groups, so such a scan should send one request for all its files. All cores are still
/// used, because a request aggregates its row groups in parallel.
pub(crate) fn has_many_states(source: &CachedSource) -> bool {
    let is_distinct =
        source.aggregate.as_ref().is_some_and(|pushed| pushed.exec.aggr_expr().iter().any(|call| call.is_distinct()));
    is_distinct || source.most_states.is_some_and(|states| states > MANY_STATES)
}

fn max_remote_objects(files: &FileGroup) -> usize {
    let objects = files.iter().filter_map(|file| file.extension::<Arc<TableObject>>());
    let chunks: u64 = objects.map(|object| object.row_groups.len() as u64 * object.columns).sum();
    let mean_chunks = chunks / (files.len() as u64).max(1);
    (MAX_RUN_CHUNKS / mean_chunks.max(1)).clamp(MAX_RUN_OBJECTS as u64, MAX_REMOTE_RUN_OBJECTS) as usize
}

/// Splits files into groups (runs) of about equal length, one per request. Each run is named after its first file.
fn runs_of_equal_length(files: &FileGroup, max_objects: usize, max_bytes: u64) -> FileGroup {
    let run_objects = files.len().div_ceil(files.len().div_ceil(max_objects).max(1));
    let mut runs: Vec<PartitionedFile> = Vec::new();
    let mut left = files.iter().peekable();
    while let Some(&first) = left.peek() {
        let mut files = Vec::new();
        let mut bytes = 0_u64;
        while let Some(file) = left.next_if(|_| files.len() < run_objects && bytes < max_bytes) {
            bytes = bytes.saturating_add(file.effective_size());
            files.push(file.clone());
        }
        let run = PartitionedFile { range: None, statistics: None, ..first.clone() };
        runs.push(run.with_extension(ObjectRun(files.into())));
    }
    FileGroup::new(runs)
}

/// Iterates over the individual files of a partition, expanding the entries that combine several files.
pub(crate) fn unpacked(files: &FileGroup) -> impl Iterator<Item = &PartitionedFile> {
    files.iter().flat_map(ObjectRun::files_of)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_RUN_BYTES: u64 = 128 << 20;

    fn files(count: usize, bytes: u64, columns: u64) -> FileGroup {
        let file = |at: usize| {
            let object = TableObject { url: at.to_string(), bytes, row_groups: vec![(1, 1)], columns, ..TableObject::default() };
            PartitionedFile::new(at.to_string(), bytes).with_extension(Arc::new(object))
        };
        FileGroup::new((0..count).map(file).collect())
    }

    fn run_lengths(count: usize, bytes: u64) -> Vec<usize> {
        let packed = runs_of_equal_length(&files(count, bytes, 1), MAX_RUN_OBJECTS, MAX_RUN_BYTES);
        assert!(unpacked(&packed).map(|file| file.path().to_string()).eq((0..count).map(|at| at.to_string())));
        packed.iter().map(|run| ObjectRun::files_of(run).len()).collect()
    }

    #[test]
    fn runs_keep_the_order_and_are_bounded() {
        assert_eq!(run_lengths(0, 1), [0; 0]);
        assert_eq!(run_lengths(64, 1), [64]);
        assert_eq!(run_lengths(75, 1), [38, 37]);
        assert_eq!(run_lengths(5, MAX_RUN_BYTES / 2), [2, 2, 1]);
    }

    #[test]
    fn a_run_for_other_nodes_is_bounded_by_its_footers() {
        assert_eq!([1, 128, 10_000].map(|columns| max_remote_objects(&files(3, 1, columns))), [4_096, 1_024, 64]);
    }
}
