//! One node of the scratch store: its state and its background work. Each child module implements one responsibility of
//! [`Scratch`].

mod change;
mod commit;
mod info;
mod protocol;
mod put;
mod read;
mod repair;
mod scrub;
mod store;
mod sweep;
mod sync;
mod upload;
mod zones;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::action::Sickness;
use flightcache_proto::{Error, Node, NodeState, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::change::Retired;
use self::commit::Claims;
use self::info::Counters;
pub use self::info::Usage;
use self::protocol::Request;
pub use self::put::{Put, PutOptions};
use self::repair::RepairState;
use self::sync::SyncState;
use crate::id::Id;
use crate::manifest::Placement;
use crate::name::DatasetName;
use crate::names::Names;
use crate::peers::Peers;
use crate::shards::ShardStore;

/// How often a node looks for expired datasets and for changes of the membership.
const TICK: Duration = Duration::from_millis(250);
/// Interval at which a node compares manifests with a peer, and checks the shards that no manifest lists.
const ROUND: Duration = Duration::from_secs(1);

/// How long to wait for a node that is marked unhealthy to respond to a probe, before a call to that node fails.
const PROBE_GRACE: Duration = Duration::from_millis(200);

const MANIFESTS: &str = "manifests";
const SHARDS: &str = "shards";

/// The services that a node needs from the server that it runs in: membership, calls to other nodes, and a clock.
pub trait Host: Send + Sync + 'static {
    /// Returns the live nodes that have scratch space, including this node.
    fn members(&self) -> Vec<Node>;

    /// Returns the zone of each member that has a zone, keyed by node id.
    fn zones(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Sends `request` to the member `node`, which handles it with [`Scratch::answer`], and returns the response. Fails if
    /// that takes longer than `timeout`.
    fn call<'a>(&'a self, node: &'a str, request: Vec<u8>, timeout: Duration) -> BoxFuture<'a, Result<Bytes>>;

    /// Returns whether a member is healthy enough to receive new shards. The check may take seconds.
    fn vet<'a>(&'a self, _node: &'a str) -> BoxFuture<'a, bool> {
        futures::future::ready(true).boxed()
    }

    /// Waits until the member is marked unhealthy for a reason that `is_sick` accepts, and returns an error that describes
    /// it.
    fn until_sick<'a>(&'a self, _node: &'a str, _is_sick: fn(Sickness) -> bool) -> BoxFuture<'a, Error> {
        futures::future::pending().boxed()
    }

    /// Returns the current time in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Notifies the host that the part at `url` was removed, so that caches can evict it. Must not block.
    fn part_removed(&self, url: String);
}

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id in the cluster. It must stay the same for as long as `directory` is in use.
    pub node: String,
    /// The directory in which shards and manifests are stored. If `None`, they are kept in memory.
    pub directory: Option<PathBuf>,
    /// Maximum number of bytes of shards that this node stores.
    pub capacity_bytes: u64,
    /// The TTL of a put that does not specify a TTL. It is capped at `max_ttl`.
    pub default_ttl: Duration,
    /// The longest TTL that a put may specify. Tombstones are kept this long, so the value must be the same on all nodes.
    pub max_ttl: Duration,
    /// How long a node may be absent from the cluster before its shards are rebuilt on other nodes.
    pub repair_delay: Duration,
    /// Maximum rate at which this node reads for repairs and scrubbing, in bytes per second.
    pub repair_bytes_per_second: u64,
    /// Seed for the random bits of ids. It must differ between nodes, and between restarts of the same node.
    pub seed: u64,
}

/// A node of the store. It serves reads and writes after [`Scratch::join`] has been called, as long as [`Scratch::run`] is
/// polled.
pub struct Scratch {
    config: Config,
    host: Arc<dyn Host>,
    names: Names,
    shards: ShardStore,
    peers: Peers,
    retired: Retired,
    claims: Claims,
    sync: SyncState,
    repair: RepairState,
    counters: Counters,
    /// The ids of the shards that this node is currently uploading or committing.
    uploads: Mutex<HashSet<Id>>,
    /// Datasets for which a shard on this node may be missing or damaged. The loss has yet to be recorded in the dataset's
    /// manifest.
    unreported_losses: Mutex<BTreeSet<DatasetName>>,
    random: Mutex<StdRng>,
}

/// A snapshot of the cluster's members and their zones.
#[derive(Clone, Default, PartialEq, Eq)]
struct Members {
    nodes: Vec<Node>,
    zones: BTreeMap<String, String>,
}

impl Members {
    fn ids(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.id.as_str())
    }

    fn contains(&self, node: &str) -> bool {
        self.ids().any(|id| id == node)
    }

    /// Returns the ids of the members that accept new shards, which are the members that are not draining.
    fn active(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(|node| node.state != NodeState::Draining).map(|node| node.id.as_str())
    }

    fn is_active(&self, node: &str) -> bool {
        self.active().any(|id| id == node)
    }

    fn can_serve(&self, placement: &Placement) -> bool {
        !placement.is_lost && self.contains(&placement.holder)
    }
}

impl Scratch {
    /// Opens a node, and restores the manifests and shards in its directory. Blocks on file I/O.
    ///
    /// Fails if a file has a newer format, and leaves that file unchanged.
    pub fn open(config: Config, host: Arc<dyn Host>) -> Result<Arc<Self>> {
        let below = |name: &str| config.directory.as_ref().map(|directory| directory.join(name));
        let scratch = Self {
            names: Names::open(below(MANIFESTS))?,
            shards: ShardStore::open(below(SHARDS), config.capacity_bytes, host.now_ms())?,
            peers: Peers::open(below("peers"))?,
            retired: Retired::default(),
            claims: Claims::default(),
            sync: SyncState::default(),
            repair: RepairState::default(),
            counters: Counters::default(),
            uploads: Mutex::default(),
            unreported_losses: Mutex::default(),
            random: StdRng::seed_from_u64(config.seed).into(),
            config,
            host,
        };
        for manifest in scratch.names.all_live("", 0) {
            scratch.reconcile_shards(&manifest.name);
        }
        scratch.sync.awaits_peer.store(!scratch.peers.is_empty(), Ordering::Relaxed);
        Ok(Arc::new(scratch))
    }

    /// Returns a future that runs the background work (replication, expiry, repair and scrubbing) for as long as it is
    /// polled.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        self.run_rounds().boxed()
    }

    async fn run_rounds(self: Arc<Self>) {
        let upkeep = async {
            // The stored manifests may be outdated, so catch up with the other members before acting on them.
            while self.caught_up().await.is_err() {
                tokio::time::sleep(TICK).await;
            }
            tokio::join!(
                repeat(TICK, || self.expire().boxed()),
                repeat(TICK, || self.report_losses().boxed()),
                repeat(TICK, || self.repair_round().boxed()),
                repeat(ROUND, || self.sync_with_next().boxed()),
                repeat(ROUND, || self.sweep().boxed()),
                repeat(ROUND, || self.scrub().boxed()),
            )
        };
        tokio::join!(repeat(Duration::ZERO, || self.meet_members().boxed()), upkeep);
    }

    fn members(&self) -> Members {
        Members { nodes: self.host.members(), zones: self.host.zones() }
    }

    /// Awaits `calls` to `node`, but fails early if the node is marked unhealthy for a reason that `is_sick` accepts.
    async fn unless_sick<T>(
        &self,
        node: &str,
        is_sick: fn(Sickness) -> bool,
        calls: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            result = calls => result,
            error = self.host.until_sick(node, is_sick), if node != self.config.node => Err(error),
        }
    }

    /// Awaits `calls` to `node`, but fails early if the node is marked unhealthy for a reason that `is_sick` accepts, and does not
    /// respond promptly.
    async fn if_prompt<T>(
        self: &Arc<Self>,
        node: &str,
        is_sick: fn(Sickness) -> bool,
        calls: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let Some(error) = self.sickness_of(node, is_sick) else { return self.unless_sick(node, is_sick, calls).await };
        // A node stays marked as unhealthy for seconds after it has recovered. Probe it before giving up, so that a recovered
        // node does not miss a commit.
        tokio::time::timeout(PROBE_GRACE, self.call::<u64>(node, Request::FreeBytes)).await.map(drop).map_err(|_| error)?;
        calls.await
    }

    fn sickness_of(&self, node: &str, is_sick: fn(Sickness) -> bool) -> Option<Error> {
        self.host.until_sick(node, is_sick).now_or_never().filter(|_| node != self.config.node)
    }

    /// Returns the cluster members that are not marked as unresponsive. A commit treats an unresponsive member as if it were
    /// down.
    fn responsive_members(&self) -> Members {
        let mut members = self.members();
        members.nodes.retain(|node| self.sickness_of(&node.id, is_silent).is_none());
        members
    }

    fn id_after(&self, earlier: Id) -> Id {
        earlier.successor(self.host.now_ms(), &mut *self.random.lock())
    }

    /// Runs `work`, which may do disk I/O, on a blocking thread. The work runs to completion even if the caller is
    /// cancelled.
    async fn blocking<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce(&Self) -> Result<T> + Send + 'static) -> Result<T> {
        let scratch = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&scratch)).await.map_err(|e| Error::internal(format!("scratch storage: {e}")))?
    }
}

fn is_silent(sickness: Sickness) -> bool {
    sickness == Sickness::Silent
}

/// Runs `round` forever, sleeping for `pause` between rounds. A panic ends only the round in which it happens.
async fn repeat<'a>(pause: Duration, round: impl Fn() -> BoxFuture<'a, ()>) {
    loop {
        let has_panicked = AssertUnwindSafe(round()).catch_unwind().await.is_err();
        tokio::time::sleep(if has_panicked { ROUND } else { pause }).await;
    }
}

impl fmt::Debug for Scratch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Scratch").field(&self.config.node).finish()
    }
}
