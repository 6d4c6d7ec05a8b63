//! The operator that passes a join's build side on, and publishes its keys when all partitions have ended.
//!
//! Scans wait for the keys. That cannot deadlock:
//!
//! 1. A scan waits only for joins that have it below their probe side. No build side needs its own join's probe side, so waits
//!    form no cycle.
//! 2. The first poll of any partition runs all partitions to their end, each in a task. A partition that the join does not
//!    poll, or polls late, delays no other partition.
//! 3. A partition that fails, panics or is dropped releases the scans, which then read without the filter.

use std::fmt;
use std::sync::Arc;
use std::task::{Poll, ready};

use arrow::array::RecordBatch;
use arrow::datatypes::DataType;
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::{DataFusionError, Result, Statistics};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::execution_plan::CardinalityEffect;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    ChildStats, DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties as _, StatisticsArgs,
};
use flightcache_piece::{KeySet, copied_bytes};
use futures::channel::{mpsc, oneshot};
use futures::future::Shared;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;

use crate::scan::join_keys::{JoinFilter, KeysBuilder};

/// One bitmap of join keys may take at most the memory pool's size divided by this number.
const POOL_SHARE: usize = 32;

type Batches = BoxStream<'static, Result<RecordBatch>>;

/// A key of the build side that filters some scan.
#[derive(Debug)]
pub(super) struct BuildKey {
    pub(super) expr: Arc<dyn PhysicalExpr>,
    pub(super) data_type: DataType,
    pub(super) filter: Arc<JoinFilter>,
    /// Dropping this sender wakes the scans that wait for the filter.
    #[expect(dead_code, reason = "it acts by being dropped")]
    pub(super) settle: oneshot::Sender<()>,
}

pub(super) struct CollectKeysExec {
    input: Arc<dyn ExecutionPlan>,
    filters: Vec<Arc<JoinFilter>>,
    /// The join keys to collect. Copies of this operator share them, and the first execution takes them out.
    keys: Arc<Mutex<Option<Vec<BuildKey>>>>,
    /// Whether NULL keys join with each other.
    nulls_match: bool,
    /// The streams of the first execution, each kept until its partition is executed. The lock is held while the input's streams
    /// are created.
    streams: Mutex<Vec<Option<Batches>>>,
}

impl CollectKeysExec {
    pub(super) fn new(input: Arc<dyn ExecutionPlan>, keys: Vec<BuildKey>, nulls_match: bool) -> Self {
        let filters = keys.iter().map(|key| Arc::clone(&key.filter)).collect();
        Self { input, filters, keys: Arc::new(Mutex::new(Some(keys))), nulls_match, streams: Mutex::default() }
    }

    /// Starts collecting keys, and returns the streams of all partitions.
    fn start(&self, keys: Vec<BuildKey>, context: &Arc<TaskContext>) -> Result<Vec<Option<Batches>>> {
        let partitions = self.input.output_partitioning().partition_count();
        let reservation = MemoryConsumer::new("CollectKeysExec").register(context.memory_pool());
        let max_bytes = match context.memory_pool().memory_limit() {
            MemoryLimit::Finite(bytes) => bytes / POOL_SHARE,
            MemoryLimit::Infinite | MemoryLimit::Unknown => KeySet::MAX_BYTES,
        };
        let collection = Arc::new(Mutex::new(Collection {
            keys: keys.into_iter().map(|key| (KeysBuilder::new(&key.data_type, max_bytes), key)).collect(),
            partitions_left: partitions,
            nulls_match: self.nulls_match,
            reservation: reservation.new_empty(),
        }));
        let (start, started) = oneshot::channel();
        let start = Arc::new(Mutex::new(Some(start)));
        let started = started.shared();
        let stream = |partition| {
            let share = PartitionShare { collection: Arc::clone(&collection), has_ended: false };
            let batches = share.collect(self.input.execute(partition, Arc::clone(context))?);
            if partitions == 1 {
                return Ok(Some(batches));
            }
            Ok(Some(driven(batches, Arc::clone(&start), started.clone(), reservation.new_empty())))
        };
        (0..partitions).map(stream).collect()
    }
}

/// The keys that have been collected so far. Its lock is held while one batch is added, and while the last partition finishes
/// the sets.
struct Collection {
    /// The keys that may still yield a filter, each with its values so far.
    keys: Vec<(KeysBuilder, BuildKey)>,
    partitions_left: usize,
    nulls_match: bool,
    /// Memory reserved for the arrays of computed keys.
    reservation: MemoryReservation,
}

impl Collection {
    fn add(&mut self, batch: &RecordBatch) {
        self.keys.retain_mut(|(values, key)| {
            // If the key's expression fails, drop the key. The join itself reports the error.
            let Ok(array) = key.expr.evaluate(batch).and_then(|value| value.into_array(batch.num_rows())) else { return false };
            let is_accounted = key.expr.is::<Column>() || self.reservation.try_grow(array.get_array_memory_size()).is_ok();
            // A join filter always removes NULLs, so it cannot be used if NULL keys must match.
            let needs_nulls = self.nulls_match && array.logical_null_count() > 0;
            is_accounted && !needs_nulls && values.add(array)
        });
    }

    fn end_partition(&mut self) {
        self.partitions_left -= 1;
        if self.partitions_left == 0 {
            for (values, key) in self.keys.drain(..) {
                key.filter.set_keys(values.finish(self.reservation.new_empty()));
            }
            self.reservation.free();
        }
    }

    fn abandon(&mut self) {
        self.keys.clear();
        self.reservation.free();
    }
}

/// One partition's handle on a `Collection`. Dropping it before its input has ended abandons the collection.
struct PartitionShare {
    collection: Arc<Mutex<Collection>>,
    has_ended: bool,
}

impl PartitionShare {
    fn collect(mut self, mut input: SendableRecordBatchStream) -> Batches {
        let batches = stream::poll_fn(move |context| {
            let next = ready!(input.poll_next_unpin(context));
            self.note(next.as_ref());
            Poll::Ready(next)
        });
        batches.fuse().boxed()
    }

    fn note(&mut self, next: Option<&Result<RecordBatch>>) {
        let mut collection = self.collection.lock();
        match next {
            Some(Ok(batch)) => collection.add(batch),
            Some(Err(_)) => collection.abandon(),
            None => {
                collection.end_partition();
                self.has_ended = true;
            }
        }
    }
}

impl Drop for PartitionShare {
    fn drop(&mut self) {
        if !self.has_ended {
            self.collection.lock().abandon();
        }
    }
}

/// Returns the batches of `input`, which a spawned task begins to read once `start` is dropped. The first poll of any partition
/// drops `start`.
///
/// Only the memory pool bounds the queue, because the join keeps all batches in any case. Dropping the stream aborts the task.
fn driven(
    mut input: Batches,
    start: Arc<Mutex<Option<oneshot::Sender<()>>>>,
    started: Shared<oneshot::Receiver<()>>,
    reservation: MemoryReservation,
) -> Batches {
    let (queue, queued) = mpsc::unbounded();
    let task = SpawnedTask::spawn(async move {
        let _dropped = started.await;
        while let Some(batch) = input.next().await {
            let batch = batch?;
            let held = reservation.new_empty();
            held.try_grow(batch.columns().iter().map(|column| copied_bytes(column)).sum())?;
            if queue.unbounded_send((batch, held)).is_err() {
                break;
            }
        }
        Ok::<_, DataFusionError>(())
    });
    let begin = async move {
        start.lock().take();
        queued.map(|(batch, _held)| Ok(batch))
    };
    // The queue also closes when the task fails or panics.
    let failure = async move {
        let ended = task.join_unwind().await.unwrap_or_else(|error| Err(DataFusionError::ExecutionJoin(Box::new(error))));
        stream::iter(ended.err().map(Err))
    };
    begin.flatten_stream().chain(failure.flatten_stream()).boxed()
}

impl fmt::Debug for CollectKeysExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectKeysExec").field("input", &self.input).field("filters", &self.filters).finish_non_exhaustive()
    }
}

impl DisplayAs for CollectKeysExec {
    fn fmt_as(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.filters.iter().map(|filter| filter.name.as_str()).collect::<Vec<_>>().join(", ");
        match format {
            DisplayFormatType::Default | DisplayFormatType::Verbose => write!(f, "CollectKeysExec: keys=[{keys}]"),
            DisplayFormatType::TreeRender => writeln!(f, "keys={keys}"),
        }
    }
}

impl ExecutionPlan for CollectKeysExec {
    flightcache_dialect::single_input_operator!("CollectKeysExec", |old, input| Arc::new(Self {
        input,
        filters: old.filters.clone(),
        keys: Arc::clone(&old.keys),
        nulls_match: old.nulls_match,
        streams: Mutex::default()
    }));

    fn maintains_input_order(&self) -> Vec<bool> {
        vec![true]
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn cardinality_effect(&self) -> CardinalityEffect {
        CardinalityEffect::Equal
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        vec![ChildStats::At(partition)]
    }

    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        Ok(inputs.first().map_or_else(|| Arc::new(Statistics::new_unknown(&self.schema())), Arc::clone))
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let mut streams = self.streams.lock();
        let keys = self.keys.lock().take();
        if let Some(keys) = keys {
            *streams = self.start(keys, &context)?;
        }
        if let Some(batches) = streams.get_mut(partition).and_then(Option::take) {
            return Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)));
        }
        drop(streams);
        // If the plan is executed again, the build side may produce different keys. Clear the filters, so that the scans read all
        // rows.
        for filter in &self.filters {
            filter.set_keys(None);
        }
        self.input.execute(partition, context)
    }
}
