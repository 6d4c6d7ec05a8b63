//! Tests what is served during an outage of the store, on a paused clock. `ci/tests/test_outages.py` covers all protocols and
//! clusters.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::{Int64Type, SchemaRef};
use async_trait::async_trait;
use flightcache_object::{Freshness, PAGE_KEYS};
use flightcache_proto::{ErrorKind, Node, ScanRequest, Warning};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use parking_lot::Mutex;
use parquet::arrow::ArrowWriter;
use parquet::file::properties::WriterProperties;
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, advance, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::scan::ReadAt;

const TTL: Duration = Duration::from_mins(1);
const WINDOW: Duration = Duration::from_hours(1);
const OBJECT: &str = "s3://lake/t/a.parquet";
const PREFIX: &str = "s3://lake/t/";
const DELTA: &str = "s3://lake/delta/";
/// URLs of tables that each have a single row, with the value 1.
const URLS: [&str; 6] = [OBJECT, PREFIX, "s3://lake/t", "s3://lake/t/*.parquet", "s3://lake/t/?.parquet", DELTA];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Up,
    Refuses,
    Hangs,
    Denies,
    /// Listings work, and reads fail.
    OnlyLists,
}

#[derive(Clone, Debug)]
pub(super) struct Flaky {
    objects: Arc<InMemory>,
    mode: watch::Sender<Mode>,
    listings: Arc<AtomicUsize>,
    /// Number of requests that S3 would need for the listings, with and without a delimiter.
    pages: Arc<AtomicUsize>,
    /// The object keys for which the mock store delays its next response until the test releases it.
    holds: Arc<Mutex<HashMap<Path, oneshot::Sender<HeldResponse>>>>,
    pub(super) network: Network,
}

/// A guard that delays a response of the mock store. Dropping the guard releases the response.
type HeldResponse = oneshot::Sender<()>;

/// A simulated network that delays each message by a seeded random time, so that messages arrive out of order. The default
/// value adds no delay.
#[derive(Clone, Debug, Default)]
pub(super) struct Network {
    pub(super) max_delay_ms: u64,
    pub(super) seed: Arc<AtomicU64>,
}

impl Network {
    pub(super) fn below(&self, bound: u64) -> u64 {
        xxh3_64(&self.seed.fetch_add(1, Ordering::Relaxed).to_le_bytes()) % bound
    }

    /// Runs `request`, adding a simulated network delay both before and after it.
    pub(super) async fn carry<T>(&self, request: impl Future<Output = T>) -> T {
        let delay = async || {
            if self.max_delay_ms > 0 {
                sleep(Duration::from_millis(self.below(self.max_delay_ms))).await;
            }
        };
        delay().await;
        let response = request.await;
        delay().await;
        response
    }
}

impl fmt::Display for Flaky {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Flaky")
    }
}

impl Flaky {
    pub(super) fn new(network: Network) -> Self {
        Self {
            objects: Arc::default(),
            mode: watch::Sender::new(Mode::Up),
            listings: Arc::default(),
            pages: Arc::default(),
            holds: Arc::default(),
            network,
        }
    }

    fn count_pages(&self, keys: usize) {
        self.pages.fetch_add(keys.div_ceil(PAGE_KEYS).max(1), Ordering::Relaxed);
    }

    async fn admit(&self, is_listing: bool) -> object_store::Result<()> {
        let mode = *self.mode.subscribe().wait_for(|mode| *mode != Mode::Hangs).await.unwrap();
        match mode {
            Mode::Up => Ok(()),
            Mode::OnlyLists if is_listing => Ok(()),
            Mode::Denies => Err(object_store::Error::PermissionDenied { path: String::new(), source: "403".into() }),
            _ => Err(object_store::Error::Generic { store: "test", source: "connection refused".into() }),
        }
    }
}

#[async_trait]
impl ObjectStore for Flaky {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        self.admit(false).await?;
        let response = self.network.carry(self.objects.get_opts(location, options)).await;
        let hold = self.holds.lock().remove(location);
        if let Some(hold) = hold {
            let (held, released) = oneshot::channel();
            hold.send(held).unwrap();
            let _dropped = released.await;
        }
        response
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        let store = self.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            store.admit(true).await?;
            let objects: Vec<_> = store.network.carry(async { store.objects.list(prefix.as_ref()).collect().await }).await;
            store.count_pages(objects.len());
            Ok::<_, object_store::Error>(futures::stream::iter(objects))
        };
        futures::stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        self.admit(true).await?;
        let level = self.network.carry(self.objects.list_with_delimiter(prefix)).await?;
        self.count_pages(level.objects.len() + level.common_prefixes.len());
        Ok(level)
    }

    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> object_store::Result<PutResult> {
        self.objects.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        self.objects.delete_stream(locations)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> object_store::Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}

pub(super) fn parquet_file(batch: &RecordBatch, properties: Option<WriterProperties>) -> Vec<u8> {
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), properties).unwrap();
    writer.write(batch).unwrap();
    writer.into_inner().unwrap()
}

/// Returns the engine of a node that has no peers.
pub(super) fn single_node(config: &EngineConfig, sources: SourceRegistry) -> Arc<Engine> {
    let cluster = Arc::new(Cluster::fixed(SlotMap::single(1, Node::default())));
    Engine::new(config, sources, Arc::new(Metrics::new().unwrap()), &cluster, None).unwrap()
}

/// Returns the configuration of a node that has a disk cache of 64 MiB in `directory`.
pub(super) fn with_disk(directory: &tempfile::TempDir) -> EngineConfig {
    let config = EngineConfig::default();
    let disk = DiskConfig { directories: vec![directory.path().to_owned()], capacity_bytes: 64 << 20, ..config.disk };
    EngineConfig { disk, ..config }
}

/// A file of the columns `a` and `b`, with a row group for each value.
pub(super) fn file(values: &[i64]) -> Vec<u8> {
    let column: ArrayRef = Arc::new(Int64Array::from(values.to_vec()));
    let batch = RecordBatch::try_from_iter([("a", Arc::clone(&column)), ("b", column)]).unwrap();
    let properties = WriterProperties::builder().set_max_row_group_row_count(Some(1)).build();
    parquet_file(&batch, Some(properties))
}

/// Returns the first commit of a Delta table whose only file is `a.parquet`, with one row.
pub(super) fn delta_commit() -> Vec<u8> {
    let field = |name: &str| json!({"name": name, "type": "long", "nullable": true, "metadata": {}});
    let schema = json!({"type": "struct", "fields": [field("a"), field("b")]}).to_string();
    let format = json!({"provider": "parquet", "options": {}});
    let size = file(&[1]).len();
    let log = [
        json!({"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}),
        json!({"metaData": {"id": "t", "format": format, "schemaString": schema, "partitionColumns": [], "configuration": {}}}),
        json!({"add": {"path": "a.parquet", "partitionValues": {}, "size": size, "modificationTime": 1, "dataChange": true}}),
    ];
    log.map(|line| line.to_string()).join("\n").into()
}

/// A scan's schema and warnings, and the values of its first column.
pub(super) struct Response {
    pub(super) schema: SchemaRef,
    pub(super) values: Vec<i64>,
    pub(super) warnings: Vec<Warning>,
}

pub(super) struct Lake {
    store: Flaky,
    pub(super) engine: Arc<Engine>,
}

/// The values of a scan's first column, and whether they are stale.
type Scanned = Result<(Vec<i64>, bool), ErrorKind>;

impl Lake {
    pub(super) async fn cold(store: Flaky, freshness: Freshness, window: Duration, config: &EngineConfig) -> Self {
        let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(store.clone()), freshness).unwrap();
        let sources = sources.with_stale_if_error(window);
        let engine = single_node(config, sources);
        engine.parts.store.disk().restored().await;
        Self { store, engine }
    }

    pub(super) async fn empty(freshness: Freshness) -> Self {
        Self::with_capacity(freshness, EngineConfig::default().capacity_bytes).await
    }

    pub(super) async fn with_capacity(freshness: Freshness, capacity_bytes: u64) -> Self {
        let config = EngineConfig { capacity_bytes, ..EngineConfig::default() };
        Self::cold(Flaky::new(Network::default()), freshness, Duration::ZERO, &config).await
    }

    /// Returns a lake in which all [`URLS`] are cached.
    async fn warm(freshness: Freshness, window: Duration, config: &EngineConfig) -> Self {
        let lake = Self::cold(Flaky::new(Network::default()), freshness, window, config).await;
        lake.put("delta/_delta_log/00000000000000000000.json", delta_commit()).await;
        lake.put("delta/a.parquet", file(&[1])).await;
        lake.put("t/a.parquet", file(&[1])).await;
        lake.expect_all(&Ok((vec![1], false))).await;
        lake
    }

    async fn new() -> Self {
        Self::warm(Freshness::Ttl(TTL), WINDOW, &EngineConfig::default()).await
    }

    pub(super) async fn put(&self, key: &str, bytes: Vec<u8>) {
        self.store.objects.put(&Path::from(key), bytes.into()).await.unwrap();
    }

    pub(super) async fn delete(&self, keys: impl IntoIterator<Item = String>) {
        for key in keys {
            self.store.objects.delete(&Path::from(key)).await.unwrap();
        }
    }

    /// Delays the response to the next read of `key` until the test releases it. The response contains the object as it was
    /// when the request arrived.
    pub(super) fn hold(&self, key: &str) -> oneshot::Receiver<HeldResponse> {
        let (hold, held) = oneshot::channel();
        self.store.holds.lock().insert(key.into(), hold);
        held
    }

    /// Returns the number of list requests since the last call.
    pub(super) fn take_pages(&self) -> usize {
        self.store.pages.swap(0, Ordering::Relaxed)
    }

    /// Advances the clock by the TTL, and switches the store to `mode`.
    pub(super) async fn after_ttl(&self, mode: Mode) {
        advance(TTL).await;
        self.store.mode.send_replace(mode);
    }

    pub(super) async fn run(&self, request: ScanRequest) -> Scanned {
        let meter = Arc::new(ScanMeter::default());
        let response = Box::pin(self.execute(request, &meter)).await.map_err(|error| error.kind)?;
        Ok((response.values, meter.snapshot().stale))
    }

    /// Advances the clock slightly, and then runs a scan. With [`Freshness::Always`], the scan must therefore revalidate
    /// everything that earlier requests have cached.
    pub(super) async fn respond(&self, request: ScanRequest) -> Result<Response> {
        advance(Duration::from_millis(1)).await;
        Box::pin(self.execute(request, &Arc::default())).await
    }

    async fn execute(&self, request: ScanRequest, meter: &Arc<ScanMeter>) -> Result<Response> {
        let plan = self.engine.plan_to_read(Purpose::Read, &Ticket::Scan(request), &Caller::everybody(), meter).await?;
        let schema = Arc::clone(&plan.schema);
        let batches = self.engine.parts.scanner.execute(plan, Arc::clone(meter), ReadAt::Here);
        let values = batches.map_ok(|batch| batch.rows.column(0).as_primitive::<Int64Type>().values().to_vec()).try_concat();
        Ok(Response { schema, values: values.await?, warnings: meter.warnings() })
    }

    async fn scan(&self, url: &str) -> Scanned {
        Box::pin(self.run(ScanRequest::new(url))).await
    }

    async fn expect_all(&self, expected: &Scanned) {
        for url in URLS {
            assert_eq!(&self.scan(url).await, expected, "{url}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_cached_is_served_until_the_window_ends() {
    for (freshness, bound) in [(Freshness::Ttl(TTL), TTL), (Freshness::Always, Duration::ZERO)] {
        let lake = Lake::warm(freshness, WINDOW, &EngineConfig::default()).await;
        let cached_at = Instant::now();
        lake.after_ttl(Mode::Refuses).await;
        lake.expect_all(&Ok((vec![1], true))).await;
        assert_eq!(lake.engine.stats().stale_responses, URLS.len() as u64);
        // After this sleep, the cached fact that the table is in the Delta format has expired too.
        tokio::time::sleep_until(cached_at + bound + WINDOW - Duration::from_secs(10)).await;
        lake.expect_all(&Ok((vec![1], true))).await;
        advance(Duration::from_secs(10)).await;
        lake.expect_all(&Err(ErrorKind::Unavailable)).await;
        lake.after_ttl(Mode::Up).await;
        lake.expect_all(&Ok((vec![1], false))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_in_use_is_refreshed_while_requests_go_on() {
    for url in [PREFIX, "s3://lake/t"] {
        let lake = Lake::warm(Freshness::Ttl(TTL), Duration::ZERO, &EngineConfig::default()).await;
        let listings = || lake.store.listings.swap(0, Ordering::Relaxed);
        let is_listed = async || {
            // This sleep waits for the refresh, because the paused clock advances only after the refresh has finished.
            sleep(Duration::from_millis(1)).await;
            listings() > 0
        };
        listings();
        advance(TTL / 3).await;
        assert!(lake.scan(url).await.is_ok() && !is_listed().await);
        // The store hangs during these scans, so they finish only if they do not wait for the store.
        for _ in 0..3 {
            lake.store.mode.send_replace(Mode::Hangs);
            advance(TTL * 3 / 5).await;
            for _ in 0..2 {
                assert_eq!(tokio::time::timeout(TTL, lake.scan(url)).await, Ok(Ok((vec![1], false))));
            }
            lake.store.mode.send_replace(Mode::Up);
            sleep(Duration::from_millis(1)).await;
            assert_eq!(listings(), 1);
        }
        advance(10 * TTL).await;
        assert!(!is_listed().await, "an idle table is not listed");
        lake.put("t/b.parquet", file(&[2])).await;
        assert_eq!(lake.scan(url).await, Ok((vec![1, 2], false)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refresh_that_fails_extends_no_bound_and_is_not_repeated() {
    let lake = Lake::warm(Freshness::Ttl(TTL), Duration::ZERO, &EngineConfig::default()).await;
    lake.store.mode.send_replace(Mode::Refuses);
    lake.store.listings.store(0, Ordering::Relaxed);
    for _ in 0..4 {
        sleep(TTL / 5).await;
        assert_eq!(lake.scan(PREFIX).await, Ok((vec![1], false)));
    }
    sleep(TTL / 5).await;
    assert_eq!(lake.store.listings.load(Ordering::Relaxed), 1);
    assert_eq!(lake.scan(PREFIX).await, Err(ErrorKind::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn without_a_window_nothing_is_stale() {
    let lake = Lake::warm(Freshness::Ttl(TTL), Duration::ZERO, &EngineConfig::default()).await;
    lake.after_ttl(Mode::Refuses).await;
    lake.expect_all(&Err(ErrorKind::Unavailable)).await;
}

#[tokio::test(start_paused = true)]
async fn of_an_immutable_source_only_listings_and_heads_go_stale() {
    let lake = Lake::warm(Freshness::Immutable, WINDOW, &EngineConfig::default()).await;
    lake.after_ttl(Mode::Refuses).await;
    for url in URLS {
        assert_eq!(lake.scan(url).await, Ok((vec![1], url != OBJECT)), "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_delays_one_request_and_its_late_response_counts() {
    let lake = Lake::new().await;
    lake.put("t/a.parquet", file(&[2])).await;
    lake.after_ttl(Mode::Hangs).await;
    let began_at = Instant::now();
    lake.expect_all(&Ok((vec![1], true))).await;
    assert_eq!(began_at.elapsed().as_secs(), 2);
    let (_, confirmed_at) = lake.engine.footers.resident_of(OBJECT).unwrap();
    assert!(confirmed_at.elapsed() > TTL, "other servers are told its true age");
    lake.store.mode.send_replace(Mode::Up);
    sleep(Duration::from_secs(1)).await;
    let (_, confirmed_at) = lake.engine.footers.resident_of(OBJECT).unwrap();
    assert!(confirmed_at >= began_at, "the revalidation went on without a request");
    assert_eq!(lake.scan(OBJECT).await, Ok((vec![2], false)));
}

#[tokio::test(start_paused = true)]
async fn what_the_store_has_refused_is_never_served_stale() {
    for kind in [ErrorKind::Denied, ErrorKind::NotFound] {
        let lake = Lake::new().await;
        for key in ["t/a.parquet", "delta/a.parquet", "delta/_delta_log/00000000000000000000.json"] {
            lake.store.objects.delete(&Path::from(key)).await.unwrap();
        }
        lake.after_ttl(if kind == ErrorKind::Denied { Mode::Denies } else { Mode::Up }).await;
        lake.expect_all(&Err(kind)).await;
        lake.store.mode.send_replace(Mode::Refuses);
        lake.expect_all(&Err(ErrorKind::Unavailable)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_listing_shows_overwritten_is_never_served_stale() {
    let lake = Lake::new().await;
    lake.put("t/a.parquet", file(&[2])).await;
    lake.after_ttl(Mode::OnlyLists).await;
    assert_eq!(lake.scan(PREFIX).await, Err(ErrorKind::Unavailable));
    lake.store.mode.send_replace(Mode::Refuses);
    for url in [OBJECT, "s3://lake/t/*.parquet"] {
        assert_eq!(lake.scan(url).await, Err(ErrorKind::Unavailable), "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_evicted_during_the_wait_is_not_served_and_other_tables_are() {
    for url in [OBJECT, PREFIX] {
        let lake = Lake::new().await;
        lake.after_ttl(Mode::Hangs).await;
        let evicting = async {
            sleep(Duration::from_secs(1)).await;
            lake.engine.changes.evict(url, &Caller::everybody()).await.unwrap();
            sleep(Duration::from_secs(5)).await;
            lake.store.mode.send_replace(Mode::Refuses);
        };
        assert_eq!(tokio::join!(lake.scan(url), evicting).0, Err(ErrorKind::Unavailable));
        assert_eq!(lake.scan(DELTA).await, Ok((vec![1], true)));
    }
}

#[tokio::test(start_paused = true)]
async fn confirming_a_plan_waits_no_longer_than_a_revalidation() {
    let lake = Lake::new().await;
    lake.put("u.parquet", file(&[1, 2, 3])).await;
    // Statistics rule nothing out, and the column `b` is never read.
    let scan = |filter: &str| ScanRequest { filter: Some(filter.to_owned()), ..ScanRequest::new("s3://lake/u.parquet") };
    let cached = ScanRequest { columns: Some(vec!["a".to_owned()]), ..scan("a > 0") };
    assert_eq!(Box::pin(lake.run(cached)).await, Ok((vec![1, 2, 3], false)));
    advance(Duration::from_secs(1)).await;
    lake.store.mode.send_replace(Mode::Hangs);
    let began_at = Instant::now();
    assert_eq!(Box::pin(lake.run(scan("a % 7 = 5"))).await, Ok((vec![], false)));
    assert!(began_at.elapsed() < Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn a_footer_on_disk_is_served_with_its_true_age() {
    // The paused clock does not advance while a blocking task runs, so no disk read can time out.
    let (_end, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv());
    let directory = tempfile::TempDir::new().unwrap();
    let lake = Lake::warm(Freshness::Ttl(TTL), WINDOW, &with_disk(&directory)).await;
    let memory = lake.engine.parts.store.memory();
    let empty_memory = async || {
        lake.engine.parts.store.disk().flush().await;
        memory.set_capacity(0);
        memory.set_capacity(64 << 20);
        assert!(lake.engine.footers.resident_of(OBJECT).is_none());
    };
    empty_memory().await;
    lake.after_ttl(Mode::Refuses).await;
    assert_eq!(lake.scan(OBJECT).await, Ok((vec![1], true)));
    empty_memory().await;
    advance(WINDOW).await;
    assert_eq!(lake.scan(OBJECT).await, Err(ErrorKind::Unavailable));
}
