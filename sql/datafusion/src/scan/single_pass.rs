//! Wraps a stream of record batches in a plan that can be executed once.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use datafusion::common::{Result, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;

/// Returns a plan that yields `rows`. Executing the plan a second time fails.
pub fn single_pass(schema: &SchemaRef, rows: BoxStream<'static, Result<RecordBatch>>) -> Result<Arc<dyn ExecutionPlan>> {
    let rows = SinglePassRows { schema: Arc::clone(schema), rows: Mutex::new(Some(rows)) };
    Ok(Arc::new(StreamingTableExec::try_new(Arc::clone(schema), vec![Arc::new(rows)], None, [], false, None)?))
}

struct SinglePassRows {
    schema: SchemaRef,
    rows: Mutex<Option<BoxStream<'static, Result<RecordBatch>>>>,
}

impl fmt::Debug for SinglePassRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SinglePassRows")
    }
}

impl PartitionStream for SinglePassRows {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let rows = self.rows.lock().take();
        let twice = || futures::stream::once(async { internal_err!("rows are read once, and cannot be read again") }).boxed();
        Box::pin(RecordBatchStreamAdapter::new(Arc::clone(&self.schema), rows.unwrap_or_else(twice)))
    }
}
