//! The operator above each copy of a repeated plan.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result, internal_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, execute_stream};
use flightcache_piece::{compact, held_bytes};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, TryStreamExt as _};

/// The rows of a repeated plan. The copy that is executed first computes them from its own input; the other inputs never run.
///
/// Any waiting copy drives that computation, so one that is dropped or paused holds up no other. An error reaches all of them. The computation and
/// the rows end with the last operator of the plan.
#[derive(Default)]
pub(super) struct SharedRows(OnceLock<Shared<BoxFuture<'static, Computed>>>);

type Computed = Result<Arc<Rows>, Arc<DataFusionError>>;

struct Rows {
    batches: Vec<RecordBatch>,
    reservation: MemoryReservation,
}

/// Lets no filter, limit or order through to its input, since that serves all copies.
pub(super) struct RepeatedExec {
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

async fn compute(input: Arc<dyn ExecutionPlan>, context: Arc<TaskContext>) -> Result<Arc<Rows>> {
    let mut rows = Rows { batches: Vec::new(), reservation: MemoryConsumer::new("RepeatedExec").register(context.memory_pool()) };
    let mut batches = execute_stream(input, context)?;
    while let Some(batch) = batches.try_next().await? {
        // A scan's batch is a slice of a cached chunk, and would keep all of it.
        let columns = batch.columns().iter().cloned().map(compact).collect();
        let batch = RecordBatch::try_new_with_options(
            batch.schema(),
            columns,
            &RecordBatchOptions::new().with_row_count(Some(batch.num_rows())),
        )?;
        rows.reservation.try_grow(held_bytes(batch.columns()))?;
        rows.batches.push(batch);
    }
    Ok(Arc::new(rows))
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
    fn name(&self) -> &'static str {
        "RepeatedExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn benefits_from_input_partitioning(&self) -> Vec<bool> {
        vec![false]
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        match <[_; 1]>::try_from(children) {
            Ok([input]) => Ok(Arc::new(Self::new(self.name.clone(), input, Arc::clone(&self.rows)))),
            Err(children) => internal_err!("{} inputs for one", children.len()),
        }
    }

    fn execute(&self, _: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let computation = || compute(Arc::clone(&self.input), context).map(|rows| rows.map_err(Arc::new)).boxed().shared();
        let rows = self.rows.0.get_or_init(computation).clone();
        let batches = async_stream::try_stream! {
            let rows = rows.await.map_err(DataFusionError::Shared)?;
            for batch in &rows.batches {
                yield batch.clone();
            }
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }
}
