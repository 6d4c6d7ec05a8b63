//! Opens the files of a scan, and decides which requests are sent to the cache and when.

mod run;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use datafusion::common::{DataFusionError, Result, Statistics, internal_err};
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileOpenFuture, FileOpener};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::DynamicFilterTracking;
use datafusion::physical_expr_common::physical_expr::snapshot_generation;
use datafusion::physical_plan::metrics::{Count, ExecutionPlanMetricsSet, MetricBuilder, Time};
use flightcache_frontend::to_datafusion;
use flightcache_piece::copied_bytes;
use flightcache_proto::action::TableObject;
use flightcache_proto::{Error, ObjectShare, ScanRequest, ScanStats, Share, aggregation};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

pub(crate) use self::run::ObjectRun;
use crate::metadata::file_statistics::FileStatistics;
use crate::metadata::snapshot::TableSnapshot;
use crate::scan::cache::{Cache, SharedScanStats};
use crate::scan::history::ScanHistory;
use crate::scan::join_keys::{ScanFilter, conditions_for};
use crate::scan::order::ReadOrder;
use crate::wire::predicate::{self, HintOptions, TypedPredicate};
use crate::wire::top::Top;

/// Number of row groups per request while dynamic filters keep changing. Small requests let each next request use the latest
/// filters.
const MIN_ROW_GROUPS: usize = 1;
/// Maximum number of row groups per request while dynamic filters may still change. The request size doubles up to this limit as
/// long as they do not.
const MAX_ROW_GROUPS: usize = 16;

#[derive(Clone)]
pub(crate) struct Opener {
    pub(crate) cache: Arc<dyn Cache>,
    /// Whether the rows come from this process.
    pub(crate) is_local: bool,
    pub(crate) table: Arc<TableSnapshot>,
    pub(crate) columns: Vec<String>,
    /// Schema of the batches that the opener returns.
    pub(crate) schema: SchemaRef,
    /// The encoded aggregation whose states are requested instead of rows.
    pub(crate) aggregation: Option<Vec<u8>>,
    /// The order in which to read row groups, or `None` for file order.
    pub(crate) order: Option<ReadOrder>,
    pub(crate) top: Option<Arc<Top>>,
    pub(crate) exact: Vec<Arc<dyn PhysicalExpr>>,
    pub(crate) dynamic: Vec<Arc<dyn PhysicalExpr>>,
    pub(crate) join_filters: Vec<ScanFilter>,
    pub(crate) limit: Option<u64>,
    /// The history in which requests record the size of their output, and the hash under which this scan is recorded.
    pub(crate) history: Option<(Arc<ScanHistory>, u64)>,
    pub(crate) metrics: ExecutionPlanMetricsSet,
    pub(crate) partition: usize,
}

/// An extension of `PartitionedFile` that lists the row groups to read, in order.
#[derive(Clone, Debug)]
pub(crate) struct RowGroups(pub(crate) Vec<u32>);

/// Reads one object's row groups, one request after the other.
struct ObjectReader {
    opener: Opener,
    object: Arc<TableObject>,
    /// Statistics of the whole object, if known.
    statistics: Option<Arc<Statistics>>,
    /// The conditions that the joins' keys put on this object's rows.
    join_conditions: Vec<Arc<dyn PhysicalExpr>>,
    metrics: ScanMetrics,
    /// The row groups not yet requested, in request order.
    left: VecDeque<u32>,
    at_a_time: usize,
    /// Generation of the dynamic filters at the time of the last request.
    generation: Option<u64>,
}

impl FileOpener for Opener {
    fn open(&self, file: PartitionedFile) -> Result<FileOpenFuture> {
        if let Some(run) = file.extension::<ObjectRun>() {
            return Ok(run.open(self));
        }
        let Some(object) = file.extension::<Arc<TableObject>>() else {
            return internal_err!("{}: found a file of another table", file.path());
        };
        let (opener, object) = (self.clone(), Arc::clone(object));
        let has_late_filters = !self.dynamic.is_empty() || !self.join_filters.is_empty();
        let statistics = file.extension::<FileStatistics>().filter(|_| has_late_filters).map(FileStatistics::get);
        let groups = row_groups_of(&file, &object);
        Ok(Box::pin(async move { Ok(opener.batches(&object, statistics, groups).await) }))
    }
}

impl Opener {
    /// Streams the batches of an object's row groups. They are read in the given order, unless the scan's read order overrides
    /// it.
    pub(crate) async fn batches(
        self,
        object: &Arc<TableObject>,
        statistics: Option<Arc<Statistics>>,
        groups: Vec<u32>,
    ) -> BoxStream<'static, Result<RecordBatch>> {
        let metrics = ScanMetrics::new(&self.metrics, self.partition);
        let Some(join_conditions) = self.join_conditions(statistics.as_ref()).await else {
            metrics.row_groups_ruled_out.add(groups.len());
            return futures::stream::empty().boxed();
        };
        // Reading the most promising row groups first helps only if a dynamic filter can then skip the others.
        let groups = match self.order.as_ref().filter(|_| !self.dynamic.is_empty()) {
            Some(order) => order.row_groups(&self.cache, object, groups).await,
            None => groups,
        };
        let reader = ObjectReader {
            object: Arc::clone(object),
            statistics,
            join_conditions,
            metrics,
            at_a_time: MIN_ROW_GROUPS,
            left: groups.into(),
            generation: None,
            opener: self,
        };
        let batches = futures::stream::try_unfold(reader, |mut reader| async move {
            let next = reader.next()?;
            Ok::<_, DataFusionError>(next.map(|batches| (batches, reader)))
        });
        batches.try_flatten().boxed()
    }

    /// Waits for the keys of the joins above, and returns their conditions for rows with these statistics. Returns `None` if no
    /// such row can match.
    async fn join_conditions(&self, statistics: Option<&Arc<Statistics>>) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
        conditions_for(&self.join_filters, &self.table, statistics, self.aggregation.is_some(), self.is_local).await
    }

    /// Sends one request for `objects`, with the current values of the dynamic filters, and streams its batches. `rows` is the
    /// total row count of the requested row groups.
    fn request(
        &self,
        url: &str,
        objects: Vec<ObjectShare>,
        rows: u64,
        join_conditions: &[Arc<dyn PhysicalExpr>],
        metrics: &ScanMetrics,
    ) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        let Self { cache, table, columns, schema, aggregation, exact, dynamic, limit, .. } = self;
        let options = HintOptions { server_version: table.predicate_version, is_in_process: self.is_local, rows };
        let Some(predicate) = predicate::write_with_hints(exact, dynamic, join_conditions, &table.schema, options) else {
            // This should not happen: the exact filters could be encoded at planning time, and their values have not changed.
            return internal_err!("{}: a filter can no longer be encoded", table.url);
        };
        table.is_read.store(true, std::sync::atomic::Ordering::Relaxed);
        let share = Share {
            scan: ScanRequest {
                columns: Some(columns.clone()),
                predicate: predicate.as_ref().map(|_| TypedPredicate::STAND_IN.to_vec()),
                limit: *limit,
                aggregation: aggregation.clone(),
                ..ScanRequest::new(url)
            },
            objects,
            epoch: 0,
            schema: table.ipc_schema.clone(),
            schema_hash: aggregation.as_deref().map_or(0, aggregation::schema_hash),
            asked_at_us: 0,
        };
        let stats = SharedScanStats::of_plan(&self.metrics, self.partition);
        let mut metrics = RequestMetrics { scan: metrics.clone(), stats: stats.clone(), counted: ScanStats::default() };
        let (schema, url) = (Arc::clone(schema), url.to_owned());
        let mut rows_left_out = (limit.is_none() && aggregation.is_none()).then_some(rows);
        let mut history = self.history.clone();
        let mut bytes_returned = 0;
        let batches = cache.read_typed(share, predicate, self.top.clone(), stats);
        let batches = batches.map(Some).chain(futures::stream::once(async { None }));
        let batches = batches.filter_map(move |batch| {
            metrics.update();
            let Some(batch) = batch else {
                // The response is complete, so the rows that were not returned were pruned.
                metrics.scan.rows_pruned.add(rows_left_out.take().unwrap_or_default() as usize);
                if let Some((history, shape)) = &history {
                    history.record(*shape, rows, bytes_returned);
                }
                return std::future::ready(None);
            };
            match &batch {
                Ok(batch) if history.is_some() => {
                    bytes_returned += batch.columns().iter().map(|column| copied_bytes(column)).sum::<usize>();
                }
                _ => history = None,
            }
            let batch = batch.and_then(|batch| shaped(&batch, &schema, &url));
            rows_left_out = match &batch {
                Ok(batch) => rows_left_out.map(|left| left.saturating_sub(batch.num_rows() as u64)),
                Err(_) => None,
            };
            std::future::ready(Some(batch))
        });
        Ok(batches.boxed())
    }
}

/// Returns the row groups that a file of a plan covers.
pub(crate) fn row_groups_of(file: &PartitionedFile, object: &TableObject) -> Vec<u32> {
    if let Some(RowGroups(groups)) = file.extension() {
        return groups.clone();
    }
    let range = file.range.as_ref().map(|range| range.start.unsigned_abs()..range.end.unsigned_abs());
    row_groups(object, range).collect()
}

/// Returns the row groups whose midpoint lies in a byte range of an object. Positions are estimated by scaling the row groups'
/// Arrow sizes to the object's size.
fn row_groups(object: &TableObject, range: Option<Range<u64>>) -> Range<u32> {
    let Some(range) = range else { return 0..object.row_groups.len() as u32 };
    let length = |(_, bytes): &(u64, u64)| u128::from(*bytes).max(1);
    let total: u128 = object.row_groups.iter().map(length).sum();
    let mut before = 0;
    let middles: Vec<u64> = object
        .row_groups
        .iter()
        .map(|group| {
            let middle = (before + length(group) / 2) * u128::from(object.bytes) / total;
            before += length(group);
            middle as u64
        })
        .collect();
    let before = |offset: u64| middles.partition_point(|middle| *middle < offset) as u32;
    before(range.start)..before(range.end)
}

impl ObjectReader {
    /// Returns whether the current dynamic filters rule out the whole object. The other filters were already compared with the
    /// statistics at planning time.
    fn is_ruled_out(&self) -> bool {
        self.statistics.as_ref().is_some_and(|object| self.opener.table.rules_out(&self.opener.dynamic, object))
    }

    /// Requests the next row groups and returns their batches, or `None` if no row groups remain.
    fn next(&mut self) -> Result<Option<BoxStream<'static, Result<RecordBatch>>>> {
        if self.left.is_empty() {
            return Ok(None);
        }
        let Opener { aggregation, dynamic, .. } = &self.opener;
        let tracking: Vec<_> = dynamic.iter().map(DynamicFilterTracking::classify).collect();
        if !dynamic.is_empty() {
            let generation = dynamic.iter().map(snapshot_generation).fold(0, u64::wrapping_add);
            let is_same = self.generation.replace(generation) == Some(generation);
            if !is_same && self.is_ruled_out() {
                self.metrics.row_groups_ruled_out.add(self.left.len());
                return Ok(None);
            }
            self.at_a_time = if is_same { (2 * self.at_a_time).min(MAX_ROW_GROUPS) } else { MIN_ROW_GROUPS };
        }
        let may_change = tracking.iter().any(|filter| matches!(filter, DynamicFilterTracking::Watching(_)));
        let count = if may_change && aggregation.is_none() { self.at_a_time.min(self.left.len()) } else { self.left.len() };
        let groups: Vec<u32> = self.left.drain(..count).collect();
        let rows: u64 = groups.iter().map(|&group| self.object.row_groups[group as usize].0).sum();
        let TableObject { url, version, .. } = &*self.object;
        let objects = vec![ObjectShare { url: url.clone(), version: version.clone(), row_groups: Some(groups) }];
        self.opener.request(url, objects, rows, &self.join_conditions, &self.metrics).map(Some)
    }
}

/// Gives a batch the plan's schema. The response's schema may be less specific, for example about whether a column is nullable.
fn shaped(batch: &RecordBatch, schema: &SchemaRef, url: &str) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(Arc::clone(schema), batch.columns().to_vec(), &options)
        .map_err(|e| to_datafusion(Error::internal(format!("{url}: the answer does not have the table's columns: {e}"))))
}

type StatField = fn(&ScanStats) -> u64;

/// Adds one request's statistics to the scan's metrics as they arrive, including for a response that is dropped before its end.
struct RequestMetrics {
    scan: ScanMetrics,
    stats: SharedScanStats,
    counted: ScanStats,
}

impl RequestMetrics {
    fn update(&mut self) {
        self.scan.add(&mut self.counted, self.stats.get());
    }
}

impl Drop for RequestMetrics {
    fn drop(&mut self) {
        self.update();
    }
}

/// The plan metrics that report the cache's scan statistics.
#[derive(Clone)]
struct ScanMetrics {
    /// Number of rows in the requested row groups that the cache filtered out.
    rows_pruned: Count,
    /// Number of row groups that were skipped without a request.
    row_groups_ruled_out: Count,
    counts: [(Count, StatField); 11],
    times: [(Time, StatField); 4],
}

impl ScanMetrics {
    fn new(metrics: &ExecutionPlanMetricsSet, partition: usize) -> Self {
        let count = |name: &'static str| MetricBuilder::new(metrics).counter(name, partition);
        let time = |name: &'static str| MetricBuilder::new(metrics).subset_time(name, partition);
        Self {
            rows_pruned: count("rows_pruned"),
            row_groups_ruled_out: count("row_groups_ruled_out"),
            counts: [
                (count("bytes_received"), |stats| stats.bytes),
                (count("chunks_hit"), |stats| stats.chunks_hit),
                (count("chunks_missed"), |stats| stats.chunks_missed),
                (count("chunks_from_disk"), |stats| stats.chunks_from_disk),
                (count("chunks_pulled"), |stats| stats.chunks_pulled),
                (count("row_groups"), |stats| stats.row_groups),
                (count("row_groups_pruned"), |stats| stats.row_groups_pruned),
                (count("masks_reused"), |stats| stats.masks_reused),
                (count("states_reused"), |stats| stats.states_reused),
                (count("store_requests"), |stats| stats.store_requests),
                (count("store_bytes"), |stats| stats.store_bytes),
            ],
            times: [
                (time("fetch_time"), |stats| stats.fetch_us),
                (time("decode_time"), |stats| stats.decode_us),
                (time("filter_time"), |stats| stats.filter_us),
                (time("aggregate_time"), |stats| stats.aggregate_us),
            ],
        }
    }

    /// Adds the difference between `now` and `counted` to the metrics, and updates `counted`.
    fn add(&self, counted: &mut ScanStats, now: ScanStats) {
        for (count, of) in &self.counts {
            count.add(of(&now).saturating_sub(of(counted)) as usize);
        }
        for (time, of) in &self.times {
            time.add_duration(std::time::Duration::from_micros(of(&now).saturating_sub(of(counted))));
        }
        *counted = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_share_row_groups_out() {
        for (sizes, bytes) in [(vec![10, 20, 30, 1, 1, 500], 90_u64), (vec![0, 0, 0], 7), (vec![5; 53], 230_000_000), (vec![], 1)]
        {
            let object =
                TableObject { bytes, row_groups: sizes.iter().map(|&bytes| (1, bytes)).collect(), ..TableObject::default() };
            assert_eq!(row_groups(&object, None), 0..sizes.len() as u32);
            for parts in 1..9 {
                let step = bytes.div_ceil(parts);
                let mut next = 0;
                for part in 0..parts {
                    let range = row_groups(&object, Some(part * step..(part + 1) * step));
                    assert_eq!(range.start, next.max(range.start));
                    assert!(range.start == next || range.is_empty(), "{range:?} after {next}");
                    next = range.end.max(next);
                }
                assert_eq!(next as usize, sizes.len());
            }
        }
    }
}
