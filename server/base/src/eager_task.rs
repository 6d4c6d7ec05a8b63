//! Futures that start in the current task, and are spawned as their own task only if they have to wait.

use futures::FutureExt as _;
use futures::future::{Either, Ready, ready};
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

/// A future that is either a ready result or the task that computes the result. Dropping it aborts the task.
pub type EagerTask<T> = Either<Ready<Result<T, JoinError>>, AbortOnDropHandle<T>>;

/// Polls `work` once, and spawns it if it is not ready, so that it progresses even if the result is not polled. Work that finds
/// its data cached therefore needs no task.
///
/// A future that is not polled keeps the locks, permits and chunks that it has been granted. So work must not depend on being
/// polled by a reader that may pause.
pub fn begin<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> EagerTask<T> {
    let mut work = work.boxed();
    match (&mut work).now_or_never() {
        Some(done) => Either::Left(ready(Ok(done))),
        None => spawn(work),
    }
}

/// Spawns `work` without polling it first, so that it does not delay the current task.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> EagerTask<T> {
    Either::Right(AbortOnDropHandle::new(tokio::spawn(work)))
}
