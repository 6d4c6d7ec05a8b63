//! A simulated in-memory network that delays and drops messages on demand, and the nodes that run on it.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::ChitchatEnvelope;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{NodeState, SlotMap};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::{Cluster, ClusterConfig, Environment, GossipTiming, Identity, Profile};

pub(super) const INTERVAL: Duration = Duration::from_millis(200);
/// The default bound on the time to detect a failed node.
pub(super) const BOUND: Duration = Duration::from_secs(5);
const QUEUED_MESSAGES: usize = 256;

/// The faults that are currently injected into the network.
#[derive(Default)]
struct Faults {
    /// The side of the network partition that each address is on. Unlisted addresses are on side 0.
    sides: HashMap<SocketAddr, u32>,
    /// Number of messages per thousand that are dropped.
    loss: u64,
}

/// A simulated network with its own clock and name resolution. It uses Tokio's paused time, and seeded randomness.
pub(super) struct Network {
    faults: Mutex<Faults>,
    sockets: Mutex<HashMap<SocketAddr, mpsc::Sender<RecvOutcome>>>,
    stopped: watch::Sender<HashSet<SocketAddr>>,
    breaking: Mutex<HashSet<SocketAddr>>,
    names: Mutex<HashMap<String, Vec<SocketAddr>>>,
    seed: u64,
    sent: AtomicU64,
    /// The simulated time at the start, in milliseconds since the Unix epoch.
    began_ms: u64,
    began: Instant,
}

impl Network {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        let of_run = std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| seed.parse::<u64>().unwrap());
        Arc::new(Self {
            faults: Mutex::default(),
            sockets: Mutex::default(),
            stopped: watch::Sender::default(),
            breaking: Mutex::default(),
            names: Mutex::default(),
            seed: seed ^ of_run.rotate_left(32),
            sent: AtomicU64::new(0),
            began_ms: 1_700_000_000_000,
            began: Instant::now(),
        })
    }

    /// Partitions `addresses` from all other addresses.
    pub(super) fn part(&self, addresses: &[SocketAddr]) {
        self.faults.lock().sides.extend(addresses.iter().map(|&address| (address, 1)));
    }

    pub(super) fn heal(&self) {
        *self.faults.lock() = Faults::default();
    }

    pub(super) fn lose(&self, of_a_thousand: u64) {
        self.faults.lock().loss = of_a_thousand;
    }

    /// Suspends the process at `address`: its sends and receives block until `go_on` is called.
    pub(super) fn stop(&self, address: SocketAddr) {
        self.stopped.send_modify(|stopped| _ = stopped.insert(address));
    }

    pub(super) fn go_on(&self, address: SocketAddr) {
        self.stopped.send_modify(|stopped| _ = stopped.remove(&address));
    }

    /// Makes the next send from `address` panic.
    pub(super) fn break_down(&self, address: SocketAddr) {
        self.breaking.lock().insert(address);
    }

    /// Makes `name` resolve to `addresses` from now on.
    pub(super) fn name(&self, name: &str, addresses: &[SocketAddr]) {
        self.names.lock().insert(name.to_owned(), addresses.to_vec());
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.began_ms + self.began.elapsed().as_millis() as u64
    }

    /// Returns the next pseudo-random number.
    fn draw(&self) -> u64 {
        xxh3_64_with_seed(&self.sent.fetch_add(1, Ordering::Relaxed).to_le_bytes(), self.seed)
    }

    async fn running(&self, address: SocketAddr) {
        let mut stopped = self.stopped.subscribe();
        stopped.wait_for(|stopped| !stopped.contains(&address)).await.unwrap();
    }

    fn send(&self, from: SocketAddr, to: SocketAddr, envelope: ChitchatEnvelope) {
        let drawn = self.draw();
        let faults = self.faults.lock();
        let side = |address| faults.sides.get(&address).copied().unwrap_or_default();
        if side(from) != side(to) || drawn % 1_000 < faults.loss {
            return;
        }
        let Some(socket) = self.sockets.lock().get(&to).cloned() else { return };
        // Delay each message by up to 20 ms, so that messages can be reordered.
        let delay = Duration::from_micros(drawn / 1_000 % 20_000);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            // If the receiver's queue is full, the message is dropped.
            let _ = socket.try_send(RecvOutcome { from_addr: from, envelope, num_bytes_received: 0 });
        });
    }
}

pub(super) struct SimulatedTransport(pub(super) Arc<Network>);

struct SimulatedSocket {
    network: Arc<Network>,
    address: SocketAddr,
    received: mpsc::Receiver<RecvOutcome>,
}

#[async_trait]
impl Transport for SimulatedTransport {
    async fn open(&self, address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (sender, received) = mpsc::channel(QUEUED_MESSAGES);
        let mut sockets = self.0.sockets.lock();
        anyhow::ensure!(sockets.get(&address).is_none_or(mpsc::Sender::is_closed), "{address} is in use");
        sockets.insert(address, sender);
        Ok(Box::new(SimulatedSocket { network: Arc::clone(&self.0), address, received }))
    }
}

#[async_trait]
impl Socket for SimulatedSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.address)
    }

    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        self.network.running(self.address).await;
        let breaks = self.network.breaking.lock().remove(&self.address);
        assert!(!breaks, "as the test wants it");
        self.network.send(self.address, to, envelope);
        Ok(SendOutcome { num_bytes_sent: 0 })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        self.network.running(self.address).await;
        self.received.recv().await.ok_or_else(|| anyhow::anyhow!("closed"))
    }
}

/// Options for starting a simulated node.
pub(super) struct StartOptions<'a> {
    pub(super) cluster: &'a str,
    pub(super) port: u16,
    pub(super) seeds: &'a [&'a str],
    pub(super) directory: Option<&'a Path>,
    pub(super) weight: u64,
    pub(super) replicas: u32,
}

impl Default for StartOptions<'_> {
    fn default() -> Self {
        Self { cluster: "lake", port: 1, seeds: &["10.0.0.1:1"], directory: None, weight: 1_024, replicas: 1 }
    }
}

/// A node on the simulated network, with its own clock.
pub(super) struct SimulatedNode {
    pub(super) cluster: Cluster,
    pub(super) address: SocketAddr,
    pub(super) metrics: Arc<Metrics>,
    /// Milliseconds by which the node's clock is ahead of the simulated time.
    ahead_ms: Arc<Mutex<i64>>,
}

impl SimulatedNode {
    /// Starts a node that is immediately ready to own slots.
    pub(super) async fn start(network: &Arc<Network>, start: StartOptions<'_>) -> Self {
        let node = Self::start_waiting(network, start).await;
        node.cluster.serve();
        node
    }

    pub(super) async fn start_waiting(network: &Arc<Network>, start: StartOptions<'_>) -> Self {
        Self::try_start(network, start).await.unwrap()
    }

    pub(super) async fn try_start(network: &Arc<Network>, start: StartOptions<'_>) -> flightcache_proto::Result<Self> {
        let address = address(start.port);
        let ahead_ms = Arc::new(Mutex::new(0));
        let (world, ahead) = (Arc::clone(network), Arc::clone(&ahead_ms));
        let names = Arc::clone(network);
        let environment = Environment {
            transport: Arc::new(SimulatedTransport(Arc::clone(network))),
            clock: Arc::new(move || world.now_ms().saturating_add_signed(*ahead.lock())),
            resolve: Arc::new(move |name: String| {
                let literal = name.parse().ok().map(|address| vec![address]);
                let found = literal.or_else(|| names.names.lock().get(&name).cloned());
                std::future::ready(found.ok_or_else(|| std::io::Error::other("no such name"))).boxed()
            }),
        };
        let config = ClusterConfig {
            name: start.cluster.to_owned(),
            seeds: start.seeds.iter().map(ToString::to_string).collect(),
            gossip: address,
            gossip_ip: None,
            uri: format!("grpc+tcp://{address}"),
            weight: start.weight,
            replicas: start.replicas,
            profile: Arc::new(Profile::new([])),
            timing: GossipTiming { interval: INTERVAL, detection_bound: BOUND },
            keys: None,
        };
        let metrics = Arc::new(Metrics::new().unwrap());
        let identity = Identity::load(start.directory, network.now_ms()).unwrap();
        let cluster = Cluster::start(config, identity, environment, &metrics).await?;
        Ok(Self { cluster, address, metrics, ahead_ms })
    }

    pub(super) fn set_clock_ahead(&self, ms: i64) {
        *self.ahead_ms.lock() = ms;
    }

    pub(super) fn map(&self) -> Arc<SlotMap> {
        self.cluster.slot_map()
    }
}

pub(super) fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

/// Starts nodes on ports 1 to `count`, and waits until they all see each other.
pub(super) async fn cluster(network: &Arc<Network>, count: u16) -> Vec<SimulatedNode> {
    let mut nodes = Vec::new();
    for port in 1..=count {
        nodes.push(SimulatedNode::start(network, StartOptions { port, ..StartOptions::default() }).await);
    }
    converged(&nodes.iter().collect::<Vec<_>>()).await;
    nodes
}

/// Waits until all `nodes` have the same slot map, in which exactly these nodes own slots. Returns that map.
pub(super) async fn converged(nodes: &[&SimulatedNode]) -> Arc<SlotMap> {
    let mut ids: Vec<_> = nodes.iter().map(|node| node.cluster.node_id()).collect();
    ids.sort_unstable();
    let is_whole = |map: &SlotMap| {
        let owning = map.nodes().iter().zip(map.slots_owned()).filter(|(_, owned)| owned.total > 0);
        owning.map(|(node, _)| (&*node.id, node.state != NodeState::Joining)).eq(ids.iter().map(|&id| (id, true)))
    };
    let is_one = || {
        let map = nodes[0].map();
        is_whole(&map) && nodes.iter().all(|node| node.map() == map)
    };
    until("all have one map", is_one).await;
    nodes[0].map()
}

/// Waits in simulated time until `condition` holds. Panics if that takes more than a minute.
pub(super) async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: not within a minute");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
