//! Opens all files of a scan of the [top rows](crate::top), in as few requests as possible.

use std::sync::Arc;

use datafusion::common::{DataFusionError, Statistics, internal_datafusion_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::FileOpenFuture;
use datafusion::physical_expr::conjunction;
use flightcache_proto::action::TableObject;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{ObjectRun, Opener, ScanMetrics, row_groups_of};
use crate::object_runs::MAX_RUN_OBJECTS;
use crate::prune;

/// The extension of a file that stands for all others, the most promising first.
#[derive(Clone)]
pub(crate) struct TopFiles(pub(crate) Arc<[PartitionedFile]>);

impl TopFiles {
    /// Asks for the top rows of one run of files after the other. The sort's filter then rules out files of later runs.
    pub(super) fn open(&self, opener: &Opener) -> FileOpenFuture {
        let files = Arc::clone(&self.0);
        let opener = opener.clone();
        let metrics = ScanMetrics::new(&opener.metrics, opener.partition);
        let requests = stream::iter((0..files.len()).step_by(MAX_RUN_OBJECTS)).map(move |first| {
            let files = &files[first..files.len().min(first + MAX_RUN_OBJECTS)];
            let statistics = files.iter().map(|file| file.extension::<Arc<Statistics>>().filter(|_| first > 0).cloned());
            let may_win = match statistics.collect::<Option<Vec<_>>>() {
                Some(statistics) => prune::may_pass(conjunction(opener.dynamic.clone()), &opener.table.schema, &statistics),
                None => vec![true; files.len()],
            };
            let mut run = Vec::new();
            for (file, may_win) in files.iter().zip(may_win) {
                let object = file.extension::<Arc<TableObject>>();
                let object = object.ok_or_else(|| internal_datafusion_err!("{}: a file of another table", file.path()))?;
                let groups = row_groups_of(file, object);
                if may_win { run.push((Arc::clone(object), groups)) } else { metrics.row_groups_ruled_out.add(groups.len()) }
            }
            if run.is_empty() {
                return Ok::<_, DataFusionError>(stream::empty().boxed());
            }
            ObjectRun(run.into()).request(&opener, &[], &metrics)
        });
        Box::pin(std::future::ready(Ok(requests.try_flatten().boxed())))
    }
}
