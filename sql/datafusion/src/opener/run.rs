//! Opens a run of objects, which [`pack`](crate::object_runs::pack) has made, with one request.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::common::internal_err;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::FileOpenFuture;
use flightcache_proto::ObjectShare;
use flightcache_proto::action::TableObject;
use futures::StreamExt as _;

use super::{Opener, ScanMetrics, row_groups_of};
use crate::statistics::FileStatistics;

/// The extension of a file that stands for several files of a plan.
#[derive(Clone)]
pub(crate) struct ObjectRun(pub(crate) Arc<[PartitionedFile]>);

impl ObjectRun {
    /// Returns the files that `file` stands for. That is `file` itself, unless it is a run.
    pub(crate) fn files_of(file: &PartitionedFile) -> &[PartitionedFile] {
        file.extension::<Self>().map_or(std::slice::from_ref(file), |run| &run.0)
    }

    /// Returns the batches of all objects, in order. The ranges of one object are read together.
    pub(super) fn open(&self, opener: &Opener) -> FileOpenFuture {
        let files = Arc::clone(&self.0);
        let opener = opener.clone();
        Box::pin(async move {
            let metrics = ScanMetrics::new(&opener.metrics, opener.partition);
            let mut objects: Vec<ObjectShare> = Vec::new();
            let mut positions = HashMap::new();
            let mut rows = 0;
            let mut has_conditions = false;
            for file in &*files {
                let Some(object) = file.extension::<Arc<TableObject>>() else {
                    return internal_err!("{}: a file of another table", file.path());
                };
                let groups = row_groups_of(file, object);
                let statistics = file.extension::<FileStatistics>().filter(|_| !opener.join_filters.is_empty());
                let Some(conditions) = opener.join_conditions(statistics.map(FileStatistics::get).as_ref()).await else {
                    metrics.row_groups_ruled_out.add(groups.len());
                    continue;
                };
                has_conditions |= !conditions.is_empty();
                rows += groups.iter().map(|&group| object.row_groups[group as usize].0).sum::<u64>();
                let at = *positions.entry(Arc::as_ptr(object).addr()).or_insert_with(|| {
                    objects.push(ObjectShare { url: object.url.clone(), version: object.version.clone(), row_groups: None });
                    objects.len() - 1
                });
                objects[at].row_groups.get_or_insert_default().extend(groups);
            }
            if objects.is_empty() {
                return Ok(futures::stream::empty().boxed());
            }
            // The conditions of one object omit what its statistics prove, so they do not suit the other objects.
            let conditions = if has_conditions { opener.join_conditions(None).await } else { None };
            opener.request(&opener.table.url, objects, rows, &conditions.unwrap_or_default(), &metrics)
        })
    }
}
