//! Derives the slot map, its epoch and each slot's previous owners from a view of the members.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Node, NodeState, Result, Slot, SlotMap};
use tokio::time::Instant;
use uuid::Uuid;

use super::view::{PublishedEpoch, View};

/// How long a slot's previous owners are remembered. Data that is not requested within this time was not hot.
const REMEMBERED: Duration = Duration::from_mins(10);
const MAX_PREVIOUS_OWNERS: usize = 3;
/// Exclusive upper bound on epochs, so that every JSON parser can represent an epoch exactly.
pub(super) const MAX_EPOCH: u64 = 1 << 53;

/// The epoch of this node's slot map. The epoch never decreases, and increases whenever the view changes.
#[derive(Debug, Default)]
pub(super) struct Epoch {
    value: u64,
    /// The highest routing table version (epoch) that this node has received from any node.
    seen: u64,
    fingerprint: Option<u64>,
}

impl Epoch {
    /// Starts from the epoch `kept` that an earlier run stored, so that new epochs are higher.
    pub(super) fn after(kept: u64) -> Self {
        Self { value: kept.min(MAX_EPOCH - 1), ..Self::default() }
    }

    /// Returns the version number (epoch) of the slot map. `fingerprint` identifies the current set of cluster members.
    ///
    /// If another node has published a higher epoch for the same members, this node adopts that epoch. Nodes that see the same
    /// members thus converge on one epoch.
    ///
    /// Otherwise, a change of members starts a new epoch, unless `may_begin` is `false`. The new epoch is higher than every
    /// epoch seen so far. It is also higher than `now_ms`, so that it exceeds the unseen epochs of nodes that are gone.
    pub(super) fn of_view(
        &mut self,
        fingerprint: u64,
        published: impl Iterator<Item = PublishedEpoch>,
        now_ms: u64,
        may_begin: bool,
    ) -> u64 {
        let mut same = 0;
        for published in published {
            self.seen = self.seen.max(published.epoch);
            if published.fingerprint == fingerprint {
                same = same.max(published.epoch);
            }
        }
        if same > self.value {
            self.value = same;
            self.fingerprint = Some(fingerprint);
        } else if may_begin && self.fingerprint != Some(fingerprint) {
            self.value = self.value.max(self.seen).max(now_ms).saturating_add(1).min(MAX_EPOCH - 1);
            self.fingerprint = Some(fingerprint);
        }
        self.value
    }
}

/// The nodes that owned a slot before this node, most recent owner first.
#[derive(Clone, Debug)]
struct PreviousOwners {
    nodes: Arc<[Uuid]>,
    /// When this list of previous owners expires.
    expires_at: Instant,
}

/// The current slot map, and the previous owners of this node's slots.
#[derive(Clone, Debug)]
pub(super) struct CurrentMap {
    pub(super) map: Arc<SlotMap>,
    previous: HashMap<Slot, PreviousOwners>,
}

impl CurrentMap {
    pub(super) fn new(map: SlotMap) -> Self {
        Self { map: Arc::new(map), previous: HashMap::new() }
    }

    /// Returns the state of the node `me` after switching to `map`, including the previous owners of the slots that it
    /// gains.
    pub(super) fn next(&self, map: SlotMap, me: Uuid, now: Instant) -> Self {
        let map = Arc::new(map);
        let (before, after) = (NodeIndex::new(&self.map), NodeIndex::new(&map));
        let (owned, owns) = (before.slots_of(me), after.slots_of(me));
        let mut previous = HashMap::new();
        for slot in Slot::all().filter(|&slot| owns(slot)) {
            let found = if owned(slot) {
                self.previous.get(&slot).filter(|known| known.expires_at > now).cloned()
            } else {
                let nodes = previous_owners(&before, &after, slot, me).into();
                Some(PreviousOwners { nodes, expires_at: now + REMEMBERED })
            };
            previous.extend(found.filter(|found| !found.nodes.is_empty()).map(|found| (slot, found)));
        }
        Self { map: Arc::clone(&map), previous }
    }

    /// Returns the nodes that owned a slot before this node, most recent owner first. Omits expired entries and nodes
    /// that have left.
    pub(super) fn previous_owners(&self, slot: Slot, now: Instant) -> Vec<Node> {
        let known = self.previous.get(&slot).filter(|known| known.expires_at > now);
        let ids = known.iter().flat_map(|known| &*known.nodes).map(Uuid::to_string);
        ids.filter_map(|id| self.map.nodes().iter().find(|node| node.id == id).cloned()).collect()
    }
}

/// Looks up the nodes of a slot map by UUID.
struct NodeIndex<'a> {
    map: &'a SlotMap,
    indexes: HashMap<Uuid, u32>,
}

impl<'a> NodeIndex<'a> {
    fn new(map: &'a SlotMap) -> Self {
        let uuid = |(index, node): (u32, &Node)| Some((Uuid::try_parse(&node.id).ok()?, index));
        Self { map, indexes: (0..).zip(map.nodes()).filter_map(uuid).collect() }
    }

    fn node(&self, uuid: Uuid) -> Option<&Node> {
        self.map.nodes().get(*self.indexes.get(&uuid)? as usize)
    }

    /// Returns whether a node is in the map and has finished joining. A joining node that knows no other nodes appears
    /// in its own map, although it owns nothing yet.
    fn is_in(&self, uuid: Uuid) -> bool {
        self.node(uuid).is_some_and(|node| node.state != NodeState::Joining)
    }

    /// Returns whether the node `uuid` had been running for less than `REMEMBERED` when the node `when` started. This is also
    /// true if `uuid` started later. Each start time comes from that node's own clock.
    fn is_newcomer(&self, uuid: Uuid, when: Uuid) -> bool {
        let started = |uuid| self.node(uuid).map_or(0, |node| node.incarnation);
        started(uuid).saturating_add(REMEMBERED.as_millis() as u64) > started(when)
    }

    fn slots_of(&self, uuid: Uuid) -> impl Fn(Slot) -> bool {
        let index = self.indexes.get(&uuid).filter(|_| self.is_in(uuid));
        move |slot| index.is_some_and(|index| self.map.owner_indexes(slot).contains(index))
    }
}

/// Returns the nodes that may still cache chunks of a slot that this node has just gained, most likely node first:
///
/// 1. The slot's best-ranked owner in the previous map that is still a member.
/// 2. If this node has just joined, it did not see the slot's earlier owners. The other nodes are then added in the
///    order of their rank for the slot, up to and including the first node that did not start recently.
fn previous_owners(before: &NodeIndex<'_>, after: &NodeIndex<'_>, slot: Slot, me: Uuid) -> Vec<Uuid> {
    let uuid = |node: &Node| Uuid::try_parse(&node.id).ok().filter(|&uuid| uuid != me);
    let mut last = before.map.owners(slot).filter_map(uuid).filter(|&uuid| before.is_in(uuid) && after.node(uuid).is_some());
    let mut owners: Vec<Uuid> = last.next().into_iter().collect();
    if before.is_in(me) {
        return owners;
    }
    for uuid in after.map.ranked(slot).filter_map(uuid) {
        if !owners.contains(&uuid) {
            owners.push(uuid);
        }
        if owners.len() == MAX_PREVIOUS_OWNERS || !after.is_newcomer(uuid, me) {
            break;
        }
    }
    owners
}

pub(super) fn slot_map(epoch: u64, view: &View) -> Result<SlotMap> {
    let slot = |(slot, owners)| Some((Slot::try_from(slot).ok()?, owners));
    SlotMap::new(epoch, view.nodes(), view.replicas(), view.extra_owners().into_iter().filter_map(slot).collect())
}

#[cfg(test)]
mod tests;
