//! What a view means: the slot map, its epoch, and who owned a slot before.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Node, NodeState, Result, Slot, SlotMap};
use tokio::time::Instant;
use uuid::Uuid;

use super::view::{PublishedEpoch, View};

/// How long it is remembered from whom a slot came: what is not asked for within this time was not hot.
const REMEMBERED: Duration = Duration::from_mins(10);
const MAX_PREVIOUS_OWNERS: usize = 3;
/// Epochs are smaller, so that every JSON reader has them whole.
pub(super) const MAX_EPOCH: u64 = 1 << 53;

/// The epoch of this node's map. It never falls, and grows whenever the view changes.
#[derive(Debug, Default)]
pub(super) struct Epoch {
    value: u64,
    /// The highest that any node was seen to have.
    seen: u64,
    fingerprint: Option<u64>,
}

impl Epoch {
    /// Above what an earlier run had.
    pub(super) fn after(kept: u64) -> Self {
        Self { value: kept.min(MAX_EPOCH - 1), ..Self::default() }
    }

    /// The epoch for a view of this fingerprint. One that another node has published for the same view is taken over, if it is higher;
    /// that way all nodes that see the same come to the same. A view that is new gets one that is higher than any seen, and than
    /// the clock in ms: so it is also higher than those of nodes that are gone. Unless `may_begin`, it is left to others to begin one.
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

/// The nodes that owned a slot before this one, the last owner first.
#[derive(Clone, Debug)]
struct PreviousOwners {
    nodes: Arc<[Uuid]>,
    /// Then they are forgotten.
    expires_at: Instant,
}

/// The slot map of now, and who owned this node's slots before.
#[derive(Clone, Debug)]
pub(super) struct CurrentMap {
    pub(super) map: Arc<SlotMap>,
    previous: HashMap<Slot, PreviousOwners>,
}

impl CurrentMap {
    pub(super) fn new(map: SlotMap) -> Self {
        Self { map: Arc::new(map), previous: HashMap::new() }
    }

    /// The map that follows, at node `me`.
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

    /// The nodes that owned a slot before this one, the last owner first, as long as that is remembered and they are there.
    pub(super) fn previous_owners(&self, slot: Slot, now: Instant) -> Vec<Node> {
        let known = self.previous.get(&slot).filter(|known| known.expires_at > now);
        let ids = known.iter().flat_map(|known| &*known.nodes).map(Uuid::to_string);
        ids.filter_map(|id| self.map.nodes().iter().find(|node| node.id == id).cloned()).collect()
    }
}

/// A map whose nodes are found by UUID.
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

    /// Whether a node has begun to own: the map of one that joins and knows of no other names it all the same.
    fn is_in(&self, uuid: Uuid) -> bool {
        self.node(uuid).is_some_and(|node| node.state != NodeState::Joining)
    }

    /// Whether a node had not been there for long when another one came, as far as their clocks tell.
    fn is_newcomer(&self, uuid: Uuid, when: Uuid) -> bool {
        let started = |uuid| self.node(uuid).map_or(0, |node| node.incarnation);
        started(uuid).saturating_add(REMEMBERED.as_millis() as u64) > started(when)
    }

    fn slots_of(&self, uuid: Uuid) -> impl Fn(Slot) -> bool {
        let index = self.indexes.get(&uuid).filter(|_| self.is_in(uuid));
        move |slot| index.is_some_and(|index| self.map.owner_indexes(slot).contains(index))
    }
}

/// The nodes that may still have chunks of a slot that is new to this node, the likeliest first:
///
/// 1. The best of the slot's owners in the map before, if it is still there.
/// 2. If this node has just joined, it did not see who owned the slot earlier. Then whoever ranks next for the slot, and if that one is a
///    newcomer too, the one after it, up to the first that has been there for long.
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
