//! Performs one read of an object, with a concurrency limit, metrics and a typed error. `suffix.rs` and `ranges.rs` decide
//! which reads are made.

mod pace;
mod ranges;
mod suffix;

use std::error::Error as _;
use std::sync::Arc;
use std::time::Instant;

use flightcache_base::fair_queue::FairQueue;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::store_use::{StoreCounter, Verb};
use flightcache_proto::{Error, ErrorKind};
use object_store::{GetOptions, GetResult, ObjectMeta, ObjectStoreExt as _};

pub use self::ranges::read_bytes;
pub use self::ranges::reads_of;
pub use self::suffix::Suffix;
use super::backend::Backend;
use super::source::ObjectRef;
use super::transport::{Failure, Progress, describe};

/// Number of concurrent store reads that each user may have even when the server-wide limit is reached. This is enough for a
/// small cache miss, which reads a few ranges.
const SPARE_REQUESTS_FOR_EACH: usize = 4;

/// The concurrency limit and the metrics of object reads, shared by the whole server.
#[derive(Clone)]
pub struct FetchLimits {
    requests: Arc<FairQueue>,
    counter: StoreCounter,
    metrics: Arc<Metrics>,
}

impl FetchLimits {
    /// Creates limits that allow `max_requests` concurrent reads, shared fairly between users. An extra eighth is available to
    /// users who have few reads in flight.
    pub fn new(max_requests: usize, metrics: Arc<Metrics>) -> Self {
        Self {
            requests: FairQueue::new(max_requests, SPARE_REQUESTS_FOR_EACH.min(max_requests)),
            counter: StoreCounter::new(&metrics),
            metrics,
        }
    }
}

impl ObjectRef {
    /// Sends one GET or HEAD request within `limits`. Returns the object's metadata and the result of applying `read` to the
    /// response.
    pub(super) async fn get<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        mut options: GetOptions,
        what: &str,
        limits: &FetchLimits,
        meter: &ScanMeter,
        read: impl FnOnce(GetResult) -> F,
    ) -> object_store::Result<(ObjectMeta, T)> {
        if matches!(self.source.backend, Backend::Generated { .. }) {
            let response = self.source.store.get_opts(&self.path, options).await?;
            return Ok((response.meta.clone(), read(response).await?));
        }
        let permit = limits.requests.acquire_ranked(meter.as_ref()).await;
        let started = Instant::now();
        let progress = Progress::default();
        let _permit = progress.hold(permit);
        options.extensions.insert(progress.clone());
        let has_body = !options.head;
        limits.metrics.store_requests.inc();
        let answer = async {
            // Count the request only if the store is not remote. For remote stores, the HTTP transport counts each request
            // itself.
            if !matches!(self.source.backend, Backend::Remote(_)) {
                limits.counter.count_request(Verb::Read);
            }
            if matches!(self.source.backend, Backend::Files(_)) {
                limits.counter.waive_request(Verb::Read);
            }
            let answer: GetResult = self.source.store.get_opts(&self.path, options).await?;
            let (meta, bytes) = (answer.meta.clone(), if has_body { answer.range.end - answer.range.start } else { 0 });
            let read = read(self.with_pace_watched(answer, progress.clone())).await?;
            limits.counter.count_bytes(bytes);
            Ok((meta, read, bytes))
        };
        let answer: object_store::Result<_> = meter.paying(answer).await;
        if answer.is_ok() {
            self.source.health.note_read();
        }
        let bytes = answer.as_ref().map_or(0, |(_, _, bytes)| *bytes);
        meter.received(bytes, started.elapsed());
        let figures = [("flightcache.bytes", bytes), ("flightcache.retries", progress.retried())];
        meter.store_request("read object", started, &self.url, what, &figures);
        limits.metrics.fetch_seconds.observe(started.elapsed().as_secs_f64());
        flightcache_base::log!(debug, url = %self.url, what, bytes, elapsed_us = started.elapsed().as_micros() as u64, ok = answer.is_ok(), "store read");
        answer.map(|(meta, read, _)| (meta, read))
    }

    pub async fn is_empty(&self) -> bool {
        self.size().await == Some(0)
    }

    /// Returns the size in bytes of the object's current version, or `None` if the HEAD request fails.
    pub async fn size(&self) -> Option<u64> {
        self.source.store.head(&self.path).await.ok().map(|meta| meta.size)
    }
}

/// Converts the error of the store operation `what` on `url` to a typed error.
pub(super) fn store_error(url: &str, what: &str, error: &object_store::Error) -> Error {
    use object_store::Error as E;
    // The errors of scratch datasets are typed already.
    if let Some(typed) = error.source().and_then(|source| source.downcast_ref::<Error>()) {
        return typed.clone();
    }
    if let Some(failure) = Failure::find(error) {
        // Listing an empty prefix succeeds, so a 404 for a listing points to a wrong bucket or endpoint.
        if let Some(response) = failure.of_missing_object.as_ref().filter(|_| what == "listing") {
            return Error::new(failure.kind, format!("{url} {what}: {response}; check the bucket's name and the endpoint"));
        }
        return Error::new(failure.kind, format!("{url} {what}: {failure}"));
    }
    let kind = match error {
        E::NotFound { .. } => ErrorKind::NotFound,
        E::Precondition { .. } => ErrorKind::Changed,
        E::PermissionDenied { .. } | E::Unauthenticated { .. } => ErrorKind::Denied,
        E::NotSupported { .. } | E::NotImplemented { .. } => ErrorKind::Unsupported,
        E::InvalidPath { .. } | E::UnknownConfigurationKey { .. } => ErrorKind::InvalidRequest,
        _ => ErrorKind::Unavailable,
    };
    let cause = match kind {
        ErrorKind::NotFound => "no such object".to_owned(),
        ErrorKind::Changed => "the object was overwritten while it was read".to_owned(),
        ErrorKind::Denied => "the store denied access".to_owned(),
        _ => describe(error.source().unwrap_or(error)),
    };
    Error::new(kind, format!("{url} {what}: {cause}"))
}
