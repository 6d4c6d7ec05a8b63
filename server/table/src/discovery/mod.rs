//! Discovers tables that nobody has declared, by listing the sources.
//!
//! ```text
//!  source --walk.rs--> folder.rs --verdict.rs--> locations --naming.rs--> names, with the lowest precedence in the registry
//! ```
//!
//! Each node searches independently, and persists nothing. The first search starts with the server. A later search starts when a
//! request lists tables and the last result is older than the source's freshness bound. An unknown name causes only a few folders
//! to be listed (`lookup.rs`). An idle server therefore makes no requests, and neither does a caller who may read nothing in a
//! source.
//!
//! A search runs in its own task, so a cancelled request does not affect other requests. If a search panics, the previously found
//! tables remain.
//!
//! Tests: `server/engine/src/engine/discovery_tests.rs`, `ci/tests/test_discovery.py`.

mod folder;
mod lookup;
mod naming;
#[cfg(test)]
mod tests;
mod verdict;
mod walk;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_object::{ChangeLog, Demand, SourceRegistry};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

pub(crate) use self::folder::{Evidence, Folder, Subfolder, ambiguous};
use self::verdict::{Standing, Verdict};
use self::walk::{Found, Walk};
use crate::definition::{TableDefinition, is_within, overlaps};

/// Maximum time that requests wait for the first table discovery in a source, or for a discovery that a refresh has triggered.
/// It is counted from the start of the discovery.
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// Maximum time that requests wait for a routine repeat of table discovery, counted from its start. After that, they continue
/// with the tables that are already known.
const LATER_WAIT: Duration = Duration::from_secs(2);
/// The rate limit of table discovery: each request to the object store adds this much to the pause before the next search.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of requests that a search for tables may make without lengthening the pause before the next search.
const FREE_REQUESTS: usize = 100;
/// The burst size of the rate limit on lookups of unknown table names that find nothing. Together, such lookups may make as many
/// store requests as this many full searches of the source.
const FRUITLESS_BURST: u32 = 3;
/// Sets the rate limit for table searches that find nothing. The interval between such searches is this duration times the
/// number of store requests in a full search. For example, 30 requests give one search per minute. The interval is clamped
/// between `MIN_FRUITLESS_PAUSE` and `MAX_FRUITLESS_PAUSE`.
const FRUITLESS_PAUSE: Duration = Duration::from_secs(2);
const MIN_FRUITLESS_PAUSE: Duration = Duration::from_secs(10);
const MAX_FRUITLESS_PAUSE: Duration = Duration::from_mins(10);
/// The delay before table discovery is retried after it failed to list a source's root. If the source's listings expire sooner,
/// that shorter time applies.
const RETRY: Duration = Duration::from_secs(5);

/// The reason why the folder of a Delta or Iceberg table is a table.
pub const HAS_METADATA: &str = "it has the metadata of Delta or Iceberg";

/// The tables by their names in the registry. All names are in lower case.
pub(crate) type Names = BTreeMap<String, Discovered>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Discovered {
    pub(crate) url: String,
    pub(crate) verdict: Verdict,
    /// If this table lost its preferred name in a name collision, the URL of the table that got the name.
    pub(crate) beaten_by: Option<String>,
}

impl Discovered {
    /// Returns the text of the table's definition.
    pub(crate) fn text(&self) -> String {
        if self.verdict.runs.is_some() { TableDefinition::of_runs(&self.url).to_string() } else { self.url.clone() }
    }

    /// Returns a warning if the table is called `name` because another path has taken its natural name.
    pub(crate) fn clash(&self, name: &str) -> Option<String> {
        let other = self.beaten_by.as_ref().filter(|_| self.verdict.standing > Standing::Doubtful)?;
        Some(format!("{} is named {}, because {other} spells the same name", self.url, name.replace('/', ".")))
    }
}

/// The results of the last searches, not filtered by any caller's rights.
#[derive(Clone, Debug, Default)]
pub struct DiscoveryReport {
    /// The folders that were classified, and the files that are listed as tables.
    pub paths: Vec<JudgedPath>,
    /// The roots of the sources in which tables may have been missed, each with the cause.
    pub gaps: Vec<(String, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JudgedPath {
    pub url: String,
    /// The path's name in the registry, if the path is a table.
    pub name: Option<String>,
    /// Whether lists of tables show the name. An unlisted name can still be queried.
    pub is_listed: bool,
    /// Why the path is, or is not, a table.
    pub reason: &'static str,
    /// A warning if another path has taken this path's name, or if this path holds the output folders of several runs of a batch
    /// job.
    pub problem: Option<String>,
}

/// Discovers the tables of the sources. It finds nothing until `start` is called.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    /// The search state of each source. The lock is never held across an await. Names are published while it is held, so that
    /// updates stay in order.
    searches: Mutex<Vec<Search>>,
    runtime: OnceLock<Handle>,
    names: watch::Sender<Arc<Names>>,
}

#[derive(Debug)]
struct Search {
    walk: Arc<Walk>,
    /// The result of the last search, or `None` until the first search has ended.
    found: Option<Found>,
    was_listed: bool,
    /// When each name that would hide a known table was last looked up.
    earlier_names: HashMap<Arc<[String]>, Instant>,
    /// When the last search began.
    began: Instant,
    changes: Arc<ChangeLog>,
    /// Whether a user has requested a refresh of an unknown table name. If so, the next search for tables starts immediately,
    /// and replaces any search in progress.
    is_demanded: bool,
    /// When the search that produced `found` began.
    found_at: Option<Instant>,
    fruitless: FruitlessSearches,
    /// Number of store requests made by lookups that found no table. Once they add up to the cost of one full search, they are
    /// charged to the rate limiter `fruitless`.
    fruitless_requests: usize,
    /// The most recent unknown names, newest first.
    missed: VecDeque<String>,
    /// The last lookup. A lookup's task holds this lock until it ends or panics, and takes it before the lock of
    /// `Discovery::searches`.
    last_lookup: Arc<tokio::sync::Mutex<Option<lookup::LastLookup>>>,
    /// The rate limiter for the table searches that users force by refreshing an unknown table name. The limiter is reset when
    /// a search finds a change. Searches that queries trigger have a separate limiter.
    demands: FruitlessSearches,
    /// The search in flight: a token that is cancelled when the search ends, and the time until which requests wait for it.
    running: Option<(CancellationToken, Instant)>,
}

/// A token bucket that limits how often unknown table names may cause searches that find nothing. It stores the time at which
/// the bucket is full again.
#[derive(Debug)]
struct FruitlessSearches(Instant);

impl FruitlessSearches {
    fn pause(requests: usize) -> Duration {
        (FRUITLESS_PAUSE * requests as u32).clamp(MIN_FRUITLESS_PAUSE, MAX_FRUITLESS_PAUSE)
    }

    fn allows(&self, now: Instant, requests: usize) -> bool {
        self.0 - now <= Self::pause(requests) * (FRUITLESS_BURST - 1)
    }

    fn add(&mut self, began: Instant, requests: usize) {
        self.0 = self.0.max(began) + Self::pause(requests);
    }
}

impl Search {
    fn is_due(&self, now: Instant, misses_name: bool) -> bool {
        // An unknown table name triggers a full search only if the source has changed, or if the last search had an error and so
        // may have missed the table.
        let has_paused = now - self.began >= self.pause()
            && (!misses_name || self.has_changed() || self.found.as_ref().is_none_or(|it| self.has_failed(it)));
        // If the store rejected the last search, for example because of a wrong key, retry immediately, so that the first query
        // after a fix works. Another rejection costs only one request, just like a rejected query of a URL.
        (has_paused || self.found.as_ref().is_some_and(|found| found.is_refused))
            && self.running.as_ref().is_none_or(|(ended, _)| ended.is_cancelled())
    }

    /// Returns whether a change to the source's files has been recorded since the last search for tables began.
    fn has_changed(&self) -> bool {
        self.changes.overlapping(self.walk.root(), &[Demand::Check, Demand::Drop]) >= Some(self.began)
    }

    /// Returns whether a URL outside the known tables was refreshed since the last search began.
    fn may_have_refreshed_new_table(&self) -> bool {
        let root = self.walk.root();
        let is_new = |(url, at): &(String, Instant)| {
            let mut paths = self.found.iter().flat_map(|found| &found.paths);
            *at >= self.began && overlaps(url, root) && !paths.any(|(table, it)| it.is_listed() && is_within(url, table))
        };
        self.changes.overlapping(root, &[Demand::Check]) >= Some(self.began)
            && self.changes.records(&[Demand::Check]).iter().any(is_new)
    }

    fn has_failed(&self, found: &Found) -> bool {
        found.failed.iter().any(|folder| folder == self.walk.root())
    }

    /// Returns the minimum time between the start of the last search and the start of the next.
    fn pause(&self) -> Duration {
        let Some(found) = &self.found else { return Duration::ZERO };
        let ttl = match self.walk.ttl() {
            _ if self.has_changed() => Duration::ZERO,
            ttl if self.has_failed(found) => ttl.min(RETRY),
            ttl => ttl,
        };
        ttl.max(PAUSE * found.requests.saturating_sub(FREE_REQUESTS) as u32)
    }
}

impl Discovery {
    /// Starts searching the sources with the given `roots`, on the current runtime. The folders in `excluded` are skipped.
    pub(crate) fn start(
        self: &Arc<Self>,
        sources: &SourceRegistry,
        roots: &[String],
        excluded: &[String],
        ledger: &Arc<Ledger>,
        changes: &Arc<ChangeLog>,
    ) {
        // A source within another source is searched as a folder of the outer source, unless an excluded source lies between
        // them.
        let is_outermost = |root: &&String| {
            let around = roots.iter().chain(excluded).filter(|other| other != root && root.starts_with(*other));
            around.max_by_key(|other| other.len()).is_none_or(|other| excluded.contains(other))
        };
        let search = |root: &String| Search {
            walk: Arc::new(Walk::new(sources, root, excluded, ledger)),
            found: None,
            was_listed: false,
            earlier_names: HashMap::new(),
            began: Instant::now(),
            changes: Arc::clone(changes),
            is_demanded: false,
            found_at: None,
            fruitless: FruitlessSearches(Instant::now()),
            fruitless_requests: 0,
            missed: VecDeque::new(),
            last_lookup: Arc::default(),
            demands: FruitlessSearches(Instant::now()),
            running: None,
        };
        if !roots.is_empty() && self.runtime.set(Handle::current()).is_ok() {
            *self.searches.lock() = roots.iter().filter(is_outermost).map(search).collect();
            self.begin_due(false, &Caller::everybody());
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.runtime.get().is_some()
    }

    pub(crate) fn names(&self) -> Arc<Names> {
        Arc::clone(&self.names.borrow())
    }

    /// Returns whether the whole table with this name was deleted or replaced after the last search began.
    pub(crate) fn may_be_gone(&self, name: &str) -> bool {
        let names = self.names();
        let Some(Discovered { url, .. }) = names.get(name) else { return false };
        let is_dropped = |search: &Search| search.changes.covering(url, &[Demand::Drop]) > search.found_at;
        self.searches.lock().iter().any(|search| url.starts_with(search.walk.root()) && is_dropped(search))
    }

    /// Returns the roots of the sources in which tables may have been missed, each with the cause. With `is_total`, returns only
    /// the sources that have never been listed.
    pub(crate) fn gaps(&self, is_total: bool) -> Vec<(String, String)> {
        let gap = |search: &Search| {
            let cause = search.found.as_ref().map_or(Some("the search has not ended yet".to_owned()), |found| found.gap.clone());
            Some((search.walk.root().to_owned(), cause?))
        };
        self.searches.lock().iter().filter(|search| !is_total || !search.was_listed).filter_map(gap).collect()
    }

    pub(crate) fn report(&self) -> DiscoveryReport {
        let names = self.names();
        let by_url: BTreeMap<_, _> = names.iter().map(|(name, table)| (&table.url, (name, table))).collect();
        let judged = |(url, verdict): (&String, &Verdict)| {
            let named = by_url.get(url);
            let runs = verdict.runs.as_deref().filter(|runs| runs.len() > 1 && verdict.is_listed());
            JudgedPath {
                url: url.clone(),
                name: named.map(|(name, _)| (*name).clone()),
                is_listed: verdict.is_listed(),
                reason: verdict.reason,
                problem: runs
                    .map(|runs| ambiguous(url, runs).message)
                    .or_else(|| named.and_then(|(name, table)| table.clash(name))),
            }
        };
        let gaps = self.gaps(false);
        let searches = self.searches.lock();
        let paths = searches.iter().flat_map(|search| &search.found).flat_map(|found| &found.paths);
        DiscoveryReport {
            paths: paths.filter(|(url, verdict)| url.ends_with('/') || verdict.is_listed()).map(judged).collect(),
            gaps,
        }
    }

    /// Returns a folder that satisfies `is_visible`, and belongs to a `DuckLake`, with the advice on how to read it.
    pub(crate) fn ducklake_advice(&self, is_visible: impl Fn(&str) -> bool) -> Option<String> {
        let path = self.report().paths.into_iter().find(|path| path.reason == verdict::OF_DUCKLAKE && is_visible(&path.url))?;
        Some(format!("{} is not listed, because {}", path.url, path.reason))
    }

    /// Waits for the searches in flight, however long they take.
    pub(crate) async fn finish(&self) {
        let running: Vec<_> = self.searches.lock().iter().filter_map(|search| search.running.clone()).collect();
        for (ended, _) in running {
            ended.cancelled().await;
        }
    }

    /// Makes the next request that uses discovery start a full search of each source. Unknown names trigger this, so it is rate
    /// limited.
    pub(crate) fn demand_search(&self) {
        let now = Instant::now();
        for search in self.searches.lock().iter_mut() {
            let requests = search.found.as_ref().map_or(0, |found| found.requests);
            if search.demands.allows(now, requests) {
                search.demands.add(now, requests);
                search.is_demanded = true;
            }
        }
    }

    /// Starts the searches that are due, and waits a limited time for all searches in flight.
    pub(crate) async fn refresh(self: &Arc<Self>, misses_name: bool, caller: &Caller) {
        let Some(runtime) = self.runtime.get() else { return };
        for (ended, deadline) in self.begin_due(misses_name, caller) {
            // Wait on the server's runtime, because a statement's threads have no timer.
            let _ = runtime.spawn(async move { timeout_at(deadline, ended.cancelled()).await }).await;
        }
    }

    /// Starts table discovery in each source where it is due. For each running search that is still worth waiting for, returns a
    /// token that is cancelled when the search ends, and the deadline for waiting.
    fn begin_due(self: &Arc<Self>, misses_name: bool, caller: &Caller) -> Vec<(CancellationToken, Instant)> {
        let Some(runtime) = self.runtime.get() else { return Vec::new() };
        let now = Instant::now();
        let mut searches = self.searches.lock();
        for (at, search) in searches.iter_mut().enumerate() {
            if caller.readable_within(search.walk.root()).is_empty() {
                continue;
            }
            let is_demanded = std::mem::take(&mut search.is_demanded) || search.may_have_refreshed_new_table();
            if is_demanded || search.is_due(now, misses_name) {
                search.began = now;
                let ended = CancellationToken::new();
                search.running =
                    Some((ended.clone(), now + if search.found.is_some() && !is_demanded { LATER_WAIT } else { FIRST_WAIT }));
                let (discovery, walk, ends) = (Arc::downgrade(self), Arc::clone(&search.walk), ended.drop_guard());
                runtime.spawn(async move {
                    let found = walk.run(None).await;
                    if let Some(discovery) = discovery.upgrade() {
                        discovery.publish(at, found, now);
                    }
                    drop(ends);
                });
            }
        }
        let running = searches.iter().filter_map(|search| search.running.clone());
        running.filter(|(ended, deadline)| !ended.is_cancelled() && now < *deadline).collect()
    }

    fn publish(&self, at: usize, mut found: Found, began: Instant) {
        let mut searches = self.searches.lock();
        let search = &mut searches[at];
        if search.found_at > Some(began) {
            return;
        }
        search.found_at = Some(began);
        search.was_listed |= !search.has_failed(&found);
        let earlier = search.found.take().unwrap_or_default();
        // Keep the known tables of folders that could not be listed, so that an outage or an expired credential removes no table.
        for (url, verdict) in &earlier.paths {
            if found.failed.iter().any(|folder| url.starts_with(folder) || verdict.runs.is_some() && folder.starts_with(url)) {
                found.paths.insert(url.clone(), verdict.clone());
            }
        }
        if found.paths != earlier.paths {
            search.demands = FruitlessSearches(began);
        }
        let source = search.walk.root();
        if let Some(cause) = found.gap.as_ref().filter(|_| found.gap != earlier.gap) {
            flightcache_base::log!(warn, source, cause, "some tables may not have been discovered");
        }
        if found.paths != earlier.paths || earlier.requests == 0 {
            let tables = found.paths.values().filter(|verdict| verdict.is_listed()).count();
            flightcache_base::log!(info, source, tables, requests = found.requests, "discovered tables");
        }
        search.found = Some(found);
        self.publish_names(&searches);
    }

    fn publish_names(&self, searches: &[Search]) {
        let names = naming::names(searches.iter().filter_map(|search| Some((search.walk.root(), &search.found.as_ref()?.paths))));
        let known = self.names();
        for cause in names.iter().filter(|(name, _)| !known.contains_key(*name)).filter_map(|(name, table)| table.clash(name)) {
            flightcache_base::log!(warn, cause, "two paths spell the same table name");
        }
        self.names.send_replace(Arc::new(names));
    }
}
