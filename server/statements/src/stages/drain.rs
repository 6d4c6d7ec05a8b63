//! Discards the rows of a shuffled partition that its reader no longer wants.
//!
//! The partitions of a shuffle share a connection and its bounded buffer, and `datafusion-distributed` frees a row's bytes only when the row is
//! read. An operator may stop reading one partition early: a join whose build side is empty there, or a limit. The unread rows would fill the
//! buffer, and the other partitions would wait for ever. So such a partition is drained for as long as another one has a reader.
//!
//! Coalesces and broadcasts need no drain: one operator reads all of their partitions, and drops them together.
//!
//! Upstream, <https://github.com/datafusion-contrib/datafusion-distributed/pull/482> describes such a deadlock. It was closed without a merge.
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails with a new version of the library: try that version without this
//! module.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, ExecutionPlanProperties as _};
use datafusion_distributed::NetworkShuffleExec;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Puts a [`DrainExec`] above each shuffle. `plan` is cut into stages already.
pub(super) fn drain_shuffles(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(|plan| {
        let is_shuffle = plan.is::<NetworkShuffleExec>();
        Ok(if is_shuffle { Transformed::yes(Arc::new(DrainExec::new(plan)) as _) } else { Transformed::no(plan) })
    })
    .data()
}

/// Passes its input on unchanged, and drains the partitions whose streams are dropped before the last one.
#[derive(Debug)]
pub(super) struct DrainExec {
    input: Arc<dyn ExecutionPlan>,
    /// The drain state of all partitions. Locked to add a task or to remove a reader, never across an await.
    drains: Arc<Mutex<Drains>>,
}

#[derive(Debug)]
struct Drains {
    /// Number of partitions whose streams have not been dropped yet, including partitions that have not been executed.
    readers: usize,
    /// The drain tasks. They are aborted when the last reader is dropped, or with the plan and its streams.
    tasks: Vec<SpawnedTask<()>>,
}

impl DrainExec {
    pub(super) fn new(input: Arc<dyn ExecutionPlan>) -> Self {
        let drains = Drains { readers: input.output_partitioning().partition_count(), tasks: Vec::new() };
        Self { input, drains: Arc::new(Mutex::new(drains)) }
    }
}

flightcache_dialect::shown_by_name!(DrainExec);

impl ExecutionPlan for DrainExec {
    flightcache_dialect::single_input_operator!("DrainExec", |_, input| Arc::new(Self::new(input)));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let rows = self.input.execute(partition, context)?;
        let (drain, unwanted) = oneshot::channel::<SendableRecordBatchStream>();
        // Spawn the task that discards unread rows in advance. It cannot be spawned when the stream is dropped, because that may
        // happen outside the runtime or during unwinding.
        let task = SpawnedTask::spawn(async move {
            let Ok(mut rows) = unwanted.await else { return };
            // Discard errors as well as rows. A remote task that fails sends its error to all of its output partitions, so the
            // partitions that are still being read report the error.
            while rows.next().await.is_some() {}
        });
        self.drains.lock().tasks.push(task);
        let reader = Reader { unread: Some((rows, drain)), drains: Arc::clone(&self.drains) };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), reader)))
    }
}

/// One partition's rows.
struct Reader {
    /// The stream, and the sender that hands it to its drain task. `None` once the stream has ended.
    unread: Option<(SendableRecordBatchStream, oneshot::Sender<SendableRecordBatchStream>)>,
    drains: Arc<Mutex<Drains>>,
}

impl Stream for Reader {
    type Item = Result<RecordBatch>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some((rows, _)) = &mut self.unread else { return Poll::Ready(None) };
        let next = rows.poll_next_unpin(context);
        if matches!(next, Poll::Ready(None)) {
            self.unread = None;
        }
        next
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut drains = self.drains.lock();
        drains.readers = drains.readers.saturating_sub(1);
        if drains.readers == 0 {
            drains.tasks.clear();
            return;
        }
        drop(drains);
        if let Some((rows, drain)) = self.unread.take() {
            // Sending fails only if the statement has been stopped, so the error can be ignored.
            let _ = drain.send(rows);
        }
    }
}
