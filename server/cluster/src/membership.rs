//! Publishes this node's state and tracks which nodes are alive, using chitchat: gossip over UDP with scuttlebutt
//! reconciliation and a failure detector (Hayashibara et al., "The φ Accrual Failure Detector", 2004).
//!
//! Tests: `server/cluster/src/tests.rs`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::transport::Transport;
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat, ProtocolVersion};
use flightcache_proto::{Error, NodeState, Result, SLOT_COUNT};
use tokio::sync::watch;
use uuid::Uuid;

use super::heat::MAX_HOT_SLOTS;
use super::map::MAX_EPOCH;
use super::view::{ExtraOwners, MAX_MEMBERS, MAX_REPLICAS, MAX_WEIGHT, Member, PublishedEpoch};

/// Gossip key of a node's Flight location. The constants below are the other keys that a node publishes.
const URI: &str = "uri";
const WEIGHT: &str = "weight";
const REPLICAS: &str = "replicas";
const STATE: &str = "state";
/// Gossip key of the epoch and the view's fingerprint. They share one value, so that peers always see a matching pair.
const MAP: &str = "map";
/// Gossip key of the node's load, in bytes requested per second.
const RATE: &str = "rate";
/// Gossip key of the slots for which the node requests extra owners, as `slot:owners,…`.
const HOT: &str = "hot";
/// Gossip key of the node's `Profile`, as JSON.
const PROFILE: &str = "profile";
/// Gossip key of the process's initial incarnation number. It is published only after the process has raised its incarnation.
const STARTED: &str = "started";

const MAX_URI_BYTES: usize = 1 << 10;
/// Maximum number of nodes, live or dead, in the gossip state. Gossip restarts if the state exceeds this number of
/// nodes, or `MAX_SAID_BYTES` of keys and values.
const MAX_KNOWN: usize = 4 * MAX_MEMBERS;
const MAX_SAID_BYTES: usize = 64 << 20;
/// How long gossip keeps trying to contact dead nodes. A network partition that lasts longer heals through the seeds.
const DEAD_FOR: Duration = Duration::from_hours(1);

/// The failure detector's threshold: a node is considered dead after this many mean heartbeat intervals without a new
/// heartbeat.
const PHI: f64 = 8.0;
/// Number of gossip rounds that a node's last heartbeat needs to reach all other nodes.
const SPREAD_ROUNDS: u32 = 5;
/// Number of measured heartbeat intervals that the failure detector averages. The average also includes the same number of fixed
/// samples, each equal to the maximum interval.
const SAMPLES: usize = 5;

#[derive(Clone, Copy, Debug)]
pub struct GossipTiming {
    pub interval: Duration,
    /// Maximum time until a failed node is detected as dead.
    pub detection_bound: Duration,
}

impl GossipTiming {
    /// Returns the shortest safe detection bound for a gossip interval. With a shorter bound, slow nodes would be
    /// considered dead.
    pub fn shortest_bound(interval: Duration) -> Duration {
        interval.mul_f64(2.0 * PHI) + interval * SPREAD_ROUNDS
    }

    /// Returns the longest silence after which no peer can have declared a node dead. See [`GossipTiming::detector`].
    pub(super) fn tolerated_silence(self) -> Duration {
        self.detector().max_interval.mul_f64(PHI / 2.0)
    }

    /// Returns a configuration of the failure detector that meets the detection bound.
    ///
    /// Half of the averaged samples are fixed at the maximum interval, so the mean lies between half of that maximum
    /// and the maximum. A node is therefore declared dead after a silence of between `PHI / 2` and `PHI` times the
    /// maximum interval.
    fn detector(self) -> FailureDetectorConfig {
        let longest = self.detection_bound.saturating_sub(self.interval * SPREAD_ROUNDS).div_f64(PHI);
        FailureDetectorConfig::new(PHI, SAMPLES, longest, longest, DEAD_FOR)
    }
}

pub(super) struct Membership {
    handle: ChitchatHandle,
    live: watch::Receiver<BTreeMap<ChitchatId, chitchat::NodeState>>,
}

impl Membership {
    pub(super) async fn start(cluster: &str, id: ChitchatId, timing: GossipTiming, transport: &dyn Transport) -> Result<Self> {
        let config = ChitchatConfig {
            listen_addr: id.gossip_advertise_addr,
            chitchat_id: id,
            cluster_id: cluster.to_owned(),
            gossip_interval: timing.interval,
            // This crate resolves and contacts the seeds itself, more often than chitchat would.
            seed_nodes: Vec::new(),
            failure_detector_config: timing.detector(),
            marked_for_deletion_grace_period: DEAD_FOR,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V0,
        };
        let handle = chitchat::spawn_chitchat(config, Vec::new(), transport)
            .await
            .map_err(|e| Error::internal(format!("gossip could not be started: {e:#}")))?;
        let live = handle.with_chitchat(|chitchat| chitchat.live_nodes_watcher()).await;
        Ok(Self { handle, live })
    }

    /// Publishes this node's state by gossip. Values that have not changed cause no traffic.
    pub(super) async fn publish(&self, me: &Member) {
        let map = me.published.map(|published| format!("{}:{:016x}", published.epoch, published.fingerprint));
        let said = [
            (URI, me.uri.clone()),
            (WEIGHT, me.weight.to_string()),
            (REPLICAS, me.replicas.to_string()),
            (STATE, me.state.as_str().to_owned()),
            (RATE, me.rate.to_string()),
            (HOT, hot_slots(&me.extra_owners)),
        ];
        let profile = me.profile.as_ref().and_then(|profile| serde_json::to_string(&**profile).ok());
        let said = said.into_iter().chain(map.map(|map| (MAP, map))).chain(profile.map(|profile| (PROFILE, profile)));
        let said: Vec<_> = said.collect();
        self.handle
            .with_chitchat(|chitchat| {
                let state = chitchat.self_node_state();
                for (key, value) in &said {
                    state.set(key, value);
                }
            })
            .await;
    }

    pub(super) async fn publish_start(&self, first_incarnation: u64) {
        self.handle.with_chitchat(|chitchat| chitchat.self_node_state().set(STARTED, first_incarnation)).await;
    }

    /// Returns the heartbeats of other processes that have this node's UUID and may be serving. A process with this
    /// node's own gossip address is omitted, because it must have ended.
    pub(super) async fn twin_heartbeats(&self) -> BTreeMap<ChitchatId, Heartbeat> {
        let me = self.handle.chitchat_id();
        let may_serve = |id: &ChitchatId, state: &chitchat::NodeState| match state.get(STATE).and_then(NodeState::from_name) {
            Some(state) => !matches!(state, NodeState::Draining | NodeState::Left),
            // The other process has published no state, so it is still checking for a duplicate UUID too. Only the process that
            // started later must exit.
            None => id.generation_id < me.generation_id,
        };
        let heartbeats = |chitchat: &mut chitchat::Chitchat| {
            let twins = chitchat.node_states().iter().filter(|(id, state)| {
                id.node_id == me.node_id && id.gossip_advertise_addr != me.gossip_advertise_addr && may_serve(id, state)
            });
            twins.map(|(id, state)| (id.clone(), state.heartbeat())).collect()
        };
        self.handle.with_chitchat(heartbeats).await
    }

    /// Looks for another live process that has this node's UUID and a higher incarnation number. Returns its gossip id and its
    /// initial incarnation number.
    pub(super) fn higher_twin(&self) -> Option<(ChitchatId, u64)> {
        let me = self.handle.chitchat_id();
        let live = self.live.borrow();
        let (id, state) = live.iter().rfind(|(id, state)| {
            id.node_id == me.node_id && id.generation_id > me.generation_id && member(id, state).is_some()
        })?;
        Some((id.clone(), state.get(STARTED).and_then(|started| started.parse().ok()).unwrap_or(id.generation_id)))
    }

    /// Returns whether gossip has reported another node, live or dead.
    pub(super) async fn knows_others(&self) -> bool {
        self.handle.with_chitchat(|chitchat| chitchat.node_states().len() > 1).await
    }

    /// Waits until the set of live nodes or their state may have changed.
    pub(super) async fn changed(&mut self) {
        if self.live.changed().await.is_err() {
            // Gossip has stopped, which `ended` reports to the caller.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the other live members, with their gossip addresses.
    pub(super) fn others(&mut self) -> Vec<(Member, SocketAddr)> {
        let me = self.handle.chitchat_id();
        let live = self.live.borrow_and_update();
        let others = live.iter().filter(|(id, _)| *id != me);
        others.filter_map(|(id, state)| Some((member(id, state)?, id.gossip_advertise_addr))).collect()
    }

    pub(super) fn greet(&self, address: SocketAddr) {
        // This fails only if gossip has stopped, which `ended` reports to the caller.
        let _ = self.handle.gossip(address);
    }

    /// Returns whether the gossip state has more nodes or bytes than a real cluster would produce.
    pub(super) async fn is_flooded(&self) -> bool {
        let said_bytes = |state: &chitchat::NodeState| {
            state.key_values_including_deleted().map(|(key, said)| key.len() + said.value.len()).sum::<usize>()
        };
        let is_flooded = |chitchat: &mut chitchat::Chitchat| {
            let states = chitchat.node_states();
            states.len() > MAX_KNOWN || states.values().map(said_bytes).sum::<usize>() > MAX_SAID_BYTES
        };
        self.handle.with_chitchat(is_flooded).await
    }

    /// Returns a future that resolves when the gossip task terminates.
    pub(super) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let ended = self.handle.termination_watcher();
        async move {
            let _ = ended.await;
        }
    }

    pub(super) async fn stop(self) {
        if let Err(error) = self.handle.shutdown().await {
            flightcache_base::log!(debug, %error, "gossip had already ended before it was shut down");
        }
    }

    /// Stops gossip without notifying the other nodes, and frees the socket.
    pub(super) fn abort(&self) {
        self.handle.abort();
    }
}

/// Parses the state that a node has published. Returns `None` if a required value is missing or invalid.
fn member(id: &ChitchatId, state: &chitchat::NodeState) -> Option<Member> {
    let uri = state.get(URI).filter(|uri| is_location(uri))?;
    let published = |text: &str| {
        let (epoch, fingerprint) = text.split_once(':')?;
        let epoch = epoch.parse().ok().filter(|&epoch| epoch < MAX_EPOCH)?;
        Some(PublishedEpoch { epoch, fingerprint: u64::from_str_radix(fingerprint, 16).ok()? })
    };
    Some(Member {
        uuid: Uuid::try_parse(&id.node_id).ok()?,
        incarnation: id.generation_id,
        uri: uri.to_owned(),
        weight: state.get(WEIGHT)?.parse().ok().filter(|weight| (1..=MAX_WEIGHT).contains(weight))?,
        state: NodeState::from_name(state.get(STATE)?)?,
        replicas: state.get(REPLICAS)?.parse().ok().filter(|replicas| (1..=MAX_REPLICAS).contains(replicas))?,
        published: state.get(MAP).and_then(published),
        rate: state.get(RATE).and_then(|rate| rate.parse().ok()).unwrap_or(0),
        extra_owners: state.get(HOT).map_or_default(extra_owners),
        profile: state.get(PROFILE).and_then(|profile| serde_json::from_str(profile).ok()).map(Arc::new),
    })
}

fn hot_slots(extra_owners: &ExtraOwners) -> String {
    let pairs: Vec<String> = extra_owners.iter().map(|(slot, extra)| format!("{slot}:{extra}")).collect();
    pairs.join(",")
}

/// Parses a list of the form `slot:owners,…`, skipping invalid pairs.
fn extra_owners(hot: &str) -> ExtraOwners {
    let extra = |pair: &str| {
        let (slot, extra) = pair.split_once(':')?;
        let slot = slot.parse().ok().filter(|slot| *slot < SLOT_COUNT)?;
        Some((slot, extra.parse().ok().filter(|extra| (1..=MAX_REPLICAS).contains(extra))?))
    };
    hot.split(',').take(MAX_HOT_SLOTS).filter_map(extra).collect()
}

fn is_location(uri: &str) -> bool {
    uri.len() <= MAX_URI_BYTES && uri.contains("://") && uri.chars().all(|c| c.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(pairs: &[(&str, &str)]) -> Option<Member> {
        let mut state = chitchat::NodeState::for_test();
        for (key, value) in pairs {
            state.set(key, value);
        }
        let id = ChitchatId::new("00000000-0000-0000-0000-000000000001", 7, SocketAddr::from(([127, 0, 0, 1], 1)));
        member(&id, &state)
    }

    #[test]
    fn members_say_all_of_it_or_are_none() {
        let good = [(URI, "grpc://a:1"), (WEIGHT, "4"), (REPLICAS, "2"), (STATE, "active"), (MAP, "9:00000000000000ff")];
        let member = said(&good).unwrap();
        assert_eq!((member.uuid.as_u128(), member.incarnation, member.weight, member.replicas), (1, 7, 4, 2));
        assert_eq!(member.published, Some(PublishedEpoch { epoch: 9, fingerprint: 255 }));
        for missing in 0..4 {
            let rest: Vec<_> = good.iter().enumerate().filter(|&(at, _)| at != missing).map(|(_, &pair)| pair).collect();
            assert_eq!(said(&rest), None);
        }
        let long = format!("grpc://{}", "a".repeat(MAX_URI_BYTES));
        let strange = [
            (URI, "a:1"),
            (URI, "grpc://a b"),
            (URI, "grpc://a\n"),
            (URI, &long),
            (WEIGHT, "0"),
            (WEIGHT, "-1"),
            (WEIGHT, "1099511627777"),
            (REPLICAS, "0"),
            (REPLICAS, "17"),
            (STATE, "happy"),
        ];
        for pair in strange {
            assert_eq!(said(&[good.as_slice(), &[pair]].concat()), None, "{pair:?}");
        }
        for hot in ["", "x", "16384:1", "1:0", "1:17", "-1:1", "1:", ":"] {
            assert_eq!(extra_owners(hot), ExtraOwners::new(), "{hot}");
        }
        assert_eq!(
            said(&[good.as_slice(), &[(HOT, "3:1,?,16383:16"), (RATE, "8")]].concat()).unwrap().extra_owners,
            [(3, 1), (16_383, 16)].into()
        );
        let many: ExtraOwners = (0..1_000).map(|slot| (slot, 1)).collect();
        assert_eq!(extra_owners(&hot_slots(&many)).len(), MAX_HOT_SLOTS);
        for pair in [(MAP, ""), (MAP, "x:1"), (MAP, "9007199254740992:1"), (MAP, "9:zz")] {
            assert_eq!(said(&[good.as_slice(), &[pair]].concat()).unwrap().published, None, "{pair:?}");
        }
    }

    #[test]
    fn silence_is_judged_within_the_bound() {
        let interval = Duration::from_millis(200);
        assert_eq!(GossipTiming::shortest_bound(interval), Duration::from_millis(4_200));
        let detector = GossipTiming { interval, detection_bound: Duration::from_secs(5) }.detector();
        assert_eq!((detector.max_interval, detector.initial_interval), (Duration::from_millis(500), Duration::from_millis(500)));
    }
}
