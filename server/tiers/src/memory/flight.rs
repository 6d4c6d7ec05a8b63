//! Loads under way, which live as long as somebody waits for them.
//!
//! Tests: `server/tiers/src/memory/tests/single_flight.rs`, `server/tests/it/faults.rs`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use futures::FutureExt as _;
use futures::future::Shared;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::entry::Pinned;

/// How a load ended without a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError<E> {
    /// The load failed.
    Failed(E),
    /// The load ended without an answer: its task panicked, was never started, or its runtime shut down.
    Abandoned,
}

impl<E> LoadError<E> {
    /// The load's own error, or the one that `abandoned` makes.
    pub fn or_abandoned(self, abandoned: impl FnOnce() -> E) -> E {
        match self {
            Self::Failed(error) => error,
            Self::Abandoned => abandoned(),
        }
    }
}

/// The task that several permits' loads share. Aborted when the last of those loads is dropped.
#[derive(Clone, Debug, Default)]
pub struct LoadGroup {
    task: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

impl LoadGroup {
    /// A group whose task is still to be started.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts the task, on the current Tokio runtime. It owns the permits, and must not own loads of this group, which
    /// would keep it alive. Once all its permits are answered it may be aborted at its next await.
    pub fn spawn(&self, load: impl Future<Output = ()> + Send + 'static) {
        let handle = AbortOnDropHandle::new(tokio::spawn(load));
        // A second task would be dropped, and with it its permits: waiters then see an abandoned load.
        let _ = self.task.set(handle);
    }
}

pub(super) type LoadResult<V, E> = Result<Pinned<V>, E>;

#[derive(Debug)]
struct Inner<V, E> {
    answer: Shared<oneshot::Receiver<LoadResult<V, E>>>,
    _group: LoadGroup,
}

/// A load under way, which all who want its value wait for. Holding it keeps the load alive.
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

    /// The value, once it is loaded.
    pub async fn wait(self) -> Result<Pinned<V>, LoadError<E>> {
        match self.0.answer.clone().await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(LoadError::Failed(error)),
            Err(_) => Err(LoadError::Abandoned),
        }
    }
}

/// What a partition knows of a load under way.
#[derive(Debug)]
pub(super) struct InFlightLoad<V, E> {
    load: Weak<Inner<V, E>>,
    /// The request that began it.
    pub(super) request: u64,
    populate: Arc<AtomicBool>,
}

impl<V, E> InFlightLoad<V, E> {
    pub(super) fn new(load: &SharedLoad<V, E>, request: u64, populate: &Arc<AtomicBool>) -> Self {
        Self { load: Arc::downgrade(&load.0), request, populate: Arc::clone(populate) }
    }

    /// The load, unless everybody has left it.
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
