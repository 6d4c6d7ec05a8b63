//! Combines the files of a scan into groups, called *runs*. Each run is read with one request to the cache.
//!
//! A scan normally sends one request per file. If the result is small or cached, the request's overhead dominates. In a
//! cluster, each request also fans out to the other nodes that own parts of the data, so the whole scan becomes one run if
//! possible.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig, FileSource as _};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _, Partitioning};

use super::top::with_top_scan;
use crate::scan::runs::{has_many_states, runs};
use crate::scan::source::{CachedSource, cached_scan};

type Plan = Arc<dyn ExecutionPlan>;

/// Minimum number of files at which a single-node scan combines several files into one request. Smaller scans keep their files
/// separate, so that idle partitions can take over individual files.
const MIN_FILES: usize = 8;
/// Total file size, in bytes, at which no more files are added to a request, if a single-node scan has several partitions. The
/// limit balances the load, because an idle partition can take over only whole requests.
const MAX_RUN_BYTES: u64 = 128 << 20;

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

/// Combines the files of all partitions of a scan into multi-file requests in a single partition, for a cluster or for
/// [many groups](has_many_states). Returns `None` if the scan has only one partition, or if the operators above it may rely on its partitioning.
fn in_one_partition(plan: &Plan) -> Option<Plan> {
    let (config, source) = cached_scan(&**plan).filter(|(config, source)| may_pack(config, source))?;
    let has_structure = plan.output_ordering().is_some() || config.output_partitioning.is_some();
    if source.is_local() && !has_many_states(source) || has_structure || config.file_groups.len() < 2 {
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
    let is_shared = config.file_groups.len() > 1 && source.is_local();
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
    let is_worthwhile = !source.is_local()
        || (files >= MIN_FILES || files > 1 && has_many_states(source))
            && config.limit.is_none()
            && source.dynamic.is_empty()
            && (source.join_filters.is_empty() || source.aggregate.is_some());
    is_worthwhile && source.routed.is_none() && !source.names_files()
}
