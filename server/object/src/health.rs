//! Whether a source can be read, as far as this server knows.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use object_store::list::PaginatedListOptions;

use super::backend::Backend;
use super::fetch::store_error;
use super::listing::metas_beginning;
use super::source::Source;
use super::transport::{Admission, Progress};

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Less, so that the request's own failure is reported.
const CHECK_DEADLINE: Duration = Duration::from_secs(9);
const CHECK_RETRIES: usize = 1;

#[derive(Clone, Debug, Default)]
pub(crate) enum SourceStatus {
    /// The source has been neither checked nor read.
    #[default]
    Unknown,
    Up,
    /// The store is down, or the last check failed and nothing has been read since.
    Failing(Error),
}

#[derive(Default)]
pub(super) struct Health {
    /// The lock guards reading and replacing only.
    status: Mutex<SourceStatus>,
    /// Knows of outages, where the store is reached by HTTP.
    admission: Option<Arc<Admission>>,
}

impl Health {
    pub(super) fn new(admission: Option<Arc<Admission>>) -> Self {
        Self { admission, ..Self::default() }
    }

    fn status(&self) -> MutexGuard<'_, SourceStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note_read(&self) {
        *self.status() = SourceStatus::Up;
    }
}

impl Source {
    /// No I/O.
    pub(crate) fn status(&self) -> SourceStatus {
        match self.health.admission.as_ref().and_then(|admission| admission.outage()) {
            Some(failure) => SourceStatus::Failing(Error::new(failure.kind, format!("{}: {failure}", self.root))),
            None => self.health.status().clone(),
        }
    }

    /// Lists one key, within ten seconds.
    pub(crate) async fn check(&self) -> Result<()> {
        let silent = |_| {
            Error::new(ErrorKind::Unavailable, format!("{} listing: no response in {} s", self.root, CHECK_TIMEOUT.as_secs()))
        };
        let listed = tokio::time::timeout(CHECK_TIMEOUT, self.list_one()).await.map_err(silent);
        let checked = listed.and_then(|listed| listed.map_err(|error| store_error(&self.root, "listing", &error)));
        *self.health.status() = checked.clone().map_or_else(SourceStatus::Failing, |()| SourceStatus::Up);
        checked
    }

    async fn list_one(&self) -> object_store::Result<()> {
        let prefix = &self.root[self.base.len()..];
        match &self.backend {
            Backend::Remote(remote) => {
                let mut options = PaginatedListOptions { max_keys: Some(1), ..PaginatedListOptions::default() };
                options.extensions.insert(Progress::bounded(CHECK_RETRIES, CHECK_DEADLINE));
                remote.pages.list_paginated((!prefix.is_empty()).then_some(prefix), options).await.map(drop)
            }
            Backend::Files(_) => {
                let directory = format!("/{prefix}");
                let read = tokio::task::spawn_blocking(move || std::fs::read_dir(directory).map(drop)).await?;
                read.map_err(|error| object_store::Error::Generic { store: "file", source: error.into() })
            }
            Backend::Other => metas_beginning(self, prefix, None).try_next().await.map(drop),
        }
    }
}
