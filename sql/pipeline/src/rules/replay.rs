//! Lets a nested loop join read its left side twice.
//!
//! If the left side does not fit in memory, the join executes it again in order to spill it. But a scan does not return the files
//! that it has already read, and an exchange returns its rows only once. So the second execution gets the batches of the first
//! one again, and then continues the same stream.

use std::fmt;
use std::sync::Arc;
use std::task::{Poll, ready};

use arrow::array::RecordBatch;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, resources_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::joins::NestedLoopJoinExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, replace_children_if_necessary};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;

type Plan = Arc<dyn ExecutionPlan>;

/// Makes the left side of each nested loop join readable twice.
pub fn replay_held_rows(plan: Plan) -> Result<Plan> {
    plan.transform_up(|plan| {
        let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() else { return Ok(Transformed::no(plan)) };
        let children = vec![ReplayExec::plan(Arc::clone(join.left())), Arc::clone(join.right())];
        replace_children_if_necessary(plan, children).map(Transformed::yes)
    })
    .data()
}

#[derive(Default)]
enum Progress {
    #[default]
    Unread,
    /// The batches so far, which share their buffers with those that the join holds, and the rest of the input.
    Reading(Vec<RecordBatch>, SendableRecordBatchStream),
    /// The input has ended or failed, or belongs to the second execution.
    Gone,
}

struct ReplayExec {
    input: Plan,
    /// The lock is held while the input is polled, but the join has only one reader at a time. On cancel, the input is dropped
    /// with the plan, as the join's own future is.
    progress: Arc<Mutex<Progress>>,
}

impl ReplayExec {
    fn plan(input: Plan) -> Plan {
        Arc::new(Self { input, progress: Arc::default() })
    }
}

impl fmt::Debug for ReplayExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

flightcache_dialect::shown_by_name!(ReplayExec);

impl ExecutionPlan for ReplayExec {
    flightcache_dialect::single_input_operator!("ReplayExec", |_, input| Self::plan(input));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let mut progress = self.progress.lock();
        let rows = match std::mem::replace(&mut *progress, Progress::Gone) {
            Progress::Unread => {
                *progress = Progress::Reading(Vec::new(), self.input.execute(partition, context)?);
                recorded(Arc::clone(&self.progress)).boxed()
            }
            Progress::Reading(read, rest) => stream::iter(read).map(Ok).chain(rest).boxed(),
            Progress::Gone => return resources_err!("the smaller side of a join without equal keys does not fit in memory"),
        };
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), rows)))
    }
}

fn recorded(progress: Arc<Mutex<Progress>>) -> impl futures::Stream<Item = Result<RecordBatch>> {
    stream::poll_fn(move |context| {
        let mut progress = progress.lock();
        let Progress::Reading(read, rest) = &mut *progress else { return Poll::Ready(None) };
        let next = ready!(rest.poll_next_unpin(context));
        match &next {
            Some(Ok(batch)) => read.push(batch.clone()),
            _ => *progress = Progress::Gone,
        }
        Poll::Ready(next)
    })
}
