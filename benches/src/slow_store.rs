//! A store with the latency and bandwidth of a distant one, injected in front of any other.

use std::fmt;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::read_clock::ReadClock;

/// The entries in one response to a listing, as on S3.
const PAGE_ENTRIES: usize = 1_000;
/// A local file is read in pieces of so many bytes. The library would read 8 KiB at a time.
const FILE_PIECE_BYTES: u64 = 1 << 20;

/// Delays each read by `latency`, and lets `bytes_per_second` through, all readers together. Counts both.
#[derive(Debug)]
pub struct SlowStore {
    inner: Arc<dyn ObjectStore>,
    latency: Duration,
    bytes_per_second: Option<u64>,
    /// When the link is free again.
    link: Arc<Mutex<Instant>>,
    counts: Arc<Counts>,
    clock: ReadClock,
}

#[derive(Debug, Default)]
struct Counts {
    requests: AtomicU64,
    bytes: AtomicU64,
    /// The lock is held only to add a request or to take all of them.
    log: Option<std::sync::Mutex<Vec<Request>>>,
}

/// A request to a [`SlowStore::logged`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// `GET`, `HEAD` or `LIST`.
    pub method: &'static str,
    /// The object, or the prefix of a listing.
    pub path: Path,
}

impl Counts {
    fn add_request(&self, method: &'static str, path: &Path) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if let Some(log) = &self.log {
            log.lock().unwrap_or_else(PoisonError::into_inner).push(Request { method, path: path.clone() });
        }
    }
}

impl SlowStore {
    pub fn new(inner: Arc<dyn ObjectStore>, latency: Duration, bytes_per_second: Option<u64>) -> Self {
        let link = Arc::new(Mutex::new(Instant::now()));
        Self { inner, latency, bytes_per_second, link, counts: Arc::default(), clock: ReadClock::default() }
    }

    /// Also delays and counts each page of a listing, and logs every request. Table formats find their commits by listing.
    #[must_use]
    pub fn logged(self) -> Self {
        Self { counts: Arc::new(Counts { log: Some(std::sync::Mutex::default()), ..Counts::default() }), ..self }
    }

    /// The requests since the last call, if the store is [`Self::logged`].
    pub fn take_log(&self) -> Vec<Request> {
        let Some(log) = &self.counts.log else { return Vec::new() };
        std::mem::take(&mut *log.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The same store over the same link, with the same counts, and a clock of its own.
    #[must_use]
    pub fn view(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            latency: self.latency,
            bytes_per_second: self.bytes_per_second,
            link: Arc::clone(&self.link),
            counts: Arc::clone(&self.counts),
            clock: ReadClock::default(),
        }
    }

    /// Requests and bytes since the last call.
    pub fn take_counts(&self) -> (u64, u64) {
        (self.counts.requests.swap(0, Ordering::Relaxed), self.counts.bytes.swap(0, Ordering::Relaxed))
    }

    /// Time during which at least one read through this view was under way.
    pub fn reading(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Makes a request before each page of a listing, if the store is [`Self::logged`]. An empty listing has one page.
    fn paged<T: Send + 'static>(&self, prefix: Option<&Path>, entries: BoxStream<'static, T>) -> BoxStream<'static, T> {
        if self.counts.log.is_none() {
            return entries;
        }
        let counts = Arc::clone(&self.counts);
        let latency = self.latency;
        let prefix = prefix.cloned().unwrap_or_default();
        let request = move || {
            counts.add_request("LIST", &prefix);
            tokio::time::sleep(latency)
        };
        let first_request = request.clone();
        let entries = entries.enumerate().then(move |(at, entry)| {
            let delay = (at > 0 && at % PAGE_ENTRIES == 0).then(&request);
            OptionFuture::from(delay).map(move |_| entry)
        });
        async move {
            first_request().await;
            entries
        }
        .flatten_stream()
        .boxed()
    }
}

/// A body in pieces, as a socket delivers it. Collecting it first would cost a reader that streams one more copy than the others.
fn pieces(result: GetResult) -> BoxStream<'static, Result<Bytes>> {
    let file = match result.payload {
        GetResultPayload::Stream(body) => return body,
        GetResultPayload::File(file, _) => Arc::new(file),
    };
    let end = result.range.end;
    let read = move |start: u64| {
        let file = Arc::clone(&file);
        async move {
            let read = move || {
                let mut piece = vec![0; (end - start).min(FILE_PIECE_BYTES) as usize];
                file.read_exact_at(&mut piece, start).map(|()| Bytes::from(piece))
            };
            spawn_blocking(read).await?.map_err(|error| object_store::Error::Generic { store: "file", source: error.into() })
        }
    };
    futures::stream::iter(result.range.step_by(FILE_PIECE_BYTES as usize)).then(read).boxed()
}

impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} behind {:?}", self.inner, self.latency)
    }
}

#[async_trait]
impl ObjectStore for SlowStore {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let reading = self.clock.start();
        self.counts.add_request(if options.head { "HEAD" } else { "GET" }, location);
        tokio::time::sleep(self.latency).await;
        let is_head = options.head;
        let mut result = self.inner.get_opts(location, options).await?;
        // `PrefixStore` answers with the path in the store below it.
        result.meta.location = location.clone();
        if is_head {
            return Ok(result);
        }
        let len = result.range.end - result.range.start;
        self.counts.bytes.fetch_add(len, Ordering::Relaxed);
        let (meta, range, attributes) = (result.meta.clone(), result.range.clone(), result.attributes.clone());
        let transfer =
            self.bytes_per_second.map(|bytes_per_second| Duration::from_secs_f64(len as f64 / bytes_per_second as f64));
        let link = Arc::clone(&self.link);
        let body = async move {
            if let Some(transfer) = transfer {
                let arrives = {
                    let mut free_at = link.lock().await;
                    *free_at = (*free_at).max(Instant::now()) + transfer;
                    *free_at
                };
                tokio::time::sleep_until(arrives).await;
            }
            // The clock runs as long as the body is held.
            pieces(result).inspect(move |_| {
                let _reading = &reading;
            })
        };
        Ok(GetResult { payload: GetResultPayload::Stream(body.flatten_stream().boxed()), meta, range, attributes })
    }

    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(&self, location: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.paged(prefix, self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.paged(prefix, self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let listed = self.inner.list_with_delimiter(prefix).await?;
        let entries = futures::stream::iter(0..listed.objects.len() + listed.common_prefixes.len());
        self.paged(prefix, entries.boxed()).count().await;
        Ok(listed)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.inner.rename_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_page_of_a_logged_listing_is_a_delayed_request() {
        let latency = Duration::from_millis(30);
        let store = SlowStore::new(Arc::new(InMemory::new()), latency, None).logged();
        for number in 0..=PAGE_ENTRIES {
            store.put(&Path::from(format!("log/{number:04}")), "".into()).await.unwrap();
        }
        let prefix = Path::from("log");
        let pages = |count| vec![Request { method: "LIST", path: prefix.clone() }; count];
        let started = Instant::now();
        assert_eq!(store.list(Some(&prefix)).count().await, PAGE_ENTRIES + 1);
        assert!(started.elapsed() >= 2 * latency);
        assert_eq!(store.take_log(), pages(2));
        store.list_with_delimiter(Some(&prefix)).await.unwrap();
        assert_eq!(store.take_log(), pages(2));
        for (offset, entries) in [("log/0000", PAGE_ENTRIES), ("log/9999", 0)] {
            assert_eq!(store.list_with_offset(Some(&prefix), &Path::from(offset)).count().await, entries);
            assert_eq!(store.take_log(), pages(1));
        }
    }
}
