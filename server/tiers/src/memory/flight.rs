//! In-flight loads, which keep running as long as a caller waits for them.
//!
//! Tests: `server/tiers/src/memory/tests/single_flight.rs`, `server/tests/it/faults.rs`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use futures::FutureExt as _;
use futures::future::Shared;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::entry::Pinned;

/// The reason why a load produced no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError<E> {
    /// The load failed.
    Failed(E),
    /// The load ended without a result: its task panicked or was never started, or its runtime shut down.
    Abandoned,
}

impl<E> LoadError<E> {
    /// Returns the load's error, or the result of calling `abandoned` if the load was abandoned.
    pub fn or_abandoned(self, abandoned: impl FnOnce() -> E) -> E {
        match self {
            Self::Failed(error) => error,
            Self::Abandoned => abandoned(),
        }
    }
}

/// A group of loads that run in one task. The task is aborted when the last of the loads is dropped.
#[derive(Clone, Debug, Default)]
pub struct LoadGroup {
    task: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

impl LoadGroup {
    /// Creates a group whose task has not been started yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns the group's task on the current Tokio runtime. The task owns the permits. It must not own any load of
    /// this group, because the load would keep the task alive. Once all permits are completed, the task may be aborted
    /// at its next await.
    pub fn spawn(&self, load: impl Future<Output = ()> + Send + 'static) {
        let handle = AbortOnDropHandle::new(tokio::spawn(load));
        // If a task was already spawned, the new task is dropped with its permits, and their waiters see an abandoned
        // load.
        let _ = self.task.set(handle);
    }
}

pub(super) type LoadResult<V, E> = Result<Pinned<V>, E>;

#[derive(Debug)]
struct Inner<V, E> {
    answer: Shared<oneshot::Receiver<LoadResult<V, E>>>,
    _group: LoadGroup,
}

/// A handle to an in-flight load, shared by all callers that wait for its value. Holding the handle keeps the load
/// running.
#[derive(Debug)]
pub struct SharedLoad<V, E>(Arc<Inner<V, E>>);

impl<V, E> Clone for SharedLoad<V, E> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<V, E: Clone> SharedLoad<V, E> {
    pub(super) fn new(answer: oneshot::Receiver<LoadResult<V, E>>, group: &LoadGroup) -> Self {
        Self(Arc::new(Inner { answer: answer.shared(), _group: group.clone() }))
    }

    /// Waits for the load to finish, and returns its value.
    pub async fn wait(self) -> Result<Pinned<V>, LoadError<E>> {
        match self.0.answer.clone().await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(LoadError::Failed(error)),
            Err(_) => Err(LoadError::Abandoned),
        }
    }
}

/// A partition's record of an in-flight load.
#[derive(Debug)]
pub(super) struct InFlightLoad<V, E> {
    load: Weak<Inner<V, E>>,
    /// The id of the request that started the load.
    pub(super) request: u64,
    populate: Arc<AtomicBool>,
}

impl<V, E> InFlightLoad<V, E> {
    pub(super) fn new(load: &SharedLoad<V, E>, request: u64, populate: &Arc<AtomicBool>) -> Self {
        Self { load: Arc::downgrade(&load.0), request, populate: Arc::clone(populate) }
    }

    /// Returns a new handle to the load, or `None` if all its waiters are gone. With `populate`, the loaded value will
    /// be cached.
    pub(super) fn join(&self, populate: bool) -> Option<SharedLoad<V, E>> {
        let load = self.load.upgrade()?;
        if populate {
            self.populate.store(true, Ordering::Release);
        }
        Some(SharedLoad(load))
    }

    pub(super) fn populates(&self) -> bool {
        self.populate.load(Ordering::Acquire)
    }

    pub(super) fn belongs_to(&self, permit: &Arc<AtomicBool>) -> bool {
        Arc::ptr_eq(&self.populate, permit)
    }
}
