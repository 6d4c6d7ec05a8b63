//! Reads a *run*, a group of objects that [`pack`](crate::object_runs::pack) has combined, with one request.
//!
//! A large group of objects below a sort with a limit needs several requests, because a request sent before the sort has set its
//! dynamic filter returns all rows. So the most promising row groups are read first, until the filter is set, and the rest are
//! then requested with that filter.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result, internal_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::FileOpenFuture;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::DynamicFilterTracking;
use datafusion::physical_expr_common::physical_expr::snapshot_generation;
use flightcache_proto::ObjectShare;
use flightcache_proto::action::TableObject;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::{Opener, ScanMetrics, row_groups_of};
use crate::metadata::file_statistics::FileStatistics;

/// A group of objects with at most this many rows is always read in one request. A larger group may be read in several, so that
/// later requests can use the dynamic filter of a top-k sort.
const MAX_UNBOUNDED_ROWS: u64 = 256 << 10;

/// Metadata attached to a `PartitionedFile` that represents several files, which are read with one request.
#[derive(Clone)]
pub(crate) struct ObjectRun(pub(crate) Arc<[PartitionedFile]>);

impl ObjectRun {
    /// Returns the files that `file` stands for. That is `file` itself, unless it is a group of objects that one request reads.
    pub(crate) fn files_of(file: &PartitionedFile) -> &[PartitionedFile] {
        file.extension::<Self>().map_or(std::slice::from_ref(file), |run| &run.0)
    }

    /// Returns the batches of all objects, in order. The ranges of one object are read together.
    pub(super) fn open(&self, opener: &Opener) -> FileOpenFuture {
        let files = Arc::clone(&self.0);
        let opener = opener.clone();
        Box::pin(async move {
            let metrics = ScanMetrics::new(&opener.metrics, opener.partition);
            let mut left = VecDeque::new();
            let mut has_conditions = false;
            for file in &*files {
                let Some(object) = file.extension::<Arc<TableObject>>() else {
                    return internal_err!("{}: found a file of another table", file.path());
                };
                let mut groups = row_groups_of(file, object);
                let statistics = file.extension::<FileStatistics>().filter(|_| !opener.join_filters.is_empty());
                let Some(conditions) = opener.join_conditions(statistics.map(FileStatistics::get).as_ref()).await else {
                    metrics.row_groups_ruled_out.add(groups.len());
                    continue;
                };
                has_conditions |= !conditions.is_empty();
                if let Some(order) = opener.order.as_ref().filter(|_| left.is_empty() && !opener.dynamic.is_empty()) {
                    groups = order.row_groups(&opener.cache, object, groups).await;
                }
                left.extend(groups.into_iter().map(|group| (Arc::clone(object), group)));
            }
            // Build the join conditions without statistics. Conditions that were simplified by one object's statistics would not
            // suit the other objects.
            let conditions = if has_conditions { opener.join_conditions(None).await } else { None };
            let reader = RunReader::new(opener, left, conditions.unwrap_or_default(), metrics);
            let requests = futures::stream::try_unfold(reader, |mut reader| async move {
                Ok::<_, DataFusionError>(reader.next()?.map(|batches| (batches, reader)))
            });
            Ok(requests.try_flatten().boxed())
        })
    }
}

/// An object, and the number of one of its row groups.
type RowGroup = (Arc<TableObject>, u32);

struct RunReader {
    opener: Opener,
    left: VecDeque<RowGroup>,
    join_conditions: Vec<Arc<dyn PhysicalExpr>>,
    metrics: ScanMetrics,
    /// Number of row groups to request next. It applies only while the reader is still waiting for a dynamic filter to get its
    /// first value.
    step: usize,
    /// The change counter of the scan's dynamic filters when this reader was created. A different value means that a filter has
    /// been updated since.
    first_generation: u64,
}

impl RunReader {
    fn new(opener: Opener, left: VecDeque<RowGroup>, join_conditions: Vec<Arc<dyn PhysicalExpr>>, metrics: ScanMetrics) -> Self {
        let may_change = |filter| matches!(DynamicFilterTracking::classify(filter), DynamicFilterTracking::Watching(_));
        let awaits_bound = opener.top.is_none()
            && opener.aggregation.is_none()
            && opener.dynamic.iter().any(may_change)
            && left.iter().map(rows_of).sum::<u64>() > MAX_UNBOUNDED_ROWS;
        let step = if awaits_bound { 1 } else { usize::MAX };
        Self { first_generation: generation(&opener), opener, left, join_conditions, metrics, step }
    }

    /// Returns the batches of the next request, or `None` after the last.
    fn next(&mut self) -> Result<Option<BoxStream<'static, Result<RecordBatch>>>> {
        if self.left.is_empty() {
            return Ok(None);
        }
        let is_bounded = generation(&self.opener) != self.first_generation;
        let count = if is_bounded { self.left.len() } else { self.step.min(self.left.len()) };
        self.step = self.step.saturating_mul(4);
        let mut objects: Vec<ObjectShare> = Vec::new();
        let mut positions = HashMap::new();
        let mut rows = 0;
        for row_group in self.left.drain(..count) {
            rows += rows_of(&row_group);
            let (object, group) = row_group;
            let at = *positions.entry(Arc::as_ptr(&object).addr()).or_insert_with(|| {
                objects.push(ObjectShare { url: object.url.clone(), version: object.version.clone(), row_groups: None });
                objects.len() - 1
            });
            objects[at].row_groups.get_or_insert_default().push(group);
        }
        self.opener.request(&self.opener.table.url, objects, rows, &self.join_conditions, &self.metrics).map(Some)
    }
}

fn rows_of((object, group): &RowGroup) -> u64 {
    object.row_groups[*group as usize].0
}

/// Returns a number that changes whenever one of the scan's dynamic filters does.
fn generation(opener: &Opener) -> u64 {
    opener.dynamic.iter().map(snapshot_generation).fold(0, u64::wrapping_add)
}
