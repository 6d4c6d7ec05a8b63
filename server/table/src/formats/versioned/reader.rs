//! Reads a table's metadata on behalf of one request. Every path in the metadata is resolved to an object here, so no path is
//! requested without a check of sources and rights.
//!
//! Loads are shared between callers, so each path is checked before the cache is consulted. A cached value that covers many files
//! lists the files outside the table's location, and each request checks those files again.
//!
//! Tests: `ci/tests/test_format_rights.py`.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::url::canonical;
use flightcache_object::{
    ChangeLog, Demand, FetchLimits, ListedName, NameRange, ObjectRef, Observed, Source, SourceRegistry, Subject, Validity,
};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use flightcache_tiers::memory::{Charge, Memory};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::cache::{Cached, MetadataCache};
use super::format::Format;
use crate::snapshot::{DataFile, DataFileReader, FileOrigin, PartitionValues, TableIdentity};

/// Maximum size of a metadata file, in bytes. A file is also refused if it would take more than half of the memory's capacity
/// plus reserve.
const MAX_FILE_BYTES: u64 = 1 << 30;
/// Maximum number of metadata files that are listed in one directory.
const MAX_LISTED: usize = 200_000;
const HEAD: &str = "head";
const NEWEST_STATE: &str = "newest state";

/// The state that all metadata reads of one request share.
#[derive(Clone)]
pub(crate) struct ReadContext {
    pub(crate) sources: SourceRegistry,
    pub(crate) limits: FetchLimits,
    pub(crate) cache: Arc<MetadataCache>,
    pub(crate) changes: Arc<ChangeLog>,
    pub(crate) files: Arc<dyn DataFileReader>,
    pub(crate) caller: Caller,
    pub(crate) meter: Arc<ScanMeter>,
    pub(crate) arrived_at: Instant,
    pub(crate) is_moved: bool,
}

/// Reads the metadata of one table for one request. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MetadataReader {
    context: Arc<ReadContext>,
    format: Format,
    /// The table's directory, which the caller may read.
    location: Arc<str>,
    /// The source of the location.
    source: Arc<Source>,
    /// Whether the store must confirm which metadata of the table is the newest, so that no cached response is used even during
    /// an outage.
    is_of_now: bool,
    /// Whether the table's newest metadata version was confirmed after the request arrived, so that a retry would find no newer
    /// state.
    is_current: bool,
    /// When the state was last known to be the newest.
    pub(crate) checked_at: Option<Instant>,
}

/// The bytes of a metadata file, which are charged to the memory budget while they are parsed.
pub(crate) struct MetadataBytes {
    pub(crate) bytes: Bytes,
    pub(crate) version: Option<Version>,
    _charge: Charge,
}

impl MetadataReader {
    /// Creates a reader for the table at `location`. Fails with `Denied` unless the location lies in a source and the caller
    /// may read all of it. If `now` is set, the store must confirm which metadata is the newest.
    pub(crate) fn new(context: &Arc<ReadContext>, format: Format, location: &str, now: bool) -> Result<Self> {
        let inside = context.sources.object(&format!("{location}metadata"), &context.caller)?;
        context.caller.check_read(location)?;
        Ok(Self { location: location.into(), is_of_now: now, ..Self::of_file(context, format, &inside) })
    }

    /// Creates a reader for one metadata file that the caller may read, for use before the table's location is known.
    pub(crate) fn of_file(context: &Arc<ReadContext>, format: Format, file: &ObjectRef) -> Self {
        Self {
            context: Arc::clone(context),
            format,
            location: file.shared_url(),
            source: Arc::clone(file.source()),
            is_of_now: false,
            is_current: false,
            checked_at: None,
        }
    }

    /// Records that the table version being read was known to be the newest at the time `at`. The version counts as current
    /// unless `at` is before the request's arrival.
    pub(crate) fn confirmed_at(self, at: Instant) -> Self {
        Self { is_current: at >= self.context.arrived_at, checked_at: Some(at), ..self }
    }

    pub(crate) fn context(&self) -> &ReadContext {
        &self.context
    }

    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    pub(crate) fn is_refreshed_since(&self, at: Instant) -> bool {
        self.context.changes.overlapping(&self.location, &[Demand::Check]) >= Some(at)
    }

    pub(crate) fn files(&self) -> &Arc<dyn DataFileReader> {
        &self.context.files
    }

    /// Returns whether the table's definition sets `allow_moved_paths`.
    pub(crate) fn is_moved(&self) -> bool {
        self.context.is_moved
    }

    /// Resolves a URL from the table's metadata to an object, and checks its source and the caller's rights. Performs no I/O.
    pub(crate) fn object(&self, url: &str) -> Result<ObjectRef> {
        self.context.sources.object(url, &self.context.caller).map_err(|error| {
            let kind = if error.kind == ErrorKind::InvalidRequest { ErrorKind::Denied } else { error.kind };
            let Self { format, location, .. } = self;
            Error::new(kind, format!("{location}: the {format} metadata names a file that cannot be read: {}", error.message))
        })
    }

    /// Resolves a Parquet file that is named in the metadata of the table with this `identity`.
    pub(crate) fn data_file(&self, identity: u64, url: &str, size: u64, partition_values: PartitionValues) -> Result<DataFile> {
        Ok(self.file_of(identity, self.object(url)?, size, partition_values))
    }

    /// Like [`Self::data_file`], for an object that the caller is known to be allowed to read.
    pub(crate) fn file_of(&self, identity: u64, object: ObjectRef, size: u64, partition_values: PartitionValues) -> DataFile {
        let known_since =
            self.context.cache.known_since(&self.location, self.format, identity).unwrap_or(self.context.arrived_at);
        let origin = FileOrigin::Metadata { is_current: self.is_current, table: TableIdentity { id: identity, known_since } };
        DataFile { size: Some(size), partition_values, origin, ..DataFile::new(object) }
    }

    /// Returns the `urls` that lie outside the table's location, and so need their own check of the caller's rights.
    pub(crate) fn outside<'a>(&self, urls: impl Iterator<Item = &'a str>) -> Vec<String> {
        urls.filter(|url| !url.starts_with(&*self.location)).map(str::to_owned).collect()
    }

    pub(crate) fn check_all(&self, urls: &[String]) -> Result<()> {
        urls.iter().try_for_each(|url| self.object(url).map(drop))
    }

    /// Returns the maximum size in bytes of one metadata file, or of its parsed form.
    pub(crate) fn max_bytes(&self) -> u64 {
        let memory = self.context.cache.memory();
        (memory.capacity_bytes().saturating_add(memory.reserve_bytes()) / 2).min(MAX_FILE_BYTES)
    }

    pub(crate) fn check_size(&self, url: &str, bytes: u64) -> Result<()> {
        let max_bytes = self.max_bytes();
        if bytes <= max_bytes {
            return Ok(());
        }
        Err(self.format.too_large(url, format_args!("it takes more than {max_bytes} bytes of memory; raise --capacity")))
    }

    pub(crate) async fn read(&self, object: &ObjectRef) -> Result<MetadataBytes> {
        let ReadContext { limits, meter, cache, .. } = &*self.context;
        let (bytes, version) =
            object.whole(self.max_bytes(), limits, meter).await.map_err(|error| self.read_error(object, error))?;
        Ok(MetadataBytes { _charge: cache.memory().charge(bytes.len() as u64), bytes, version })
    }

    pub(crate) async fn read_range(&self, object: &ObjectRef, range: Range<u64>) -> Result<Bytes> {
        self.check_size(object.url(), range.end - range.start)?;
        let ReadContext { limits, meter, .. } = &*self.context;
        let bytes = match object.ranges(None, std::slice::from_ref(&range), limits, meter).await {
            Ok(bytes) => bytes.get(range.clone()),
            // Stores have no distinct error for a range beyond the end of an object, so the object's size is checked.
            Err(error)
                if error.kind == ErrorKind::Unavailable
                    && meter.paying(object.size()).await.is_some_and(|size| size < range.end) =>
            {
                None
            }
            Err(error) => return Err(self.read_error(object, error)),
        };
        bytes.ok_or_else(|| self.format.damaged(object.url(), format_args!("the file ends before byte {}", range.end)))
    }

    fn read_error(&self, object: &ObjectRef, error: Error) -> Error {
        match error.kind {
            ErrorKind::ResourceExhausted => self.format.too_large(&self.location, error.message),
            ErrorKind::NotFound => Error::new(
                ErrorKind::NotFound,
                format!("{}: this file of the {} table does not exist", object.url(), self.format),
            ),
            _ => error,
        }
    }

    /// Lists the files of a directory below the table's location whose names start with `beginning` and sort after `after`.
    pub(crate) async fn list(&self, directory: &str, beginning: &str, after: &str) -> Result<Vec<ListedName>> {
        let directory = self.object(&format!("{}{directory}", self.location))?;
        let names = directory.list_names(NameRange { beginning, after, limit: MAX_LISTED + 1 }, &self.context.meter).await?;
        if names.len() > MAX_LISTED {
            return Err(self.format.too_large(directory.url(), format_args!("it has more than {MAX_LISTED} files")));
        }
        Ok(names)
    }

    /// Calls `visit` for each file in `range` of a directory below the table's location, in any order.
    pub(crate) async fn visit(&self, directory: &str, range: NameRange<'_>, visit: impl FnMut(ListedName)) -> Result<()> {
        self.object(&format!("{}{directory}", self.location))?.visit_names(range, &self.context.meter, visit).await
    }

    /// Runs CPU-bound parsing on a blocking thread. A panic in the parser is reported as corrupt metadata.
    pub(crate) async fn parse<T: Send + 'static>(
        &self,
        url: &str,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|_| Err(self.format.damaged(url, "parsing it panicked")))
    }

    /// Returns the pointer to the table's newest metadata, from the cache if it is fresh. `load` works as in
    /// [`MetadataReader::cached_if`].
    pub(crate) async fn head<T, F>(
        &self,
        asked_at: fn(&T) -> Instant,
        load: impl FnOnce(Self, Option<Cached<T>>) -> F + Send + 'static,
    ) -> Result<Cached<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(T, u64)>> + Send + 'static,
    {
        self.fresh(&self.location, HEAD, None, asked_at, load).await
    }

    /// Returns a value that is derived from `url` and can become stale. A cached value is used only if it was requested from the
    /// store at or after `since`. If `since` is `None`, the source's maximum age applies. During an outage of the store,
    /// returns a cached value that is within the source's stale-if-error window.
    pub(crate) async fn fresh<T, F>(
        &self,
        url: &str,
        what: &str,
        since: Option<Instant>,
        asked_at: fn(&T) -> Instant,
        load: impl FnOnce(Self, Option<Cached<T>>) -> F + Send + 'static,
    ) -> Result<Cached<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(T, u64)>> + Send + 'static,
    {
        let key = MetadataCache::key(url, what);
        let ReadContext { cache, changes, meter, arrived_at, .. } = &*self.context;
        let ttl = if self.is_of_now { std::time::Duration::ZERO } else { self.source.freshness().listing_ttl() };
        let validity = Validity::new(changes, Arc::clone(&self.location), Observed::Contents, *arrived_at, ttl);
        let validity = since.into_iter().fold(validity, Validity::since);
        let revalidate = || -> BoxFuture<'static, Result<Cached<T>>> {
            let reader = self.clone();
            let key = Arc::clone(&key);
            let validity = validity.clone();
            Box::pin(async move {
                let ReadContext { cache, meter, .. } = &*reader.context;
                let is_fresh = |value: &T| validity.is_fresh(asked_at(value));
                let load = |stale: Option<Cached<T>>| load(reader.clone(), stale.filter(|it| !validity.is_dropped(asked_at(it))));
                let loaded = cache.get(Arc::clone(&key), meter.number(), is_fresh, load).await;
                if loaded.as_ref().is_err_and(|error| reader.source.revalidation().is_invalidated_by(error)) {
                    cache.invalidate(&key);
                }
                loaded
            })
        };
        let cached = || {
            let value = cache.cached::<T>(&key, meter.number()).filter(|_| !self.is_of_now)?;
            let asked_at = asked_at(&value);
            Some((value, asked_at))
        };
        let source = self.source.revalidation();
        validity.read(source, (source.store(), Subject::Metadata(Arc::clone(&key))), cached, revalidate, meter).await
    }

    /// Returns the immutable value that `url` and the label `what` identify. On a miss, `load` returns the value and its size in
    /// bytes.
    pub(crate) async fn cached<T, F>(&self, url: &str, what: &str, load: impl FnOnce(Self) -> F) -> Result<Cached<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(T, u64)>> + Send + 'static,
    {
        self.cached_if(url, what, |_| true, |reader, _| load(reader)).await
    }

    /// Like `cached`, but reloads the value if `is_usable` rejects it. `load` then receives the rejected value.
    pub(crate) async fn cached_if<T, F>(
        &self,
        url: &str,
        what: &str,
        is_usable: impl Fn(&T) -> bool,
        load: impl FnOnce(Self, Option<Cached<T>>) -> F,
    ) -> Result<Cached<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(T, u64)>> + Send + 'static,
    {
        let key = MetadataCache::key(url, what);
        self.context.cache.get(key, self.context.meter.number(), is_usable, |stale| load(self.clone(), stale)).await
    }

    pub(crate) fn put<T: Send + Sync + 'static>(&self, url: &str, what: &str, value: T, bytes: u64) {
        self.context.cache.put(&MetadataCache::key(url, what), self.context.meter.number(), value, bytes);
    }

    /// Returns a value that was cached by [`put`](Self::put), unless it has been evicted.
    pub(crate) fn resident<T: Send + Sync + 'static>(&self, url: &str, what: &str) -> Option<Cached<T>> {
        self.context.cache.cached(&MetadataCache::key(url, what), self.context.meter.number())
    }

    /// Records that a value is the table's newest state, and evicts the previous newest state. Otherwise, each commit would add a
    /// state to the cache.
    pub(crate) fn supersede(&self, url: &str, what: &str) {
        let key = MetadataCache::key(url, what);
        if let Some(earlier) = self.resident::<Arc<str>>(&self.location, NEWEST_STATE).filter(|earlier| **earlier != key) {
            self.context.cache.invalidate(&earlier);
        }
        let bytes = key.len() as u64;
        self.put(&self.location, NEWEST_STATE, key, bytes);
    }

    /// Evicts the metadata that was read from a directory below the table's location.
    pub(crate) fn evict(&self, directory: &str) {
        let prefix = format!("{}{directory}/", self.location);
        self.context.cache.evict_if(|url| url.starts_with(&prefix));
    }

    pub(crate) fn invalidate(&self, url: &str, what: &str) {
        self.context.cache.invalidate(&MetadataCache::key(url, what));
    }

    pub(crate) fn memory(&self) -> &Memory {
        self.context.cache.memory()
    }

    /// Turns a `NotFound` error into `Changed`, which makes the request retry with the newest table version. The file may be
    /// missing because a later commit has removed it. If the request already reads the newest version, the error is returned
    /// unchanged.
    pub(crate) fn outdated(&self, error: Error) -> Error {
        if error.kind != ErrorKind::NotFound || self.is_current {
            return error;
        }
        self.context.files.invalidate_table(&self.location);
        Error::new(ErrorKind::Changed, error.message)
    }
}

/// Returns the canonical URL of an absolute path in any spelling that writers use: `s3a://b/k`, `file:/a`, `file:///a` or `/a`.
pub(crate) fn absolute_url(path: &str) -> Cow<'_, str> {
    let local = path.strip_prefix("file:").unwrap_or(path);
    let url = if local.starts_with('/') && !local.starts_with("//") { format!("file://{local}").into() } else { canonical(path) };
    // A location with a trailing slash leads to paths with a double slash, but Hadoop's file systems write such keys with a
    // single slash.
    match url.split_once("://") {
        Some((scheme, rest)) if rest.contains("//") => format!("{scheme}://{}", rest.replace("//", "/")).into(),
        _ => url,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_spelled_one_way() {
        for (path, url) in [
            ("s3a://lake/t/a b%20", "s3://lake/t/a b%20"),
            ("s3://lake/t//data/a", "s3://lake/t/data/a"),
            ("file:/t/a", "file:///t/a"),
            ("file:///t/a", "file:///t/a"),
            ("/t/a", "file:///t/a"),
            ("https://host/a", "https://host/a"),
        ] {
            assert_eq!(absolute_url(path), url);
        }
    }
}
