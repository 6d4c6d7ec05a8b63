//! Opens a run of small objects, which [`pack`](crate::object_runs::pack) has made, with one request.

use std::sync::Arc;

use datafusion::datasource::physical_plan::FileOpenFuture;
use flightcache_proto::ObjectShare;
use flightcache_proto::action::TableObject;
use futures::StreamExt as _;

use super::{Opener, ScanMetrics};

/// The extension of a file that stands for several objects, each with the row groups to read.
#[derive(Clone)]
pub(crate) struct ObjectRun(pub(crate) Arc<[(Arc<TableObject>, Vec<u32>)]>);

impl ObjectRun {
    /// The batches of all its objects, in order.
    pub(super) fn open(&self, opener: &Opener) -> FileOpenFuture {
        let run = Arc::clone(&self.0);
        let opener = opener.clone();
        Box::pin(async move {
            let metrics = ScanMetrics::new(&opener.metrics, opener.partition);
            let Some(join_conditions) = opener.join_conditions(None).await else {
                metrics.row_groups_ruled_out.add(run.iter().map(|(_, groups)| groups.len()).sum());
                return Ok(futures::stream::empty().boxed());
            };
            let rows =
                run.iter().flat_map(|(object, groups)| groups.iter().map(|&group| object.row_groups[group as usize].0)).sum();
            let objects = run.iter().map(|(object, groups)| ObjectShare {
                url: object.url.clone(),
                version: object.version.clone(),
                row_groups: Some(groups.clone()),
            });
            opener.request(&opener.table.url, objects.collect(), rows, &join_conditions, &metrics)
        })
    }
}
