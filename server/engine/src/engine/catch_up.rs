//! Delivers user-requested changes to nodes that missed them, and persists refreshes across a restart.
//!
//! A write, a delete, an eviction and a refresh are sent to all nodes at once. Each node also keeps them in a small log:
//!
//! 1. A node sends its log to each node that appears in its slot map, or that one of its notices did not reach. It retries until
//!    it succeeds, so the node that took the user's request need not survive.
//! 2. A starting node fetches the log of one peer before it is ready. If no peer responds, the node revalidates everything.
//! 3. A change is sent with its age, which the receiver subtracts from the message's arrival time. The resulting time is never
//!    too early, so no two clocks are compared, and a change that arrives twice costs almost nothing.
//!
//! Tests: `server/tests/it/changes.rs`, `ci/tests/test_missed_changes.py`.

use std::time::Duration;

use flightcache_object::{Demand, Freshness};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Node, Result, SlotMap, action};
use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use tokio::time::{Instant, sleep};

use super::Engine;
use crate::plan::LONG_AGO;
use crate::write::{MissedChanges, Notice};

/// Maximum number of URLs in the log that nodes exchange. It keeps a message within gRPC's limit.
pub(super) const MAX_SHARED_URLS: usize = 1_024;
const VERSION: u32 = 1;
/// Maximum time to wait for a node's response.
const PATIENCE: Duration = Duration::from_secs(2);
/// The time between two attempts to reach a node that has missed a change.
const PAUSE: Duration = Duration::from_millis(250);

/// Returns the timestamp to record for a change that happened before this process started.
///
/// Such a change should affect only the footers that an earlier process left on disk. Those count as validated [`LONG_AGO`], so
/// the timestamp lies between then and the start of this process.
fn before_start() -> Instant {
    Instant::now().checked_sub(LONG_AGO / 2).unwrap_or_else(Instant::now)
}

impl Engine {
    /// Logs a change that a user requested, so that it can be resent to nodes that missed the notification. Changes to scratch
    /// datasets are not logged, because every read revalidates those datasets anyway.
    pub(super) fn share(&self, url: &str, demand: Demand) {
        if !url.starts_with(SCRATCH_ROOT) {
            self.shared_changes.record(url, demand);
        }
    }

    /// Records a change that this process has missed. `at` is `None` if the time is unknown.
    pub(super) fn record_missed(&self, url: &str, at: Option<Instant>) {
        let since_start = at.filter(|at| at.into_std() >= self.started_at);
        self.catalog.tables().changes().record_at(url, Demand::Check, since_start.unwrap_or_else(before_start));
        // The log for peers gets the change's actual time, even if that is before this process started. A peer may have been
        // running for longer, and needs the time to tell which of its cached data is outdated.
        self.shared_changes.record_at(url, Demand::Check, at.unwrap_or_else(before_start));
    }

    /// Persists the refreshed URLs beside the footers on disk.
    ///
    /// This is needed only with an immutable source, because other sources' footers are revalidated after a restart anyway.
    pub(super) async fn store_refreshes(&self) {
        if self.catalog.sources().iter().any(|source| source.freshness() == Freshness::Immutable) {
            let urls = || self.shared_changes.records(&[Demand::Check]).into_iter().map(|(url, _)| url).collect();
            self.store.disk().store_refreshed(&urls).await;
        }
    }

    pub(super) fn changes_for_peers(&self) -> MissedChanges {
        let with_age = |(url, at): (String, Instant)| (url, at.elapsed().as_micros() as u64);
        MissedChanges { version: VERSION, changes: self.shared_changes.records(Demand::ALL).into_iter().map(with_age).collect() }
    }

    pub(super) async fn take_missed(&self, MissedChanges { version, changes }: MissedChanges) -> Result<()> {
        if version != VERSION {
            return Err(Error::invalid(format!("the list of missed changes has version {version}, not {VERSION}")));
        }
        let arrived_at = Instant::now();
        for (url, age_us) in &changes {
            // Reduce the change's age by 0.1%, in case the sender's clock runs faster than this node's clock. Dating a change
            // too early could leave outdated data in the cache.
            self.record_missed(url, arrived_at.checked_sub(Duration::from_micros(age_us - age_us / 1_000)));
        }
        if !changes.is_empty() {
            self.store_refreshes().await;
        }
        Ok(())
    }

    /// Sends `notice` to `node`, and records the changes that the node reports in its response. Nodes of earlier releases
    /// reject the notice, which is not treated as an error.
    pub(super) async fn exchange_changes(&self, node: &Node, map: &SlotMap, notice: Notice) -> Result<()> {
        let internal = |error: serde_json::Error| Error::internal(error.to_string());
        match self.peers.act_on(node, map, action::WRITTEN, serde_json::to_vec(&notice).map_err(internal)?, PATIENCE).await {
            Err(error) if error.kind == ErrorKind::InvalidRequest => Ok(()),
            response => match response?.first() {
                Some(body) => self.take_missed(serde_json::from_slice(body).map_err(internal)?).await,
                None => Ok(()),
            },
        }
    }

    /// Fetches the changes that this node has missed before its start, from the first peer that responds.
    #[doc(hidden)]
    pub async fn catch_up_changes(&self) {
        let map = self.cluster().all_zones_map();
        let others = map.nodes().iter().filter(|node| node.id != self.cluster().node_id());
        let fetches: Vec<_> = others.map(|node| self.exchange_changes(node, &map, Notice::Started).boxed()).collect();
        if !fetches.is_empty() && select_ok(fetches).await.is_err() {
            self.catalog.tables().changes().record_at("", Demand::Check, before_start());
        }
    }

    /// Keeps this node and its peers informed of each other's changes. Runs for as long as it is polled.
    #[doc(hidden)]
    pub async fn replicate_changes(&self) {
        tokio::join!(self.send_missed_changes(), self.follow_witnesses().boxed());
    }

    /// Sends the log of shared changes to each node that may have missed a change.
    async fn send_missed_changes(&self) {
        let mut informed = self.peers.informed.subscribe();
        loop {
            let map = &self.cluster().all_zones_map();
            let mut behind: Vec<&Node> = map.nodes().iter().filter(|node| node.id != self.cluster().node_id()).collect();
            self.peers.keep_informed(behind.iter().copied());
            informed.mark_unchanged();
            // Mark the nodes as up to date before reading the log. If a notification to a node fails in the meantime, that
            // failure clears the mark, and the log is sent again.
            self.peers.informed.send_if_modified(|informed| {
                behind.retain(|node| informed.insert(node.id.clone(), node.incarnation) != Some(node.incarnation));
                false
            });
            let send = |node| async move {
                let missed = self.changes_for_peers();
                if !missed.changes.is_empty() && self.exchange_changes(node, map, Notice::Missed(missed)).await.is_err() {
                    self.peers.informed.send_modify(|informed| _ = informed.remove(&node.id));
                }
            };
            join_all(behind.into_iter().map(send).collect::<Vec<_>>()).await;
            tokio::select! {
                _ = self.cluster().until(|now| now.nodes() != map.nodes()) => {}
                () = informed.changed().then(|_| sleep(PAUSE)) => {}
            }
        }
    }
}
