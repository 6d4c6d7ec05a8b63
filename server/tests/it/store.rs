//! An object store for tests.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetRange, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tokio::sync::Semaphore;

/// The outcome that a test's script chooses for a read.
pub(crate) enum Fate {
    Serve,
    /// The read fails as if the store had exhausted all retries.
    Fail,
    /// The body ends early.
    Truncate,
    /// The object is overwritten before the read is served.
    Overwrite(Bytes),
    /// The object is deleted before the read is served.
    Delete,
    /// The read is served once `TestStore::held` has a permit.
    Hold,
}

type Script = Box<dyn FnMut(&GetOptions, usize) -> Fate + Send>;

/// An in-memory object store that records its reads and lets a script choose the outcome of each read.
pub(crate) struct TestStore {
    inner: InMemory,
    reads: Mutex<Vec<Option<GetRange>>>,
    script: Mutex<Option<Script>>,
    /// Every read waits for a permit of this semaphore, so a test blocks all reads by removing the permits.
    pub(crate) gate: Semaphore,
    /// Reads whose fate is [`Fate::Hold`] wait for a permit.
    pub(crate) held: Semaphore,
    has_versions: bool,
    listed: Arc<Listed>,
}

/// Counters of listings: the total, the number in flight, and the peak number in flight.
#[derive(Default)]
struct Listed {
    all: AtomicUsize,
    under_way: AtomicUsize,
    most: AtomicUsize,
}

impl TestStore {
    pub(crate) fn new() -> Self {
        let gate = Semaphore::new(Semaphore::MAX_PERMITS);
        Self {
            inner: InMemory::new(),
            reads: Mutex::default(),
            script: Mutex::default(),
            gate,
            held: Semaphore::new(0),
            has_versions: true,
            listed: Arc::default(),
        }
    }

    /// Creates a store that has `object` at `t.parquet`.
    pub(crate) async fn holding(object: Bytes) -> Arc<Self> {
        let store = Self::new();
        store.put("t.parquet", object).await;
        Arc::new(store)
    }

    /// Creates a store whose reads return no `ETag`.
    pub(crate) fn without_versions() -> Self {
        Self { has_versions: false, ..Self::new() }
    }

    pub(crate) async fn put(&self, key: &str, bytes: impl Into<Bytes>) {
        self.inner.put(&Path::from(key), PutPayload::from(bytes.into())).await.unwrap();
    }

    /// Sets the script that decides the fate of each later read, and clears the recorded reads.
    ///
    /// The script's second argument is the index of the read among the recorded reads.
    pub(crate) fn script(&self, script: impl FnMut(&GetOptions, usize) -> Fate + Send + 'static) {
        self.reads.lock().unwrap().clear();
        *self.script.lock().unwrap() = Some(Box::new(script));
    }

    /// Replaces the object with `bytes` just before its `nth` read of a bounded range, counted from 0.
    pub(crate) fn overwrite_at(&self, nth: usize, bytes: Bytes) {
        let mut seen = 0;
        self.script(move |options, _| {
            let is_bounded = matches!(options.range, Some(GetRange::Bounded(_)));
            seen += usize::from(is_bounded);
            if is_bounded && seen == nth + 1 { Fate::Overwrite(bytes.clone()) } else { Fate::Serve }
        });
    }

    /// Returns the ranges of the recorded reads, and clears the record.
    pub(crate) fn take_reads(&self) -> Vec<Option<GetRange>> {
        std::mem::take(&mut *self.reads.lock().unwrap())
    }

    /// Returns the total number of listings.
    pub(crate) fn listings(&self) -> usize {
        self.listed.all.load(Ordering::Relaxed)
    }

    /// Returns the peak number of concurrent listings.
    pub(crate) fn most_listings_at_a_time(&self) -> usize {
        self.listed.most.load(Ordering::Relaxed)
    }

    /// Returns the total number of bytes that the bounded ranges among `reads` request.
    pub(crate) fn bytes_of(reads: &[Option<GetRange>]) -> u64 {
        reads.iter().map(|read| if let Some(GetRange::Bounded(Range { start, end })) = read { end - start } else { 0 }).sum()
    }
}

impl fmt::Debug for TestStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TestStore")
    }
}

impl fmt::Display for TestStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TestStore")
    }
}

#[async_trait]
impl ObjectStore for TestStore {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let number = {
            let mut reads = self.reads.lock().unwrap();
            reads.push(options.range.clone());
            reads.len() - 1
        };
        let _open = self.gate.acquire().await.unwrap();
        let fate = {
            let mut script = self.script.lock().unwrap();
            let fate = script.as_mut().map_or(Fate::Serve, |script| script(&options, number));
            // Overwrite under the script's lock, so that no read sees the old object after the script has chosen to replace it.
            if let Fate::Overwrite(bytes) = &fate {
                let put = self.inner.put(location, PutPayload::from(bytes.clone()));
                drop(put.now_or_never().expect("memory answers at once")?);
            }
            fate
        };
        match &fate {
            Fate::Fail => {
                return Err(object_store::Error::Generic { store: "test", source: "503 Slow Down, after 10 retries".into() });
            }
            Fate::Delete => self.inner.delete(location).await?,
            Fate::Hold => drop(self.held.acquire().await.unwrap()),
            Fate::Serve | Fate::Truncate | Fate::Overwrite(_) => {}
        }
        let mut result = self.inner.get_opts(location, options).await?;
        if !self.has_versions {
            result.meta.e_tag = None;
        }
        if matches!(fate, Fate::Truncate) {
            let meta = result.meta.clone();
            let (range, attributes) = (result.range.clone(), result.attributes.clone());
            let bytes = result.bytes().await?;
            let half = bytes.slice(..bytes.len() / 2);
            let payload = object_store::GetResultPayload::Stream(Box::pin(futures::stream::once(async { Ok(half) })));
            return Ok(GetResult { payload, meta, range, attributes });
        }
        Ok(result)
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
        let (listed, objects) = (Arc::clone(&self.listed), self.inner.list(prefix));
        let begun = futures::stream::once(async move {
            listed.all.fetch_add(1, Ordering::Relaxed);
            listed.most.fetch_max(listed.under_way.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
            // Simulate the latency of a real store, so that concurrent listings overlap.
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            listed.under_way.fetch_sub(1, Ordering::Relaxed);
            objects
        });
        begun.flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

/// Returns the store as a trait object, for use in a `SourceRegistry`.
pub(crate) fn shared(store: &Arc<TestStore>) -> Arc<dyn ObjectStore> {
    Arc::clone(store) as Arc<dyn ObjectStore>
}
