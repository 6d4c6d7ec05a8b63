//! Detects changes that catching up (`catch_up.rs`) cannot deliver.
//!
//! The log of changes lives in memory, and each process passes it on to the processes that start later. If all peers restart
//! while this node is paused or cut off, their log is lost. So a node remembers its *witnesses*: the peer processes that it has
//! known without a gap. When a new process appears, a witness must still respond, or the node checks everything again.
//!
//! A peer that drains is forgotten, because this node was in contact with it until its end. Nodes that were away
//! together are each other's witnesses, because checking everything after each crash of a peer would cost too many requests.
//!
//! Tests: `ci/tests/test_missed_changes.py`.

use std::collections::{BTreeMap, HashSet};
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use flightcache_object::Demand;
use flightcache_proto::{Node, NodeState, SlotMap};
use tokio::time::Instant;

use super::Engine;
use crate::write::Notice;

/// How long a refresh names a lost node of another release. Gossip tries to reach a lost node for just as long.
const NAMED_FOR: Duration = Duration::from_hours(1);

/// The peers of other releases by their ids, each with the time at which it was lost, if it is not in the slot map.
pub(super) type OtherReleases = BTreeMap<String, Option<Instant>>;

impl Engine {
    /// Updates the set of peer processes that this node has known without interruption, whenever the nodes change. Runs for as
    /// long as it is polled.
    pub(super) async fn follow_witnesses(&self) {
        let process = |node: &Node| (node.id.clone(), node.incarnation);
        let mut witnesses = HashSet::new();
        loop {
            let map = self.cluster().all_zones_map();
            self.note_other_releases(&map);
            let mut known = Vec::new();
            let mut new = Vec::new();
            for node in map.nodes().iter().filter(|node| node.id != self.cluster().node_id()) {
                match node.state {
                    NodeState::Draining => _ = witnesses.remove(&process(node)),
                    _ if witnesses.contains(&process(node)) => known.push(node),
                    _ => new.push(node),
                }
            }
            // After a pause, the map may still list dead witnesses. The decision then waits until gossip has removed them.
            if !new.is_empty() && (known.is_empty() || self.is_any_running(&known, &map).await) {
                if known.is_empty() && !witnesses.is_empty() {
                    self.catalog.tables().changes().record("", Demand::Check);
                }
                witnesses = known.into_iter().chain(new).map(process).collect();
            }
            self.cluster().until(|now| now.nodes() != map.nodes()).await;
        }
    }

    /// Returns whether one of `nodes` still runs in the incarnation that `map` lists.
    async fn is_any_running(&self, nodes: &[&Node], map: &SlotMap) -> bool {
        for node in nodes {
            if self.exchange_changes(node, map, Notice::IsRunning { incarnation: node.incarnation }).await.is_ok() {
                return true;
            }
        }
        false
    }

    fn other_releases(&self) -> MutexGuard<'_, OtherReleases> {
        self.other_releases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_other_releases(&self, map: &SlotMap) {
        let version = |id: &str| self.cluster().profile(id).map(|profile| profile.version.clone());
        let own = version(self.cluster().node_id());
        let mut others = self.other_releases();
        others.retain(|_, lost_at| lost_at.get_or_insert_with(Instant::now).elapsed() < NAMED_FOR);
        for node in map.nodes() {
            if node.state != NodeState::Draining && version(&node.id).is_some_and(|other| Some(other) != own) {
                others.insert(node.id.clone(), None);
            } else {
                others.remove(&node.id);
            }
        }
    }

    /// Returns the ids of the recently lost nodes that run another release, and so may not catch up when they return.
    pub(super) fn lost_nodes_of_other_releases(&self) -> Vec<String> {
        self.note_other_releases(&self.cluster().all_zones_map());
        self.other_releases().iter().filter(|(_, lost_at)| lost_at.is_some()).map(|(id, _)| id.clone()).collect()
    }
}
