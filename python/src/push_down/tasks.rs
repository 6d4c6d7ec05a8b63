//! Keeps Python code off the runtime's workers.
//!
//! A Python function or table in a plan may block for any time, or wait for a request of this package. All requests need the
//! workers. So while a task of such a plan is polled, its thread hands its worker's role to another thread.
//!
//! Any operator may call Python, and DataFusion spawns the operators' tasks itself. A task-local mark therefore passes from each
//! task to the tasks that it spawns. Panics and cancellation reach these tasks as they reach any other.
//!
//! Tests: `python/tests/test_push_down_threads.py`.

use std::any::Any;

use datafusion::common::runtime::{JoinSetTracer, set_join_set_tracer};
use futures::future::{BoxFuture, poll_fn};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use tokio::task::{block_in_place, yield_now};

tokio::task_local! {
    /// Set while a plan that may call Python is polled.
    static CALLS_PYTHON: ();
}

/// Runs `work`. If `calls_python` is set, the tasks that DataFusion spawns meanwhile may call Python, and so may their own tasks.
pub(super) fn spawning<T>(calls_python: bool, work: impl FnOnce() -> T) -> T {
    if !calls_python {
        return work();
    }
    // This module has no other tracer, so an error means that an earlier call has set this tracer.
    _ = set_join_set_tracer(&OffWorkers);
    CALLS_PYTHON.sync_scope((), work)
}

/// Makes the batches of a scan yield to the runtime, if a plan that may call Python reads them.
///
/// Tokio forces a task to yield only on its worker threads. On another thread, a plan that calls a slow function would never
/// yield while its scan has batches ready, and so could not be cancelled.
pub(crate) fn interruptible<T: Send + 'static>(batches: BoxStream<'static, T>) -> BoxStream<'static, T> {
    if CALLS_PYTHON.try_get().is_err() {
        return batches;
    }
    batches.then(|batch| yield_now().map(|()| batch)).boxed()
}

type Output = Box<dyn Any + Send>;

struct OffWorkers;

impl JoinSetTracer for OffWorkers {
    fn trace_future(&self, mut task: BoxFuture<'static, Output>) -> BoxFuture<'static, Output> {
        if CALLS_PYTHON.try_get().is_err() {
            return task;
        }
        poll_fn(move |context| block_in_place(|| CALLS_PYTHON.sync_scope((), || task.poll_unpin(context)))).boxed()
    }

    fn trace_block(&self, work: Box<dyn FnOnce() -> Output + Send>) -> Box<dyn FnOnce() -> Output + Send> {
        work
    }
}
