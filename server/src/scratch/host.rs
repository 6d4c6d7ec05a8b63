//! Provides the scratch store with cluster membership, calls to peers and a clock.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use flightcache_cluster::{Cluster, now_ms};
use flightcache_engine::peers::PeerPool;
use flightcache_proto::action::Sickness;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Node, Result, action};
use flightcache_scratch::Host;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};

/// Maximum total size in MiB of the requests in flight to one peer. They count against that peer's memory budget for requests.
const IN_FLIGHT_MIB: usize = 8;
/// Maximum number of deleted scratch files that may wait for eviction from the cache. If the queue is full, a file's data stays
/// cached, though unreadable, until normal eviction removes it.
const REMOVED_PARTS: usize = 1 << 16;

pub(crate) struct ClusterHost {
    cluster: Arc<Cluster>,
    /// This node's persistent ID. It cannot be taken from the routing table, which identifies a standalone server by its
    /// address.
    id: String,
    peers: OnceLock<Arc<PeerPool>>,
    /// A semaphore for each node, with one permit per MiB in flight. The lock guards only the map.
    in_flight: Mutex<HashMap<String, Arc<Semaphore>>>,
    removed: mpsc::Sender<String>,
}

impl ClusterHost {
    /// Creates the host, and a channel that receives the URLs of removed dataset parts.
    pub(crate) fn new(cluster: Arc<Cluster>, id: String) -> (Arc<Self>, mpsc::Receiver<String>) {
        let (removed, receiver) = mpsc::channel(REMOVED_PARTS);
        (Arc::new(Self { cluster, id, peers: OnceLock::new(), in_flight: Mutex::default(), removed }), receiver)
    }

    /// Supplies the peer connections, without which calls fail. This is a separate step because the engine, which owns them, is
    /// built after the scratch store.
    pub(crate) fn connect(&self, peers: &Arc<PeerPool>) {
        self.peers.get_or_init(|| Arc::clone(peers));
    }

    fn permits_of(&self, node: &str) -> Arc<Semaphore> {
        let mut in_flight = self.in_flight.lock();
        in_flight.retain(|_, permits| Arc::strong_count(permits) > 1);
        Arc::clone(in_flight.entry(node.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(IN_FLIGHT_MIB))))
    }
}

impl Host for ClusterHost {
    fn members(&self) -> Vec<Node> {
        if self.cluster.gossip_addr().is_none() {
            return vec![Node { id: self.id.clone(), ..Node::default() }];
        }
        let has_scratch =
            |node: &&Node| self.cluster.profile(&node.id).is_none_or(|profile| profile.may_have_source(SCRATCH_ROOT));
        self.cluster.all_zones_map().nodes().iter().filter(has_scratch).cloned().collect()
    }

    fn zones(&self) -> BTreeMap<String, String> {
        self.cluster.zones().by_node.clone()
    }

    fn call<'a>(&'a self, node: &'a str, request: Vec<u8>, timeout: Duration) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            // Small requests need no permit, so they never wait behind shard transfers.
            let mib = (request.len() >> 16).div_ceil(16).min(IN_FLIGHT_MIB);
            let _permits = self.permits_of(node).acquire_many_owned(mib as u32).await;
            let map = self.cluster.all_zones_map();
            let Some((peers, node)) = self.peers.get().zip(map.nodes().iter().find(|other| other.id == node)) else {
                return Err(Error::new(ErrorKind::Unavailable, "it is down, or has left the cluster"));
            };
            let mut results = peers.act_on(node, &map, action::SCRATCH, request, timeout).await?;
            results.pop().ok_or_else(|| Error::internal("it sent no response"))
        })
    }

    fn vet<'a>(&'a self, node: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let map = self.cluster.all_zones_map();
            match self.peers.get().zip(map.nodes().iter().find(|other| other.id == node && node != self.id)) {
                Some((peers, node)) => peers.health().vet(node).await,
                None => true,
            }
        })
    }

    fn until_sick<'a>(&'a self, node: &'a str, is_sick: fn(Sickness) -> bool) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let Some(peers) = self.peers.get() else { return std::future::pending().await };
            peers.until_sick(&[node], is_sick).await
        })
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn part_removed(&self, url: String) {
        _ = self.removed.try_send(url);
    }
}
