//! Uses the health of peers ([`flightcache::health`]) to choose which node serves a hash slot, to stop waiting for unresponsive
//! nodes, and to report unhealthy nodes.
//!
//! An unhealthy node is only left out of the *serving map*, which routes requests. The slot map does not change, so no data is
//! moved or repaired. A node never leaves itself out. It therefore forwards requests only to nodes that rank higher for the
//! slot, and requests cannot cycle even if nodes disagree about health.
//!
//! Tests: `ci/tests/test_sick_nodes.py`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flightcache::health::{PeerHealth, SetAside};
use flightcache_proto::action::{self, ProbeRequest, ProbeResponse, Sickness};
use flightcache_proto::{Error, ErrorKind, Node, NodeState, Result, Slot, SlotMap};
use futures::StreamExt as _;
use futures::future::{join_all, ready};
use futures::stream::FuturesUnordered;

use super::pool::PeerPool;

/// Maximum number of nodes that are probed to check whether they can reach a store.
const WITNESSES: usize = 3;

/// A cached slot map that excludes unhealthy nodes, together with the inputs from which it was computed: the full slot map and
/// the excluded nodes.
pub(super) struct ServingMap {
    of: Arc<SlotMap>,
    without: Arc<SetAside>,
    map: Arc<SlotMap>,
}

impl PeerPool {
    pub fn health(&self) -> &Arc<PeerHealth> {
        &self.health
    }

    /// Returns the slot map without the nodes that are considered unhealthy. Each slot of such a node is served by the next
    /// node in the slot's ranking.
    pub fn serving_map(&self) -> Arc<SlotMap> {
        let of = self.cluster.slot_map();
        let without = self.health.set_aside();
        if without.is_empty() {
            return of;
        }
        let mut known = self.serving_map.lock();
        known.take_if(|known| !Arc::ptr_eq(&known.of, &of) || !Arc::ptr_eq(&known.without, &without));
        let new = || {
            let map = of.restricted_to(|node| node.id == self.cluster.node_id() || !without.contains_key(&node.id));
            let map = map.filter(|map| map.nodes().iter().any(|node| node.state == NodeState::Active));
            ServingMap { map: map.map_or_else(|| Arc::clone(&of), Arc::new), of, without }
        };
        Arc::clone(&known.get_or_insert_with(new).map)
    }

    /// Checks the health of the owners of `slots`, and then returns the slot map without unhealthy nodes. Use this to route
    /// tickets, which cannot be changed once a client has them.
    pub async fn vetted_map(&self, slots: Vec<Slot>) -> Arc<SlotMap> {
        let map = self.serving_map();
        let mut owners: Vec<&Node> =
            slots.into_iter().map(|slot| map.owner(slot)).filter(|node| node.id != self.cluster.node_id()).collect();
        owners.sort_unstable_by_key(|node| &node.id);
        owners.dedup();
        join_all(owners.into_iter().map(|owner| self.health.vet(owner))).await;
        self.serving_map()
    }

    /// Waits until one of the nodes in `ids` is marked as unhealthy for a reason that satisfies `is_sick`. Returns an error
    /// that names the node.
    pub async fn until_sick(&self, ids: &[impl AsRef<str>], is_sick: impl Fn(Sickness) -> bool) -> Error {
        let map = self.cluster.all_zones_map();
        let nodes = map.nodes().iter().filter(|node| ids.iter().any(|id| id.as_ref() == node.id));
        let nodes: Vec<Node> = nodes.cloned().collect();
        if nodes.is_empty() {
            return std::future::pending().await;
        }
        let (node, sickness) = self.health.until_sick(&nodes, is_sick).await;
        Error::new(ErrorKind::Unavailable, format!("node {node} {}", sickness.symptom()))
    }

    /// Awaits a node's response, but fails early if the node leaves the cluster or is marked as slow. Use this only for
    /// requests that are optional, or that another node can serve.
    pub(super) async fn unless_sick<T>(&self, node: &Node, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let ids = [&node.id];
        let answer = tokio::select! {
            biased;
            sick = self.until_sick(&ids, Sickness::is_lag) => Err(sick),
            answer = self.unless_lost(node, answer) => answer,
        };
        answer.inspect_err(|error| {
            if error.kind == ErrorKind::Unavailable {
                self.health.watch(node);
            }
        })
    }

    /// Returns whether the store of a source responds to another node in the time `within`.
    pub async fn is_store_up_elsewhere(&self, root: &str, within: Duration) -> bool {
        self.has_witness(root, ProbeRequest { source: Some(root.to_owned()), ..ProbeRequest::default() }, within).await
    }

    /// Returns whether another node can read a sample of an object in the time `within`.
    pub async fn is_sampled_elsewhere(&self, root: &str, url: &str, within: Duration) -> bool {
        self.has_witness(root, ProbeRequest { sample: Some(url.to_owned()), ..ProbeRequest::default() }, within).await
    }

    /// Returns whether another node can reach the object store at `root` before the timeout `within`. Sends `request` to a few
    /// nodes that have reached that store before.
    async fn has_witness(&self, root: &str, request: ProbeRequest, within: Duration) -> bool {
        let body = serde_json::to_vec(&request).unwrap_or_default();
        let map = self.cluster.all_zones_map();
        let set_aside = self.health.set_aside();
        let witnesses = self.cluster.nodes_that_reached(root);
        let witnesses = witnesses.iter().filter(|node| !set_aside.contains_key(&node.id)).take(WITNESSES);
        let asked: FuturesUnordered<_> =
            witnesses.map(|node| self.act_on(node, &map, action::PROBE, body.clone(), within)).collect();
        asked.any(|response| ready(response.is_ok())).await
    }

    /// Sets whether this node reports a slow object store in its responses to health probes. The node also probes itself, so
    /// that its view of its own health matches the view of its peers.
    pub fn set_slow_store(&self, is_slow: bool) {
        self.has_slow_store.store(is_slow, Ordering::Relaxed);
        if is_slow {
            self.watch(self.cluster.node_id());
        }
    }

    /// Sets whether this node reports an unreachable object store in its responses to health probes. The node also probes
    /// itself, so that its view of its own health matches the view of its peers.
    pub fn set_lacks_store(&self, lacks_store: bool) {
        self.lacks_store.store(lacks_store, Ordering::Relaxed);
        if lacks_store {
            self.watch(self.cluster.node_id());
        }
    }

    /// Responds to a probe.
    pub fn probed(&self, request: &ProbeRequest) -> ProbeResponse {
        // Probe a suspected node only if it is in this zone. Cross-zone traffic costs money, and requests rarely go to another
        // zone.
        if let Some(doubted) = request.doubted.as_ref().filter(|id| self.cluster.zones().zone_of(id) == self.cluster.zone()) {
            self.watch(doubted);
        }
        ProbeResponse {
            lacks_store: self.lacks_store.load(Ordering::Relaxed),
            has_slow_store: self.has_slow_store.load(Ordering::Relaxed),
        }
    }

    fn watch(&self, id: &str) {
        if let Some(node) = self.cluster.all_zones_map().nodes().iter().find(|node| node.id == id) {
            self.health.watch(node);
        }
    }

    /// Keeps the health tracker informed of membership changes, and reports unhealthy nodes in logs and metrics. Runs for as
    /// long as it is polled.
    pub async fn follow_health(&self) {
        let mut verdicts = self.health.subscribe();
        let mut before = SetAside::new();
        loop {
            let map = self.cluster.all_zones_map();
            let zones = self.cluster.zones();
            let siblings = map.nodes().iter().filter(|node| zones.zone_of(&node.id) == self.cluster.zone());
            self.health.set_nodes(map.nodes(), &siblings.cloned().collect::<Vec<_>>());
            let mut now = SetAside::clone(&verdicts.borrow_and_update());
            // It is normal for a starting or stopping node to refuse connections, so only active nodes are reported.
            now.retain(|id, _| map.nodes().iter().any(|node| node.id == *id && node.state == NodeState::Active));
            self.metrics.nodes_set_aside.reset();
            for node in map.nodes() {
                let location = node.uri.as_deref();
                match now.get(&node.id) {
                    Some(sickness) => {
                        self.metrics.nodes_set_aside.with_label_values(&[&node.id, sickness.as_str()]).set(1);
                        if !before.contains_key(&node.id) {
                            let reason = sickness.symptom();
                            flightcache_base::log!(warn, node = node.id, location, reason, "a node is set aside");
                        }
                    }
                    None if before.contains_key(&node.id) => {
                        // The old connections may be stuck.
                        self.connections.lock().remove(location.unwrap_or_default());
                        self.owner_reader.lock().take();
                        flightcache_base::log!(info, node = node.id, location, "a node is no longer set aside");
                    }
                    None => {}
                }
            }
            before = now;
            tokio::select! {
                // The sender lives as long as the pool, so this never fails.
                _ = verdicts.changed() => {}
                _ = self.cluster.until(|new| new.nodes() != map.nodes()) => {}
            }
        }
    }
}
