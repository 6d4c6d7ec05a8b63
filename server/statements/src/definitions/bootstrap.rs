//! A starting node learns the tables that were created in its cluster, before it is ready.
//!
//! 1. The node waits until gossip has found the other nodes. If it hears of none for [`ROUNDS_ALONE`] rounds, it is the first.
//! 2. The node merges the history of each node that it sees, ready or not. So nodes that start together do not wait for each
//!    other's readiness.
//! 3. Meanwhile the node fetches the writes, evictions and refreshes that it has missed (`changes/catch_up.rs`).
//!
//! Nodes that do not respond delay this by [`FETCH_BOUND`] at most.

use std::collections::HashSet;
use std::time::Duration;

use flightcache_proto::{Node, NodeState, SlotMap};
use tokio::time::{sleep, timeout};

use super::replication::{NodeRun, Replication, is_refusal, node_run};

/// Number of gossip rounds after which a node that has heard of no other node assumes that it is alone.
///
/// Running nodes contact their seeds every five rounds, so even a node without seeds hears of them in time.
const ROUNDS_ALONE: u32 = 10;
/// Maximum time that a node waits for the tables of other nodes, in addition to `ROUNDS_ALONE` gossip rounds.
const FETCH_BOUND: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Replication {
    /// Waits until this node has fetched the table definitions of the other nodes, or until a timeout expires.
    pub(crate) async fn bootstrap(&self) {
        let alone = self.engine.cluster().gossip_interval() * ROUNDS_ALONE;
        let mut learned = HashSet::new();
        let learning = async {
            self.discover_nodes(alone).await;
            tokio::join!(self.learn_from_all(&mut learned), self.engine.catch_up.catch_up_changes());
        };
        if timeout(alone + FETCH_BOUND, learning).await.is_err() {
            let map = self.engine.cluster().all_zones_map();
            let nodes: Vec<&str> = self.unlearned(&map, &learned).into_iter().map(|node| node.id.as_str()).collect();
            flightcache_base::log!(
                warn,
                nodes = nodes.join(" "),
                "ready without the tables of some nodes; they follow when those are reached"
            );
        }
    }

    async fn discover_nodes(&self, alone: Duration) {
        let cluster = self.engine.cluster();
        // A node leaves the state `Joining` once it agrees with another node on which nodes own slots.
        let has_joined = |map: &SlotMap| {
            map.nodes().len() > 1
                && map.nodes().iter().any(|node| node.id == cluster.node_id() && node.state != NodeState::Joining)
        };
        if timeout(alone, cluster.until(has_joined)).await.is_err() && cluster.has_heard_of_others() {
            cluster.until(has_joined).await;
        }
    }

    async fn learn_from_all(&self, learned: &mut HashSet<NodeRun>) {
        loop {
            let map = self.engine.cluster().all_zones_map();
            let nodes = self.unlearned(&map, learned);
            let attempts: Vec<_> = nodes.iter().map(|node| self.merge_history_of(node, &map)).collect();
            let results = futures::future::join_all(attempts).await;
            for (node, result) in nodes.iter().zip(results) {
                if result.err().is_none_or(|error| is_refusal(&error)) {
                    learned.insert(node_run(node));
                }
            }
            if self.unlearned(&self.engine.cluster().all_zones_map(), learned).is_empty() {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn unlearned<'a>(&self, map: &'a SlotMap, learned: &HashSet<NodeRun>) -> Vec<&'a Node> {
        let me = self.engine.cluster().node_id();
        map.nodes().iter().filter(|node| node.id != me && !learned.contains(&node_run(node))).collect()
    }
}
