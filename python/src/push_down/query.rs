//! The result of an optimised plan, as a table with one partition.

use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Field, Fields, Schema, SchemaRef};
use datafusion::catalog::streaming::StreamingTable;
use datafusion::common::Result;
use datafusion::common::runtime::SpawnedTask;
use datafusion::error::DataFusionError;
use datafusion::execution::{SendableRecordBatchStream, SessionState, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::PartitionStream;
use futures::{StreamExt as _, TryFutureExt as _};

use crate::engine::execute_plan;

/// Returns a unique name for the column at `index`. A query result may have duplicate column names, but a table may not.
pub(super) fn column_name(index: usize) -> String {
    format!("column_{index}")
}

#[derive(Debug)]
pub(super) struct PushedQuery {
    plan: LogicalPlan,
    state: SessionState,
    schema: SchemaRef,
}

impl PushedQuery {
    /// Returns the plan as a table. The operators are planned once without being run, so that an error is found while the caller
    /// can still fall back to the original DataFrame.
    pub(super) async fn table(plan: LogicalPlan, state: SessionState) -> Result<StreamingTable> {
        let planned = start(plan.clone(), state.clone()).await?.schema();
        let fields = planned.fields().iter().enumerate().map(|(index, field)| Field::clone(field).with_name(column_name(index)));
        let schema = Arc::new(Schema::new_with_metadata(fields.collect::<Fields>(), planned.metadata().clone()));
        StreamingTable::try_new(Arc::clone(&schema), vec![Arc::new(Self { plan, state, schema })])
    }
}

/// Plans operators over the tables' current files, and returns a stream that runs them when it is polled.
///
/// A panic must not reach the FFI, which would abort the process. So planning runs in a task, as the operators do. Dropping the
/// future or the stream cancels the task.
async fn start(plan: LogicalPlan, mut state: SessionState) -> Result<SendableRecordBatchStream> {
    state.mark_start_execution();
    let task = SpawnedTask::spawn(async move {
        execute_plan(state.query_planner().create_physical_plan(&plan, &state).await?, state.task_ctx())
    });
    task.join().await.map_err(|e| DataFusionError::ExecutionJoin(Box::new(e)))?
}

impl PartitionStream for PushedQuery {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let batches = Box::pin(start(self.plan.clone(), self.state.clone())).try_flatten_stream();
        let schema = Arc::clone(&self.schema);
        // If an operator's task panics, polling the stream resumes that panic, so it is caught here.
        let renamed = std::panic::AssertUnwindSafe(batches).catch_unwind().map(move |batch| {
            let batch = batch.map_err(|_| DataFusionError::Internal("an operator has panicked".to_owned()))??;
            let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
            Ok(RecordBatch::try_new_with_options(Arc::clone(&schema), batch.into_parts().1, &options)?)
        });
        Box::pin(RecordBatchStreamAdapter::new(Arc::clone(&self.schema), renamed))
    }
}
