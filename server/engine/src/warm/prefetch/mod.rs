//! Prefetching: when a table has new files, the server repeats the scans that users have recently run on it.
//!
//! ```text
//!  a user's scan --occurrence.rs, window.rs--> history.rs <--> peers.rs, file.rs
//!                                                  |
//!  a refresh, a write, a new snapshot, check.rs --schedule.rs--> run.rs --scan/gate.rs--> the caches
//! ```
//!
//! - **Tasks.** The scheduler of `warm/` starts them. A table has at most one task, which is aborted with the scheduler or
//!   when the table is forgotten. An error or a panic ends only that task, and the next change or check starts another.
//! - **Locks.** `history` is never held across an await, and is taken before the locks of the ledger, the log of changes and the
//!   seen states. `file` is held while the file is written, and is taken before `history`.
//!
//! Tests: `server/engine/src/engine/prefetch_tests.rs`, `ci/tests/test_prefetch.py`.

mod check;
mod file;
mod history;
mod occurrence;
mod peers;
mod run;
mod schedule;
mod window;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_datafusion::ScanOutline;
use flightcache_object::Demand;
use flightcache_proto::action::PrefetchStats;
use flightcache_proto::{ErrorKind, NodeState, Populate, ScanRequest};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::file::{FORMAT, ScanFile, Stored};
use self::history::{History, Removals, Table, TableRecord, overlap};
pub use self::occurrence::Occurrence;
use self::peers::Informed;
pub(super) use self::peers::Message;
use self::schedule::{Job, SAVINGS_DIVISOR};
use crate::plan::ScanPlan;
use crate::rate::Rate;
use crate::read_path::ReadPath;
use crate::scan::Gate;

const PEER_SYNC_INTERVAL: Duration = Duration::from_secs(1);
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time to wait for the data directory.
const FILE_PATIENCE: Duration = Duration::from_secs(2);
/// Maximum time for which a restarted node waits for the rest of its cluster. Without them, it would own their row groups too.
const CLUSTER_PATIENCE: Duration = Duration::from_mins(1);
/// Maximum number of tables on which a node works at a time.
const MAX_TASKS: usize = 4;

/// Remembers the scans that recur, and repeats them on new files.
pub struct Prefetcher {
    parts: Arc<ReadPath>,
    ledger: Arc<Ledger>,
    is_on: AtomicBool,
    has_joined: AtomicBool,
    history: Mutex<History>,
    file: Arc<tokio::sync::Mutex<Option<ScanFile>>>,
    /// Number of nodes when a table was last used.
    nodes: AtomicUsize,
    /// The start on Tokio's clock, and in milliseconds since 1970.
    started: (Instant, u64),
}

fn caller() -> Caller {
    super::background_caller("(prefetch)")
}

fn wall_clock_ms() -> u64 {
    chrono::Utc::now().timestamp_millis().unsigned_abs()
}

impl Prefetcher {
    pub(super) fn new(parts: &Arc<ReadPath>, ledger: &Arc<Ledger>) -> Arc<Self> {
        Arc::new(Self {
            parts: Arc::clone(parts),
            ledger: Arc::clone(ledger),
            is_on: AtomicBool::new(false),
            has_joined: AtomicBool::new(false),
            history: Mutex::new(History::new()),
            file: Arc::default(),
            nodes: AtomicUsize::new(0),
            started: (Instant::now(), wall_clock_ms()),
        })
    }

    /// Turns prefetching on, with the scans that are stored in `directory`. If `is_on` is false, those scans are deleted.
    pub async fn open(&self, is_on: bool, directory: Option<PathBuf>) {
        self.is_on.store(is_on, Ordering::Relaxed);
        let Some(directory) = directory else { return };
        let Ok((file, stored)) = spawn_blocking(move || ScanFile::open(&directory)).await else { return };
        *self.file.lock().await = Some(file);
        self.nodes.store(stored.nodes, Ordering::Relaxed);
        let mut history = self.history.lock();
        history.remove(stored.removals);
        for (table, credit) in stored.tables.into_iter().filter(|_| is_on) {
            let used_ms = table.used_ms;
            let state = stored.states.get(&table.definition).copied();
            let Some(progress) = history.merge(table) else { continue };
            progress.used_ms = used_ms;
            progress.checks.credit = credit;
            progress.seen_state = state;
            progress.is_restored = true;
            progress.noticed_at = Some(Instant::now());
            progress.note_change(Instant::now());
        }
        history.expire(self.now_ms());
        history.is_unstored = true;
    }

    /// Stops all work, and stores the scans.
    pub async fn close(&self) {
        self.is_on.store(false, Ordering::Relaxed);
        self.history.lock().tables.values_mut().for_each(|table| table.progress.task = None);
        self.history.lock().is_unstored = true;
        self.save().await;
    }

    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Notes the scans of a user's request.
    pub fn observe(&self, occurrences: &[Arc<Occurrence>]) {
        if occurrences.is_empty() {
            return;
        }
        self.parts.scanner.note_activity();
        let mut history = self.history.lock();
        history.observe(occurrences, self.now_ms());
        for occurrence in occurrences {
            if let Some(table) = history.tables.get_mut(&occurrence.scan.request.url) {
                self.note_use(table);
            }
        }
    }

    /// Notes a scan that a client has requested for a whole table.
    pub(crate) fn observe_plan(&self, plan: &ScanPlan) -> Option<()> {
        let ScanRequest { columns, aggregation, limit: None, rows: None, populate: Populate::Auto, .. } = &plan.request else {
            return None;
        };
        let definition = plan.snapshot.definition.as_ref().filter(|_| self.is_on())?;
        let filters = plan.predicate.as_ref().map_or(Some(Vec::new()), |predicate| predicate.exact_conjuncts())?;
        let request = ScanRequest { columns: columns.clone(), aggregation: aggregation.clone(), ..ScanRequest::default() };
        let outline = ScanOutline::new(request, filters, Arc::clone(&plan.table));
        let location = plan.snapshot.summary.as_ref().map(|summary| summary.location.as_str());
        self.observe(&[Occurrence::of(&outline, definition, location)?]);
        Some(())
    }

    /// Notes that a client has written to `url`.
    pub(crate) fn note_write(&self, url: &str) {
        for table in self.history.lock().tables.values_mut().filter(|table| overlap(url, &table.record.location)) {
            table.progress.note_change(Instant::now());
        }
    }

    /// Cancels the work on the tables that overlap `urls`, and removes their scans from memory and from the file.
    pub(crate) async fn forget(&self, urls: &[&str]) {
        self.remove(urls.iter().map(|url| ((*url).to_owned(), self.now_ms())).collect()).await;
    }

    /// Like `forget`, for the scans that were remembered before the time that each URL comes with.
    pub(crate) async fn remove(&self, removals: Removals) {
        let cancelled = self.history.lock().remove(removals);
        if cancelled.is_empty() {
            return;
        }
        for task in cancelled.into_iter().filter_map(|progress| progress.task).collect::<Vec<_>>() {
            task.abort();
            let _aborted = task.await;
        }
        self.save().await;
    }

    /// Returns this node's statistics, unless prefetching is off, and updates the metrics that mirror them.
    pub fn stats(&self) -> Option<PrefetchStats> {
        let metrics = self.parts.store.metrics();
        let mut history = self.history.lock();
        metrics.prefetch_used_row_groups.inc_by(std::mem::take(&mut history.used_row_groups));
        history.tables.values_mut().for_each(|table| self.look(table));
        let tables = || history.tables.values();
        self.is_on().then(|| PrefetchStats {
            tables: tables().count() as u64,
            scans: tables().map(|table| table.record.scans.len() as u64).sum(),
            pending: tables().filter(|table| table.progress.task.is_some() || table.progress.changed_at.is_some()).count() as u64,
            checks: metrics.prefetch_checks.get(),
            store_bytes: metrics.prefetch_bytes.get(),
            row_groups: metrics.prefetch_row_groups.get(),
            used_row_groups: metrics.prefetch_used_row_groups.get(),
        })
    }

    /// Learns the remembered scans of the other nodes, lets the work start, and then keeps exchanging them.
    pub(super) async fn share(&self) {
        let mut informed = Informed::new();
        // A node that returns learns of the evictions that it has missed before it starts any work.
        self.exchange(&mut informed).await;
        let joining = async {
            let nodes = self.nodes.load(Ordering::Relaxed);
            if nodes > 1 {
                let whole =
                    self.cluster().until(|map| map.nodes().iter().filter(|it| it.state == NodeState::Active).count() >= nodes);
                let _smaller = timeout(CLUSTER_PATIENCE, whole).await;
                self.exchange(&mut Informed::new()).await;
            }
            self.has_joined.store(true, Ordering::Relaxed);
        };
        let sharing = async {
            while self.is_on() && self.cluster().gossip_addr().is_some() {
                sleep(PEER_SYNC_INTERVAL).await;
                self.exchange(&mut informed).await;
            }
        };
        tokio::join!(joining, sharing, std::future::pending::<()>());
    }

    /// Periodically expires old scans, and stores the others.
    pub(super) async fn store(&self) {
        loop {
            self.history.lock().expire(self.now_ms());
            self.save().await;
            sleep(STORE_INTERVAL).await;
        }
    }

    /// Starts the prefetches and checks that are due. They are cancelled with `ended`.
    pub(super) fn start_due_work(self: &Arc<Self>, rate: &Arc<Rate>, ended: &CancellationToken) {
        if !self.is_on() || !self.has_joined.load(Ordering::Relaxed) {
            return;
        }
        let mut history = self.history.lock();
        history.tables.values_mut().for_each(|table| self.look(table));
        let (busy, mut idle): (Vec<_>, Vec<_>) = history.tables.values_mut().partition(|table| table.progress.task.is_some());
        idle.sort_by_key(|table| (table.progress.changed_at.is_none(), table.progress.changed_at));
        let due = idle.into_iter().filter_map(|table| Some((table.progress.take_job(Instant::now(), self.now_ms())?, table)));
        for (job, Table { record, progress }) in due.take(MAX_TASKS.saturating_sub(busy.len())) {
            let work = Arc::clone(self).work(job, record.clone(), Arc::new(Gate::new(Arc::clone(rate), progress.used_tick)));
            let work = ended.clone().run_until_cancelled_owned(Box::pin(work));
            progress.task = Some(AbortOnDropHandle::new(tokio::spawn(work)));
        }
    }

    /// Notes a table's changes since the last look.
    fn look(&self, Table { record, progress }: &mut Table) {
        progress.task.take_if(|task| task.is_finished());
        // A file that a read finds overwritten is no reason to list its directory, as the job may still be writing.
        let changes = self.parts.tables.changes();
        let demands = &[Demand::Poll, Demand::Check];
        let folder = flightcache_object::fixed_folder(&record.location);
        let announced = changes.overlapping(folder, demands);
        let replaced = changes.covering(&record.location, &[Demand::Drop]);
        let seen = self.parts.opener.seen_states.of(&record.location).filter(|(state, _)| Some(*state) != progress.seen_state);
        if let Some(at) = announced.max(replaced).max(seen.map(|(_, at)| at)).filter(|at| Some(*at) > progress.noticed_at) {
            let before = progress.noticed_at.replace(at);
            // The log knows a glob only by its folder, which other tables may share.
            let is_own = |(url, at): &(String, Instant)| Some(*at) > before && overlap(url, &record.location);
            if folder == record.location
                || seen.is_some_and(|(_, at)| Some(at) > before)
                || changes.records(demands).iter().any(is_own)
            {
                progress.note_change(at);
            }
        }
    }

    /// Makes the next request list a table again, without starting a prefetch.
    fn expire_listing(&self, table: &mut Table) {
        self.look(table);
        let now = *table.progress.noticed_at.insert(Instant::now());
        self.parts.tables.changes().record_at(&table.record.location, Demand::Poll, now);
    }

    /// Updates a table's progress after a possible use on any node. Users have already scanned the state that is first remembered.
    fn note_use(&self, Table { record, progress }: &mut Table) {
        if progress.noticed_at.is_none() {
            let seen = self.parts.opener.seen_states.of(&record.location);
            progress.noticed_at = Some(seen.map_or_else(Instant::now, |(_, at)| at));
            progress.seen_state = seen.map(|(state, _)| state);
            progress.done_state = progress.seen_state;
        }
        if record.used_ms > progress.used_ms {
            progress.used_ms = record.used_ms;
            progress.used_tick = self.parts.store.memory().now();
            progress.unused = 0;
            self.nodes.store(self.cluster().all_zones_map().nodes().len(), Ordering::Relaxed);
        }
    }

    async fn work(self: Arc<Self>, job: Job, table: TableRecord, gate: Arc<Gate>) {
        let meter = ScanMeter::charged_to(&self.ledger, &caller());
        meter.speculate(Arc::clone(&gate) as _);
        meter.reads(&table.location);
        let outcome = match job {
            Job::Prefetch(since) => self.prefetch(&table, since, &gate, &meter).await,
            Job::Check => self.check(&table, &meter).await,
        };
        self.parts.store.metrics().prefetch_bytes.inc_by(meter.store_bytes.load(Ordering::Relaxed));
        let Err(error) = outcome else { return };
        // An outage or a further change ends by itself. After any other error, the prefetch counts as unused.
        let is_wasted = job != Job::Check && !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Changed);
        let was_failing = self.update(&table, |Table { record, progress }| {
            progress.unused += u32::from(is_wasted && record.used_ms == table.used_ms);
            progress.checks.agreed = None;
            std::mem::replace(&mut progress.is_failing, true)
        });
        if was_failing == Some(false) {
            // The error's message is not logged, because it may quote a user's filter.
            flightcache_base::log!(warn, table = table.location, cause = error.kind.as_str(), "a table cannot be prefetched");
        }
    }

    /// Writes the file if it is outdated. A write that takes too long goes on in the background.
    async fn save(&self) {
        let write = async {
            let mut file = Arc::clone(&self.file).lock_owned().await;
            let stored = {
                let mut history = self.history.lock();
                (file.is_some() && std::mem::take(&mut history.is_unstored)).then_some(())?;
                let tables = history.tables.values().map(|table| (table.record.clone(), self.credit(table))).collect();
                // Only other nodes can bring a removed scan back.
                let removals = self.cluster().gossip_addr().map_or_default(|_| history.removals.clone());
                let states =
                    history.tables.iter().filter_map(|(name, table)| Some((name.clone(), table.progress.seen_state?))).collect();
                Stored { format: FORMAT, nodes: self.nodes.load(Ordering::Relaxed), tables, removals, states }
            };
            spawn_blocking(move || file.as_mut().map(|file| file.store(&stored))).await.ok()?
        };
        let _late = timeout(FILE_PATIENCE, write).await;
    }

    /// Returns the number of reads that this node's savings on a table still allow its checks to cost.
    fn credit(&self, Table { record, progress }: &Table) -> i64 {
        progress.checks.credit.saturating_add(self.ledger.saved_requests(&record.location) / SAVINGS_DIVISOR)
    }

    /// Calls `change` with a table, unless the table has been forgotten.
    fn update<T>(&self, table: &TableRecord, change: impl FnOnce(&mut Table) -> T) -> Option<T> {
        self.history.lock().tables.get_mut(&table.definition).map(change)
    }

    /// Returns the time in milliseconds since 1970. It advances at least as fast as Tokio's clock.
    fn now_ms(&self) -> u64 {
        wall_clock_ms().max(self.started.1 + self.started.0.elapsed().as_millis() as u64)
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.parts.peers.cluster()
    }
}
