//! Work that begins in the current task, and moves to a task of its own when it first waits.

use futures::FutureExt as _;
use futures::future::{Either, Ready, ready};
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

/// A result that is there already, or the task that makes it. Dropping it stops the work.
pub type EagerTask<T> = Either<Ready<Result<T, JoinError>>, AbortOnDropHandle<T>>;

/// Begins work that goes on whether its result is polled or not. What is resident needs no task.
///
/// A future that nobody polls keeps the locks, permits and chunks that it was granted meanwhile. So work must not depend on being polled by a
/// reader that may pause.
pub fn begin<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> EagerTask<T> {
    let mut work = work.boxed();
    match (&mut work).now_or_never() {
        Some(done) => Either::Left(ready(Ok(done))),
        None => spawn(work),
    }
}

/// The same for work that is not to hold up the current task.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> EagerTask<T> {
    Either::Right(AbortOnDropHandle::new(tokio::spawn(work)))
}
