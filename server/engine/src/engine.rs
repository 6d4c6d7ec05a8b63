//! What a server does for those who ask: thin, over a catalog, a store and a scanner. None of the three knows it.

mod confirm;
mod datasets;
mod info;
#[cfg(test)]
mod outage_tests;
mod removed_parts;
#[cfg(test)]
mod tests;
mod write;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flightcache::ConnectOptions;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::record::Recorder;
use flightcache_base::telemetry::slow_requests::SlowRequests;
use flightcache_cluster::scaling::{self, NodeCounts};
use flightcache_cluster::{Cluster, DrainedNode};
use flightcache_object::{FetchLimits, SourceRegistry};
use flightcache_piece::{Chunk, Piece};
use flightcache_proto::action::{
    self, DrainRequest, Evicted, FooterRequest, MAX_RENEWED, RenewedRequest, Stats, UrlRequest, WarmProgress,
};
use flightcache_proto::{Error, ErrorKind, Node, ObjectId, PeerRequestKind, Result, ScanRequest, SlotMap, Ticket};
use flightcache_scratch::Scratch;
use flightcache_tiers::disk::{DiskCache, DiskConfig, WriteLimit};
use flightcache_tiers::memory::{Memory, MemoryConfig, SegmentedLru};
use futures::{Stream, StreamExt as _};
use serde::Serialize;
use tokio::sync::{OnceCell, Semaphore};
use tokio_util::task::AbortOnDropHandle;

use crate::plan::{Catalog, CatalogConfig, ObjectPlan, PackedFooter, Purpose, task_panicked};
use crate::reuse::{ResultCache, ResultKind};
use crate::scan::Scanner;
use crate::store::peers::{FooterAnswer, PeerAnswer, PeerPool, STALL, resident_footer};
use crate::store::{RowGroupRef, Store};
use crate::write::Writer;

/// How long another node may take to say that it drains.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long finishing the last files on disk may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Row groups warmed at a time.
const WARM_AT_A_TIME: usize = 4;

/// How an engine is made.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Bound on resident bytes.
    pub capacity_bytes: u64,
    /// Bytes beyond that for loads under way, and for what readers hold.
    pub reserve_bytes: u64,
    /// Partitions of the chunks in memory, each with a lock of its own.
    pub partitions: usize,
    /// Local disks.
    pub disk: DiskConfig,
    /// Share of the capacity that is kept from scans for chunks used more than once.
    pub protected_share: f64,
    /// Whether masks, states and small results are kept and reused.
    pub reuse: bool,
    /// How long a load waits for memory.
    pub memory_wait: Duration,
    /// Requests to object stores under way at a time.
    pub store_requests: usize,
    /// Compressed bytes of row groups that one scan reads ahead.
    pub read_ahead_bytes: u64,
    /// Bytes a second that may come from other servers.
    pub peer_bytes_per_second: Option<u64>,
    /// How other servers are reached, and told who asks.
    pub connect: ConnectOptions,
}

/// The defaults of the server's settings.
impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            capacity_bytes: 1 << 30,
            reserve_bytes: 256 << 20,
            partitions: 16,
            disk: DiskConfig { directories: Vec::new(), capacity_bytes: 64 << 30, write_limit: WriteLimit::default() },
            protected_share: 0.8,
            reuse: true,
            memory_wait: Duration::from_secs(30),
            store_requests: 64,
            read_ahead_bytes: 64 << 20,
            peer_bytes_per_second: None,
            connect: ConnectOptions::default(),
        }
    }
}

/// Column chunks by the tier that had them, and what that saved. All since the server began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TierCounts {
    /// Found in memory.
    pub memory: u64,
    /// Read from local disks.
    pub disk: u64,
    /// Taken from other servers.
    pub servers: u64,
    /// Read from the object store.
    pub store: u64,
    /// Requests that the store was not sent, at least.
    pub saved_requests: u64,
    /// Bytes that were not read from it, as they rest in the cache.
    pub saved_bytes: u64,
}

/// What is used most of what is in memory, the most used first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Hottest {
    /// Objects, with all of their columns.
    pub objects: Vec<HotObject>,
    /// Single columns.
    pub columns: Vec<HotColumn>,
}

/// An object, and how much it is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HotObject {
    /// The object.
    pub url: String,
    /// Uses of its resident chunks.
    pub uses: u64,
    /// What they take.
    pub bytes: u64,
}

/// A column of an object, and how much it is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HotColumn {
    /// The object.
    pub url: String,
    /// The column.
    pub column: String,
    /// Uses of its resident chunks.
    pub uses: u64,
    /// What they take.
    pub bytes: u64,
}

/// Resident chunks of one object: their bytes, by row group and column.
type ResidentChunks = HashMap<(u32, u32), u64>;

/// Everything a server knows, apart from how it is reached.
pub struct Engine {
    catalog: Arc<Catalog>,
    store: Arc<Store>,
    results: Arc<ResultCache>,
    scanner: Arc<Scanner>,
    peers: Arc<PeerPool>,
    writer: Arc<Writer>,
    handed_over: OnceCell<()>,
    metrics: Arc<Metrics>,
    slow_requests: Arc<SlowRequests>,
    started_at: std::time::Instant,
}

impl Engine {
    /// An engine over `sources`, whose memory is empty, in a cluster; its requests are recorded if there is a recorder.
    pub fn new(
        config: &EngineConfig,
        sources: SourceRegistry,
        metrics: Arc<Metrics>,
        cluster: Arc<Cluster>,
        recorder: Option<Arc<Recorder>>,
    ) -> Result<Arc<Self>> {
        let limits = FetchLimits::new(config.store_requests, Arc::clone(&metrics));
        let memory = Memory::new(MemoryConfig {
            capacity_bytes: config.capacity_bytes,
            reserve_bytes: config.reserve_bytes,
            reserve_timeout: config.memory_wait,
            policy: Box::new(SegmentedLru { protected_share: config.protected_share }),
        });
        let nodes = Arc::clone(&cluster);
        let sources = sources.among(move |url| nodes.is_source_elsewhere(url));
        let (connect, rate) = (config.connect.clone(), config.peer_bytes_per_second);
        let peers = PeerPool::new(cluster, connect, rate, Arc::clone(&memory), Arc::clone(&metrics));
        let disk = DiskCache::open(&config.disk, &memory, &metrics)?;
        let catalog = CatalogConfig { sources, peers: Arc::clone(&peers) as Arc<_>, disk: Arc::clone(&disk) };
        let catalog = Catalog::new(catalog, &memory, &limits, Arc::clone(&metrics));
        let store = Store::new(&memory, config.partitions, &catalog, disk, limits, Arc::clone(&peers), Arc::clone(&metrics));
        let results = ResultCache::new(&memory, config.reuse, &metrics);
        let scanner = Scanner::new(&catalog, &store, &results, Arc::clone(&metrics), config.read_ahead_bytes, recorder);
        let (handed_over, started_at) = (OnceCell::new(), std::time::Instant::now());
        let slow_requests = Arc::new(SlowRequests::default());
        let writer = Writer::new(&catalog, &store, &peers, &metrics);
        Ok(Arc::new(Self { catalog, store, results, scanner, peers, writer, handed_over, metrics, slow_requests, started_at }))
    }

    /// What there is.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// What runs plans.
    pub fn scanner(&self) -> &Arc<Scanner> {
        &self.scanner
    }

    /// Results that can be reused.
    pub fn results(&self) -> &Arc<ResultCache> {
        &self.results
    }

    /// The store of scratch datasets; `None` without `--scratch-capacity`.
    pub fn scratch(&self) -> Option<&Arc<Scratch>> {
        self.catalog.sources().scratch()
    }

    /// Runs puts and deletes.
    pub fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    /// Other servers.
    pub fn peers(&self) -> &Arc<PeerPool> {
        &self.peers
    }

    /// The server's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The slowest requests of late.
    pub fn slow_requests(&self) -> &Arc<SlowRequests> {
        &self.slow_requests
    }

    /// Permits for work that keeps a core busy.
    pub fn cpu(&self) -> &Arc<Semaphore> {
        self.store.cpu()
    }

    /// Which node owns which slot, now. A request that looks more than once keeps what it saw first.
    pub fn slot_map(&self) -> Arc<SlotMap> {
        self.cluster().slot_map()
    }

    /// The nodes, and this one among them.
    pub fn cluster(&self) -> &Arc<Cluster> {
        self.peers.cluster()
    }

    /// What writes the access trace, if anything does.
    pub fn recorder(&self) -> Option<&Arc<Recorder>> {
        self.scanner.recorder()
    }

    /// What another server asks for: column chunks as they rest.
    pub async fn answer_peer(
        &self,
        ticket: &Ticket,
        kind: PeerRequestKind,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PeerAnswer> {
        self.store.answer_peer(ticket, kind, self.scanner.next_request().0, caller, meter).await
    }

    /// The chunks of such an answer.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The footer that another server asks for, if it is resident.
    pub fn peer_footer(&self, request: &FooterRequest, caller: &Caller) -> Result<FooterAnswer> {
        caller.check_server()?;
        resident_footer(self.catalog.footers(), request).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("{}: no such footer is resident, of a version that is fresh enough", request.url),
            )
        })
    }

    /// Has the owners of the slots that were this server's own `before` it drains load what is resident of them. Once; whoever asks waits
    /// for it.
    pub async fn hand_over(&self, before: &SlotMap) {
        self.handed_over.get_or_init(|| self.store.hand_over(before)).await;
    }

    /// Every object with resident chunks that the caller may read: its footer, if that is still resident, and bytes.
    pub fn resident_objects(&self, caller: &Caller) -> Vec<(Arc<PackedFooter>, u64)> {
        let resident = self.resident();
        let footers = self.catalog.footers().resident().into_iter().filter(|footer| caller.may_read(footer.object.url()));
        let bytes = |footer: &Arc<PackedFooter>| Some(resident.get(footer.id.as_ref()?)?.values().sum());
        let mut objects: Vec<_> = footers.filter_map(|footer| bytes(&footer).map(|bytes| (footer, bytes))).collect();
        objects.sort_by(|(a, _), (b, _)| a.object.url().cmp(b.object.url()));
        objects
    }

    /// The objects and the columns whose resident chunks are used most, so many of each, as far as the caller may read them.
    pub fn hottest(&self, most: usize, caller: &Caller) -> Hottest {
        let readable = self.store.uses().into_iter().filter(|((object, _), _)| caller.may_read(&object.url));
        let columns: Vec<_> = readable.map(|((object, column), figures)| ((Arc::clone(&object.url), column), figures)).collect();
        let mut objects: HashMap<Arc<str>, (u64, u64)> = HashMap::new();
        for ((url, _), (uses, bytes)) in &columns {
            let sums = objects.entry(Arc::clone(url)).or_default();
            sums.0 += uses;
            sums.1 += bytes;
        }
        let object = |(url, (uses, bytes)): (Arc<str>, _)| HotObject { url: url.to_string(), uses, bytes };
        let column = |((url, column), (uses, bytes)): ((Arc<str>, u32), _)| {
            let footer = self.catalog.footers().resident_of(&url);
            let name = footer.and_then(|(footer, _)| Some(footer.schema.arrow.fields().get(column as usize)?.name().clone()));
            let column = name.unwrap_or_else(|| format!("column {column}"));
            HotColumn { url: url.to_string(), column, uses, bytes }
        };
        Hottest {
            objects: most_used(objects, most).into_iter().map(object).collect(),
            columns: most_used(columns, most).into_iter().map(column).collect(),
        }
    }

    fn resident(&self) -> HashMap<Arc<ObjectId>, ResidentChunks> {
        let mut objects: HashMap<_, ResidentChunks> = HashMap::new();
        self.store.for_each_resident(|key, _, weight_bytes| {
            let chunks = objects.entry(Arc::clone(&key.object)).or_default();
            chunks.insert((key.row_group, key.root_column() as u32), weight_bytes);
        });
        objects
    }

    /// Loads the columns of a scan (its filter's too, where statistics do not rule their row group out), telling after each
    /// row group how far it is. What that takes is counted by `meter`.
    pub fn warm(
        self: &Arc<Self>,
        request: ScanRequest,
        caller: Caller,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<WarmProgress>> + Send + use<> {
        let engine = Arc::clone(self);
        async_stream::try_stream! {
            let plan = engine.plan_to_read(Purpose::Describe, &Ticket::Scan(request), &caller, &meter).await?;
            let (id, record) = engine.scanner.next_request();
            let columns = plan.read_columns();
            let each = |object: &ObjectPlan| {
                let files = object.file_columns(&columns);
                object.row_groups.iter().map(|group| (object.footer.clone(), group.number, files.clone())).collect::<Vec<_>>()
            };
            let loads: Vec<_> = plan.objects.iter().flat_map(each).collect();
            let mut progress = WarmProgress { row_groups_total: loads.len() as u64, ..WarmProgress::default() };
            yield progress;
            let mut loads = futures::stream::iter(loads).map(|(footer, row_group, files)| {
                let (engine, plan, meter) = (Arc::clone(&engine), Arc::clone(&plan), Arc::clone(&meter));
                let url = footer.object.shared_url();
                let record = record.as_ref().map(|record| record.row_group(&footer.traced(row_group)));
                let load = async move {
                    let planned = footer;
                    let footer = engine.catalog.open(&planned, &meter).await?;
                    let populate = plan.request.populate;
                    let group = RowGroupRef { footer, row_group, request: id, populate, meter, record, is_for_peer: false };
                    if engine.store.warm_at_owner(&group, &files).await.is_ok() {
                        return Ok(());
                    }
                    engine.store.chunks(&group, &files).await.map(drop).map_err(|error| engine.catalog.invalidate_after(error, &planned))
                };
                async move { AbortOnDropHandle::new(tokio::spawn(load)).await.unwrap_or_else(|panic| Err(task_panicked(&url, "warming", panic))) }
            }).buffered(WARM_AT_A_TIME);
            while let Some(loaded) = loads.next().await {
                loaded?;
                let stats = meter.snapshot();
                progress.row_groups_done += 1;
                progress.chunks_hit = stats.chunks_hit;
                progress.chunks_missed = stats.chunks_missed;
                progress.store_bytes = stats.store_bytes;
                yield progress;
            }
        }
    }

    /// Forgets an object, a prefix or a glob: chunks, footers, listings and results, in memory and on disk. Loads under way keep their
    /// readers, but what they load does not stay.
    pub async fn evict(&self, url: &str, caller: &Caller) -> Result<Evicted> {
        caller.check_manage()?;
        let found = match self.catalog.evict(url, caller).await {
            // Of a source that only other servers have, nothing is here.
            Err(error) if error.kind == ErrorKind::Unavailable => None,
            found => Some(found?),
        };
        caller.audit("evict", url, 0, 0, "ok");
        let Some((targets, footers)) = found else { return Ok(Evicted::default()) };
        let is_evicted = |url: &str| targets.iter().any(|target| target.matches(url));
        let ((chunks, bytes), forgotten) = self.invalidate_if(None, |object| is_evicted(&object.url), is_evicted).await;
        forgotten?;
        Ok(Evicted { chunks, bytes, footers })
    }

    /// As [`Store::invalidate_if`], and removes the results that were computed from those objects. Whole answers know their objects by URL only.
    async fn invalidate_if(
        &self,
        urls: Option<&[&str]>,
        matches: impl Fn(&ObjectId) -> bool + Send + Sync,
        matches_url: impl Fn(&str) -> bool + Send + Sync,
    ) -> ((u64, u64), Result<()>) {
        // Results go first, in case this future is dropped while a disk is slow. They go again last: until then, chunks could yield new ones.
        self.results.invalidate_if(&matches, &matches_url);
        let invalidated = self.store.invalidate_if(urls, &matches).await;
        self.results.invalidate_if(&matches, &matches_url);
        invalidated
    }

    /// Writes what is in memory to disk, the hottest first, until the deadline.
    pub async fn persist(&self, deadline: tokio::time::Instant) {
        // What is not written by then is read from the store again.
        let _ = tokio::time::timeout_at(deadline, self.store.persist()).await;
    }

    /// Lets another server have the disks.
    pub async fn close_disks(&self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.store.disk().close()).await;
    }

    /// Forgets a URL here and, unless that was done already, on all other servers; how much that was. An error names the servers that
    /// could not be reached; the others have forgotten it.
    pub async fn evict_everywhere(&self, request: &UrlRequest, caller: &Caller) -> Result<Evicted> {
        let mut failed = Vec::new();
        let mut evicted = match self.evict(&request.url, caller).await {
            // A disk of this server's: the others are told all the same.
            Err(error) if error.kind == ErrorKind::Unavailable && !request.passed_on => {
                failed.push(format!("this server: {error}"));
                Evicted::default()
            }
            evicted => evicted?,
        };
        if request.passed_on {
            return Ok(evicted);
        }
        let passed_on = UrlRequest { passed_on: true, ..request.clone() };
        let body = serde_json::to_vec(&passed_on).map_err(|e| Error::internal(e.to_string()))?;
        let mut add = |more: Evicted| {
            evicted.chunks += more.chunks;
            evicted.bytes += more.bytes;
            evicted.footers += more.footers;
        };
        for (node, answer) in self.peers.act_on_all(action::EVICT, &body, STALL).await {
            let there = answer.and_then(|bodies| {
                let body = bodies.first().ok_or_else(|| Error::internal("it answered nothing"))?;
                serde_json::from_slice::<Evicted>(body).map_err(|e| Error::internal(e.to_string()))
            });
            match there {
                Ok(there) => add(there),
                Err(error) => failed.push(format!("{}: {error}", node.id)),
            }
        }
        // Meanwhile chunks may have come from one that had not forgotten them yet.
        match self.evict(&request.url, caller).await {
            Ok(again) => add(again),
            Err(error) if failed.is_empty() => failed.push(format!("this server: {error}")),
            Err(_) => {}
        }
        if failed.is_empty() {
            return Ok(evicted);
        }
        let message = format!("{}: forgotten, but not on {}", request.url, failed.join("; "));
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// Forgets objects that another server saw overwritten.
    pub async fn invalidate_overwritten(&self, renewed: &RenewedRequest, caller: &Caller) -> Result<()> {
        caller.check_server()?;
        if renewed.objects.len() > MAX_RENEWED {
            return Err(Error::invalid(format!("{} objects; at most {MAX_RENEWED} at a time", renewed.objects.len())));
        }
        self.catalog.invalidate_overwritten(&renewed.objects);
        self.forget_overwritten(renewed).await;
        Ok(())
    }

    /// Has overwritten versions leave memory and disk.
    async fn forget_overwritten(&self, renewed: &RenewedRequest) {
        let current: HashMap<&str, Option<&str>> =
            renewed.objects.iter().map(|object| (object.url.as_str(), object.version.as_deref())).collect();
        let is_old = |object: &ObjectId| {
            current.get(&*object.url).is_some_and(|version| *version != Some(object.version.to_string().as_str()))
        };
        let urls: Vec<&str> = current.keys().copied().collect();
        self.catalog.invalidate_bloom_filters(is_old);
        if let (_, Err(error)) = self.invalidate_if(Some(&urls), is_old, |url| current.contains_key(url)).await {
            flightcache_base::log!(warn, %error, "overwritten versions are forgotten in memory only");
        }
    }

    /// Has overwritten versions leave memory, and tells all other servers of them, for as long as it is polled. A server validates for
    /// itself whatever it is told, or not told: this has it see sooner what it would see in the end.
    pub async fn follow_renewals(self: Arc<Self>) {
        let Some(mut renewed) = self.catalog.take_renewed() else { return };
        // Whoever drops the engine ends this.
        let engine: Weak<Self> = Arc::downgrade(&self);
        drop(self);
        let mut objects = Vec::new();
        while renewed.recv_many(&mut objects, MAX_RENEWED).await > 0 {
            let Some(engine) = engine.upgrade() else { return };
            let seen = RenewedRequest { objects: std::mem::take(&mut objects) };
            engine.forget_overwritten(&seen).await;
            if engine.slot_map().nodes().len() < 2 {
                continue;
            }
            let Ok(body) = serde_json::to_vec(&seen) else { continue };
            for (node, answer) in engine.peers.act_on_all(action::RENEWED, &body, STALL).await {
                if let Err(error) = answer {
                    flightcache_base::log!(debug, node = node.id, cause = %error, "not told of overwritten objects");
                }
            }
        }
    }

    /// Has a node of the cluster own nothing any more; returns it as it will be.
    pub async fn drain(&self, request: &DrainRequest, caller: &Caller) -> Result<Node> {
        caller.check_manage()?;
        caller.audit(&format!("drain {}", request.node), "", 0, 0, "ok");
        let node = match self.cluster().drain_node(request)? {
            DrainedNode::Own(node) => return Ok(node),
            DrainedNode::Other(node) => node,
        };
        let told = DrainRequest { node: node.id.clone(), passed_on: true };
        let body = serde_json::to_vec(&told).map_err(|e| Error::internal(e.to_string()))?;
        let answers = self.peers.act_on(&node, &self.slot_map(), action::DRAIN, body, DRAIN_TIMEOUT).await?;
        let answer = answers.first().ok_or_else(|| Error::internal(format!("node {} answers nothing", node.id)))?;
        serde_json::from_slice(answer).map_err(|e| Error::internal(format!("node {}: its answer cannot be read: {e}", node.id)))
    }

    /// Changes the capacity.
    pub fn set_capacity(&self, capacity_bytes: u64, caller: &Caller) -> Result<()> {
        caller.check_manage()?;
        caller.audit(&format!("set capacity to {capacity_bytes} bytes"), "", 0, 0, "ok");
        self.store.memory().set_capacity(capacity_bytes);
        self.results.shrink_to_share();
        Ok(())
    }

    /// Server-wide figures.
    pub fn stats(&self) -> Stats {
        let (memory, chunks) = (self.store.memory(), self.store.stats());
        let (usage, disk) = (memory.usage(), self.store.disk().usage());
        let (resident_footers, footer_bytes) = self.catalog.footers().usage();
        let (mut count, mut encoded_bytes, mut parquet_bytes, mut arrow_bytes) = (0, 0, 0, 0);
        self.store.for_each_resident(|_, chunk, weight_bytes| {
            count += 1;
            match chunk {
                Chunk::Parquet(_) => parquet_bytes += weight_bytes,
                Chunk::Pieces(pieces) if pieces.as_slice().iter().any(|piece| matches!(piece, Piece::Encoded(_))) => {
                    encoded_bytes += weight_bytes;
                }
                Chunk::Pieces(_) => arrow_bytes += weight_bytes,
            }
        });
        Stats {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instruction_set: flightcache_piece::instruction_set().to_owned(),
            uptime_s: self.started_at.elapsed().as_secs(),
            capacity_bytes: memory.capacity_bytes(),
            reserve_bytes: memory.reserve_bytes(),
            resident_bytes: usage.resident,
            in_flight_bytes: usage.in_flight,
            streaming_bytes: usage.streaming,
            resident_chunks: count,
            resident_encoded_bytes: encoded_bytes,
            resident_parquet_bytes: parquet_bytes,
            resident_arrow_bytes: arrow_bytes,
            resident_footers,
            footer_bytes,
            chunks_hit: chunks.hits,
            chunks_missed: chunks.misses,
            chunks_joined: chunks.joined,
            chunks_decoded: self.metrics.decoded_chunks.get(),
            chunks_encoded: self.metrics.encoded_chunks.get(),
            evictions: chunks.evictions,
            disk_capacity_bytes: disk.capacity_bytes,
            disk_bytes: disk.bytes,
            disk_records: disk.records,
            disk_directories_off: disk.directories_off,
            disk_read_bytes: self.metrics.disk_read_bytes.get(),
            disk_written_bytes: self.metrics.disk_written_bytes.get(),
            chunks_from_disk: self.metrics.disk_chunks.get(),
            chunks_pulled: self.metrics.peer_chunks.get(),
            pulled_bytes: self.metrics.peer_bytes.get(),
            store_requests: self.metrics.store_requests.get(),
            store_bytes: self.metrics.store_bytes.get(),
            served_bytes: self.metrics.served_bytes.get(),
            stale_responses: self.metrics.stale_responses.get(),
            result_capacity_bytes: self.results.capacity_bytes(),
            result_bytes: self.results.resident_bytes(),
            masks_reused: self.results.counters(ResultKind::Mask).reused.get(),
            states_reused: self.results.counters(ResultKind::States).reused.get(),
            answers_reused: self.results.counters(ResultKind::Answer).reused.get(),
            results_published: ResultKind::ALL.map(|kind| self.results.counters(kind).published.get()).iter().sum(),
            results_bypassed: ResultKind::ALL.map(|kind| self.results.counters(kind).bypassed.get()).iter().sum(),
            scans: self.metrics.scan_seconds.get_sample_count() + u64::try_from(self.metrics.active_scans.get()).unwrap_or(0),
            scratch: None,
        }
    }

    /// Where chunks came from. Cheap, whatever is resident.
    pub fn tier_counts(&self) -> TierCounts {
        let (chunks, metrics) = (self.store.stats(), &self.metrics);
        let (disk, servers) = (metrics.disk_chunks.get(), metrics.peer_chunks.get());
        TierCounts {
            memory: chunks.hits,
            disk,
            servers,
            store: chunks.misses.saturating_sub(chunks.joined + disk + servers),
            saved_requests: metrics.saved_requests.get(),
            saved_bytes: metrics.saved_bytes.get(),
        }
    }

    /// What the number of nodes is recommended by.
    pub fn counts(&self) -> NodeCounts {
        let memory = self.store.memory();
        NodeCounts {
            hit_bytes: self.metrics.hit_bytes.get(),
            miss_bytes: self.metrics.miss_bytes.get(),
            evictions: self.store.stats().evictions,
            sent_bytes: self.metrics.served_bytes.get(),
            cpu: scaling::cpu_time(),
            resident_bytes: memory.usage().resident,
            capacity_bytes: memory.capacity_bytes(),
        }
    }

    /// Brings the metrics that mirror counts of memory up to date.
    pub fn publish_gauges(&self) {
        self.metrics().statement_jobs.set(flightcache_guard::open_jobs() as i64);
        self.metrics().statement_memory_bytes.set(flightcache_guard::allocated_bytes() as i64);
        let (stats, chunks, metrics) = (self.stats(), self.store.stats(), &self.metrics);
        let gauges = [
            (&metrics.capacity_bytes, stats.capacity_bytes),
            (&metrics.resident_bytes, stats.resident_bytes),
            (&metrics.in_flight_bytes, stats.in_flight_bytes),
            (&metrics.streaming_bytes, stats.streaming_bytes),
            (&metrics.resident_chunks, stats.resident_chunks),
            (&metrics.result_capacity_bytes, stats.result_capacity_bytes),
            (&metrics.result_bytes, stats.result_bytes),
            (&metrics.footer_bytes, stats.footer_bytes),
            (&metrics.resident_footers, stats.resident_footers),
            (&metrics.disk_capacity_bytes, stats.disk_capacity_bytes),
            (&metrics.disk_bytes, stats.disk_bytes),
            (&metrics.disk_records, stats.disk_records),
            (&metrics.disk_directories_off, stats.disk_directories_off),
        ];
        for (gauge, value) in gauges {
            gauge.set(value as i64);
        }
        self.cluster().publish_gauges(metrics);
        self.publish_scratch_gauges();
        let counters = [
            (&metrics.chunk_hits, chunks.hits),
            (&metrics.chunk_misses, chunks.misses),
            (&metrics.chunk_joins, chunks.joined),
            (&metrics.evictions, chunks.evictions),
            (&metrics.rejections, chunks.rejected),
        ];
        for (counter, value) in counters {
            counter.inc_by(value.saturating_sub(counter.get()));
        }
    }
}

/// Those with the most uses, the most used first; of equal ones the first by name. Each comes with its uses and bytes.
fn most_used<K: Ord>(all: impl IntoIterator<Item = (K, (u64, u64))>, most: usize) -> Vec<(K, (u64, u64))> {
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by(|(a, (a_uses, _)), (b, (b_uses, _))| b_uses.cmp(a_uses).then_with(|| a.cmp(b)));
    all.truncate(most);
    all
}
