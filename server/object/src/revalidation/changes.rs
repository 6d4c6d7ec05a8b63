//! The log of changes: where and when the stores may have changed.
//!
//! Every invalidation records a URL and a [`Demand`] here. Whenever a cache returns metadata from a store, it compares the time
//! at which that metadata was fetched with this log (`validity.rs`). An invalidation therefore also applies to values that were
//! in flight, on disk or on a peer.
//!
//! The log is a tree of URL segments, and keeps only the latest time of each kind of invalidation for each URL. When the tree
//! is full, the least recently changed URL is merged into its parent. That invalidates more than necessary, but never loses a
//! change.
//!
//! After a suspend or a pause of this process (`heartbeat.rs`), the next lookup first records that everything must be checked. A
//! server without peers cannot have missed a change, so it only adds the suspended time to the ages of its values.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use lru::LruCache;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::heartbeat::Heartbeat;
use crate::fixed_beginning;

/// Default maximum number of URLs in a log, including the folders above the changed ones.
const MAX_URLS: usize = 16_384;
/// Maximum number of path segments of a URL in the change log. If a URL exceeds this limit or `MAX_URL_BYTES`, its change is
/// recorded for an ancestor folder instead.
const MAX_SEGMENTS: usize = 32;
const MAX_URL_BYTES: usize = 2 << 10;
/// Maximum number of ids that are kept for one URL. More ids are replaced by one new id.
const MAX_IDS: usize = 16;

/// The kind of invalidation that a change requires for values that were cached before the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Cached listings and table metadata must be revalidated before their next use. If the object store is down, they may
    /// still be served.
    Poll,
    /// Cached listings, table metadata, object versions and discovered tables must all be revalidated before their next use. If
    /// the object store is down, they may still be served.
    Check,
    /// Cached listings and table metadata must never be used again, even if the object store is down.
    Relist,
    /// Cached listings, table metadata, object versions and discovered tables must never be used again, even if the object
    /// store is down.
    Drop,
}

impl Demand {
    pub const ALL: &[Self] = &[Self::Poll, Self::Check, Self::Relist, Self::Drop];
}

/// The time of the most recent invalidation of each kind, indexed by [`Demand`].
#[derive(Clone, Copy, Debug, Default)]
struct Times([Option<Instant>; Demand::ALL.len()]);

impl Times {
    fn merge(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own = other.max(*own));
    }

    fn latest(&self, demands: &[Demand]) -> Option<Instant> {
        demands.iter().filter_map(|&demand| self.0[demand as usize]).max()
    }
}

#[derive(Debug, Default)]
struct UrlChanges {
    /// The times of the latest changes to this URL itself. They also apply to everything below the URL.
    own: Times,
    /// The times of the latest changes to any URL below this URL.
    below: Times,
    /// Length in bytes of the longest literal prefix (the text before the first wildcard) of any glob that was recorded
    /// directly below this URL.
    glob_bytes: usize,
    /// The ids of the changes to this URL itself, if they were recorded with ids.
    ids: Vec<u64>,
}

/// The state that tracks the periods in which this process was not running, and so could not record changes.
#[derive(Clone, Copy, Debug)]
struct Gaps {
    heartbeat: Heartbeat,
    /// See [`ChangeLog::set_unknown_until`].
    unknown_until: Option<Instant>,
    /// The end of the last suspend of a server without peers, and the total length of its suspends.
    suspends: Option<(Instant, Duration)>,
}

/// A size-limited log of which URLs may have changed, and when. All times come from this process's clock.
///
/// Trailing slashes are ignored. A change to the empty URL applies to all URLs. A change to a glob applies to all URLs that
/// start with the text before its first wildcard.
#[derive(Debug)]
pub struct ChangeLog {
    /// The changes by URL. A folder is always more recent in the LRU order than its contents, so it is evicted after them. No
    /// other lock is taken while this lock is held.
    urls: RwLock<LruCache<String, UrlChanges>>,
    max_urls: usize,
    /// This lock is taken before the lock of `urls`, and is held while an absence is recorded.
    gaps: RwLock<Gaps>,
}

impl Default for ChangeLog {
    fn default() -> Self {
        Self::new(MAX_URLS)
    }
}

/// Returns the empty URL, each folder above `url`, and `url` itself, all without closing slashes.
fn path_to(url: &str) -> impl Iterator<Item = &str> {
    let folders = url.match_indices('/').map(|(end, _)| &url[..end]).chain([url]);
    let named = folders.filter(|folder| !folder.is_empty() && !folder.ends_with('/'));
    std::iter::once("").chain(named.take(MAX_SEGMENTS).take_while(|folder| folder.len() <= MAX_URL_BYTES))
}

/// Returns a new id that stands for all changes with these `ids`. Its lowest bit is zero, because callers use that bit as a flag.
fn combined_id(ids: &[u64]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(ids) << 1
}

impl ChangeLog {
    pub fn new(max_urls: usize) -> Self {
        let gaps = Gaps { heartbeat: Heartbeat::now(Duration::MAX), unknown_until: None, suspends: None };
        Self { urls: RwLock::new(LruCache::unbounded()), max_urls: max_urls.max(1), gaps: RwLock::new(gaps) }
    }

    /// Notes that this process is running. If it was absent since the last call, records that everything must be checked. A gap
    /// of more than `max_gap` before the next call counts as an absence. A server without peers passes `Duration::MAX`.
    pub fn beat(&self, max_gap: Duration) {
        let mut gaps = self.gaps.write();
        let last = std::mem::replace(&mut gaps.heartbeat, Heartbeat::now(max_gap));
        if !last.is_overdue() {
            return;
        }
        if max_gap == Duration::MAX {
            let earlier = gaps.suspends.map_or(Duration::ZERO, |(_, total)| total);
            gaps.suspends = Some((Instant::now(), earlier.saturating_add(last.suspended())));
        } else {
            self.record("", Demand::Check);
        }
    }

    /// Shortens `ttl` for a request that arrived at `now`, so that it admits no value that the time of a suspend has made too old.
    pub fn ttl_after_suspends(&self, ttl: Duration, now: Instant) -> Duration {
        let Some((ended_at, total)) = self.current_gaps().suspends else { return ttl };
        ttl.saturating_sub(total).max(now.duration_since(ended_at)).min(ttl)
    }

    /// Returns the gaps, after noting an absence that no heartbeat has seen yet.
    fn current_gaps(&self) -> Gaps {
        let read = || *self.gaps.read();
        let gaps = read();
        if !gaps.heartbeat.is_overdue() {
            return gaps;
        }
        self.beat(gaps.heartbeat.max_gap);
        read()
    }

    /// Makes lookups assume that everything was refreshed at `at`. Unlike a recorded change, this can be withdrawn with `None`.
    pub fn set_unknown_until(&self, at: Option<Instant>) {
        self.gaps.write().unknown_until = at;
    }

    /// Returns whether [`ChangeLog::set_unknown_until`] is in effect.
    pub fn has_unknown(&self) -> bool {
        self.gaps.read().unknown_until.is_some()
    }

    /// Records that the object at `url`, or anything below it, may have changed just now.
    pub fn record(&self, url: &str, demand: Demand) {
        self.record_at(url, demand, Instant::now());
    }

    /// Records a change that happened no later than `at`.
    pub fn record_at(&self, url: &str, demand: Demand, at: Instant) {
        self.insert(url, demand, at, |_| ());
    }

    /// Records changes with ids, by which another node can tell whether it knows them. If `is_latest` is set, they cover all
    /// earlier changes to the URL, whose ids are then dropped.
    pub fn record_with_ids(&self, url: &str, at: Instant, ids: &[u64], is_latest: bool) {
        self.insert(url, Demand::Check, at, |own| {
            own.retain(|id| !is_latest && !ids.contains(id));
            own.extend(ids);
            if own.len() > MAX_IDS {
                *own = vec![combined_id(own)];
            }
        });
    }

    fn insert(&self, url: &str, demand: Demand, at: Instant, update_ids: impl Fn(&mut Vec<u64>)) {
        let mut change = Times::default();
        change.0[demand as usize] = Some(at);
        let beginning = fixed_beginning(url);
        let glob = (beginning != url && !beginning.is_empty() && !beginning.ends_with('/')).then(|| format!("{beginning}*"));
        let path: Vec<&str> = path_to(glob.as_deref().unwrap_or(beginning)).collect();
        let keeps_glob = path.last().copied() == glob.as_deref();
        let mut urls = self.urls.write();
        for (height, url) in path.into_iter().rev().enumerate() {
            let UrlChanges { own, below, glob_bytes, ids } = urls.get_or_insert_mut_ref(url, UrlChanges::default);
            Times::merge(if height == 0 { own } else { below }, &change);
            if height == 0 {
                update_ids(ids);
            }
            if height == 1 && keeps_glob {
                *glob_bytes = beginning.len().max(*glob_bytes);
            }
        }
        while urls.len() > self.max_urls
            && let Some((oldest, changes)) = urls.pop_lru()
        {
            let parent = path_to(&oldest).filter(|folder| folder.len() < oldest.len()).last();
            if let Some(parent) = parent.and_then(|parent| urls.peek_mut(parent)) {
                parent.own.merge(&changes.own);
                if !changes.ids.is_empty() {
                    parent.ids = vec![combined_id(&[&parent.ids[..], &changes.ids].concat())];
                }
            }
        }
    }

    /// Returns the time of the latest change to `url` or to any of its ancestor folders. Only the kinds of invalidation in
    /// `demands` are considered.
    pub fn covering(&self, url: &str, demands: &[Demand]) -> Option<Instant> {
        self.at(url).own.latest(demands)
    }

    /// Like [`ChangeLog::covering`], but also counts the changes below `url`.
    pub fn overlapping(&self, url: &str, demands: &[Demand]) -> Option<Instant> {
        let UrlChanges { own, below, .. } = self.at(url);
        own.latest(demands).max(below.latest(demands))
    }

    fn at(&self, url: &str) -> UrlChanges {
        let unknown_until = self.current_gaps().unknown_until;
        let urls = self.urls.read();
        let mut found = UrlChanges::default();
        found.own.0[Demand::Check as usize] = unknown_until;
        for folder in path_to(url) {
            let Some(changes) = urls.peek(folder) else { return UrlChanges { below: Times::default(), ..found } };
            found.own.merge(&changes.own);
            found.below = changes.below;
            for beginning in (folder.len() + 1..=changes.glob_bytes).filter_map(|end| url.get(..end)) {
                if let Some(glob) = urls.peek(&format!("{beginning}*")) {
                    found.own.merge(&glob.own);
                }
            }
        }
        found
    }

    /// Returns each changed URL with the time of its latest change, least recent first. Only the kinds of invalidation in
    /// `demands` are considered.
    pub fn records(&self, demands: &[Demand]) -> Vec<(String, Instant)> {
        self.records_with_ids(demands).into_iter().map(|(url, at, _)| (url, at)).collect()
    }

    /// Like [`ChangeLog::records`], but also returns the ids of each URL's changes.
    pub fn records_with_ids(&self, demands: &[Demand]) -> Vec<(String, Instant, Vec<u64>)> {
        let urls = self.urls.read();
        urls.iter().rev().filter_map(|(url, it)| it.own.latest(demands).map(|at| (url.clone(), at, it.ids.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_change_counts_by_whole_segments_and_by_its_demand() {
        let log = ChangeLog::default();
        log.record("s3://lake/t/day=1", Demand::Check);
        for (path, is_covered, overlaps) in [
            ("t/day=1", true, true),
            ("t/day=1/", true, true),
            ("t/day=1/a.parquet", true, true),
            ("t/", false, true),
            ("t2/", false, false),
            ("t/day=10/", false, false),
            ("t/day=", false, false),
        ] {
            let url = format!("s3://lake/{path}");
            assert_eq!(log.covering(&url, Demand::ALL).is_some(), is_covered, "{url}");
            assert_eq!(log.overlapping(&url, Demand::ALL).is_some(), overlaps, "{url}");
            assert_eq!(log.overlapping(&url, &[Demand::Drop]), None, "{url}");
        }
    }

    #[test]
    fn a_glob_covers_the_urls_with_its_fixed_beginning() {
        let (log, copy) = (ChangeLog::default(), ChangeLog::default());
        for glob in ["tmp_?.parquet", "\u{e9}*/a.parquet", "u/*.parquet"] {
            log.record(&format!("s3://lake/{glob}"), Demand::Drop);
        }
        for (url, at) in log.records(Demand::ALL) {
            copy.record_at(&url, Demand::Drop, at);
        }
        for log in [log, copy] {
            for path in ["tmp_1.parquet", "tmp_/a.parquet", "\u{e9}t\u{e9}/a.parquet", "u/", "u/a.parquet"] {
                assert!(log.covering(&format!("s3://lake/{path}"), Demand::ALL).is_some(), "{path}");
            }
            for path in ["t/", "tmp/", "u2/"] {
                assert_eq!(log.overlapping(&format!("s3://lake/{path}"), Demand::ALL), None, "{path}");
            }
        }
    }

    #[test]
    fn many_writes_to_one_table_leave_the_others_alone() {
        let log = ChangeLog::new(100);
        (0..1_000).for_each(|part| log.record(&format!("file:///lake/t/{part}.parquet"), Demand::Drop));
        let long = format!("file:///lake/t/{}", "x/".repeat(10_000));
        log.record(&long, Demand::Check);
        assert!(log.covering(&long, &[Demand::Check]).is_some());
        assert!(log.covering("file:///lake/t/0.parquet", Demand::ALL).is_some());
        assert_eq!(log.overlapping("file:///lake/u/", Demand::ALL), None);
    }

    #[test]
    fn the_first_lookup_after_an_absence_demands_a_check_of_everything() {
        let seconds = Duration::from_secs;
        // Each case has the time since the heartbeat on the wall clock and on the monotonic clock.
        for (wall, monotonic, is_absence) in [(0, 0, false), (30, 30, false), (0, 30, false), (15, 0, true), (90, 90, true)] {
            let log = ChangeLog::default();
            log.beat(seconds(60));
            let mut gaps = log.gaps.write();
            gaps.heartbeat.wall -= seconds(wall);
            gaps.heartbeat.monotonic -= seconds(monotonic);
            drop(gaps);
            let changed_at = log.covering("s3://lake/t/", &[Demand::Check]);
            assert_eq!(changed_at.is_some(), is_absence, "{wall} s and {monotonic} s");
            assert_eq!(log.covering("s3://lake/t/", Demand::ALL), changed_at);
        }
    }

    #[test]
    fn a_suspend_only_ages_the_values_of_a_server_without_peers() {
        let seconds = Duration::from_secs;
        let log = ChangeLog::default();
        log.gaps.write().heartbeat.wall -= seconds(45);
        assert_eq!(log.covering("s3://lake/t/", Demand::ALL), None);
        let (woke_at, suspended) = log.current_gaps().suspends.unwrap();
        assert!(suspended > seconds(44));
        let ttl = |ttl, later| log.ttl_after_suspends(seconds(ttl), woke_at + seconds(later));
        assert_eq!(ttl(3_600, 0) + suspended, seconds(3_600));
        // Only the values that were requested since the suspend are fresh.
        assert_eq!([ttl(30, 0), ttl(30, 5), ttl(30, 90)], [0, 5, 30].map(seconds));
    }

    proptest! {
        #[test]
        fn a_full_log_loses_no_change(
            max_urls in 1..60_usize,
            changes in prop::collection::vec(("s3://([abc]/){1,3}", 0..100_u64), 0..40),
            url in "s3://([abc]/){1,3}",
        ) {
            let start = Instant::now();
            let time = |seconds: u64| start + Duration::from_secs(seconds);
            let log = ChangeLog::new(max_urls);
            for (changed, seconds) in &changes {
                log.record_at(changed, Demand::Check, time(*seconds));
            }
            let latest = |counts: &dyn Fn(&str) -> bool| changes.iter().filter(|it| counts(&it.0)).map(|it| time(it.1)).max();
            let above = latest(&|changed| url.starts_with(changed));
            let expected = (above, above.max(latest(&|changed| changed.starts_with(&url))));
            let found = (log.covering(&url, Demand::ALL), log.overlapping(&url, Demand::ALL));
            let urls = log.urls.read().len();
            prop_assert!(found.0 >= expected.0 && found.1 >= expected.1 && urls <= max_urls);
            prop_assert!(urls == max_urls || found == expected);
        }
    }
}
