//! A starting node learns the tables that were created in its cluster, before it is ready.
//!
//! 1. The node waits until gossip has found the other nodes. If it hears of none for [`ROUNDS_ALONE`] rounds, it is the first.
//! 2. The node merges the history of each node that it sees, ready or not. So nodes that start together do not wait for each
//!    other's readiness.
//! 3. A node of the first release has no history to fetch, but pushes its records. The starting node waits until both nodes list
//!    the same tables.
//! 4. Meanwhile the node fetches the writes, evictions and refreshes that it has missed (`engine/catch_up.rs`).
//!
//! Nodes that do not respond delay this by [`FETCH_BOUND`] at most.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_proto::action::{self, SourcesInfo};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, Node, NodeState, Result, SlotMap};
use tokio::time::{sleep, timeout};

use super::replication::{NodeRun, PATIENCE, Replication, is_refusal, node_run};
use crate::resolve::Names;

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
            tokio::join!(self.learn_from_all(&mut learned), self.engine.catch_up_changes());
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
            let attempts: Vec<_> = nodes.iter().map(|node| self.learn_from(node, &map)).collect();
            let results = futures::future::join_all(attempts).await;
            for (node, result) in nodes.iter().zip(results) {
                if result.unwrap_or_else(|error| is_refusal(&error)) {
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

    /// Fetches the table definitions of `node`. Returns whether this node now knows all of them.
    async fn learn_from(&self, node: &Node, map: &SlotMap) -> Result<bool> {
        if self.merge_history_of(node, map).await? {
            return Ok(true);
        }
        let bodies = self.engine.peers().act_on(node, map, action::SOURCES, Vec::new(), PATIENCE).await?;
        let body = bodies.first().ok_or_else(|| Error::internal("the node listed no tables"))?;
        let theirs = serde_json::from_slice::<SourcesInfo>(body).map_err(|e| Error::invalid(e.to_string()))?.tables;
        let mut ours = Names::new(Arc::clone(&self.tables), Caller::everybody(), BTreeMap::new()).for_scans();
        // Leave datasets and views out of the comparison, because the peer runs the first release, which supports neither.
        let views = self.tables.view_names(&Caller::everybody());
        ours.retain(|name, text| !text.starts_with(SCRATCH_ROOT) && !views.contains(name));
        let profile = self.engine.cluster().profile(&node.id);
        let is_configured = |name: &str| {
            self.tables.is_configured(name)
                || self.tables.is_discovered(name, &Caller::everybody())
                || profile.as_ref().is_some_and(|profile| profile.settings.contains_key(&format!("table {name}")))
        };
        Ok(ours.keys().chain(theirs.keys()).all(|name| ours.get(name) == theirs.get(name) || is_configured(name)))
    }
}
