//! Spreads the rows of a scan that has fewer row groups than partitions over all partitions.
//!
//! A row group is read by one partition. With 4 row groups and 16 cores, the joins and aggregates above the scan would leave 12
//! cores idle. So each partition that has row groups becomes a task, which puts slices of its batches into a bounded queue, and
//! all partitions take from that queue. No row is copied, and the scan sends the same requests.
//!
//! The first poll of any partition starts the tasks. Any partition can take all rows, so none waits for another to be polled. An
//! error or a panic of a task reaches all partitions, and dropping all partitions aborts the tasks.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::{HashJoinExec, PartitionMode};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties as _};
use flightcache_proto::action::TableObject;
use futures::future::{BoxFuture, Shared, try_join_all};
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::scan::opener::row_groups_of;
use crate::scan::runs::unpacked;
use crate::scan::source::cached_scan;

type Plan = Arc<dyn ExecutionPlan>;

/// Minimum number of partitions of a shared scan. At least half of them must have no row group.
const MIN_PARTITIONS: usize = 4;
/// Minimum number of rows in the row groups of a shared scan.
const MIN_ROWS: u64 = 64 << 10;
/// Number of rows in the first slices of a task. They are short, so that even a few batches occupy all partitions.
const FIRST_SLICE_ROWS: usize = 2 << 10;

/// Shares the scans with few row groups that feed the probe side of a join, or a partial aggregate. Call this after all rules that
/// push work into scans.
pub fn share_scans(plan: Plan) -> Result<Plan> {
    shared(plan, false).data()
}

/// Rewrites `plan`. `has_work_above` is true if the operators above `plan` gain from more busy partitions.
fn shared(plan: Plan, has_work_above: bool) -> Result<Transformed<Plan>> {
    if plan.is::<RecursiveQueryExec>() {
        return Ok(Transformed::no(plan));
    }
    if has_work_above && let Some(busy) = few_busy_partitions(&plan) {
        return Ok(Transformed::yes(Arc::new(SharedScanExec::new(plan, busy))));
    }
    let works_on_last_input =
        plan.downcast_ref::<HashJoinExec>().is_some_and(|join| *join.partition_mode() == PartitionMode::CollectLeft)
            || plan.downcast_ref::<AggregateExec>().is_some_and(|aggregate| *aggregate.mode() == AggregateMode::Partial)
            || has_work_above && (plan.is::<ProjectionExec>() || plan.is::<FilterExec>());
    let mut inputs_left = plan.children().len();
    plan.map_children(|input| {
        inputs_left -= 1;
        shared(input, works_on_last_input && inputs_left == 0)
    })
}

/// Returns the partitions that have row groups, if `plan` is a scan that is worth sharing.
fn few_busy_partitions(plan: &Plan) -> Option<Vec<usize>> {
    let (config, source) = cached_scan(&**plan)?;
    let partitions = config.file_groups.len();
    let has_structure = plan.output_ordering().is_some() || config.output_partitioning.is_some();
    // The tasks read ahead, so they would send requests before a sort has set its dynamic filter.
    let may_stop_early = config.limit.is_some() || source.top.is_some() || !source.dynamic.is_empty();
    if partitions < MIN_PARTITIONS || has_structure || may_stop_early || source.aggregate.is_some() {
        return None;
    }
    let mut busy = Vec::new();
    let mut rows = 0;
    for (partition, files) in config.file_groups.iter().enumerate() {
        let rows_before = rows;
        for file in unpacked(files) {
            let object = file.extension::<Arc<TableObject>>().filter(|object| object.row_groups.len() < partitions)?;
            rows += row_groups_of(file, object).iter().map(|&group| object.row_groups[group as usize].0).sum::<u64>();
        }
        busy.extend((rows > rows_before).then_some(partition));
    }
    (rows >= MIN_ROWS && 2 * busy.len() <= partitions).then_some(busy)
}

#[derive(Debug)]
struct SharedScanExec {
    input: Plan,
    /// The partitions of the input that have rows. The others are not executed.
    busy: Vec<usize>,
    /// The reader of each partition that has not been executed yet. The lock is held while the input's streams are created.
    readers: Mutex<Vec<Option<Reader>>>,
}

#[derive(Clone, Debug)]
struct Reader {
    queue: Arc<Queue>,
    /// Runs the tasks, and completes when all have ended or one has failed.
    tasks: Shared<BoxFuture<'static, Result<(), Arc<DataFusionError>>>>,
}

#[derive(Debug)]
struct Queue {
    /// The slices, each with its permit of `room`. The lock is held to add or take one slice.
    slices: Mutex<VecDeque<(RecordBatch, Option<OwnedSemaphorePermit>)>>,
    /// One permit for each slice that no reader has claimed. Neither semaphore is ever closed.
    unclaimed: Semaphore,
    room: Arc<Semaphore>,
}

impl Queue {
    async fn fill(self: Arc<Self>, mut input: SendableRecordBatchStream, partitions: usize) -> Result<()> {
        let mut sent_rows = 0;
        while let Some(batch) = input.try_next().await? {
            let step = (sent_rows / partitions).next_power_of_two().max(FIRST_SLICE_ROWS);
            for start in (0..batch.num_rows()).step_by(step) {
                let room = Arc::clone(&self.room).acquire_owned().await.ok();
                let slice = batch.slice(start, step.min(batch.num_rows() - start));
                self.slices.lock().push_back((slice, room));
                self.unclaimed.add_permits(1);
            }
            sent_rows += batch.num_rows();
        }
        Ok(())
    }
}

impl Reader {
    /// Returns the next slice. The queue can be empty after the wait only if all tasks have ended.
    async fn next(&self) -> Result<Option<RecordBatch>> {
        tokio::select! {
            biased;
            ended = self.tasks.clone() => ended.map_err(DataFusionError::Shared)?,
            Ok(claim) = self.queue.unclaimed.acquire() => claim.forget(),
        }
        let next = self.queue.slices.lock().pop_front();
        Ok(next.map(|(slice, _room)| slice))
    }
}

impl SharedScanExec {
    fn new(input: Plan, busy: Vec<usize>) -> Self {
        Self { input, busy, readers: Mutex::default() }
    }

    fn reader(&self, partitions: usize, context: &Arc<TaskContext>) -> Result<Reader> {
        let room = Arc::new(Semaphore::new(partitions));
        let queue = Arc::new(Queue { slices: Mutex::default(), unclaimed: Semaphore::new(0), room });
        let task = |&partition: &usize| {
            let fill = Arc::clone(&queue).fill(self.input.execute(partition, Arc::clone(context))?, partitions);
            Ok(async {
                SpawnedTask::spawn(fill).join_unwind().await.map_err(|error| DataFusionError::ExecutionJoin(Box::new(error)))?
            })
        };
        let tasks = try_join_all(self.busy.iter().map(task).collect::<Result<Vec<_>>>()?);
        Ok(Reader { queue, tasks: tasks.map_ok(drop).map_err(Arc::new).boxed().shared() })
    }
}

impl DisplayAs for SharedScanExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedScanExec: tasks={}", self.busy.len())
    }
}

impl ExecutionPlan for SharedScanExec {
    flightcache_dialect::single_input_operator!("SharedScanExec", |old, input| Arc::new(Self::new(input, old.busy.clone())));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let mut readers = self.readers.lock();
        let reader = if let Some(reader) = readers.get_mut(partition).and_then(Option::take) {
            reader
        } else {
            let partitions = self.input.output_partitioning().partition_count();
            let reader = self.reader(partitions, &context)?;
            *readers = (0..partitions).map(|other| (other != partition).then(|| reader.clone())).collect();
            reader
        };
        let slices = stream::try_unfold(reader, |reader| async { Ok(reader.next().await?.map(|slice| (slice, reader))) });
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), slices)))
    }
}

#[cfg(test)]
mod tests;
