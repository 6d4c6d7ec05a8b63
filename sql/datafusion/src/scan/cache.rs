//! The `Cache` trait, through which tables are described and read.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder};
use flightcache_frontend::to_datafusion;
use flightcache_proto::action::{Bounds, SourcesInfo, TableInfo, TablePart};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats, Share};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::history::ScanHistory;
use crate::metadata::snapshot::TableSnapshot;
use crate::wire::predicate::TypedPredicate;
use crate::wire::top::Top;

type Batches = BoxStream<'static, Result<RecordBatch, DataFusionError>>;
type RowsByPartition = BoxFuture<'static, Result<Option<(RecordBatch, Vec<u64>)>>>;

/// Access to a cache, either in this process or on remote servers.
pub trait Cache: fmt::Debug + Send + Sync + 'static {
    /// Describes the table at a URL, which names an object, a prefix or a glob.
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>>;

    /// Describes the table at a URL as it is in the object store now, rather than from cached metadata.
    fn table_now(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        self.table(url)
    }

    /// Describes a part of the table with the given URL or name. The default implementation describes the whole table.
    fn table_part(&self, url: &str, _part: TablePart) -> BoxFuture<'static, Result<TableInfo>> {
        self.table(url)
    }

    /// Returns the result of [`Cache::table_part`] as a parsed snapshot. Only the server's in-process cache keeps snapshots;
    /// other caches return `None`.
    fn snapshot(&self, _url: &str, _part: &TablePart) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        None
    }

    /// Describes only the first objects of a table, enough to supply the given number of rows. Only the server's in-process cache
    /// supports this; other caches return `None`.
    fn preview(&self, _url: &str, _rows: u64) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        None
    }

    /// Returns the distinct values of some partition columns of an Iceberg or Delta table, with the row count of each.
    ///
    /// Values that do not match the predicate may be missing. The result is `None` if the metadata is insufficient, and in any
    /// cache but the server's in-process cache.
    fn rows_by_partition(&self, _url: &str, _columns: Vec<String>, _predicate: Option<Vec<u8>>) -> RowsByPartition {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns whether every part of a scan is evaluated in this process. A predicate may then refer to a key set instead of
    /// holding its bytes.
    fn is_in_process(&self) -> bool {
        false
    }

    /// Returns whether the cache supports top-k pushdown: [`Cache::read_typed`] accepts requests that span many objects, and
    /// forwards its `top` argument to the server.
    fn finds_top_rows(&self) -> bool {
        false
    }

    /// Returns the history in which scans record the size of their output. Only a server in a cluster keeps one.
    fn scan_history(&self) -> Option<&Arc<ScanHistory>> {
        None
    }

    /// Returns the sources that may be read. The default implementation reports none.
    fn sources(&self) -> BoxFuture<'static, Result<SourcesInfo>> {
        Box::pin(std::future::ready(Ok(SourcesInfo::default())))
    }

    /// Returns the minimum and maximum of a column in each row group of one object. The default implementation fails as
    /// unsupported.
    fn bounds(&self, url: &str, _column: &str) -> BoxFuture<'static, Result<Bounds>> {
        let error = Error::new(ErrorKind::Unsupported, format!("{url}: this cache does not report the bounds of row groups"));
        Box::pin(std::future::ready(Err(error)))
    }

    /// Streams the rows of `share`, the part of a scan that one request reads, in order. Dropping the stream stops the work.
    ///
    /// The requested row groups belong to a single object, unless the share's plan lists several in `object_runs`.
    fn read(&self, share: Share, figures: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>>;

    /// Streams rows like [`Cache::read`], with extra arguments for query plans.
    ///
    /// `typed` is the scan's predicate in unserialized form. If given, it replaces the placeholder predicate in `share`.
    ///
    /// `top` describes an `ORDER BY … LIMIT` above the scan. The cache may omit rows beyond that limit.
    ///
    /// The server's in-process cache attaches each error's kind as a label, so that the kind survives forwarding to another
    /// node.
    fn read_typed(&self, share: Share, typed: Option<TypedPredicate>, _top: Option<Arc<Top>>, stats: SharedScanStats) -> Batches {
        let scan = TypedPredicate::encode_into(typed.as_ref(), share.scan);
        self.read(Share { scan, ..share }, stats).map_err(to_datafusion).boxed()
    }
}

/// A shared handle to the statistics of reading one part of a scan, updated as the read proceeds.
#[derive(Clone, Debug, Default)]
pub struct SharedScanStats {
    stats: Arc<Mutex<ScanStats>>,
    /// The plan's metrics and the reader's partition.
    metrics: Option<(ExecutionPlanMetricsSet, usize)>,
}

impl SharedScanStats {
    pub(crate) fn of_plan(metrics: &ExecutionPlanMetricsSet, partition: usize) -> Self {
        Self { stats: Arc::default(), metrics: Some((metrics.clone(), partition)) }
    }

    /// Adds counts that [`ScanStats`] has no field for to the plan's metrics.
    pub fn add_events(&self, events: impl IntoIterator<Item = (&'static str, u64)>) {
        let Some((metrics, partition)) = &self.metrics else { return };
        for (name, count) in events {
            MetricBuilder::new(metrics).counter(name, *partition).add(count as usize);
        }
    }

    pub fn set(&self, stats: ScanStats) {
        *self.stats.lock() = stats;
    }

    pub fn get(&self) -> ScanStats {
        *self.stats.lock()
    }
}
