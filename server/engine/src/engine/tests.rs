//! Tests which data stays cached in memory and on disk.

use std::pin::pin;
use std::sync::mpsc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use bytesize::ByteSize;
use flightcache_object::Freshness;
use flightcache_proto::{ErrorKind, Populate, ScanRequest};
use flightcache_tiers::disk::{RecordKey, RecordPart};
use futures::{FutureExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;
use parquet::file::properties::WriterProperties;
use tempfile::TempDir;

use super::outage_tests::{parquet_file, single_node, with_disk};
use super::*;
use crate::chunks::{PinnedChunk, RowGroupRef};
use crate::footers::PackedFooter;
use crate::scan::{Batch, ReadAt, RowReader};

const URL: &str = "s3://lake/t.parquet";

/// A test engine with a disk cache. Its object store holds a single object with a single column chunk.
struct TieredEngine {
    engine: Arc<Engine>,
    group: RowGroupRef,
    record: RecordKey,
    _directory: TempDir,
}

/// A file of one column, which takes 8 bytes a row.
fn file(rows: i64) -> PutPayload {
    file_of_groups(rows, rows as usize)
}

/// Like `file`, with row groups of `group_rows` rows.
fn file_of_groups(rows: i64, group_rows: usize) -> PutPayload {
    let column: ArrayRef = Arc::new(Int64Array::from_iter_values(0..rows));
    let batch = RecordBatch::try_from_iter([("c0", column)]).unwrap();
    let properties =
        WriterProperties::builder().set_dictionary_enabled(false).set_max_row_group_row_count(Some(group_rows)).build();
    parquet_file(&batch, Some(properties)).into()
}

/// An engine over a store at `s3://lake/`.
fn engine_over(store: InMemory, config: &EngineConfig) -> Arc<Engine> {
    let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(store), Freshness::Immutable).unwrap();
    single_node(config, sources)
}

async fn plan_scan(engine: &Engine, request: ScanRequest, meter: &Arc<ScanMeter>) -> Arc<ScanPlan> {
    engine.planner().plan(Purpose::Read, &Ticket::Scan(request), &Caller::everybody(), meter).await.unwrap()
}

async fn warm(engine: &Engine, url: &str) {
    engine.warmer().warm(ScanRequest::new(url), Caller::everybody(), Arc::default()).try_collect::<Vec<_>>().await.unwrap();
}

impl TieredEngine {
    /// Creates the test engine. Its only column chunk has `rows` rows of 8 bytes each.
    async fn new(rows: i64, capacity: ByteSize) -> Self {
        let store = InMemory::new();
        store.put(&Path::from("t.parquet"), file(rows)).await.unwrap();
        let directory = TempDir::new().unwrap();
        let bytes = capacity.as_u64();
        let config = EngineConfig { capacity_bytes: bytes, reserve_bytes: bytes, ..with_disk(&directory) };
        let engine = engine_over(store, &config);
        engine.parts.store.disk().restored().await;

        let meter = Arc::default();
        let plan = plan_scan(&engine, ScanRequest::new(URL), &meter).await;
        let footer = engine.footers.open(&plan.objects[0].footer, &meter).await.unwrap();
        let part = RecordPart::Chunk { row_group: 0, column: 0 };
        let record = RecordKey { object: footer.id.clone().unwrap(), part };
        let populate = Populate::Auto;
        let group = RowGroupRef { populate, ..RowGroupRef::new(footer, 0, 0, meter) };
        Self { engine, group, record, _directory: directory }
    }

    /// Reads the chunk on behalf of the request with this number.
    async fn read(&self, request: u64) -> Vec<PinnedChunk> {
        let group = RowGroupRef { request, ..self.group.clone() };
        self.engine.parts.store.loader.chunks(&group, &[0]).await.unwrap()
    }

    /// Leaves the chunk in memory but not on disk, as if the disk had been full.
    async fn load_into_memory_only(&self) {
        self.read(1).await;
        self.engine.parts.store.disk().forget(None, &|_| true, || ()).await.1.unwrap();
    }
}

/// Waits until `condition` holds, and panics after a minute.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let began = std::time::Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_mins(1), "{what}: not within a minute");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn the_third_reader_of_parquet_pages_waits_until_they_are_encoded() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let store = &tiers.engine.parts.store;
    let is_encoded = |chunks: &[PinnedChunk]| matches!(*chunks[0], flightcache_piece::Chunk::Pieces(_));
    let mut chunks = tiers.read(1).await;
    tiers.read(2).await;
    for _ in 0..2 {
        store.encoder.encode_if_shared(&tiers.group, &[0], &mut chunks).await;
        assert!(!is_encoded(&chunks));
    }
    let [one, other] = &mut [chunks.clone(), chunks];
    tokio::join!(
        store.encoder.encode_if_shared(&tiers.group, &[0], one),
        store.encoder.encode_if_shared(&tiers.group, &[0], other)
    );
    assert!(is_encoded(one) && is_encoded(other));
    assert_eq!(store.metrics().encoded_chunks.get(), 1);
}

#[tokio::test]
async fn a_request_that_joins_a_load_has_the_chunk_encoded() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    // Both requests look the chunk up before its load runs.
    tokio::join!(tiers.read(1), tiers.read(2));
    assert_eq!(tiers.group.meter.chunks_missed.load(std::sync::atomic::Ordering::Relaxed), 2);
    until("it is encoded", || tiers.engine.stats().resident_encoded_bytes > 0).await;
}

#[tokio::test(start_paused = true)]
async fn what_is_evicted_while_it_is_read_from_disk_stays_neither_in_memory_nor_on_disk() {
    // The paused clock does not advance while a blocking task runs, so no read can time out.
    let (_end, ended) = mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv());
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let (engine, disk, memory) = (&tiers.engine, tiers.engine.parts.store.disk(), tiers.engine.parts.store.memory());
    tiers.read(1).await;
    disk.flush().await;
    memory.set_capacity(0);
    memory.set_capacity(64 << 20);

    // Occupy all of the disk's threads with reads that block until the sender is dropped.
    let (release, released) = mpsc::channel::<()>();
    let released = Arc::new(Mutex::new(released));
    let others = (0..16).map(|_| {
        let released = Arc::clone(&released);
        disk.read(&tiers.record, move |_| {
            let _ = released.lock().recv();
            Ok(())
        })
    });
    let mut others = pin!(futures::future::join_all(others));
    assert_eq!(others.as_mut().now_or_never(), None);
    let mut reading = pin!(tiers.read(2));
    assert!(reading.as_mut().now_or_never().is_none());
    until("it waits for the disk", || memory.usage().in_flight > 0).await;

    let caller = Caller::everybody();
    let mut evicting = pin!(engine.changes.evict(URL, &caller));
    assert!(evicting.as_mut().now_or_never().is_none(), "the disk has to be told as well");
    assert_eq!((disk.usage().records, engine.metrics.disk_chunks.get()), (0, 0));
    drop(release);
    others.await;
    let chunks = reading.await;
    evicting.await.unwrap();
    assert_eq!(engine.metrics.disk_chunks.get(), 1, "who waits for it gets it");
    // Let the queued encoding task run. It must not bring the evicted chunk back, because the chunk is no longer in memory or
    // on disk.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(engine.metrics.encoded_chunks.get(), 0);
    drop(chunks);
    disk.flush().await;
    assert_eq!((engine.stats().resident_chunks, disk.usage().records), (0, 0));
}

#[tokio::test]
async fn what_leaves_memory_while_it_is_encoded_is_written_to_disk() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let (store, metrics) = (&tiers.engine.parts.store, &tiers.engine.metrics);
    tiers.load_into_memory_only().await;
    // The second request triggers the chunk's encoding, which waits for a core.
    let cores = store.cores.cpu.available_permits() as u32;
    let busy = store.cores.cpu.acquire_many(cores).await.unwrap();
    tiers.read(2).await;
    until("it is being encoded", || store.memory().usage().in_flight > 0).await;
    store.memory().set_capacity(0);
    drop(busy);
    until("it is encoded", || metrics.encoded_chunks.get() == 1).await;
    store.disk().flush().await;
    assert_eq!((tiers.engine.stats().resident_chunks, store.disk().usage().records), (0, 1));
}

#[tokio::test]
async fn what_there_is_no_memory_to_encode_is_written_to_disk_as_it_is() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let (disk, memory) = (tiers.engine.parts.store.disk(), tiers.engine.parts.store.memory());
    tiers.load_into_memory_only().await;
    let free = memory.capacity_bytes() + memory.reserve_bytes() - memory.usage().total();
    let _others = memory.try_reserve_free(free).unwrap();
    tiers.read(2).await;
    until("it is written", || disk.has_or_expects(&tiers.record)).await;
    disk.flush().await;
    assert_eq!((disk.usage().records, tiers.engine.metrics.encoded_chunks.get()), (1, 0));
}

#[tokio::test]
async fn what_memory_has_no_room_for_is_read_from_disk_the_next_time() {
    // The chunk's 1.6 MB exceed the capacity, but fit in the capacity plus the reserve.
    let tiers = TieredEngine::new(200_000, ByteSize::mib(1)).await;
    let metrics = &tiers.engine.metrics;
    let chunks = tiers.read(1).await;
    tiers.engine.parts.store.disk().flush().await;
    drop(chunks);
    let requests = metrics.store_requests.get();
    tiers.read(2).await;
    assert_eq!((metrics.disk_chunks.get(), metrics.store_requests.get()), (1, requests));
    assert_eq!(tiers.engine.stats().resident_chunks, 0);
}

#[tokio::test]
async fn what_is_read_for_one_reader_alone_is_counted_once() {
    // The chunk has 1.6 MB, so memory has room for two copies but not for three.
    let tiers = TieredEngine::new(200_000, ByteSize::mib(2)).await;
    // Keep the chunk off the disk, because reading it from disk would need memory for both the raw record and the parsed chunk.
    tiers.load_into_memory_only().await;
    let _resident = tiers.read(1).await;
    let _again = tiers.engine.parts.store.loader.uncached(&tiers.group, &[0]).await.unwrap();
    assert_eq!(tiers.engine.stats().resident_chunks, 1);
}

#[tokio::test]
async fn a_reader_of_rows_keeps_no_plan_that_is_evicted() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let (engine, memory) = (&tiers.engine, tiers.engine.parts.store.memory());
    let (reader, caller, meter) = (RowReader::new(ScanRequest::new(URL)), Caller::everybody(), Arc::<ScanMeter>::default());
    let read = async || {
        let picked = engine.parts.scanner.read_rows(&reader, &[1], &[7], &caller, &meter).await.unwrap();
        picked.map(|picked| picked.rows.num_rows())
    };
    assert_eq!(read().await, Some(1));
    let plan = Arc::downgrade(&plan_scan(engine, ScanRequest::new(URL), &meter).await);
    assert!(plan.upgrade().is_some(), "it is kept");
    memory.set_capacity(0);
    assert!(plan.upgrade().is_none());
    memory.set_capacity(64 << 20);
    assert_eq!(read().await, Some(1));
}

#[tokio::test]
async fn who_joins_a_load_of_another_servers_waits_for_memory() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(1)).await;
    let (store, memory) = (&tiers.engine.parts.store, tiers.engine.parts.store.memory());
    let free = memory.capacity_bytes() + memory.reserve_bytes() - memory.usage().total();
    let others = memory.try_reserve_free(free).unwrap();
    let requests = || tiers.engine.metrics.store_requests.get();
    let before = requests();
    let of_peer = RowGroupRef { is_for_peer: true, ..tiers.group.clone() };
    let mut of_peer = pin!(store.loader.chunks(&of_peer, &[0]));
    let mut of_users = pin!(futures::future::join(tiers.read(1), tiers.read(2)));
    assert!(of_peer.as_mut().now_or_never().is_none(), "it begins the load");
    assert!(of_users.as_mut().now_or_never().is_none(), "they join the load");
    assert_eq!(of_peer.await.unwrap_err().kind, ErrorKind::ResourceExhausted);
    drop(others);
    let (one, other) = of_users.await;
    assert_eq!((one[0].rows(), other[0].rows()), (20_000, 20_000));
    assert_eq!(
        (requests() - before, tiers.engine.stats().resident_chunks),
        (1, 1),
        "one of them loads it for both, and it stays"
    );
}

#[tokio::test]
async fn a_plan_of_many_objects_holds_none_of_their_footers() {
    let store = InMemory::new();
    for at in 0..100 {
        store.put(&Path::from(format!("many/{at}.parquet")), file(10)).await.unwrap();
    }
    let engine = engine_over(store, &EngineConfig::default());
    let (memory, meter) = (engine.parts.store.memory(), Arc::<ScanMeter>::default());
    let plan = plan_scan(&engine, ScanRequest::new("s3://lake/many/"), &meter).await;
    let footers: Vec<std::sync::Weak<PackedFooter>> = engine.footers.resident().iter().map(Arc::downgrade).collect();
    assert_eq!(footers.len(), 100);
    memory.set_capacity(0);
    assert!(footers.iter().all(|footer| footer.upgrade().is_none()));
    // The evicted footers are read again.
    memory.set_capacity(64 << 20);
    let batches: Vec<Batch> = engine.parts.scanner.execute(plan, meter, ReadAt::Here).try_collect().await.unwrap();
    assert_eq!(batches.iter().map(|batch| batch.rows.num_rows()).sum::<usize>(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn single_rows_go_on_where_they_were_when_memory_is_taken_from_their_reader() {
    // Make each row group exactly as long as one output batch of a lookup by row number.
    const GROUP_ROWS: i64 = 8_192;
    const GROUPS: i64 = 16;
    let store = InMemory::new();
    store.put(&Path::from("t.parquet"), file_of_groups(GROUPS * GROUP_ROWS, GROUP_ROWS as usize)).await.unwrap();
    let config = EngineConfig { capacity_bytes: 4 << 20, reserve_bytes: 4 << 20, ..EngineConfig::default() };
    let engine = engine_over(store, &config);
    let (memory, meter) = (engine.parts.store.memory(), Arc::<ScanMeter>::default());
    let request = ScanRequest { rows: Some((0..(GROUPS * GROUP_ROWS) as u64).collect()), ..ScanRequest::new(URL) };
    let plan = plan_scan(&engine, request, &meter).await;
    let mut batches = pin!(engine.parts.scanner.execute(plan, Arc::clone(&meter), ReadAt::Here));
    let mut values: Vec<i64> = Vec::new();
    while let Some(Batch { rows, held }) = batches.try_next().await.unwrap() {
        values.extend_from_slice(rows.column(0).as_primitive::<Int64Type>().values());
        drop((rows, held));
        // Reserve so much memory that the reader's memory must be reclaimed.
        let usage = memory.usage();
        drop(memory.reserve(memory.limit_bytes() - usage.in_flight - usage.streaming + 1).await);
    }
    assert!(values.into_iter().eq(0..GROUPS * GROUP_ROWS));
    let picked = meter.snapshot().row_groups;
    assert!(picked <= 3 * GROUPS as u64, "{picked} row groups were picked from");
}

#[tokio::test(start_paused = true)]
async fn a_paused_reader_loses_its_lease_before_others_lose_their_chunks() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(4)).await;
    let memory = tiers.engine.parts.store.memory();
    tiers.read(1).await;
    let lease = memory.lease();
    lease.put(memory.charge(6 << 20));
    tokio::time::advance(Duration::from_secs(1)).await;
    // There are two ways to make room for this reservation: evict the chunk, or reclaim the paused reader's memory. The test
    // expects the reader's memory to be reclaimed.
    let _load = memory.reserve((2 << 20) - 100_000).await.unwrap();
    assert!(lease.take().is_none());
    assert_eq!(tiers.engine.stats().resident_chunks, 1);
}

#[tokio::test]
async fn reused_chunks_that_the_disk_has_lost_are_written_again() {
    let tiers = TieredEngine::new(20_000, ByteSize::mib(64)).await;
    let (store, disk) = (&tiers.engine.parts.store, tiers.engine.parts.store.disk());
    tiers.load_into_memory_only().await;
    store.tiers.write_reused().await;
    assert!(!disk.has_or_expects(&tiers.record), "it was used once");
    tiers.read(2).await;
    until("it is written", || disk.has_or_expects(&tiers.record)).await;
    disk.forget(None, &|_| true, || ()).await.1.unwrap();
    store.tiers.write_reused().await;
    assert!(disk.has_or_expects(&tiers.record));
    assert!(disk.has_or_expects(&RecordKey { part: RecordPart::Footer, ..tiers.record.clone() }));
}

#[tokio::test]
async fn an_overwrite_removes_all_row_groups_on_a_node_with_many_partitions() {
    let store = InMemory::new();
    for name in ["t.parquet", "u.parquet"] {
        store.put(&Path::from(name), file_of_groups(400, 10)).await.unwrap();
    }
    let engine = engine_over(store, &EngineConfig { capacity_bytes: 512 << 30, ..EngineConfig::default() });
    for url in [URL, "s3://lake/u.parquet"] {
        warm(&engine, url).await;
    }
    assert_eq!(engine.stats().resident_chunks, 80);
    let objects = vec![flightcache_proto::action::OverwrittenObject { url: URL.to_owned(), version: None }];
    engine.changes.forget_overwritten(&flightcache_proto::action::RenewedRequest { objects }).await;
    assert_eq!(engine.stats().resident_chunks, 40);
}

const OTHER_URL: &str = "s3://lake/u.parquet";

/// An engine whose two objects need a check, which is not stored yet. The tombstone of the first object is pending.
struct BeforeShutdown {
    engine: Arc<Engine>,
    config: EngineConfig,
    directory: TempDir,
    /// Keeps a blocking task running. The paused clock does not advance meanwhile, so a slow device causes no timeout.
    _blocker: mpsc::Sender<()>,
}

impl BeforeShutdown {
    async fn new() -> Self {
        let store = InMemory::new();
        for name in ["t.parquet", "u.parquet"] {
            store.put(&Path::from(name), file(10)).await.unwrap();
        }
        let directory = TempDir::new().unwrap();
        let config = with_disk(&directory);
        let engine = engine_over(store, &config);
        let disk = engine.parts.store.disk();
        disk.restored().await;
        for url in [URL, OTHER_URL] {
            warm(&engine, url).await;
            engine.tables().changes().record(url, flightcache_object::Demand::Check);
        }
        disk.flush().await;
        // A directory in place of the new tombstone file makes the write fail.
        let obstacle = directory.path().join("flightcache/forgotten.new");
        std::fs::create_dir(&obstacle).unwrap();
        disk.forget(Some(&[URL]), &|_| true, || ()).await.1.unwrap_err();
        std::fs::remove_dir(obstacle).unwrap();

        let (blocker, dropped) = mpsc::channel();
        tokio::task::spawn_blocking(move || dropped.recv());
        tokio::time::pause();
        Self { engine, config, directory, _blocker: blocker }
    }
}

#[tokio::test]
async fn a_shutdown_with_a_pending_tombstone_stores_only_the_objects_that_need_a_check() {
    let before = BeforeShutdown::new().await;
    before.engine.close_disks().await;
    assert_eq!(engine_over(InMemory::new(), &before.config).parts.store.disk().refreshed_before().urls, [OTHER_URL]);
}

#[tokio::test]
async fn a_shutdown_stores_the_refreshes_although_a_tombstone_hangs() {
    let before = BeforeShutdown::new().await;
    let directory = before.directory.path().join("flightcache");
    // Opening a named pipe for writing blocks until the pipe has a reader.
    assert!(std::process::Command::new("mkfifo").arg(directory.join("forgotten.new")).status().unwrap().success());
    let is_stored = || std::fs::read_to_string(directory.join("refreshed")).is_ok_and(|stored| stored.contains(OTHER_URL));
    tokio::select! {
        () = before.engine.close_disks() => panic!("the tombstone did not hang"),
        () = until("the refreshes are stored", is_stored) => {}
    }
}
