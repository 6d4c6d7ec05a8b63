//! What tables are read through.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder};
use flightcache_proto::action::{Bounds, SourcesInfo, TableInfo, TablePart};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats, Share};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::error::to_datafusion;
use crate::output_size::ScanHistory;
use crate::predicate::TypedPredicate;
use crate::snapshot::TableSnapshot;
use crate::top::Top;

type Batches = BoxStream<'static, Result<RecordBatch, DataFusionError>>;
type RowsByPartition = BoxFuture<'static, Result<Option<(RecordBatch, Vec<u64>)>>>;

/// A cache, wherever it is.
pub trait Cache: fmt::Debug + Send + Sync + 'static {
    /// What a URL holds now: an object, a prefix or a glob.
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>>;

    /// The same, as the store has it now.
    fn table_now(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        self.table(url)
    }

    /// A part of what a URL or a table's name holds now. All of it, unless the cache can say less.
    fn table_part(&self, url: &str, _part: TablePart) -> BoxFuture<'static, Result<TableInfo>> {
        self.table(url)
    }

    /// What [`Cache::table_part`] describes, if this cache keeps descriptions parsed. Only the server's own does.
    #[doc(hidden)]
    fn snapshot(&self, _url: &str, _part: &TablePart) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        None
    }

    /// A table with only its first objects, which have so many rows. Only the server's own cache describes that.
    #[doc(hidden)]
    fn preview(&self, _url: &str, _rows: u64) -> Option<BoxFuture<'static, Result<TableSnapshot>>> {
        None
    }

    /// The distinct values of some partition columns of an Iceberg or Delta table, and the number of rows that have each. Values
    /// that do not match the predicate may be missing. `None` if metadata does not tell, and in any cache but the server's own.
    #[doc(hidden)]
    fn rows_by_partition(&self, _url: &str, _columns: Vec<String>, _predicate: Option<Vec<u8>>) -> RowsByPartition {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Whether every share is evaluated in this process. A predicate may then refer to a key set instead of holding its bytes.
    fn is_in_process(&self) -> bool {
        false
    }

    /// Returns whether [`Cache::read_typed`] takes shares of many objects, and passes its `top` on to the server.
    #[doc(hidden)]
    fn finds_top_rows(&self) -> bool {
        false
    }

    /// Returns the history in which scans record the size of their output. Only a server in a cluster keeps one.
    #[doc(hidden)]
    fn scan_history(&self) -> Option<&Arc<ScanHistory>> {
        None
    }

    /// What may be read. Nothing, unless it says.
    fn sources(&self) -> BoxFuture<'static, Result<SourcesInfo>> {
        Box::pin(std::future::ready(Ok(SourcesInfo::default())))
    }

    /// Least and greatest values of a column of one object, by row group. Unsupported, unless it says.
    fn bounds(&self, url: &str, _column: &str) -> BoxFuture<'static, Result<Bounds>> {
        let error = Error::new(ErrorKind::Unsupported, format!("{url}: bounds of row groups are not told"));
        Box::pin(std::future::ready(Err(error)))
    }

    /// The rows of a share, in order. Its row groups are of one object, unless its plan has `object_runs`. Dropping the stream stops the work.
    fn read(&self, share: Share, figures: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>>;

    /// [`Cache::read`] as plans call it: the share has a stand-in for a `typed` predicate. A sort needs only the `top` rows, but others may
    /// come too. The server's own cache labels its errors, which may have to reach another node.
    #[doc(hidden)]
    fn read_typed(&self, share: Share, typed: Option<TypedPredicate>, _top: Option<Arc<Top>>, stats: SharedScanStats) -> Batches {
        let scan = TypedPredicate::encode_into(typed.as_ref(), share.scan);
        self.read(Share { scan, ..share }, stats).map_err(to_datafusion).boxed()
    }
}

/// What serving a share took so far.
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
    #[doc(hidden)]
    pub fn add_events(&self, events: impl IntoIterator<Item = (&'static str, u64)>) {
        let Some((metrics, partition)) = &self.metrics else { return };
        for (name, count) in events {
            MetricBuilder::new(metrics).counter(name, *partition).add(count as usize);
        }
    }

    pub fn set(&self, stats: ScanStats) {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner) = stats;
    }

    pub fn get(&self) -> ScanStats {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
