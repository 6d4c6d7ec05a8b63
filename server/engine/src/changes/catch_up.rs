//! Delivers user-requested changes to nodes that missed them.
//!
//! A write, a delete, an eviction and a refresh are sent to all nodes at once. Each node also keeps them in a small log
//! (`shared_log.rs`):
//!
//! 1. A node sends its log to each node that appears in its slot map, or that one of its notices did not reach. When a member
//!    leaves, each node sends its log to all others again, because only that member knew whom it had missed.
//! 2. A node fetches the log of each node that appears in its slot map, or whose gossip reports an undelivered notice. A starting
//!    node does so before it is ready.
//! 3. A node that cannot know what it missed revalidates everything once. That is so if it cannot fetch such a log, or after
//!    a gap in its own heartbeat. `witnesses.rs` and `stored_refreshes.rs` have further cases.
//! 4. A change is sent with its age, which the receiver subtracts from the message's arrival time. The resulting time is never
//!    too early, so no two clocks are compared.
//!
//! Tests: `server/tests/it/changes.rs`, `ci/tests/test_missed_changes.py`, `ci/tests/test_lost_refreshes.py`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flightcache_object::Demand;
use flightcache_proto::action::{self, OverwrittenObject};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, Node, Result, SlotMap};
use flightcache_table::Tables;
use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::shared_log::SharedLog;
use crate::chunks::Store;
use crate::describe::Opener;
use crate::footers::{FooterCache, LONG_AGO};
use crate::peers::PeerPool;

const VERSION: u32 = 1;
/// Maximum time to wait for a node's response.
const PATIENCE: Duration = Duration::from_secs(2);
/// The time between two attempts to exchange logs with a node.
const PAUSE: Duration = Duration::from_millis(250);
/// Number of heartbeats within the shortest gap that counts as an absence.
const BEATS_PER_GAP: u32 = 10;
const MAX_BEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A body of [`action::WRITTEN`] that tells of changes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    Changed {
        url: String,
        version: Option<String>,
    },
    ChangedObjects {
        version: u32,
        objects: Vec<OverwrittenObject>,
    },
    Missed(MissedChanges),
    /// The sender has just started, or may have missed a change. The response is the receiver's `MissedChanges`.
    Started,
    /// Succeeds only if the receiver has this incarnation, and so has not restarted.
    IsRunning {
        incarnation: u64,
    },
}

/// Changes whose notices a node may not have received.
#[derive(Serialize, Deserialize)]
pub struct MissedChanges {
    version: u32,
    /// The URL of each change, and its age in microseconds.
    changes: Vec<(String, u64)>,
    /// The ids of each item of `changes`.
    #[serde(default)]
    ids: Vec<Vec<u64>>,
}

/// Keeps the log of changes that users requested, for nodes that missed them and for this node's next start.
pub struct CatchUp {
    pub(super) tables: Arc<Tables>,
    pub(super) footers: Arc<FooterCache>,
    pub(super) store: Arc<Store>,
    pub(super) peers: Arc<PeerPool>,
    pub(super) shared_changes: SharedLog,
    /// Which peers' logs this node has fetched. The lock is never held across an await, and is taken before the locks of the
    /// log of changes.
    peer_logs: Mutex<PeerLogs>,
    pub(super) started_at: std::time::Instant,
}

/// Which peers' logs this node has, and which it still needs.
#[derive(Default)]
pub(super) struct PeerLogs {
    /// The last attempt to fetch the log of each current member, by node id.
    attempts: HashMap<String, Attempt>,
    /// The incarnation of each node that was a member when this node last ran, and has not sent its log since. The footers on
    /// disk are distrusted while any node is left.
    pub(super) awaited: BTreeMap<String, u64>,
    /// The incarnation of each other member, as of the last time at which there was any.
    pub(super) last_peers: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Attempt {
    incarnation: u64,
    /// The number of undelivered notices that the peer had announced before the attempt.
    undelivered: u64,
    has_succeeded: bool,
}

/// Returns the timestamp to record for a change that happened before this process started.
///
/// Such a change should affect only the footers that an earlier process left on disk. Those count as validated [`LONG_AGO`], so
/// the timestamp lies between then and the start of this process.
pub(super) fn before_start() -> Instant {
    Instant::now().checked_sub(LONG_AGO / 2).unwrap_or_else(Instant::now)
}

impl CatchUp {
    pub(crate) fn restore(opener: &Opener, store: &Arc<Store>, peers: &Arc<PeerPool>) -> Arc<Self> {
        let stored = store.disk().refreshed_before();
        let catch_up = Self {
            tables: Arc::clone(&opener.tables),
            footers: Arc::clone(&opener.footers),
            store: Arc::clone(store),
            peers: Arc::clone(peers),
            shared_changes: SharedLog::restore(&stored.applied, stored.log.as_deref().unwrap_or_default(), before_start()),
            peer_logs: Mutex::default(),
            started_at: std::time::Instant::now(),
        };
        catch_up.restore_refreshes(stored);
        Arc::new(catch_up)
    }

    /// Logs a change that a user requested, so that it can be resent to nodes that missed the notification. Changes to scratch
    /// datasets are not logged, because every read revalidates those datasets anyway. `id` is the id in the notice, if it has one.
    pub(super) fn share(&self, url: &str, id: Option<u64>) {
        if !url.starts_with(SCRATCH_ROOT) {
            self.shared_changes.add(url, id.unwrap_or_else(rand::random));
        }
    }

    pub(super) fn peer_logs(&self) -> MutexGuard<'_, PeerLogs> {
        self.peer_logs.lock()
    }

    fn other_nodes<'a>(&self, map: &'a SlotMap) -> Vec<&'a Node> {
        map.nodes().iter().filter(|node| node.id != self.peers.cluster().node_id()).collect()
    }

    /// Returns the incarnation of each other node, by node id.
    pub(super) fn peer_processes(&self, map: &SlotMap) -> BTreeMap<String, u64> {
        self.other_nodes(map).into_iter().map(|node| (node.id.clone(), node.incarnation)).collect()
    }

    pub(super) fn changes_for_peers(&self) -> MissedChanges {
        let entries = self.shared_changes.entries().into_iter();
        let (changes, ids) = entries.map(|(url, at, ids)| ((url, at.elapsed().as_micros() as u64), ids)).unzip();
        MissedChanges { version: VERSION, changes, ids }
    }

    pub(super) async fn take_missed(&self, MissedChanges { version, changes, ids }: MissedChanges) -> Result<()> {
        if version != VERSION {
            return Err(Error::invalid(format!("the list of missed changes has version {version}, not {VERSION}")));
        }
        let arrived_at = Instant::now();
        let mut has_missed = false;
        for (index, (url, age_us)) in changes.iter().enumerate() {
            // Reduce the change's age by 0.1%, in case the sender's clock runs faster than this node's clock. Dating a change
            // too early could leave outdated data in the cache.
            let at = arrived_at.checked_sub(Duration::from_micros(age_us - age_us / 1_000)).unwrap_or_else(before_start);
            // Only the log for peers gets the actual time of a change from before this process started. A peer may have been
            // running for longer, and needs the time to tell which of its cached data is outdated.
            let here = if at.into_std() >= self.started_at { at } else { before_start() };
            let apply = || self.tables.changes().record_at(url, Demand::Check, here);
            has_missed |= self.shared_changes.merge(url, at, ids.get(index).map_or(&[], Vec::as_slice), apply);
        }
        if has_missed {
            self.store_refreshes(false).await;
        }
        Ok(())
    }

    /// Sends `notice` to `node`, and records the changes that the node reports in its response.
    async fn exchange_changes(&self, node: &Node, map: &SlotMap, notice: Notice) -> Result<()> {
        let internal = |error: serde_json::Error| Error::internal(error.to_string());
        let body = serde_json::to_vec(&notice).map_err(internal)?;
        match self.peers.act_on(node, map, action::WRITTEN, body, PATIENCE).await?.first() {
            Some(body) => self.take_missed(serde_json::from_slice(body).map_err(internal)?).await,
            None => Ok(()),
        }
    }

    /// Sends `notice` to `node`, and returns whether the node accepted it.
    pub(super) async fn deliver(&self, node: &Node, map: &SlotMap, notice: Notice) -> bool {
        self.exchange_changes(node, map, notice).await.is_ok()
    }

    /// Fetches the log of `node`, unless this node already has all of its changes. Returns whether no further attempt is needed.
    async fn fetch_changes(&self, node: &Node, map: &SlotMap) -> bool {
        let undelivered = self.peers.cluster().undelivered_notices_of(&node.id);
        let complete = Attempt { incarnation: node.incarnation, undelivered, has_succeeded: true };
        let last = self.peer_logs().attempts.get(&node.id).copied().filter(|last| last.incarnation == node.incarnation);
        if last == Some(complete) {
            return true;
        }
        let has_succeeded = self.exchange_changes(node, map, Notice::Started).await.is_ok();
        let changes = self.tables.changes();
        if !has_succeeded && undelivered != last.map_or(0, |last| last.undelivered) {
            changes.record("", Demand::Check);
        }
        let mut logs = self.peer_logs();
        logs.attempts.insert(node.id.clone(), Attempt { has_succeeded, ..complete });
        // A process that has run throughout this node's absence knows all changes. A restarted one knows only those that it
        // stored, so the other nodes are needed too.
        if has_succeeded
            && let Some(incarnation) = logs.awaited.remove(&node.id)
            && (incarnation == node.incarnation || logs.awaited.is_empty())
        {
            logs.awaited.clear();
            changes.set_unknown_until(None);
        }
        has_succeeded
    }

    /// Fetches the logs that this node lacks. Returns whether there are peers, of which none has responded.
    async fn fetch_missed_changes(&self) -> bool {
        let map = self.peers.cluster().all_zones_map();
        self.peer_logs().attempts.retain(|id, _| map.nodes().iter().any(|node| node.id == *id));
        let fetches: Vec<_> = self.other_nodes(&map).into_iter().map(|node| self.fetch_changes(node, &map).boxed()).collect();
        !fetches.is_empty() && !join_all(fetches).await.contains(&true)
    }

    /// Fetches the changes that this node has missed before its start.
    pub async fn catch_up_changes(&self) {
        if self.fetch_missed_changes().await {
            self.tables.changes().record_at("", Demand::Check, before_start());
        }
    }

    /// Keeps this node and its peers informed of each other's changes. Runs for as long as it is polled.
    pub async fn replicate_changes(&self) {
        let changes = Arc::clone(self.tables.changes());
        let max_gap = self.peers.cluster().gossip_addr().map_or(Duration::MAX, |_| self.peers.cluster().tolerated_silence());
        // The heartbeat has its own task, so that other background work does not delay it.
        let _heartbeat = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                changes.beat(max_gap);
                sleep(MAX_BEAT_INTERVAL.min(max_gap / BEATS_PER_GAP)).await;
            }
        }));
        let fetching = async {
            while self.peers.cluster().gossip_addr().is_some() {
                self.fetch_missed_changes().await;
                sleep(PAUSE).await;
            }
        };
        let sending = self.send_missed_changes().boxed();
        tokio::join!(sending, fetching.boxed(), self.follow_witnesses().boxed(), self.keep_refreshes_stored().boxed());
    }

    /// Sends the log of shared changes to each node that may have missed a change.
    async fn send_missed_changes(&self) {
        let mut informed = self.peers.informed.subscribe();
        let mut members = BTreeMap::new();
        loop {
            let map = &self.peers.cluster().all_zones_map();
            let before = std::mem::replace(&mut members, self.peer_processes(map));
            let has_left = before.iter().any(|(id, incarnation)| members.get(id) != Some(incarnation));
            let mut behind = self.other_nodes(map);
            informed.mark_unchanged();
            // Mark the nodes as up to date before reading the log. If a notification to a node fails in the meantime, that
            // failure clears the mark, and the log is sent again.
            self.peers.informed.send_if_modified(|informed| {
                if has_left {
                    informed.clear();
                }
                behind.retain(|node| informed.insert(node.id.clone(), node.incarnation) != Some(node.incarnation));
                false
            });
            let send = |node| async move {
                let missed = self.changes_for_peers();
                if !missed.changes.is_empty() && !self.deliver(node, map, Notice::Missed(missed)).await {
                    self.peers.informed.send_modify(|informed| _ = informed.remove(&node.id));
                }
            };
            join_all(behind.into_iter().map(send).collect::<Vec<_>>()).await;
            tokio::select! {
                _ = self.peers.cluster().until(|now| now.nodes() != map.nodes()) => {}
                () = informed.changed().then(|_| sleep(PAUSE)) => {}
            }
        }
    }
}
