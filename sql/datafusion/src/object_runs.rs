//! One request for many small objects.
//!
//! A scan asks for each object by itself. Where an object's result is small or cached, that request costs more than the result. So a cache
//! that takes shares of many objects gets runs of them.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfig};
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_plan::ExecutionPlan;
use flightcache_proto::action::TableObject;

use crate::opener::{ObjectRun, row_groups_of};
use crate::source::CachedSource;
use crate::spread::cached_scan;
use crate::table::FILE_FUNCTIONS;
use crate::top::with_top_scan;

/// A scan of fewer files stays as it is, so that idle partitions can take over single files.
const MIN_FILES: usize = 8;
/// A run has at most so many objects, whose footers its plan holds.
const MAX_RUN_OBJECTS: usize = 64;
/// Among several partitions, a run ends once its objects have so many bytes. An idle one can take over only whole runs.
const MAX_RUN_BYTES: u64 = 128 << 20;

/// Packs the files of a plan's scans into runs, and has scans below a sort with a limit read only the [top rows](crate::top).
/// Apply it last: the plan can be run, but neither optimised nor sent to another node.
pub fn pack(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_down(|plan| {
        if let Some(plan) = with_top_scan(&plan) {
            return Ok(Transformed::new(plan, true, TreeNodeRecursion::Jump));
        }
        let packed = plan.downcast_ref::<DataSourceExec>().zip(cached_scan(&*plan)).and_then(|(exec, (config, source))| {
            if !may_pack(config, source) {
                return None;
            }
            let mut config = config.clone();
            let max_bytes = if config.file_groups.len() > 1 { MAX_RUN_BYTES } else { u64::MAX };
            config.file_groups = config.file_groups.iter().map(|files| runs(files, max_bytes)).collect::<Option<_>>()?;
            Some(exec.clone().with_data_source(Arc::new(config)))
        });
        Ok(packed.map_or(Transformed::no(plan), |packed| Transformed::yes(Arc::new(packed) as _)))
    })
    .data()
}

/// False for scans that decide object by object what to read, or that tell each row's file or its index there.
fn may_pack(config: &FileScanConfig, source: &CachedSource) -> bool {
    config.file_groups.iter().map(FileGroup::len).sum::<usize>() >= MIN_FILES
        && config.limit.is_none()
        && source.routed.is_none()
        && source.dynamic.is_empty()
        && (source.join_filters.is_empty() || source.aggregate.is_some())
        && !names_files(source)
}

pub(crate) fn names_files(source: &CachedSource) -> bool {
    source.projection.source.iter().any(|projected| calls_file_function(&projected.expr))
}

pub(crate) fn calls_file_function(expr: &Arc<dyn PhysicalExpr>) -> bool {
    let is_file_function = |call: &ScalarFunctionExpr| FILE_FUNCTIONS.iter().any(|(function, _)| *function == call.name());
    expr.exists(|part| Ok(part.downcast_ref().is_some_and(is_file_function))).unwrap_or(true)
}

/// The files of one partition as runs of about equal length. Each run is named after its first file.
pub(crate) fn runs(files: &FileGroup, max_bytes: u64) -> Option<FileGroup> {
    let run_objects = files.len().div_ceil(files.len().div_ceil(MAX_RUN_OBJECTS).max(1));
    let mut runs: Vec<PartitionedFile> = Vec::new();
    let mut left = files.iter().peekable();
    while let Some(&first) = left.peek() {
        let mut objects = Vec::new();
        let mut bytes = 0_u64;
        while let Some(file) = left.next_if(|_| objects.len() < run_objects && bytes < max_bytes) {
            let object = file.extension::<Arc<TableObject>>()?;
            bytes = bytes.saturating_add(file.effective_size());
            objects.push((Arc::clone(object), row_groups_of(file, object)));
        }
        let run = PartitionedFile { range: None, statistics: None, ..first.clone() };
        runs.push(run.with_extension(ObjectRun(objects.into())));
    }
    Some(FileGroup::new(runs))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_lengths(files: usize, bytes: u64) -> Vec<usize> {
        let file = |at: usize| {
            let object = TableObject { url: at.to_string(), bytes, row_groups: vec![(1, 1)], ..TableObject::default() };
            PartitionedFile::new(at.to_string(), bytes).with_extension(Arc::new(object))
        };
        let packed = runs(&FileGroup::new((0..files).map(file).collect()), MAX_RUN_BYTES).unwrap();
        let packed: Vec<_> = packed.iter().map(|file| Arc::clone(&file.extension::<ObjectRun>().unwrap().0)).collect();
        let urls = packed.iter().flat_map(|run| run.iter().map(|(object, _)| object.url.clone()));
        assert!(urls.eq((0..files).map(|at| at.to_string())));
        packed.iter().map(|run| run.len()).collect()
    }

    #[test]
    fn runs_keep_the_order_and_are_bounded() {
        assert_eq!(run_lengths(0, 1), [0; 0]);
        assert_eq!(run_lengths(64, 1), [64]);
        assert_eq!(run_lengths(75, 1), [38, 37]);
        assert_eq!(run_lengths(5, MAX_RUN_BYTES / 2), [2, 2, 1]);
    }
}
