//! Wraps an object store to simulate the latency and the bandwidth of a remote store.

use std::fmt;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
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

use crate::harness::read_clock::ReadClock;

/// Number of entries in one page of a listing, as on S3.
const PAGE_ENTRIES: usize = 1_000;
/// Bytes that are read from a local file at a time. `object_store` itself would read only 8 KiB at a time.
const FILE_PIECE_BYTES: u64 = 1 << 20;

/// An object store that delays each read by `latency`, and limits all readers together to `bytes_per_second`. It also counts
/// requests and bytes.
#[derive(Clone, Debug)]
pub struct SlowStore {
    inner: Arc<dyn ObjectStore>,
    latency: Duration,
    bytes_per_second: Option<u64>,
    /// The time at which the simulated link finishes its queued transfers.
    link: Arc<Mutex<Instant>>,
    counts: Arc<Counts>,
    clock: ReadClock,
    has_slow_listings: bool,
}

#[derive(Debug, Default)]
struct Counts {
    requests: AtomicU64,
    bytes: AtomicU64,
}

impl SlowStore {
    pub fn new(inner: Arc<dyn ObjectStore>, latency: Duration, bytes_per_second: Option<u64>) -> Self {
        let link = Arc::new(Mutex::new(Instant::now()));
        Self {
            inner,
            latency,
            bytes_per_second,
            link,
            counts: Arc::default(),
            clock: ReadClock::default(),
            has_slow_listings: false,
        }
    }

    /// Returns this store with a delayed and counted request for each page of a listing. That matters for table formats, which
    /// find their commits by listing.
    #[must_use]
    pub fn with_slow_listings(self) -> Self {
        Self { has_slow_listings: true, ..self }
    }

    /// Returns a handle that shares this store's data, link and counters, but measures its own reading time.
    #[must_use]
    pub fn view(&self) -> Self {
        Self { clock: ReadClock::default(), ..self.clone() }
    }

    /// Returns the number of requests and the bytes read since the last call.
    pub fn take_counts(&self) -> (u64, u64) {
        (self.counts.requests.swap(0, Ordering::Relaxed), self.counts.bytes.swap(0, Ordering::Relaxed))
    }

    /// Returns the total time during which at least one read through this handle was in flight.
    pub fn reading(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Delays and counts one request before each page of a listing, if the store has slow listings. An empty listing has
    /// one page.
    fn paged<T: Send + 'static>(&self, entries: BoxStream<'static, T>) -> BoxStream<'static, T> {
        if !self.has_slow_listings {
            return entries;
        }
        let counts = Arc::clone(&self.counts);
        let latency = self.latency;
        let request = move || {
            counts.requests.fetch_add(1, Ordering::Relaxed);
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

/// Streams a response body in pieces, as a socket would deliver it. Collecting the body first would add a copy that
/// penalizes streaming readers more than others.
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
        self.counts.requests.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.latency).await;
        let is_head = options.head;
        let mut result = self.inner.get_opts(location, options).await?;
        // `PrefixStore` reports the full path in its underlying store, so restore the requested path.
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
            // Move the guard into the stream, so that the read counts as in flight until the body is dropped.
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
        self.paged(self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.paged(self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let listed = self.inner.list_with_delimiter(prefix).await?;
        let entries = futures::stream::iter(0..listed.objects.len() + listed.common_prefixes.len());
        self.paged(entries.boxed()).count().await;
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
    async fn each_page_of_a_slow_listing_is_a_delayed_request() {
        let latency = Duration::from_millis(30);
        let store = SlowStore::new(Arc::new(InMemory::new()), latency, None).with_slow_listings();
        for number in 0..=PAGE_ENTRIES {
            store.put(&Path::from(format!("log/{number:04}")), "".into()).await.unwrap();
        }
        let prefix = Path::from("log");
        let started = Instant::now();
        assert_eq!(store.list(Some(&prefix)).count().await, PAGE_ENTRIES + 1);
        assert!(started.elapsed() >= 2 * latency);
        assert_eq!(store.take_counts().0, 2);
        store.list_with_delimiter(Some(&prefix)).await.unwrap();
        assert_eq!(store.take_counts().0, 2);
        for (offset, entries) in [("log/0000", PAGE_ENTRIES), ("log/9999", 0)] {
            assert_eq!(store.list_with_offset(Some(&prefix), &Path::from(offset)).count().await, entries);
            assert_eq!(store.take_counts().0, 1);
        }
    }
}
