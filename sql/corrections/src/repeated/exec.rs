//! The physical operator through which the copies of a repeated subplan share one result.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::EquivalenceProperties;
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, execute_stream};
use flightcache_piece::{compact, held_bytes};
use futures::future::{BoxFuture, Shared};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

/// When a repeated subplan could also be recomputed, its buffered result may use at most `1 / POOL_SHARE` of the memory pool.
const POOL_SHARE: usize = 4;

/// The result of a subplan that occurs several times in a statement. The copy that is executed first computes the rows from its
/// own input, and the other copies reuse them.
///
/// Any waiting copy drives that computation, so a dropped or paused copy blocks no other. An error is reported to all copies. The
/// computation and the rows are dropped with the last operator that refers to them.
///
/// If the rows exceed their memory limit and sharing is optional, the first copy takes the buffered rows and streams the rest.
/// The other copies then run their own inputs.
pub(super) struct SharedRows {
    computed: OnceLock<Shared<BoxFuture<'static, Computed>>>,
    must_share: bool,
}

impl SharedRows {
    pub(super) fn new(must_share: bool) -> Self {
        Self { computed: OnceLock::new(), must_share }
    }
}

type Computed = Result<Arc<Rows>, Arc<DataFusionError>>;

enum Rows {
    Whole {
        batches: Vec<RecordBatch>,
        _reservation: MemoryReservation,
    },
    /// The subplan's result was too large to buffer. This stream yields the whole result, and is taken by the consumer that
    /// started the computation. The lock is held only to take the stream.
    TooLarge(Mutex<Option<BoxStream<'static, Result<RecordBatch>>>>),
}

/// Returns the shared result of a subplan that occurs several times. No filter, limit or sort is pushed into its input, because
/// that input may serve all occurrences.
pub struct RepeatedExec {
    name: String,
    input: Arc<dyn ExecutionPlan>,
    rows: Arc<SharedRows>,
    properties: Arc<PlanProperties>,
}

impl RepeatedExec {
    pub(super) fn new(name: String, input: Arc<dyn ExecutionPlan>, rows: Arc<SharedRows>) -> Self {
        let unordered = EquivalenceProperties::new(input.schema());
        let properties =
            PlanProperties::new(unordered, Partitioning::UnknownPartitioning(1), EmissionType::Final, Boundedness::Bounded);
        Self { name, input, rows, properties: Arc::new(properties) }
    }
}

async fn compute(input: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>, must_share: bool) -> Result<Rows> {
    let reservation = MemoryConsumer::new("RepeatedExec").register(context.memory_pool());
    let max_bytes = match context.memory_pool().memory_limit() {
        MemoryLimit::Finite(bytes) => bytes / POOL_SHARE,
        MemoryLimit::Infinite | MemoryLimit::Unknown => usize::MAX,
    };
    let mut batches = Vec::new();
    let mut input = execute_stream(input, context)?;
    while let Some(batch) = input.try_next().await? {
        // A scan's batch is a slice of a cached chunk. Compact it, so that it does not keep the whole chunk in memory.
        let columns: Vec<_> = batch.columns().iter().cloned().map(compact).collect();
        let reserved = reservation.try_grow(held_bytes(&columns));
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        batches.push(RecordBatch::try_new_with_options(batch.schema(), columns, &options)?);
        if must_share {
            reserved?;
        } else if reserved.is_err() || reservation.size() > max_bytes {
            let release = move |batch: RecordBatch| {
                reservation.shrink(held_bytes(batch.columns()).min(reservation.size()));
                Ok(batch)
            };
            return Ok(Rows::TooLarge(Some(stream::iter(batches).map(release).chain(input).boxed()).into()));
        }
    }
    Ok(Rows::Whole { batches, _reservation: reservation })
}

impl fmt::Debug for RepeatedExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepeatedExec").field("name", &self.name).field("input", &self.input).finish_non_exhaustive()
    }
}

impl DisplayAs for RepeatedExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RepeatedExec: {}", self.name)
    }
}

impl ExecutionPlan for RepeatedExec {
    flightcache_dialect::single_input_operator!(|old, input| Arc::new(Self::new(old.name.clone(), input, Arc::clone(&old.rows))));

    fn name(&self) -> &'static str {
        "RepeatedExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn execute(&self, _: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let mut is_first = false;
        let computation = || {
            is_first = true;
            let rows = compute(Arc::clone(&self.input), Arc::clone(&context), self.rows.must_share);
            rows.map(|rows| rows.map(Arc::new).map_err(Arc::new)).boxed().shared()
        };
        let rows = self.rows.computed.get_or_init(computation).clone();
        let input = Arc::clone(&self.input);
        let batches = async_stream::try_stream! {
            let rows = rows.await.map_err(DataFusionError::Shared)?;
            let kept = match &*rows {
                Rows::Whole { batches, .. } => Some(stream::iter(batches.clone()).map(Ok).boxed()),
                Rows::TooLarge(kept) => kept.lock().take_if(|_| is_first),
            };
            let mut batches = if let Some(kept) = kept { kept } else { execute_stream(input, context)?.boxed() };
            while let Some(batch) = batches.try_next().await? {
                yield batch;
            }
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }
}
