//! Decides which repairs of a part this node should do. This module does no I/O.
//!
//! A draining node moves its own shards. The first active holder of the part does all other work. If two nodes disagree
//! about which node that is, both do the work, and the later placement wins.

use flightcache_proto::write::{DatasetHealth, Redundancy};

use crate::manifest::Part;
use crate::node::Members;
use crate::node::info::health;
use crate::node::upload::{Candidate, TINY_BYTES, default_redundancy};

pub(super) enum Need {
    /// This node has nothing to do until the manifest or the membership changes.
    Nothing,
    /// The part is degraded, but an absent node that stores one of its shards may still return, so the part must be checked
    /// again later.
    Wait,
    /// The shards with these indexes must be placed on other nodes. An empty list means that the part needs a different
    /// redundancy.
    Work(Vec<usize>),
}

pub(super) enum Plan {
    /// Upload each listed shard, given by its index, to the new node that is paired with it.
    Place(Vec<(usize, String)>),
    Recode(Redundancy),
}

/// Returns what the node `me` has to do for `part`. `is_overdue` returns whether an absent node has been gone for at least
/// the repair delay.
pub(super) fn need(part: &Part, me: &str, members: &Members, is_overdue: impl Fn(&str) -> bool) -> Need {
    let layout = &part.layout;
    let shards = &layout.shards;
    let active = members.active().count();
    let has_room = members.active().any(|node| layout.held_by(node) == 0) || part.is_adaptive && active > 1;
    let first_active = shards.iter().find(|placement| members.is_active(&placement.holder));
    if !members.is_active(me) {
        let own: Vec<usize> = (0..shards.len()).filter(|&at| shards[at].holder == me && !shards[at].is_lost).collect();
        let is_everywhere = layout.redundancy.is_copies() && !has_room;
        return if own.is_empty() || active == 0 || is_everywhere { Need::Nothing } else { Need::Work(own) };
    }
    // Shards that are marked as lost count too, because their intact blocks may together be enough to rebuild the part.
    let present = shards.iter().filter(|placement| members.contains(&placement.holder)).count();
    if first_active.is_none_or(|first| first.holder != me) || present < layout.redundancy.data() || !has_room {
        return Need::Nothing;
    }
    let is_gone = |at: &usize| shards[*at].is_lost || !members.contains(&shards[*at].holder) && is_overdue(&shards[*at].holder);
    let shares_node = |at: &usize| {
        members.can_serve(&shards[*at]) && shards[..*at].iter().any(|other| !other.is_lost && other.holder == shards[*at].holder)
    };
    let indexes: Vec<usize> = (0..shards.len()).filter(is_gone).chain((0..shards.len()).filter(shares_node)).collect();
    // When the cluster grows, re-encode only the data that is stored as plain copies. Spreading erasure-coded data over more
    // shards is not worth the cost.
    let has_outgrown_copies =
        layout.redundancy.is_copies() && active > shards.len() && (shards.len() == 1 || part.size_bytes > TINY_BYTES);
    if !indexes.is_empty() || part.is_adaptive && has_outgrown_copies {
        Need::Work(indexes)
    } else if let Some((index, _)) = members.crowded_shard(layout) {
        Need::Work(vec![index])
    } else if health(layout, members) == DatasetHealth::Healthy {
        Need::Nothing
    } else {
        Need::Wait
    }
}

/// Chooses how to repair the shards of `part` at `indexes`. In order of preference:
///
/// 1. Each shard goes to a node that holds no shard of the part.
/// 2. If there are too few such nodes, an adaptive part is re-encoded with a redundancy that fits the available nodes.
/// 3. Otherwise, a draining node's shards go to nodes that already hold a shard, so that they are not lost when it stops.
///
/// In steps 1 and 3, the zone with the fewest shards is preferred. Returns `None` if no node has enough free space.
pub(super) fn plan(
    part: &Part,
    indexes: &[usize],
    is_draining: bool,
    candidates: &[Candidate],
    members: &Members,
) -> Option<Plan> {
    let layout = &part.layout;
    let shard_bytes = part.geometry().shard_bytes();
    let mut roomy: Vec<&str> =
        candidates.iter().filter(|node| node.free_bytes >= shard_bytes).map(|node| node.node.as_str()).collect();
    roomy.sort_by_key(|node| layout.held_by(node));
    let spare = roomy.iter().filter(|node| layout.held_by(node) == 0).count();
    if part.is_adaptive
        && (indexes.is_empty() || spare < indexes.len())
        && let Some(redundancy) = default_redundancy(part.size_bytes, candidates).filter(|new| *new != layout.redundancy)
    {
        return Some(Plan::Recode(redundancy));
    }
    if let Some((_, better)) = members.crowded_shard(layout).filter(|(index, _)| !is_draining && indexes == [*index]) {
        let holder = roomy.into_iter().find(|node| better.contains(node))?;
        return Some(Plan::Place(vec![(indexes[0], holder.to_owned())]));
    }
    let count = if is_draining && !layout.redundancy.is_copies() { indexes.len() } else { spare };
    let staying = layout.shards.iter().enumerate().filter(|(at, shard)| !indexes.contains(at) && members.can_serve(shard));
    let mut placed: Vec<&str> = staying.map(|(_, shard)| shard.holder.as_str()).collect();
    let mut holders: Vec<(usize, String)> = Vec::new();
    for &index in indexes.iter().take(count) {
        let holder = *roomy.iter().min_by_key(|node| {
            let added = holders.iter().filter(|(_, holder)| holder == *node).count();
            (layout.held_by(node) + added > 0, members.in_zone_of(node, &placed), added)
        })?;
        placed.push(holder);
        holders.push((index, holder.to_owned()));
    }
    (!holders.is_empty()).then_some(Plan::Place(holders))
}
