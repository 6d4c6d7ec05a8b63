//! Checks whether sources can be listed, and reports their status.

use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use futures::future::join_all;
use object_store::list::PaginatedListOptions;

use super::backend::Backend;
use super::fetch::store_error;
use super::listing::metas_beginning;
use super::registry::SourceRegistry;
use super::source::Source;
use super::status::SourceStatus;
use super::transport::Progress;

/// Interval between checks of a failing source.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Deadline of a check's request. It is shorter than `CHECK_TIMEOUT`, so that the request's own error is reported.
const CHECK_DEADLINE: Duration = Duration::from_secs(9);
const CHECK_RETRIES: usize = 1;
/// How long after its last failure a store counts as healthy again.
const WELL_AFTER: Duration = Duration::from_secs(10);

impl Source {
    /// Returns the last known status of the source. Does no I/O.
    pub fn status(&self) -> SourceStatus {
        match self.health.admission.as_ref().and_then(|admission| admission.outage()) {
            Some(failure) => SourceStatus::Failing(Error::new(failure.kind, format!("{}: {failure}", self.root))),
            None => self.health.status().clone(),
        }
    }

    /// Returns whether the store has responded since the server started. This is always true for a store that does not use
    /// HTTP.
    pub fn is_reached(&self) -> bool {
        self.health.admission.as_ref().is_none_or(|admission| admission.contact().is_reached)
    }

    /// Returns once the store [is reached](Self::is_reached).
    pub async fn reached(&self) {
        if let Some(admission) = &self.health.admission {
            admission.until(|contact| contact.is_reached).await;
        }
    }

    /// Returns whether the store is down, or has left its requests without a response for at least `patience`.
    pub fn is_stalled(&self, patience: Duration) -> bool {
        self.health.admission.as_ref().is_some_and(|admission| admission.is_stalled(patience))
    }

    /// Returns whether the store responds now and has had no recent failed attempt. A store that fails some requests from every
    /// node therefore counts as unhealthy.
    pub async fn is_well(&self) -> bool {
        let has_failed = || self.health.admission.as_ref().is_some_and(|admission| admission.has_failed_within(WELL_AFTER));
        // A denial also counts as a response, because the store may be readable with credentials that a catalog vends.
        !has_failed() && self.check().await.map_or_else(|error| error.kind == ErrorKind::Denied, |()| true) && !has_failed()
    }

    /// Turns fail-fast mode on or off. In that mode, new and waiting reads fail immediately until the store responds, and only
    /// [`Source::check`] sends requests to the store.
    pub fn set_failing_fast(&self, is_on: bool) {
        if let Some(admission) = &self.health.admission {
            admission.set_failing_fast(is_on);
        }
    }

    /// Checks the source by listing one key, with a timeout of ten seconds, and records the result as its status.
    pub async fn check(&self) -> Result<()> {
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
            Backend::Generated { .. } | Backend::Other => metas_beginning(self, prefix, None, None).try_next().await.map(drop),
        }
    }
}

impl SourceRegistry {
    /// Lists each source once, concurrently, and logs a warning for each that fails. The sources remember the result as their status.
    ///
    /// A source is listed again while it fails, so that an idle server notices its recovery. Ends when the sources have been dropped.
    pub async fn warn_of_failing(self) {
        let watches: Vec<_> = self.iter().map(Arc::clone).map(watch).collect();
        drop(self);
        join_all(watches).await;
    }
}

async fn watch(source: Arc<Source>) {
    if let Err(error) = source.check().await {
        flightcache_base::log!(warn, source = source.root(), %error, "the source cannot be listed");
    }
    let watched = Arc::downgrade(&source);
    let denied = source.health.admission.as_ref().map_or_default(|admission| Arc::clone(&admission.denied));
    drop(source);
    loop {
        // A denial may concern one object, so only a check can tell whether the source fails. Denials cause one check in each interval.
        if tokio::time::timeout(RECHECK_INTERVAL, denied.notified()).await.is_ok() {
            if let Some(source) = watched.upgrade().filter(|source| !matches!(source.status(), SourceStatus::Failing(_)))
                && let Err(error) = source.check().await
            {
                flightcache_base::log!(warn, source = source.root(), %error, "the source cannot be listed");
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        let Some(source) = watched.upgrade() else { return };
        if matches!(source.status(), SourceStatus::Failing(_)) && source.check().await.is_ok() {
            flightcache_base::log!(info, source = source.root(), "the source can be listed again");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flightcache_base::telemetry::metrics::Metrics;

    use super::*;
    use crate::{Freshness, SourceConfig};

    #[tokio::test(start_paused = true)]
    async fn only_a_failing_source_is_listed_again() {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("file://{}/", directory.path().display());
        let config = SourceConfig {
            url: &url,
            freshness: Freshness::default(),
            options: &BTreeMap::new(),
            timeout: CHECK_TIMEOUT,
            retries: 0,
            follows_links: true,
        };
        let sources = SourceRegistry::default().with_source(&config, &Metrics::new().unwrap()).unwrap();
        let source = Arc::clone(sources.iter().next().unwrap());
        std::fs::remove_dir(directory.path()).unwrap();
        let watching = tokio::spawn(sources.warn_of_failing());
        tokio::time::sleep(RECHECK_INTERVAL / 2).await;
        assert!(matches!(source.status(), SourceStatus::Failing(_)));

        std::fs::create_dir(directory.path()).unwrap();
        tokio::time::sleep(RECHECK_INTERVAL).await;
        assert!(matches!(source.status(), SourceStatus::Up));

        std::fs::remove_dir(directory.path()).unwrap();
        tokio::time::sleep(RECHECK_INTERVAL * 3).await;
        assert!(matches!(source.status(), SourceStatus::Up));

        drop(source);
        tokio::time::timeout(RECHECK_INTERVAL, watching).await.unwrap().unwrap();
    }
}
