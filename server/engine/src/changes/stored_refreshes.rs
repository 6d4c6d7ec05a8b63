//! Keeps refreshes across a restart, because the footer of an immutable object is read from disk without revalidation.
//!
//! - A running node stores every URL for which its log of changes demands a check.
//! - A node that shuts down stores only the objects on its disk that it has not checked since. So a refresh ends.
//! - A node that starts distrusts its whole disk until the peers that it had before have sent their logs (`catch_up.rs`), or if
//!   an earlier process did not store its refreshes.
//!
//! Tests: `ci/tests/test_lost_refreshes.py`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_object::{ChangeLog, Demand, Freshness};
use flightcache_proto::ErrorKind;
use flightcache_tiers::disk::StoredRefreshes;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::catch_up::{CatchUp, before_start};

/// Maximum number of stored URLs to check. Further URLs are merged into their folders.
const MAX_URLS: usize = 4_096;
/// The time between two looks at whether the stored refreshes are outdated.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for which a standalone server delays its start to check a disk whose refreshes are unknown.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CHECKS_AT_A_TIME: usize = 32;

impl CatchUp {
    /// Returns whether footers on disk may be used without revalidation. Otherwise no refresh needs to be stored.
    fn has_immutable_source(&self) -> bool {
        self.tables.sources().iter().any(|source| source.freshness() == Freshness::Immutable)
    }

    /// Applies the refreshes that earlier processes have stored.
    pub(super) fn restore_refreshes(&self, stored: StoredRefreshes) {
        if !self.has_immutable_source() {
            return;
        }
        let changes = self.tables.changes();
        for url in &stored.urls {
            changes.record_at(url, Demand::Check, before_start());
        }
        let is_in_cluster = self.peers.cluster().gossip_addr().is_some();
        if is_in_cluster {
            self.peer_logs().last_peers.clone_from(&stored.peers);
        }
        if stored.is_incomplete && is_in_cluster {
            changes.record_at("", Demand::Check, before_start());
        } else if stored.is_incomplete || !stored.peers.is_empty() {
            changes.set_unknown_until(Some(before_start()));
            self.peer_logs().awaited = stored.peers;
        }
    }

    /// Checks the objects on a standalone server's disk, if it is unknown which of them were refreshed. Objects that are not
    /// checked in time are checked on their first use.
    ///
    /// Released servers read a warm disk without any request to the store, even if an object was deleted there. Checking before
    /// the server is ready, and only for overwrites, keeps that behavior.
    pub(super) async fn check_unknown_disk(&self) {
        let changes = self.tables.changes();
        if self.peers.cluster().gossip_addr().is_some() || !changes.has_unknown() {
            return;
        }
        let began_at = Instant::now();
        let is_deleted = |url: Arc<str>| async move {
            let object = self.tables.sources().object(&url, &Caller::everybody()).ok();
            let object = object.filter(|object| object.source().freshness() == Freshness::Immutable)?;
            let checked = self.footers.confirmed_since(&object, None, began_at, &Arc::default()).await;
            checked.is_err_and(|error| error.kind == ErrorKind::NotFound).then_some(url)
        };
        let mut deleted = HashSet::new();
        let check = async {
            self.store.disk().restored().await;
            let urls: Vec<Arc<str>> = self.store.disk().footer_versions().into_iter().flatten().map(|(url, _)| url).collect();
            let mut checks = futures::stream::iter(urls).map(is_deleted).buffer_unordered(CHECKS_AT_A_TIME).boxed();
            while let Some(url) = checks.next().await {
                deleted.extend(url);
            }
        };
        let _late = timeout(CHECK_TIMEOUT, check.boxed()).await;
        for url in self.urls_to_check(true).iter().filter(|url| !deleted.contains(url.as_str())) {
            changes.record_at(url, Demand::Check, before_start());
        }
        changes.set_unknown_until(None);
    }

    /// Returns URLs that cover all footers on disk that must be checked before their next use. With `by_object`, the objects that
    /// were checked since their last refresh are left out, which takes a pass over the disk's index.
    fn urls_to_check(&self, by_object: bool) -> Vec<String> {
        let tables = &self.tables;
        let mut urls: Vec<Arc<str>> = tables.changes().records(&[Demand::Check]).into_iter().map(|(url, _)| url.into()).collect();
        urls.extend(tables.changes().has_unknown().then(Arc::default));
        if by_object
            && !urls.is_empty()
            && let Some(footers) = self.store.disk().footer_versions()
        {
            let unchecked = footers.into_iter().filter(|(url, version)| {
                let confirmed_at = || self.footers.confirmed_at(url, version.as_ref()?);
                tables.refreshed_at(url).is_some_and(|refreshed_at| confirmed_at() <= Some(refreshed_at))
            });
            urls = unchecked.map(|(url, _)| url).collect();
            urls.sort_unstable();
        }
        let bounded = ChangeLog::new(MAX_URLS);
        for url in &urls {
            bounded.record(url, Demand::Check);
        }
        bounded.records(Demand::ALL).into_iter().map(|(url, _)| url).collect()
    }

    /// Returns this node's peers, or its former peers if all have left. Those may start again while this node is down.
    fn last_peers(&self) -> BTreeMap<String, u64> {
        let peers = self.peer_processes(&self.peers.cluster().all_zones_map());
        let mut logs = self.peer_logs();
        if !peers.is_empty() {
            logs.last_peers = peers;
        }
        logs.last_peers.clone()
    }

    /// Persists the refreshes beside the footers on disk. `is_closing` must be set only if no more footers will be written.
    pub(crate) async fn store_refreshes(&self, is_closing: bool) {
        let refreshes = || {
            // Read the ids first, so that each of them belongs to a change that `urls` covers.
            let applied = self.shared_changes.applied_ids();
            let log = self.shared_changes.entries().into_iter().map(|(url, _, ids)| (url, ids)).collect();
            let peers = self.last_peers();
            StoredRefreshes { urls: self.urls_to_check(is_closing), is_incomplete: false, log: Some(log), applied, peers }
        };
        if self.has_immutable_source() {
            self.store.disk().store_refreshed(&refreshes).await;
        }
    }

    /// Stores the refreshes at shutdown.
    ///
    /// The shutdown may have cancelled an invalidation. While its tombstone is pending, the objects that were already checked
    /// cannot be left out. The refreshes are still stored first, because a slow disk may leave no time for the other writes.
    pub(crate) async fn store_last_refreshes(&self) {
        self.store_refreshes(true).await;
        if self.store.disk().has_pending_tombstones() {
            self.store.disk().retry_tombstones().await;
            self.store_refreshes(true).await;
        }
    }

    /// Stores the refreshes at the start, and again when the peers or the log for them change, or everything must be checked.
    /// Runs for as long as it is polled.
    pub(super) async fn keep_refreshes_stored(&self) {
        if !self.has_immutable_source() {
            // The next process may have an immutable source, and must not trust the footers that this process leaves.
            return self.store.disk().store_refreshed(&|| StoredRefreshes { is_incomplete: true, ..Default::default() }).await;
        }
        let mut stored = None;
        while self.store.disk().is_enabled() {
            let peers = self.peer_processes(&self.peers.cluster().all_zones_map());
            // Only peers need the log of writes, so a standalone server does not store it after each one.
            let latest_change = self.peers.cluster().gossip_addr().and(self.shared_changes.latest_id());
            let current = Some((self.tables.refreshed_at(""), peers, latest_change));
            if stored != current {
                stored = current;
                self.store_refreshes(false).await;
            }
            sleep(PAUSE).await;
        }
    }
}
