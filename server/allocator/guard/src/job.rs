//! Runs work as a job, which has a memory limit and can be stopped. A job consists of tasks on dedicated threads, or of one
//! call on the current thread.
//!
//! A task belongs to a job only if it is wrapped by `inherit` or `inherit_blocking`. The server configures `DataFusion`'s
//! `SpawnedTask` and `JoinSet` to do so, so use these types to spawn tasks. A task from `tokio::spawn` escapes the job's
//! limits.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use crate::armed::{with_armed, works_for};
use crate::guard::{Guard, Names};
use crate::{Payer, Stop, Threads};

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A group of tasks that share a memory account, and that another thread can stop. Dropping the job stops its tasks.
#[derive(Debug)]
pub struct Job {
    guard: Arc<Guard>,
    threads: Arc<Threads>,
}

impl Job {
    /// Creates a job on behalf of the user of the request `payer`. The job's CPU time and memory are charged to that user, and
    /// so is the job itself if it gets stuck. The job's tasks can read `id` from [`Guard::current`].
    pub fn new(threads: Arc<Threads>, payer: Payer, id: String) -> Self {
        Self { guard: Guard::open(Some(&threads), Some(Names { payer, id }), None), threads }
    }

    pub fn guard(&self) -> &Arc<Guard> {
        &self.guard
    }

    /// Runs a task of the job. Returns as soon as the job is stopped, whatever its threads are doing.
    pub async fn run<T: Send + 'static>(&self, work: BoxFuture<T>) -> Result<T, Stop> {
        let task = GuardedTask::new(work, Arc::clone(&self.guard));
        let task = AbortOnDropHandle::new(self.threads.handle().spawn(task));
        tokio::select! {
            biased;
            ended = task => ended.map_err(|_| self.guard.cause().unwrap_or(Stop::Panicked)),
            cause = self.guard.stopped() => Err(cause),
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.guard.stop(Stop::Dropped);
    }
}

/// A task that runs under a job's guard. Once the job is stopped, the task drops its future and stays pending until its owner
/// aborts it.
struct GuardedTask<T>(Option<Task<T>>);

struct Task<T> {
    /// The task's future. It is dropped first, so its memory is freed before the account closes and before other jobs get the
    /// threads.
    work: BoxFuture<T>,
    guard: Arc<Guard>,
    _threads: Option<Arc<Threads>>,
}

impl<T> GuardedTask<T> {
    fn new(work: BoxFuture<T>, guard: Arc<Guard>) -> Self {
        Self(Some(Task { work, _threads: guard.threads.upgrade(), guard }))
    }
}

impl<T> Future for GuardedTask<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(Task { work, guard, .. }) = &mut self.0 else { return Poll::Pending };
        guard.payer().inspect(|payer| crate::scheduler::hold(payer, &guard.account));
        guard.call(|| work.as_mut().poll(cx)).unwrap_or_else(|_| {
            self.0 = None;
            Poll::Pending
        })
    }
}

/// Wraps a future before it is spawned, so that it joins the current thread's job. Does nothing if the thread's allocations are
/// not being charged to a job.
pub fn inherit<T: 'static>(work: BoxFuture<T>) -> BoxFuture<T> {
    match with_armed(Arc::clone) {
        Some(guard) => Box::pin(GuardedTask::new(work, guard)),
        None => work,
    }
}

/// Makes a blocking task a part of the current job, as [`inherit`] does for a future. The task unwinds if the job is stopped.
pub fn inherit_blocking<T: 'static>(work: Box<dyn FnOnce() -> T + Send>) -> Box<dyn FnOnce() -> T + Send> {
    let Some(guard) = with_armed(Arc::clone) else { return work };
    let threads = guard.threads.upgrade();
    Box::new(move || {
        let _threads = threads;
        guard.call(work).unwrap_or_else(|cause| std::panic::resume_unwind(Box::new(cause)))
    })
}

/// Runs `work` on the current thread as part of a job, so that its memory is limited and it can be stopped. It joins the
/// thread's current job if there is one, even while accounting is disabled. Otherwise it runs as a new job with a CPU time
/// limit of `time`.
pub fn confine<T>(time: Duration, work: impl FnOnce() -> T) -> Result<T, Stop> {
    works_for().unwrap_or_else(|| Guard::open(None, None, Some(time))).call(work)
}
