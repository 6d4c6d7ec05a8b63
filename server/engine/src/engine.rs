//! Creates the parts of the engine, and connects them. No part depends on [`Engine`].

#[cfg(test)]
mod deleted_rows_tests;
#[cfg(test)]
mod description_tests;
#[cfg(test)]
mod directory_tests;
#[cfg(test)]
mod discovery_tests;
#[cfg(test)]
mod freshness_tests;
#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod prefetch_tests;
#[cfg(test)]
mod refresh_tests;
#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use flightcache::ConnectOptions;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::history::RequestHistory;
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::record::Recorder;
use flightcache_cluster::Cluster;
use flightcache_datafusion::output_size::ScanHistory;
use flightcache_object::{FetchLimits, SourceRegistry};
use flightcache_proto::action::{Stats, TableInfo, TableRequest};
use flightcache_proto::{Result, SlotMap, Ticket};
use flightcache_scratch::Scratch;
use flightcache_table::Tables;
use flightcache_tiers::disk::{DiskCache, DiskConfig, WriteLimit};
use flightcache_tiers::memory::Memory;

use crate::changes::{CatchUp, Changes, Eraser};
use crate::chunks::Store;
use crate::describe::{Describer, Opener, TableParts};
use crate::footers::FooterCache;
use crate::peers::{Mover, PeerPool, PeerReads, PeerServer};
use crate::plan::{Purpose, ScanPlan, ScanPlanner};
use crate::read_path::ReadPath;
use crate::reports::Reports;
use crate::reuse::ResultCache;
use crate::scan::Scanner;
use crate::warm::{Prefetcher, Warmer};

/// Maximum time to wait at shutdown for each of two steps: storing the refreshes, and finishing the disk cache's open files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of an engine.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Maximum number of bytes that stay cached in memory.
    pub capacity_bytes: u64,
    /// Bytes allowed on top of the capacity, for loads in flight and for data that readers hold.
    pub reserve_bytes: u64,
    /// Number of partitions of the in-memory chunk cache. Each partition has its own lock.
    pub partitions: usize,
    /// The configuration of the cache on local disks.
    pub disk: DiskConfig,
    /// Fraction of the capacity that is reserved for chunks used more than once, so that one-off scans do not evict them.
    pub protected_share: f64,
    /// Whether filter results, partial aggregates and small query results are cached and reused.
    pub reuse: bool,
    /// Maximum time that a load waits for memory.
    pub memory_wait: Duration,
    /// Maximum number of concurrent requests to object stores.
    pub store_requests: usize,
    /// Compressed bytes of row groups that one scan reads ahead.
    pub read_ahead_bytes: u64,
    /// Maximum rate at which chunks are fetched from other servers, in bytes per second.
    pub peer_bytes_per_second: Option<u64>,
    /// Options for connecting and authenticating to other servers.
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

/// The state of a server, independent of the protocols through which clients reach it.
pub struct Engine {
    pub footers: Arc<FooterCache>,
    pub opener: Arc<Opener>,
    pub describer: Arc<Describer>,
    pub peer_server: PeerServer,
    pub mover: Arc<Mover>,
    pub parts: Arc<ReadPath>,
    warmer: Arc<Warmer>,
    pub catch_up: Arc<CatchUp>,
    pub changes: Arc<Changes>,
    pub eraser: Eraser,
    pub reports: Arc<Reports>,
    metrics: Arc<Metrics>,
    history: Arc<RequestHistory>,
    ledger: Arc<Ledger>,
    scan_history: Arc<ScanHistory>,
}

impl Engine {
    /// Creates an engine over `sources`, with an empty memory cache. If there is a `recorder`, requests are recorded in its
    /// trace.
    pub fn new(
        config: &EngineConfig,
        sources: SourceRegistry,
        metrics: Arc<Metrics>,
        cluster: &Arc<Cluster>,
        recorder: Option<Arc<Recorder>>,
    ) -> Result<Arc<Self>> {
        let limits = FetchLimits::new(config.store_requests, metrics.clone());
        let memory = Memory::new(config.capacity_bytes, config.reserve_bytes, config.memory_wait, config.protected_share);
        let nodes = cluster.clone();
        let sources = sources.among(move |url| nodes.is_source_elsewhere(url));
        sources.iter().for_each(|source| source.revalidation().count_in(&metrics.stale_responses));
        let peers = PeerPool::new(cluster.clone(), config.connect.clone(), metrics.clone());
        let reads = PeerReads::new(&peers, config.peer_bytes_per_second, &memory);
        let disk = DiskCache::open(&config.disk, &memory, &metrics)?;
        let tables = Arc::new(Tables::new(sources, limits.clone(), &memory));
        tables.directories().share_listings(reads.clone());
        let (footers, renewed) = FooterCache::new(&memory, disk.clone(), limits.clone(), tables.changes().clone());
        let store = Store::new((&memory, config.partitions), disk, &footers, &limits, (cluster, &reads), &metrics);
        let results = ResultCache::new(&memory, config.reuse, &metrics);
        let opener = Opener::new(&tables, &footers, &store, &limits, cluster);
        let describer = Describer::new(&memory, &footers, cluster, &metrics);
        let planner = ScanPlanner::new(&opener, &describer, &memory, config.reuse, &metrics);
        let scanner = Scanner::new((&opener, &planner), &store, &results, reads.clone(), config.read_ahead_bytes, recorder);
        let parts = Arc::new(ReadPath {
            tables: tables.clone(),
            footers: footers.clone(),
            store: store.clone(),
            results,
            opener: opener.clone(),
            describer: describer.clone(),
            planner: planner.clone(),
            scanner: scanner.clone(),
            peers: peers.clone(),
        });
        let ledger = Arc::default();
        let history = Arc::new(RequestHistory::of_node(cluster.node_id()));
        let warmer = Warmer::new(&parts, &reads, &ledger);
        let catch_up = CatchUp::restore(&opener, &store, &peers);
        let changes = Arc::new(Changes {
            parts: parts.clone(),
            prefetcher: warmer.prefetcher.clone(),
            catch_up: catch_up.clone(),
            renewed: Some(renewed).into(),
        });
        let reports = Arc::new(Reports {
            parts: parts.clone(),
            prefetcher: warmer.prefetcher.clone(),
            ledger: ledger.clone(),
            started_at: std::time::Instant::now(),
            sizing_history: parking_lot::Mutex::default(),
        });
        Ok(Arc::new(Self {
            peer_server: PeerServer { tables, footers: footers.clone(), store: store.clone(), planner, scanner, peers },
            mover: Mover::new(&opener, &store, &reads),
            eraser: Eraser::among(&changes, &history),
            history,
            scan_history: Arc::default(),
            footers,
            opener,
            describer,
            parts,
            warmer,
            catch_up,
            changes,
            reports,
            metrics,
            ledger,
        }))
    }

    pub fn tables(&self) -> &Tables {
        &self.opener.tables
    }

    pub fn sources(&self) -> &SourceRegistry {
        self.tables().sources()
    }

    pub fn stats(&self) -> Stats {
        self.reports.stats()
    }

    /// Plans a scan that is about to run, with confirmed versions, and remembers it for prefetching.
    pub async fn plan_to_read(
        &self,
        purpose: Purpose,
        ticket: &Ticket,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<ScanPlan>> {
        let plan = self.parts.plan_to_read(purpose, ticket, caller, meter).await?;
        if purpose == Purpose::Read && matches!(ticket, Ticket::Scan(_)) {
            self.prefetcher().observe_plan(&plan);
        }
        Ok(plan)
    }

    /// Describes a table for a client's query planner. With `now`, its cached metadata is invalidated first.
    pub async fn describe(
        &self,
        request: TableRequest,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(TableInfo, TableParts)> {
        if request.now {
            self.opener.invalidate_url(&request.url, caller).await?;
            self.catch_up.store_refreshes(false).await;
        }
        self.parts.describe(request, caller, meter).await
    }

    pub fn planner(&self) -> &Arc<ScanPlanner> {
        &self.parts.planner
    }

    /// Returns the scanner, which executes scan plans.
    pub fn scanner(&self) -> &Arc<Scanner> {
        &self.parts.scanner
    }

    /// Returns the cache of reusable results.
    pub fn results(&self) -> &Arc<ResultCache> {
        &self.parts.results
    }

    /// Returns the store of scratch datasets, or `None` without `--scratch-capacity`.
    pub fn scratch(&self) -> Option<&Arc<Scratch>> {
        self.sources().scratch()
    }

    /// Returns the warmer, which preloads the tables that warm rules select, and keeps them cached.
    pub fn warmer(&self) -> &Arc<Warmer> {
        &self.warmer
    }

    pub fn prefetcher(&self) -> &Prefetcher {
        &self.warmer.prefetcher
    }

    /// Returns the pool of connections to other servers.
    pub fn peers(&self) -> &Arc<PeerPool> {
        &self.parts.peers
    }

    /// Returns the server's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Returns the log of the slowest recent requests.
    pub fn history(&self) -> &Arc<RequestHistory> {
        &self.history
    }

    /// Returns the ledger of each user's usage of this node.
    pub fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// Returns the output sizes of recent SQL scans. They are used to decide whether to distribute a statement across the
    /// cluster.
    pub fn scan_history(&self) -> &Arc<ScanHistory> {
        &self.scan_history
    }

    /// Returns the current slot map of this node's zone.
    ///
    /// A request that needs the map more than once should keep the first result, because the map may change.
    pub fn slot_map(&self) -> Arc<SlotMap> {
        self.cluster().slot_map()
    }

    /// Returns this node's view of the cluster.
    pub fn cluster(&self) -> &Arc<Cluster> {
        self.parts.peers.cluster()
    }

    /// Returns the recorder of the access trace, if tracing is on.
    pub fn recorder(&self) -> Option<&Arc<Recorder>> {
        self.parts.scanner.recorder()
    }

    /// Returns the store, which loads and caches column chunks.
    pub fn store(&self) -> &Arc<Store> {
        &self.parts.store
    }

    /// Writes the contents of memory to disk, hottest first, until the deadline.
    pub async fn persist(&self, deadline: tokio::time::Instant) {
        // Data that is not written by the deadline is later read from the store again.
        let _ = tokio::time::timeout_at(deadline, self.parts.store.tiers.persist()).await;
    }

    /// Closes the disk cache, so that another server can open its directories.
    pub async fn close_disks(&self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.catch_up.store_last_refreshes()).await;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.parts.store.disk().close()).await;
    }

    /// Changes the capacity of the memory cache.
    pub fn set_capacity(&self, capacity_bytes: u64, caller: &Caller) -> Result<()> {
        caller.check_manage()?;
        caller.audit(&format!("set capacity to {capacity_bytes} bytes"), "", 0, 0, "ok");
        self.parts.store.memory().set_capacity(capacity_bytes);
        self.parts.results.shrink_to_share();
        self.reports.restart_sizing();
        Ok(())
    }
}
