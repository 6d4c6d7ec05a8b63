//! Cluster membership: which nodes exist, and which node owns each slot.
//!
//! ```text
//!  socket.rs <-UDP-> membership.rs (chitchat) --members--> view.rs --nodes--> map.rs --SlotMap--> Engine
//!    ^                   ^   seeds.rs (seed addresses)                               |
//!  seal.rs, codec.rs     +---- node.rs: this node's state, epoch and fingerprint <---+
//! ```
//!
//! With a cluster secret, gossip is encrypted and authenticated ([`seal`]).
//!
//! Every node builds the slot map from its own view of the members, without a coordinator. Nodes with the same view
//! build the same map, and agree on its epoch (`map.rs`). Servers and clients derive a slot's owners from the map alone
//! ([`SlotMap`]).
//!
//! [`heat`] decides which slots need more owners, and [`scaling`] recommends a number of nodes. [`identity`] holds what
//! persists across restarts, and [`profile`] holds the settings that nodes compare. `drain.rs` finds the target of a
//! drain request. `upgrade.rs` keeps out the nodes that are too old.
//!
//! One task per node (`node.rs`) owns all mutable state. It publishes the current map and receives the node's target
//! state through `watch` channels, whose locks are held only while a value is read or replaced. chitchat's state has
//! its own lock, which chitchat's task and the node's task hold while they process a message or read the members.
//! Nothing else is shared.

mod codec;
mod drain;
pub mod heat;
pub mod identity;
mod map;
mod membership;
mod moves;
mod node;
pub mod profile;
pub mod scaling;
pub mod seal;
pub mod seeds;
mod socket;
#[cfg(test)]
mod tests;
mod twins;
mod upgrade;
pub mod view;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chitchat::transport::{Transport, UdpTransport};
pub use flightcache_base::clock::now_ms;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::zones::Zones;
use flightcache_proto::{Error, Node, NodeState, Result, Slot, SlotMap};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub use self::drain::DrainedNode;
use self::heat::Heat;
pub use self::identity::Identity;
pub use self::membership::GossipTiming;
use self::node::{NodeStatus, TargetState, ThisNode};
pub use self::profile::Profile;
pub use self::seal::GossipKeys;
use self::seeds::Resolver;
pub use self::upgrade::OLDEST_PEER;
use self::view::{ExtraOwners, Member};

/// The path that replaces this crate's name in the targets of [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server::cluster";

/// Number of gossip rounds within which the other nodes normally receive what a node publishes.
const ROUNDS_TO_HEAR: u32 = 3;

#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Name of the cluster. Gossip from other clusters is ignored.
    pub name: String,
    /// The gossip addresses of other nodes, as `host:port`. A host name may resolve to several addresses.
    pub seeds: Vec<String>,
    pub gossip: SocketAddr,
    /// The IP address at which other nodes reach this node's gossip, if `gossip` is a wildcard address.
    pub gossip_ip: Option<IpAddr>,
    /// Flight location of this node.
    pub uri: String,
    /// This node's weight. Its share of the slots is proportional to the weight.
    pub weight: u64,
    /// Number of owners per slot that this node requests.
    pub replicas: u32,
    /// The version, settings and other metadata that this node publishes.
    pub profile: Arc<Profile>,
    pub timing: GossipTiming,
    /// The keys that encrypt and authenticate gossip. Without keys, anyone who knows the cluster's name can join.
    pub keys: Option<GossipKeys>,
}

/// The network, clock and name resolver that a node uses. Simulations replace them.
#[derive(Clone)]
pub struct Environment {
    /// The transport for unencrypted gossip. Encrypted gossip always uses UDP.
    pub transport: Arc<dyn Transport>,
    /// Returns the current time in milliseconds since the Unix epoch.
    pub clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Resolves the seeds' host names to addresses.
    pub resolve: Resolver,
}

impl Default for Environment {
    fn default() -> Self {
        Self { transport: Arc::new(UdpTransport), clock: Arc::new(now_ms), resolve: seeds::system_resolver() }
    }
}

/// This node's handle to its cluster. Dropping the handle stops gossip without notifying the other nodes, as a crash
/// would.
pub struct Cluster {
    id: String,
    zone: Option<String>,
    target: watch::Sender<TargetState>,
    status: Arc<NodeStatus>,
    heat: Arc<Heat>,
    gossip: Option<SocketAddr>,
    interval: Duration,
    tolerated_silence: Duration,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl Cluster {
    /// Creates a cluster with a fixed slot map and no gossip, as for a standalone node. This node is the first node of
    /// `map`.
    pub fn fixed(map: SlotMap) -> Self {
        let id = map.nodes().first().map_or_default(|node| node.id.clone());
        Self {
            id,
            zone: None,
            target: watch::Sender::new(TargetState::Serving),
            status: Arc::new(NodeStatus::new(map)),
            heat: Arc::default(),
            gossip: None,
            interval: Duration::ZERO,
            tolerated_silence: Duration::MAX,
            _tasks: Vec::new(),
        }
    }

    /// Joins a cluster. The node owns no slots until [`Cluster::serve`] is called.
    pub async fn start(
        config: ClusterConfig,
        identity: Identity,
        environment: Environment,
        metrics: &Arc<Metrics>,
    ) -> Result<Self> {
        let (identity, interval) = (Arc::new(identity), config.timing.interval);
        let tolerated_silence = config.timing.tolerated_silence();
        let socket = node::open(config.gossip, &config, &environment, metrics).await?;
        let gossip = reachable(&socket, &config)?;
        let (seeds, following) = seeds::follow(config.seeds.clone(), Arc::clone(&environment.resolve));
        let me = Member {
            uuid: identity.uuid,
            incarnation: identity.incarnation,
            uri: config.uri.clone(),
            weight: config.weight,
            state: NodeState::Joining,
            replicas: config.replicas,
            published: None,
            rate: 0,
            extra_owners: ExtraOwners::new(),
            profile: Some(Arc::clone(&config.profile)),
        };
        let status = Arc::new(NodeStatus::new(SlotMap::single(identity.epoch, me.node())));
        status.own_profile.send_replace(me.profile.clone());
        let target = watch::Sender::new(TargetState::Waiting);
        let id = identity.uuid.to_string();
        let zone = config.profile.zone.clone();
        let heat = Arc::new(Heat::default());
        let (targets, shared) = (target.subscribe(), (Arc::clone(&status), Arc::clone(metrics), Arc::clone(&heat)));
        let node = ThisNode::join(config, me, identity, environment, socket, gossip, seeds, targets, shared).await?;
        let running = AbortOnDropHandle::new(tokio::spawn(node.run()));
        flightcache_base::log!(info, node = id, %gossip, "joining");
        Ok(Self {
            id,
            zone,
            target,
            status,
            heat,
            gossip: Some(gossip),
            interval,
            tolerated_silence,
            _tasks: vec![following, running],
        })
    }

    pub fn node_id(&self) -> &str {
        &self.id
    }

    /// Counts a request for `bytes` of a slot's chunks, in order to detect hot slots. Does nothing on a standalone
    /// node.
    pub fn touched(&self, slot: impl FnOnce() -> Slot, bytes: impl FnOnce() -> u64) {
        if self.gossip.is_some() {
            self.heat.add(slot(), bytes());
        }
    }

    /// Returns the address at which other nodes reach this node's gossip, or `None` for a standalone node.
    pub fn gossip_addr(&self) -> Option<SocketAddr> {
        self.gossip
    }

    /// Returns the time between gossip rounds, or zero for a standalone node.
    pub fn gossip_interval(&self) -> Duration {
        self.interval
    }

    /// Returns how long this node can be silent before a peer may declare it dead. A standalone node has no limit.
    pub fn tolerated_silence(&self) -> Duration {
        self.tolerated_silence
    }

    /// Announces by gossip that a notice of a change did not reach all members.
    pub fn count_undelivered_notice(&self) {
        self.status.own_profile.send_modify(|own| own.iter_mut().for_each(|own| Arc::make_mut(own).undelivered_notices += 1));
    }

    /// Returns the number of undelivered notices that `node` has announced.
    pub fn undelivered_notices_of(&self, node: &str) -> u64 {
        self.profile(node).map_or(0, |profile| profile.undelivered_notices)
    }

    /// Returns whether gossip has reported another node, even if the slot map does not include that node yet.
    pub fn has_heard_of_others(&self) -> bool {
        self.status.has_heard.load(Ordering::Relaxed)
    }

    /// Returns the slot map that assigns cached data to owners. If this node has a zone, the map has only that zone's
    /// nodes.
    pub fn slot_map(&self) -> Arc<SlotMap> {
        Arc::clone(&self.status.current.borrow().map)
    }

    /// Returns a map of the nodes of all zones, for membership and broadcasts. This map does not say who owns cached
    /// data.
    pub fn all_zones_map(&self) -> Arc<SlotMap> {
        Arc::clone(&self.status.zones.borrow().all)
    }

    pub fn zones(&self) -> Arc<Zones> {
        Arc::clone(&self.status.zones.borrow())
    }

    /// Returns this node's zone, if it has one.
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns the metadata, such as version and settings, that a node has published. `node` may be this node's id.
    pub fn profile(&self, node: &str) -> Option<Arc<Profile>> {
        self.status.profiles.borrow().get(node).cloned()
    }

    /// Replaces the settings and the digest of roles that this node publishes.
    pub fn update_profile(&self, settings: Vec<(String, String)>, roles: Option<String>) {
        self.status.own_profile.send_modify(|own| *own = own.as_ref().map(|own| Arc::new(own.reloaded(settings, roles))));
    }

    /// Announces whether this node loses its created tables when it stops.
    pub fn set_volatile(&self, is_volatile: bool) {
        self.status.is_volatile.store(is_volatile, std::sync::atomic::Ordering::Relaxed);
        self.status.own_profile.send_modify(|own| own.iter_mut().for_each(|own| Arc::make_mut(own).is_volatile = is_volatile));
    }

    /// Returns whether every node loses its created tables when it stops.
    pub fn is_volatile(&self) -> bool {
        let lasts = |node: &Node| node.id != self.id && self.profile(&node.id).is_some_and(|other| !other.is_volatile);
        self.status.is_volatile.load(std::sync::atomic::Ordering::Relaxed) && !self.all_zones_map().nodes().iter().any(lasts)
    }

    /// Announces by gossip whether this node has reached the object store of the source at `root` since it started.
    pub fn set_reached(&self, root: &str, is_reached: bool) {
        self.status.own_profile.send_modify(|own| {
            if let Some(own) = own {
                Arc::make_mut(own).set_reached(root, is_reached);
            }
        });
    }

    /// Announces by gossip which erasures (requests to wipe a table's cached data) this node has applied, as a digest.
    pub fn set_erasures(&self, digest: u64) {
        self.status.own_profile.send_modify(|own| own.iter_mut().for_each(|own| Arc::make_mut(own).erasures = digest));
    }

    /// Returns the digest of the erasures (requests to wipe a table's cached data) that `node` has applied, or 0 if it has
    /// published none.
    pub fn erasures_of(&self, node: &str) -> u64 {
        self.profile(node).map_or(0, |profile| profile.erasures)
    }

    /// Returns whether another node has reached the object store of the source at `root`. If so, that node may have the source's
    /// tables cached.
    pub fn is_reached_elsewhere(&self, root: &str) -> bool {
        !self.nodes_that_reached(root).is_empty()
    }

    /// Returns the other nodes that have reached the object store of the source at `root`. Omits nodes that have since reported
    /// that the store responds only to their peers.
    pub fn nodes_that_reached(&self, root: &str) -> Vec<Node> {
        // Skip joining nodes, because they may not have announced yet which object stores they cannot reach.
        let has_joined = |node: &&Node| node.id != self.id && node.state != NodeState::Joining;
        let has_reached = |node: &&Node| self.profile(&node.id).is_some_and(|other| other.has_reached(root));
        self.all_zones_map().nodes().iter().filter(has_joined).filter(has_reached).cloned().collect()
    }

    /// Returns whether a URL that is outside this node's sources may be inside a source of another node.
    pub fn is_source_elsewhere(&self, url: &str) -> bool {
        let profiles = self.status.profiles.borrow();
        let Some(own) = profiles.get(&self.id) else { return false };
        profiles.iter().any(|(node, profile)| *node != self.id && profile.covers(url, own))
    }

    /// Returns whether any node runs a different version, and so may be unable to decode this node's predicates and
    /// aggregations.
    pub fn has_other_versions(&self) -> bool {
        let profiles = self.status.profiles.borrow();
        profiles.get(&self.id).is_some_and(|own| profiles.values().any(|profile| profile.version != own.version))
    }

    /// Returns whether `node` has all of this node's sources, and has reached every store that this node has reached.
    /// Returns `true` if either profile is unknown.
    pub fn has_own_sources(&self, node: &str) -> bool {
        let profiles = self.status.profiles.borrow();
        profiles.get(&self.id).zip(profiles.get(node)).is_none_or(|(own, other)| other.has_sources_of(own))
    }

    /// Returns whether this node has received the metadata (version and settings) of exactly `nodes` nodes.
    pub fn has_profiles(&self, nodes: usize) -> bool {
        self.status.profiles.borrow().len() == nodes
    }

    /// Waits until the map of all zones satisfies `condition`, and returns that map.
    pub async fn until(&self, condition: impl Fn(&SlotMap) -> bool) -> Arc<SlotMap> {
        let mut zones = self.status.zones.subscribe();
        match zones.wait_for(|zones| condition(&zones.all)).await {
            Ok(zones) => Arc::clone(&zones.all),
            // Unreachable, because `self` keeps the sender alive.
            Err(_) => self.all_zones_map(),
        }
    }

    /// Waits until one of `nodes` disappears from the slot map, and returns its id. A draining node does not count as
    /// lost, because it completes its requests before it leaves.
    pub async fn lost_node(&self, nodes: &[String]) -> String {
        let state = |map: &SlotMap, id: &str| map.nodes().iter().find(|node| node.id == id).map(|node| node.state);
        let mut awaited: Vec<&str> = nodes.iter().map(String::as_str).collect();
        loop {
            let ends = |map: &SlotMap| awaited.iter().any(|id| matches!(state(map, id), None | Some(NodeState::Draining)));
            let map = self.until(ends).await;
            if let Some(lost) = awaited.iter().find(|id| state(&map, id).is_none()) {
                return (*lost).to_owned();
            }
            awaited.retain(|id| state(&map, id) != Some(NodeState::Draining));
        }
    }

    /// Returns the nodes that recently owned a slot before this node did and are still members, most recent owner
    /// first. The data that they have cached for the slot need not be read from the store again.
    pub fn previous_owners(&self, slot: Slot) -> Vec<Node> {
        self.status.current.borrow().previous_owners(slot, Instant::now())
    }

    /// Signals that this node's server is ready for requests, so that the node may own slots.
    pub fn serve(&self) {
        self.set_target(TargetState::Serving);
    }

    /// Ends this node's startup, so that a member that is too old can no longer make it fail. Returns `false` if such a member
    /// was found first. The node must then not report that it is ready.
    pub fn finish_starting(&self) -> bool {
        *self.status.has_started.get_or_init(|| true)
    }

    /// Makes this node give up its slots, while it remains a member of the cluster.
    pub fn drain(&self) {
        self.set_target(TargetState::Draining);
    }

    /// Drains this node, and waits long enough for gossip to inform the other nodes.
    pub async fn hand_over(&self) {
        self.drain();
        if self.all_zones_map().nodes().len() > 1 {
            self.until_heard().await;
        }
    }

    /// Advances the node's target state. A request for an earlier state is ignored.
    fn set_target(&self, target: TargetState) {
        self.target.send_if_modified(|now| {
            let is_later = *now < target;
            *now = target.max(*now);
            is_later
        });
    }

    /// Announces that this node is leaving, and waits long enough for gossip to inform the other nodes.
    pub async fn leave(&self) {
        if self.gossip.is_none() {
            return;
        }
        let mut has_left = self.status.has_left.subscribe();
        self.set_target(TargetState::Leaving);
        // This cannot fail, because `self` keeps the sender alive.
        let _ = has_left.wait_for(|has_left| *has_left).await;
    }

    /// Returns a future that resolves to an error when this node must shut down.
    pub fn failed(&self) -> impl Future<Output = Error> + Send + use<> {
        let status = Arc::clone(&self.status);
        async move {
            let mut failed = status.failed.subscribe();
            let error = failed.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
            match error {
                Some(error) => error,
                // Unreachable, because `status` keeps the sender alive.
                None => std::future::pending().await,
            }
        }
    }

    pub fn publish_gauges(&self, metrics: &Metrics) {
        let map = self.slot_map();
        for state in NodeState::ALL {
            let count = self.all_zones_map().nodes().iter().filter(|node| node.state == state).count();
            metrics.cluster_nodes.with_label_values(&[state.as_str()]).set(count as i64);
        }
        let owned = map.nodes().iter().zip(map.slots_owned()).find(|(node, _)| node.id == self.id);
        let owned = owned.map_or_default(|(_, owned)| owned);
        metrics.cluster_epoch.set(map.epoch() as i64);
        metrics.cluster_slots_preferred.set(i64::from(owned.preferred));
        metrics.cluster_slots_owned.set(i64::from(owned.total));
        for (first, last, bytes) in self.heat.by_range() {
            let touched = metrics.slot_touched_bytes.with_label_values(&[&format!("{first}-{last}")]);
            touched.inc_by(bytes.saturating_sub(touched.get()));
        }
    }
}

/// Returns the address at which other nodes can reach the gossip socket.
fn reachable(socket: &impl chitchat::transport::Socket, config: &ClusterConfig) -> Result<SocketAddr> {
    let bound = socket.local_addr().map_err(|e| Error::internal(format!("gossip: {e:#}")))?;
    if !bound.ip().is_unspecified() {
        return Ok(bound);
    }
    let ip = config.gossip_ip.filter(|ip| !ip.is_unspecified());
    let ip =
        ip.ok_or_else(|| Error::invalid("gossip listens on every address: --advertise has to name one that others reach"))?;
    Ok(SocketAddr::new(ip, bound.port()))
}
