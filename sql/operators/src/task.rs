//! One partition of an operator: its input, its memory and its cores. `hand_over.rs` has the fallback for a lack of memory.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::compute::cast;
use arrow::datatypes::SchemaRef;
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::TaskContext;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryReservation};
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, Time};
use flightcache_size::copied_bytes;
use futures::{Stream, StreamExt as _, stream};

use crate::compact_batches::{CompactBatchesExec, compacted};
use crate::{Batches, Expr, MAX_ROWS, Plan};

/// All partitions of an operator together may use the memory pool's size divided by this number. The rest leaves room for falling
/// back to `DataFusion`'s operator.
const POOL_SHARE: usize = 2;

#[derive(Clone)]
pub(crate) struct Task {
    pub(crate) original: Plan,
    pub(crate) partition: usize,
    pub(crate) context: Arc<TaskContext>,
    pub(crate) compute_time: Time,
    pub(crate) metrics: ExecutionPlanMetricsSet,
}

impl Task {
    pub(crate) fn new(original: Plan, partition: usize, context: Arc<TaskContext>, metrics: &ExecutionPlanMetricsSet) -> Self {
        let compute_time = MetricBuilder::new(metrics).elapsed_compute(partition);
        Self { original, partition, context, compute_time, metrics: metrics.clone() }
    }

    pub(crate) fn batch_rows(&self) -> usize {
        self.context.session_config().batch_size()
    }

    /// Returns this partition's share of the statement's cores, which is at least one.
    pub(crate) fn cores(&self) -> usize {
        (self.context.session_config().target_partitions() / self.original.output_partitioning().partition_count().max(1)).max(1)
    }

    /// Adds one to a counter of `EXPLAIN ANALYZE`.
    pub(crate) fn count(&self, name: &'static str) {
        MetricBuilder::new(&self.metrics).counter(name, self.partition).add(1);
    }

    /// Runs `work`, and adds its duration to the operator's compute time.
    pub(crate) fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        let _timer = self.compute_time.timer();
        work()
    }

    fn source(&self) -> &Plan {
        source_of(&self.original)
    }

    pub(crate) fn input(&self) -> Result<Batches> {
        Ok(self.source().execute(self.partition, Arc::clone(&self.context))?.boxed())
    }

    /// Returns the input as compacted batches, which can be buffered without holding on to larger buffers.
    pub(crate) fn compacted_input(&self) -> Result<Batches> {
        Ok(compacted(self.input()?, self.source().schema(), self.batch_rows()))
    }

    pub(crate) fn budget(&self) -> Budget {
        let pool = self.context.memory_pool();
        let max_bytes = match pool.memory_limit() {
            MemoryLimit::Finite(bytes) => bytes / POOL_SHARE / self.original.output_partitioning().partition_count().max(1),
            MemoryLimit::Infinite | MemoryLimit::Unknown => usize::MAX,
        };
        let name = format!("{}[{}]", self.original.name(), self.partition);
        Budget { reservation: MemoryConsumer::new(name).with_can_spill(true).register(pool), max_bytes }
    }
}

/// Returns the only input of an operator, skipping a `CompactBatchesExec` that was inserted for `DataFusion`'s algorithm.
pub(crate) fn source_of(plan: &Plan) -> &Plan {
    let input = plan.children()[0];
    if input.is::<CompactBatchesExec>() { input.children()[0] } else { input }
}

/// A memory reservation that an algorithm can release by handing its rows over to `DataFusion`'s operator.
pub(crate) struct Budget {
    reservation: MemoryReservation,
    pub(crate) max_bytes: usize,
}

impl Budget {
    /// Resizes the reservation to `bytes`. Returns false if that exceeds the partition's share or the pool's free memory.
    pub(crate) fn resize(&self, bytes: usize) -> bool {
        bytes <= self.max_bytes && self.reservation.try_resize(bytes).is_ok()
    }

    /// Reserves `bytes` more for the operator's last step, and returns whether the pool had the memory.
    ///
    /// This ignores the per-partition limit. That limit keeps memory free for a fallback to `DataFusion`'s operator, and the
    /// last step never falls back.
    pub(crate) fn grow_to_finish(&self, bytes: usize) -> bool {
        self.reservation.try_grow(bytes).is_ok()
    }
}

/// The batches that an algorithm has buffered, with their total row count and size.
#[derive(Default)]
pub(crate) struct KeptRows {
    pub(crate) batches: Vec<RecordBatch>,
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl KeptRows {
    pub(crate) fn push(&mut self, batch: RecordBatch) {
        self.rows += batch.num_rows();
        self.bytes += batch.columns().iter().map(|column| copied_bytes(column)).sum::<usize>();
        self.batches.push(batch);
    }

    /// Reserves memory for the buffered batches. Returns false if the budget does not allow it, or if there are too many rows.
    pub(crate) fn fit(&self, budget: &Budget) -> bool {
        self.rows <= MAX_ROWS && budget.resize(self.bytes)
    }

    /// Returns a stream of the buffered batches followed by `rest`. Each buffered batch is released once it is read.
    pub(crate) fn followed_by(self, rest: Batches) -> Batches {
        stream::iter(self.batches).map(Ok).chain(rest).boxed()
    }
}

pub(crate) fn evaluate<'a>(exprs: impl IntoIterator<Item = &'a Expr>, batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    exprs.into_iter().map(|expr| expr.evaluate(batch)?.into_array_of_size(batch.num_rows())).collect()
}

/// Builds a batch from `columns`, casting each column whose type differs from the schema's.
pub(crate) fn batch_of(schema: &SchemaRef, columns: impl IntoIterator<Item = ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let typed = columns.into_iter().zip(schema.fields()).map(|(column, field)| {
        if column.data_type() == field.data_type() { Ok(column) } else { cast(&column, field.data_type()) }
    });
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    Ok(RecordBatch::try_new_with_options(Arc::clone(schema), typed.collect::<Result<_, _>>()?, &options)?)
}

/// Returns a stream of `rows` rows in batches of at most `step` rows. Each batch is built lazily, by calling `columns` with its
/// row range.
pub(crate) fn batches_of(
    schema: SchemaRef,
    rows: usize,
    step: usize,
    columns: impl Fn(Range<usize>) -> Result<Vec<ArrayRef>> + Send + 'static,
) -> Batches {
    let batch = move |start: usize| {
        let end = rows.min(start + step);
        batch_of(&schema, columns(start..end)?, end - start)
    };
    cancellable(stream::iter((0..rows).step_by(step).map(batch)).boxed())
}

/// Runs `work`, in a Tokio task of its own if `is_spawned` is true.
///
/// The task starts with the first poll, and belongs to the statement's job. Dropping the future aborts the task, and a panic of
/// the task continues in the caller.
pub(crate) async fn spawned_if<T: Send + 'static>(
    is_spawned: bool,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    if !is_spawned {
        checkpoint().await;
        return work.await;
    }
    SpawnedTask::spawn(work).join_unwind().await.map_err(|error| DataFusionError::ExecutionJoin(Box::new(error)))?
}

/// Runs up to `cores` of the `steps` [at once](spawned_if), and returns their results in order. With one core, nothing is spawned.
pub(crate) fn on_cores<T: Send + 'static>(
    cores: usize,
    steps: impl Stream<Item = impl Future<Output = Result<T>> + Send + 'static> + Send + 'static,
) -> stream::BoxStream<'static, Result<T>> {
    steps.map(move |step| spawned_if(cores > 1, step)).buffered(cores).boxed()
}

/// Lets other users have the core, and other tasks have the thread, once their turn has come.
pub(crate) async fn checkpoint() {
    flightcache_guard::checkpoint();
    tokio::task::coop::consume_budget().await;
}

/// Puts a [`checkpoint`] before each batch. The task then yields even if the batches are always ready, so that the
/// statement can be cancelled.
pub(crate) fn cancellable(batches: Batches) -> Batches {
    let next = |batch| async {
        checkpoint().await;
        batch
    };
    batches.then(next).boxed()
}
