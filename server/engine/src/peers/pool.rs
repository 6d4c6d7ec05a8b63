//! The connections to the other servers, and the actions that are sent over them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use flightcache::ConnectOptions;
use flightcache::health::PeerHealth;
use flightcache::peer::{OwnerReader, Peer, PeerChannel};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_cluster::{Cluster, DrainedNode};
use flightcache_proto::action::{self, DrainRequest};
use flightcache_proto::{
    Error, ErrorKind, Node, NodeState, ObjectShare, Part, PeerRequestKind, Result, Slot, SlotMap, SpanContext, Ticket,
};
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::erasures::ErasedUrls;
use super::health::ServingMap;
use crate::scan::UNREAD_BYTES;

/// Maximum number of concurrent requests for column chunks to one server.
const PULLS: usize = 16;
/// Maximum time to wait for the next message from a peer. It also applies to the first message, unless the peer may have to
/// load the data first.
pub const STALL: Duration = Duration::from_secs(10);
/// Maximum bytes of a footer or a listing in one message.
pub(crate) const MESSAGE_BYTES: usize = 1 << 20;
/// Maximum number of concurrent requests in a broadcast to all servers.
const ACTIONS_AT_A_TIME: usize = 16;
/// Maximum time to wait for another node to acknowledge a drain request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of gossip rounds to wait for the news that a node with a closed port is shutting down.
const ROUNDS_TO_HEAR: u32 = 5;

/// The connections to the other servers of the cluster.
pub struct PeerPool {
    pub(super) cluster: Arc<Cluster>,
    pub(super) connect: ConnectOptions,
    /// The connections by URI. The lock is held to look up or add a connection, never across an await.
    pub(super) connections: Mutex<HashMap<String, PeerConnection>>,
    pub(super) health: Arc<PeerHealth>,
    /// The cached copy of the slot map without its unhealthy nodes. The lock is held only to compare or replace the value.
    pub(super) serving_map: Mutex<Option<ServingMap>>,
    pub(super) lacks_store: AtomicBool,
    pub(super) has_slow_store: AtomicBool,
    /// The URLs that the known erasures cover, and the digest of these erasures. The lock is held to clone or replace the pair.
    pub(super) erased: Mutex<(Arc<ErasedUrls>, u64)>,
    /// The peers that have received this node's whole log of changes (`changes/catch_up.rs`). Maps each node id to the node's
    /// incarnation, which changes when it restarts.
    pub(crate) informed: tokio::sync::watch::Sender<HashMap<String, u64>>,
    /// The client that reads scan results from other nodes. It is created on first use.
    pub(super) owner_reader: Mutex<Option<OwnerReader>>,
    pub(super) metrics: Arc<Metrics>,
}

/// The connections to one server, with a semaphore that limits the concurrent requests for its column chunks.
#[derive(Clone, Debug)]
pub(super) struct PeerConnection {
    pub(super) peer: Peer,
    /// The connection that carries the rows of distributed SQL tasks. Its flow-control window is small, so that little unread
    /// data is buffered.
    tasks: Peer,
    pub(super) pulls: Arc<Semaphore>,
}

impl PeerPool {
    /// Creates a pool without connections.
    pub fn new(cluster: Arc<Cluster>, connect: ConnectOptions, metrics: Arc<Metrics>) -> Arc<Self> {
        let connect = cluster.zone().into_iter().fold(connect, ConnectOptions::zone);
        let health = PeerHealth::new(&connect);
        Arc::new(Self {
            connect: connect.health(Arc::clone(&health)),
            health,
            serving_map: Mutex::default(),
            lacks_store: AtomicBool::new(false),
            has_slow_store: AtomicBool::new(false),
            cluster,
            connections: Mutex::default(),
            erased: Mutex::default(),
            informed: tokio::sync::watch::Sender::default(),
            owner_reader: Mutex::default(),
            metrics,
        })
    }

    /// Returns the cluster that the peers belong to.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Returns the cached connection to a node, or creates it. Creating a connection also drops the connections to nodes that
    /// have left.
    pub(super) fn connection(&self, node: &Node, map: &SlotMap) -> Result<PeerConnection> {
        let unreachable = || Error::new(ErrorKind::Unavailable, format!("node {} has no location", node.id));
        let uri = node.uri.as_deref().ok_or_else(unreachable)?;
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(uri) {
            return Ok(connection.clone());
        }
        let all = self.cluster.all_zones_map();
        connections.retain(|uri, _| map.nodes().iter().chain(all.nodes()).any(|node| node.uri.as_ref() == Some(uri)));
        let connection = PeerConnection {
            peer: Peer::at(uri, &self.connect)?,
            tasks: Peer::at(uri, &self.connect.clone().unread_bytes(UNREAD_BYTES))?,
            pulls: Arc::new(Semaphore::new(PULLS)),
        };
        connections.insert(uri.to_owned(), connection.clone());
        Ok(connection)
    }

    /// Returns a channel for SQL tasks on another node. Its calls are traced as a part of `span`.
    pub fn task_channel(&self, node: &str, span: Option<SpanContext>) -> Result<PeerChannel> {
        let map = self.cluster.all_zones_map();
        let gone = || Error::new(ErrorKind::Unavailable, format!("node {node} is gone"));
        let node = map.nodes().iter().find(|other| other.id == node).ok_or_else(gone)?;
        Ok(self.connection(node, &map)?.tasks.within(span).channel())
    }

    /// Fails with `Moved` if the ticket of a partial scan was routed by an older slot map, and this node's newer map assigns it
    /// to other nodes.
    pub fn check_route(&self, ticket: &Ticket, epoch: u64) -> Result<()> {
        let Ticket::Share(share) = ticket else { return Ok(()) };
        let (map, me) = (self.cluster.slot_map(), self.cluster.node_id());
        let Some(slot) = share.objects.first().and_then(slot_of).filter(|_| map.epoch() > epoch) else { return Ok(()) };
        if map.owners(slot).any(|owner| owner.id == me) {
            return Ok(());
        }
        Err(moved(slot, &map))
    }

    /// Returns the nodes from which to request a hash slot's chunks, in the order to try them, and the kind of request to send.
    /// `map` must exclude unhealthy nodes.
    pub(super) fn owners_to_ask(&self, slot: Slot, map: &SlotMap) -> (Vec<Node>, PeerRequestKind) {
        let preferred = map.owner(slot);
        if map.nodes().len() < 2 {
            (Vec::new(), PeerRequestKind::Resident)
        } else if preferred.id == self.cluster.node_id() {
            (self.cluster.holders(slot), PeerRequestKind::Resident)
        } else {
            (vec![preferred.clone()], PeerRequestKind::Load)
        }
    }

    /// Awaits a node's response, or fails as soon as the node is no longer in the cluster.
    pub(super) async fn unless_lost<T>(&self, node: &Node, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let is_lost = self.cluster.until(|map| !map.nodes().iter().any(|other| other.id == node.id));
        tokio::select! {
            answer = answer => answer,
            _ = is_lost => Err(Error::new(ErrorKind::Unavailable, format!("node {} is gone", node.id))),
        }
    }

    /// Sends an action to all other servers in all zones, and returns the response of each.
    pub async fn act_on_all(&self, action: &str, body: &[u8], within: Duration) -> Vec<(Node, Result<Vec<Bytes>>)> {
        self.broadcast(action, body, within, true).await
    }

    /// Records that a change notification reached only the nodes in `reached`, so that it is resent to all other nodes later.
    pub fn keep_informed<'a>(&self, reached: impl Iterator<Item = &'a Node>) {
        let reached: Vec<&String> = reached.map(|node| &node.id).collect();
        self.informed.send_if_modified(|informed| informed.extract_if(|id, _| !reached.contains(&id)).count() > 0);
        if self
            .cluster
            .all_zones_map()
            .nodes()
            .iter()
            .any(|node| node.id != self.cluster.node_id() && !reached.contains(&&node.id))
        {
            self.cluster.count_undelivered_notice();
        }
    }

    /// Sends the notice of a refresh or an eviction to all other servers, and returns the response of each. Omits the servers that
    /// have closed their port to shut down, because they catch up when they start again.
    pub(crate) async fn announce_change(&self, action: &str, body: &[u8]) -> Vec<(Node, Result<Vec<Bytes>>)> {
        let map = &self.cluster.all_zones_map();
        let others: Vec<Node> = map.nodes().iter().filter(|node| node.id != self.cluster.node_id()).cloned().collect();
        let send = |node: Node| async move {
            let request = self.request(&node, map, action, body.to_vec(), STALL).boxed();
            // A draining node leaves the cluster at any moment, which must not count as a failure.
            let response = if node.state == NodeState::Draining { request.await } else { self.unless_lost(&node, request).await };
            let is_closed = matches!(&response, Ok(Err(error)) if !error.is_stated) && self.is_shutting_down(&node).await;
            (!is_closed).then(|| (node, response.flatten()))
        };
        let responses: Vec<_> = futures::stream::iter(others).map(send).buffer_unordered(ACTIONS_AT_A_TIME).collect().await;
        let responses: Vec<_> = responses.into_iter().flatten().collect();
        self.keep_informed(responses.iter().filter(|(_, response)| response.is_ok()).map(|(node, _)| node));
        responses
    }

    /// Returns whether the process of `node` is draining or gone. Waits briefly, because gossip may not have reported that yet.
    async fn is_shutting_down(&self, node: &Node) -> bool {
        let serves = |now: &Node| now.id == node.id && now.incarnation == node.incarnation && now.state != NodeState::Draining;
        let has_ended = self.cluster.until(|map| !map.nodes().iter().any(serves));
        timeout(self.cluster.gossip_interval() * ROUNDS_TO_HEAR, has_ended).await.is_ok()
    }

    /// Like [`PeerPool::act_on_all`], but does not wait for nodes that lag. This suits reports, which may be incomplete.
    pub async fn ask_all(&self, action: &str, body: &[u8], within: Duration) -> Vec<(Node, Result<Vec<Bytes>>)> {
        self.broadcast(action, body, within, false).await
    }

    async fn broadcast(&self, action: &str, body: &[u8], within: Duration, needs_all: bool) -> Vec<(Node, Result<Vec<Bytes>>)> {
        let (map, me) = (self.cluster.all_zones_map(), self.cluster.node_id());
        let others: Vec<Node> = map.nodes().iter().filter(|node| node.id != me).cloned().collect();
        let answers = others.into_iter().map(|node| {
            let map = Arc::clone(&map);
            async move {
                let answer = self.act_on(&node, &map, action, body.to_vec(), within).boxed();
                let answer = if needs_all { answer.await } else { self.unless_sick(&node, answer).await };
                (node, answer)
            }
        });
        futures::stream::iter(answers).buffer_unordered(ACTIONS_AT_A_TIME).collect().await
    }

    /// Sends an action to another server without retrying, and fails if no response arrives in the time `within`.
    pub async fn act_on(&self, node: &Node, map: &SlotMap, action: &str, body: Vec<u8>, within: Duration) -> Result<Vec<Bytes>> {
        self.unless_lost(node, self.request(node, map, action, body, within)).await.flatten()
    }

    /// Sends an action to another server. The inner result is the server's response, or the failure of the connection. The outer
    /// result is an error if there is neither in the time `within`.
    async fn request(
        &self,
        node: &Node,
        map: &SlotMap,
        action: &str,
        body: Vec<u8>,
        within: Duration,
    ) -> Result<Result<Vec<Bytes>>> {
        let stalled = |_| Error::new(ErrorKind::Unavailable, format!("node {} did not answer within {within:?}", node.id));
        // A new meter inherits the user of the current task. Pass that user on, so that the other node's work is attributed to
        // the same user.
        let peer = self.connection(node, map)?.peer.on_behalf_of(ScanMeter::default().user_header().as_deref());
        timeout(within, peer.act(action, body)).await.map_err(stalled)
    }

    /// Drains a node of the cluster, so that it owns no more slots. Returns the node in its new state.
    pub async fn drain(&self, request: &DrainRequest, caller: &Caller) -> Result<Node> {
        caller.check_manage()?;
        caller.audit(&format!("drain {}", request.node), "", 0, 0, "ok");
        let node = match self.cluster.drain_node(request)? {
            DrainedNode::Own(node) => return Ok(node),
            DrainedNode::Other(node) => node,
        };
        let told = DrainRequest { node: node.id.clone(), passed_on: true };
        let body = serde_json::to_vec(&told).map_err(Error::internal_from)?;
        let answers = self.act_on(&node, &self.cluster.all_zones_map(), action::DRAIN, body, DRAIN_TIMEOUT).await?;
        let answer = answers.first().ok_or_else(|| Error::internal(format!("node {} answers nothing", node.id)))?;
        serde_json::from_slice(answer).map_err(|e| Error::internal(format!("node {}: its answer cannot be read: {e}", node.id)))
    }
}

/// Returns the hash slot of the first row group that `object` names, if it names any.
pub(super) fn slot_of(object: &ObjectShare) -> Option<Slot> {
    let first = object.row_groups.as_ref().and_then(|groups| groups.first());
    first.map(|&group| Slot::of(&object.url, Part::RowGroup(group)))
}

pub(super) fn moved(slot: Slot, map: &SlotMap) -> Error {
    let message = format!("slot {} belongs to node {} as of epoch {}", slot.get(), map.owner(slot).id, map.epoch());
    Error::new(ErrorKind::Moved, message)
}
