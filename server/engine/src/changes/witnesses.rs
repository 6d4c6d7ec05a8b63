//! Detects when this node may have missed changes that no peer can resend (see `catch_up.rs`).
//!
//! The log of changes is kept only in memory, and is copied to each node that starts. If all peers restart while this node is
//! paused or disconnected, their log is lost. A node therefore remembers its *witnesses*: the peer processes that it has known
//! without interruption. When a new process joins, at least one witness must still be running. Otherwise the node revalidates
//! all its cached data.
//!
//! A peer that shuts down gracefully is dropped from the witnesses, because this node was in contact with it until it stopped.
//! Nodes that were disconnected together still count as witnesses for each other, because revalidating everything after each
//! crash of a peer would cost too many requests.
//!
//! Tests: `ci/tests/test_missed_changes.py`.

use std::collections::HashSet;

use flightcache_object::Demand;
use flightcache_proto::{Node, NodeState, SlotMap};

use super::catch_up::{CatchUp, Notice};

impl CatchUp {
    /// Tracks which peer processes this node has known without interruption, and revalidates the cache if all of them were
    /// replaced. Runs for as long as it is polled.
    pub(super) async fn follow_witnesses(&self) {
        let process = |node: &Node| (node.id.clone(), node.incarnation);
        let mut witnesses = HashSet::new();
        loop {
            let map = self.peers.cluster().all_zones_map();
            let mut known = Vec::new();
            let mut new = Vec::new();
            for node in map.nodes().iter().filter(|node| node.id != self.peers.cluster().node_id()) {
                match node.state {
                    NodeState::Draining => _ = witnesses.remove(&process(node)),
                    _ if witnesses.contains(&process(node)) => known.push(node),
                    _ => new.push(node),
                }
            }
            // Before accepting new peers, check that a previously known peer still responds. After a pause of this process, the
            // member list may still include dead peers. If none responds, wait until gossip has removed them.
            if !new.is_empty() && (known.is_empty() || self.is_any_running(&known, &map).await) {
                if known.is_empty() && !witnesses.is_empty() {
                    self.tables.changes().record("", Demand::Check);
                }
                witnesses = known.into_iter().chain(new).map(process).collect();
            }
            self.peers.cluster().until(|now| now.nodes() != map.nodes()).await;
        }
    }

    /// Returns whether any of `nodes` is still running, and has not restarted since `map` was built.
    async fn is_any_running(&self, nodes: &[&Node], map: &SlotMap) -> bool {
        for node in nodes {
            if self.deliver(node, map, Notice::IsRunning { incarnation: node.incarnation }).await {
                return true;
            }
        }
        false
    }
}
