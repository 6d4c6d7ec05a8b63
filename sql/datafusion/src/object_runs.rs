//! Combines the files of a scan into groups, called *runs*. Each run is read with one request to the cache.
//!
//! A scan normally sends one request per file. If the result is small or cached, the request's overhead dominates. In a
//! cluster, each request also fans out to the other nodes that own parts of the data, so the whole scan becomes one run if
//! possible.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig, FileSource as _};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _, Partitioning};
use flightcache_proto::action::TableObject;

use crate::opener::ObjectRun;
use crate::source::CachedSource;
use crate::spread::cached_scan;
use crate::table::FILE_FUNCTIONS;
use crate::top::with_top_scan;

type Plan = Arc<dyn ExecutionPlan>;

/// Minimum number of files at which a single-node scan combines several files into one request. Smaller scans keep their files
/// separate, so that idle partitions can take over individual files.
const MIN_FILES: usize = 8;
/// Maximum number of objects that one request reads on a single node. The request's plan holds the footers of all these objects.
const MAX_RUN_OBJECTS: usize = 64;
/// Maximum total number of column chunks in the objects of a request to other nodes, if the request has more than
/// `MAX_RUN_OBJECTS` objects.
const MAX_RUN_CHUNKS: u64 = 128 << 10;
/// Maximum number of objects in one request to other nodes. The limit keeps the Flight ticket small.
const MAX_REMOTE_RUN_OBJECTS: u64 = 4 << 10;
/// Total file size, in bytes, at which no more files are added to a request, if a single-node scan has several partitions. The
/// limit balances the load, because an idle partition can take over only whole requests.
const MAX_RUN_BYTES: u64 = 128 << 20;
const MANY_STATES: f64 = 4_096.0;

/// Combines the files of each scan into groups (runs) that are read with one request each. Also makes scans below a sort with a
/// limit read only the [top rows](crate::top). Call this last: the resulting plan can be executed, but not optimised further.
pub fn pack(plan: Plan) -> Result<Plan> {
    plan.transform_down(|plan| {
        let packed = if let Some(top) = with_top_scan(&plan) {
            Some(top)
        } else if plan.is::<CoalescePartitionsExec>()
            && let Some(scan) = in_one_partition(plan.children()[0])
        {
            Some(replace_children_if_necessary(Arc::clone(&plan), vec![scan])?)
        } else if let Some(scan) = in_one_partition(&plan) {
            // Do not repartition a scan that uses a sort's dynamic filter. A repartition reads ahead, so the scan would send its
            // requests before the sort has set the filter.
            let follows_sort =
                cached_scan(&*scan).is_some_and(|(_, source)| source.order.is_some() && !source.dynamic.is_empty());
            let partitions = Partitioning::RoundRobinBatch(plan.output_partitioning().partition_count());
            Some(if follows_sort { scan } else { Arc::new(RepartitionExec::try_new(scan, partitions)?) })
        } else {
            in_each_partition(&plan)
        };
        Ok(packed.map_or(Transformed::no(plan), |packed| Transformed::new(packed, true, TreeNodeRecursion::Jump)))
    })
    .data()
}

/// Combines the files of all partitions of a scan into multi-file requests in a single partition, for use in a cluster. Returns
/// `None` if the scan has only one partition, or if the operators above it may rely on its partitioning.
fn in_one_partition(plan: &Plan) -> Option<Plan> {
    let (config, source) = cached_scan(&**plan).filter(|(config, source)| may_pack(config, source))?;
    let has_structure = plan.output_ordering().is_some() || config.output_partitioning.is_some();
    if source.cache.is_in_process() || has_structure || config.file_groups.len() < 2 {
        return None;
    }
    let mut config = config.clone();
    let files = source.reorder_files(config.file_groups.iter().flat_map(FileGroup::iter).cloned().collect());
    config.file_groups = vec![runs(&FileGroup::new(files), source, u64::MAX)];
    config.output_ordering.clear();
    Some(DataSourceExec::from_data_source(config))
}

/// Combines a scan's files into multi-file requests, separately within each partition.
fn in_each_partition(plan: &Plan) -> Option<Plan> {
    let (config, source) = cached_scan(&**plan).filter(|(config, source)| may_pack(config, source))?;
    let mut config = config.clone();
    let is_shared = config.file_groups.len() > 1 && source.cache.is_in_process() && !has_many_states(source);
    let max_bytes = if is_shared { MAX_RUN_BYTES } else { u64::MAX };
    // Order the files before combining them. A combined entry has only its first file's name and no statistics, so it cannot be
    // reordered later.
    let ordered = |files: &FileGroup| FileGroup::new(source.reorder_files(files.files().to_vec()));
    let keeps_order = plan.output_ordering().is_some() || source.order.is_none();
    let pack =
        |files: &FileGroup| if keeps_order { runs(files, source, max_bytes) } else { runs(&ordered(files), source, max_bytes) };
    config.file_groups = config.file_groups.iter().map(pack).collect();
    Some(Arc::new(plan.downcast_ref::<DataSourceExec>()?.clone().with_data_source(Arc::new(config))))
}

/// Returns whether a scan's files should be combined into multi-file requests. Returns false for single-node scans that gain more
/// from deciding file by file what to read, and for scans that return file names or row indices.
fn may_pack(config: &FileScanConfig, source: &CachedSource) -> bool {
    let files = config.file_groups.iter().map(FileGroup::len).sum::<usize>();
    let is_worthwhile = !source.cache.is_in_process()
        || (files >= MIN_FILES || files > config.file_groups.len() && has_many_states(source))
            && config.limit.is_none()
            && source.dynamic.is_empty()
            && (source.join_filters.is_empty() || source.aggregate.is_some());
    is_worthwhile && source.routed.is_none() && !names_files(source)
}

/// Returns whether the aggregate computed by a scan may have very many groups.
///
/// Each request builds its own hash table of groups, so such a scan should send few requests with many files each. All cores
/// are still used, because a request aggregates its row groups in parallel.
fn has_many_states(source: &CachedSource) -> bool {
    source.most_states.is_some_and(|states| states > MANY_STATES)
}

pub(crate) fn names_files(source: &CachedSource) -> bool {
    source.projection.source.iter().any(|projected| calls_file_function(&projected.expr))
}

pub(crate) fn calls_file_function(expr: &Arc<dyn PhysicalExpr>) -> bool {
    let is_file_function = |call: &ScalarFunctionExpr| FILE_FUNCTIONS.iter().any(|(function, _)| *function == call.name());
    expr.exists(|part| Ok(part.downcast_ref().is_some_and(is_file_function))).unwrap_or(true)
}

/// Combines the files of one partition into groups (runs) that are read with one request each. A run ends once its files total
/// `max_bytes`.
pub(crate) fn runs(files: &FileGroup, source: &CachedSource, max_bytes: u64) -> FileGroup {
    let max_objects = if source.cache.is_in_process() { MAX_RUN_OBJECTS } else { max_remote_objects(files) };
    runs_of_equal_length(files, max_objects, max_bytes)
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
