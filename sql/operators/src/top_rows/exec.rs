//! The top-rows operator, which buffers candidate rows until its input ends or its memory budget is exhausted.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::filter_record_batch;
use datafusion::common::{Result, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan};
use flightcache_size::copied_bytes;
use futures::{Stream, TryStreamExt as _};

use super::TopRows;
use super::leaders::Leaders;
use crate::task::Task;
use crate::{Batches, Plan};

/// An operator that drops rows that cannot rank among the first of their window partition. The output preserves the input order,
/// and contains all wanted rows and possibly others.
#[derive(Clone, Debug)]
pub struct TopRowsExec {
    input: Plan,
    rows: TopRows,
    metrics: ExecutionPlanMetricsSet,
}

impl TopRowsExec {
    pub fn try_new(input: Plan, rows: TopRows) -> Result<Self> {
        if !rows.is_supported(&input.schema()) {
            return internal_err!("the top rows cannot be found by these columns");
        }
        Ok(Self { input, rows, metrics: ExecutionPlanMetricsSet::new() })
    }

    pub fn rows(&self) -> &TopRows {
        &self.rows
    }
}

impl DisplayAs for TopRowsExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let schema = self.schema();
        let TopRows { partition, key, options, places, .. } = &self.rows;
        let partition: Vec<&str> = partition.iter().map(|&column| schema.field(column).name().as_str()).collect();
        write!(
            f,
            "TopRowsExec: partition=[{}], order={} {options}, places={places}",
            partition.join(", "),
            schema.field(*key).name()
        )
    }
}

impl ExecutionPlan for TopRowsExec {
    flightcache_dialect::single_input_operator!("TopRowsExec", |old, input| Arc::new(Self::try_new(input, old.rows.clone())?));

    fn maintains_input_order(&self) -> Vec<bool> {
        vec![true]
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let output_rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let task = Task::new(Arc::new(self.clone()), partition, context, &self.metrics);
        let batches = top_rows(Leaders::new(self.rows.clone(), &self.schema()), task.input()?, task);
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            batches.inspect_ok(move |batch| output_rows.add(batch.num_rows())),
        )))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}

fn top_rows(mut leaders: Leaders, mut input: Batches, task: Task) -> impl Stream<Item = Result<RecordBatch>> {
    async_stream::try_stream! {
        let budget = task.budget();
        let mut kept = Vec::new();
        let mut kept_bytes = 0;
        let mut has_ended = false;
        while !has_ended && leaders.is_worthwhile() && budget.resize(leaders.bytes()) {
            while leaders.is_worthwhile() && budget.resize(leaders.bytes() + kept_bytes) {
                let Some(batch) = input.try_next().await? else {
                    has_ended = true;
                    break;
                };
                let _timer = task.compute_time.timer();
                let candidates = leaders.add(&batch)?;
                kept_bytes += candidates.batch.columns().iter().map(|column| copied_bytes(column)).sum::<usize>();
                kept_bytes += size_of_val(&candidates.partitions[..]);
                kept.push(candidates);
            }
            kept_bytes = 0;
            for candidates in kept.drain(..) {
                let timer = task.compute_time.timer();
                let leading = leaders.leading(&candidates.partitions, &leaders.words(&candidates.batch)?);
                let batch = filter_record_batch(&candidates.batch, &leading)?;
                drop(timer);
                if batch.num_rows() > 0 {
                    yield batch;
                }
                crate::task::checkpoint().await;
            }
        }
        drop((leaders, budget));
        while let Some(batch) = if has_ended { None } else { input.try_next().await? } {
            yield batch;
        }
    }
}
