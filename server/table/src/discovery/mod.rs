//! Tables that nobody declared, found by listing the sources.
//!
//! ```text
//!  source --walk.rs--> folder.rs --verdict.rs--> locations --naming.rs--> names, which the registry shows behind all others
//! ```
//!
//! Each node searches by itself, and stores nothing. The first search begins with the server. A later one begins when a request
//! lists tables that are older than the source's listings may be. An unknown name lists only a few folders (`lookup.rs`). An idle
//! server thus costs nothing. Nor does a caller who may read nothing of a source.
//!
//! A search runs in a task of its own, so a request that leaves disturbs nobody. If it panics, the earlier tables stay.
//!
//! Tests: `ci/tests/test_discovery.py`.

mod folder;
mod lookup;
mod naming;
mod runs;
#[cfg(test)]
mod tests;
mod verdict;
mod walk;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_object::{ChangeLog, Demand, SourceRegistry};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use self::verdict::{Standing, Verdict};
use self::walk::{Found, Walk};
use crate::TableDefinition;
use crate::refresh::{is_within, overlaps};

/// Requests wait for a source's first search, and for one after a refresh, until it has run for so long, …
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// … and for a later one until it has run for so long. Then they go on with the tables that are known.
const LATER_WAIT: Duration = Duration::from_secs(2);
/// The pause after a lookup or a search, for each request that it made.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of requests of a search that cause no pause.
const FREE_REQUESTS: usize = 100;
/// New unknown names may spend the requests of this many searches in vain, …
const FRUITLESS_BURST: u32 = 3;
/// … and then those of one search in this time for each request of a search, within these bounds.
const FRUITLESS_PAUSE: Duration = Duration::from_secs(2);
const MIN_FRUITLESS_PAUSE: Duration = Duration::from_secs(10);
const MAX_FRUITLESS_PAUSE: Duration = Duration::from_mins(10);
/// A search that an error has left without a source's tables is repeated no later than this.
const RETRY: Duration = Duration::from_secs(5);

/// The tables by their names in the registry. All names are in lower case.
pub(crate) type Names = BTreeMap<String, Discovered>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Discovered {
    pub(crate) url: String,
    pub(crate) verdict: Verdict,
    /// The URL that has the name which this table's path spells.
    pub(crate) beaten_by: Option<String>,
}

impl Discovered {
    /// Its definition's text.
    pub(crate) fn text(&self) -> String {
        if self.verdict.runs.is_some() { TableDefinition::of_runs(&self.url).to_string() } else { self.url.clone() }
    }

    /// The warning that another path has its name.
    pub(crate) fn clash(&self, name: &str) -> Option<String> {
        let other = self.beaten_by.as_ref().filter(|_| self.verdict.standing > Standing::Doubtful)?;
        Some(format!("{} is named {}, because {other} spells the same name", self.url, name.replace('/', ".")))
    }
}

/// What the last searches have found, whoever may read it.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct DiscoveryReport {
    /// The folders that were judged, and the files that are listed as tables.
    pub paths: Vec<JudgedPath>,
    /// The roots of the sources whose tables may not all be known, each with the cause.
    pub gaps: Vec<(String, String)>,
}

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JudgedPath {
    pub url: String,
    /// Its name in the registry, if it is a table.
    pub name: Option<String>,
    /// A name that is not listed still resolves.
    pub is_listed: bool,
    /// Why it is a table, or is none.
    pub reason: &'static str,
    /// Another path has its name, or it has the folders of several runs.
    pub problem: Option<String>,
}

/// It finds nothing until it is started.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    /// The lock guards the states only, and is never held across an await. Names are published under it, so they stay in order.
    searches: Mutex<Vec<Search>>,
    runtime: OnceLock<Handle>,
    names: watch::Sender<Arc<Names>>,
}

#[derive(Debug)]
struct Search {
    walk: Arc<Walk>,
    /// `None` until the first search has ended.
    found: Option<Found>,
    /// When the last search began.
    began: Instant,
    changes: Arc<ChangeLog>,
    /// An unknown name was refreshed. The next search keeps no pause, and replaces one that is in flight.
    is_demanded: bool,
    /// When the search began that `found` is of.
    found_at: Option<Instant>,
    fruitless: FruitlessSearches,
    /// The requests of fruitless lookups that do not yet add up to one search in `fruitless`.
    fruitless_requests: usize,
    /// The latest unknown names.
    missed: VecDeque<String>,
    /// A lookup's task holds this lock until it ends or panics, and takes the lock of the searches after it.
    last_lookup: Arc<tokio::sync::Mutex<Option<lookup::LastLookup>>>,
    /// The refreshes of unknown names since a search last found a change. They have their own bucket, which readers cannot empty.
    demands: FruitlessSearches,
    /// The search in flight: its end, and until when requests wait for that.
    running: Option<(CancellationToken, Instant)>,
}

/// A token bucket for the searches that unknown names begin in vain. It has the time at which it is full again.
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
        // After an error the tables are in doubt, and the name may well exist.
        let has_paused = now - self.began >= self.pause()
            && (!misses_name || self.has_changed() || self.found.as_ref().is_none_or(|it| self.has_failed(it)));
        // A refused search costs one request, as a refused query of a URL does. The first query after a correction must work.
        (has_paused || self.found.as_ref().is_some_and(|found| found.is_refused))
            && self.running.as_ref().is_none_or(|(ended, _)| ended.is_cancelled())
    }

    /// Returns whether the log has a change in the source since the last search began.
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

    /// The time from the last search to the next.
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
    /// Begins to search the sources with these roots, in the current runtime. The folders in `excluded` are left out.
    pub(crate) fn start(
        self: &Arc<Self>,
        sources: &SourceRegistry,
        roots: &[String],
        excluded: &[String],
        ledger: &Arc<Ledger>,
        changes: &Arc<ChangeLog>,
    ) {
        // A source within another is searched as a folder of that one, unless an excluded one lies between them.
        let is_outermost = |root: &&String| {
            let around = roots.iter().chain(excluded).filter(|other| other != root && root.starts_with(*other));
            around.max_by_key(|other| other.len()).is_none_or(|other| excluded.contains(other))
        };
        let search = |root: &String| Search {
            walk: Arc::new(Walk::new(sources, root, excluded, ledger)),
            found: None,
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
            *self.searches() = roots.iter().filter(is_outermost).map(search).collect();
            self.begin_due(false, &Caller::everybody());
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.runtime.get().is_some()
    }

    pub(crate) fn names(&self) -> Arc<Names> {
        Arc::clone(&self.names.borrow())
    }

    /// The roots of the sources whose tables may not all be known, each with the cause.
    pub(crate) fn gaps(&self) -> Vec<(String, String)> {
        let gap = |search: &Search| {
            let cause = search.found.as_ref().map_or(Some("the search has not ended yet".to_owned()), |found| found.gap.clone());
            Some((search.walk.root().to_owned(), cause?))
        };
        self.searches().iter().filter_map(gap).collect()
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
                    .map(|runs| runs::ambiguous(url, runs).message)
                    .or_else(|| named.and_then(|(name, table)| table.clash(name))),
            }
        };
        let gaps = self.gaps();
        let searches = self.searches();
        let paths = searches.iter().flat_map(|search| &search.found).flat_map(|found| &found.paths);
        DiscoveryReport {
            paths: paths.filter(|(url, verdict)| url.ends_with('/') || verdict.is_listed()).map(judged).collect(),
            gaps,
        }
    }

    /// Waits for the searches in flight, however long they take.
    pub(crate) async fn finish(&self) {
        let running: Vec<_> = self.searches().iter().filter_map(|search| search.running.clone()).collect();
        for (ended, _) in running {
            ended.cancelled().await;
        }
    }

    /// Has the next request that needs a search see a new table anywhere. This is for an unknown name, so its rate is bounded.
    pub(crate) fn demand_search(&self) {
        let now = Instant::now();
        for search in self.searches().iter_mut() {
            let requests = search.found.as_ref().map_or(0, |found| found.requests);
            if search.demands.allows(now, requests) {
                search.demands.add(now, requests);
                search.is_demanded = true;
            }
        }
    }

    /// Begins the searches that are due, and waits a little for all that are in flight.
    pub(crate) async fn refresh(self: &Arc<Self>, misses_name: bool, caller: &Caller) {
        let Some(runtime) = self.runtime.get() else { return };
        for (ended, deadline) in self.begin_due(misses_name, caller) {
            // A statement's threads have no timer.
            let _ = runtime.spawn(async move { timeout_at(deadline, ended.cancelled()).await }).await;
        }
    }

    /// Returns the searches in flight that are worth waiting for.
    fn begin_due(self: &Arc<Self>, misses_name: bool, caller: &Caller) -> Vec<(CancellationToken, Instant)> {
        let Some(runtime) = self.runtime.get() else { return Vec::new() };
        let now = Instant::now();
        let mut searches = self.searches();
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
        let mut searches = self.searches();
        let search = &mut searches[at];
        if search.found_at > Some(began) {
            return;
        }
        search.found_at = Some(began);
        let earlier = search.found.take().unwrap_or_default();
        // An outage or an expired credential drops no table.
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

    fn searches(&self) -> MutexGuard<'_, Vec<Search>> {
        self.searches.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
