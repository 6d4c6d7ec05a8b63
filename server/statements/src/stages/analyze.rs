//! `EXPLAIN ANALYZE` for statements that run on several nodes.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{RecordBatch, StringArray};
use arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_distributed::{DistributedMetricsFormat, display_plan_ascii, explain_analyze};
use futures::StreamExt as _;
use tokio::time::timeout;

/// Maximum time to wait for the metrics of all tasks. A task that never ran reports no metrics.
const FIGURES_TIMEOUT: Duration = Duration::from_secs(5);

/// Formats which node runs each task, for the stages that run on all nodes.
pub(super) fn nodes_of_tasks(nodes: &[String]) -> String {
    let nodes: Vec<_> = nodes.iter().enumerate().map(|(task, node)| format!("t{task}: {node}")).collect();
    format!("Nodes: {}", nodes.join(", "))
}

/// Runs a distributed plan, discards its rows, and returns one row that shows its stages with their metrics.
pub(crate) fn analyze(
    plan: Arc<dyn ExecutionPlan>,
    context: Arc<TaskContext>,
    nodes: &[String],
    schema: SchemaRef,
) -> Result<SendableRecordBatchStream> {
    let mut rows = plan.execute(0, context)?;
    let (of_answer, nodes) = (Arc::clone(&schema), nodes_of_tasks(nodes));
    let told = async move {
        while let Some(batch) = rows.next().await {
            batch?;
        }
        let figures = timeout(FIGURES_TIMEOUT, explain_analyze(Arc::clone(&plan), DistributedMetricsFormat::Aggregated)).await;
        let text = match figures {
            Ok(text) => text?,
            Err(_) => format!("{}Some tasks reported no metrics.\n", display_plan_ascii(&*plan, false)),
        };
        let column = |value: &str| Arc::new(StringArray::from(vec![value])) as _;
        Ok(RecordBatch::try_new(schema, vec![column("Plan with Metrics"), column(&(text + &nodes))])?)
    };
    Ok(Box::pin(RecordBatchStreamAdapter::new(of_answer, futures::stream::once(told))))
}
