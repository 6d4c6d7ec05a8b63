//! The view: the set of live members, as a plain value that is equal on all nodes that see the same members.

use std::collections::BTreeMap;
use std::sync::Arc;

use flightcache_proto::{Node, NodeState};
use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::profile::Profile;

/// Maximum number of members in a cluster. If there are more, every node omits the members with the highest UUIDs.
pub const MAX_MEMBERS: usize = 512;
/// Maximum number of replicas of a slot.
pub const MAX_REPLICAS: u32 = 16;
/// Maximum weight of a node. With weights in MiB of capacity, this is about a thousand PiB.
pub const MAX_WEIGHT: u64 = 1 << 40;

pub(super) type ExtraOwners = BTreeMap<u16, u32>;

/// The state that a node publishes about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub uuid: Uuid,
    /// The node's start time in milliseconds since the Unix epoch, which distinguishes its runs.
    pub incarnation: u64,
    pub uri: String,
    /// The node's weight. Its share of the slots is proportional to the weight.
    pub weight: u64,
    pub state: NodeState,
    /// Number of replicas of each hash slot that this node is configured to request.
    pub replicas: u32,
    /// The epoch of the node's slot map, and the fingerprint of the membership view from which the map was built.
    pub published: Option<PublishedEpoch>,
    /// The node's load, in bytes requested per second.
    pub rate: u64,
    /// For each heavily loaded hash slot of this node, the number of extra replicas that the node requests.
    pub(super) extra_owners: ExtraOwners,
    /// The node's version, settings and other metadata.
    pub(super) profile: Option<Arc<Profile>>,
}

/// A slot map's epoch, and the fingerprint of the cluster membership from which the map was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedEpoch {
    pub epoch: u64,
    /// The [`View::fingerprint`] of the view from which the map was built.
    pub fingerprint: u64,
}

/// The current members of the cluster, sorted by UUID, with one member per UUID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    members: Vec<Member>,
}

impl View {
    /// Creates a view that has the latest incarnation of each UUID, and omits members that have left.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let mut latest: BTreeMap<Uuid, Member> = BTreeMap::new();
        for member in members {
            if latest.get(&member.uuid).is_none_or(|known| known.incarnation < member.incarnation) {
                latest.insert(member.uuid, member);
            }
        }
        let present = latest.into_values().filter(|member| member.state != NodeState::Left);
        Self { members: present.take(MAX_MEMBERS).collect() }
    }

    /// Returns the members, sorted by UUID.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the members that own slots. See [`NodeState::that_owns`].
    pub fn owners(&self) -> impl Iterator<Item = &Member> {
        let owning = NodeState::that_owns(self.members.iter().map(|member| member.state));
        self.members.iter().filter(move |member| Some(member.state) == owning)
    }

    /// Returns the number of replicas of each hash slot. Each node that owns slots requests a number, and the highest request
    /// wins. The result is capped at the number of those nodes.
    pub fn replicas(&self) -> u32 {
        let wanted = self.owners().map(|member| member.replicas).max().unwrap_or(1);
        wanted.clamp(1, self.owners().count().max(1) as u32)
    }

    /// Returns the number of additional owners of each hot slot, which is the highest number that any owning member
    /// requests.
    pub(super) fn extra_owners(&self) -> ExtraOwners {
        let mut extra = ExtraOwners::new();
        for (&slot, &wanted) in self.owners().flat_map(|member| &member.extra_owners) {
            let owners = extra.entry(slot).or_default();
            *owners = wanted.max(*owners);
        }
        extra
    }

    /// Returns a hash of everything that the slot map depends on: the owners with their incarnations, weights and
    /// locations, the number of replicas, and the extra owners.
    pub fn fingerprint(&self) -> u64 {
        let mut hash = Xxh3::new();
        hash.update(&u64::from(self.replicas()).to_le_bytes());
        for member in self.owners() {
            hash.update(member.uuid.as_bytes());
            for number in [member.incarnation, member.weight, member.uri.len() as u64] {
                hash.update(&number.to_le_bytes());
            }
            hash.update(member.uri.as_bytes());
        }
        for (slot, extra) in self.extra_owners() {
            hash.update(&slot.to_le_bytes());
            hash.update(&extra.to_le_bytes());
        }
        hash.digest()
    }

    /// Returns the zone of each member that has one, by node id.
    pub(super) fn zones(&self) -> BTreeMap<String, String> {
        let zone = |member: &Member| member.profile.as_ref()?.zone.clone().map(|zone| (member.uuid.to_string(), zone));
        self.members.iter().filter_map(zone).collect()
    }

    /// Returns the members as nodes of a slot map.
    pub fn nodes(&self) -> Vec<Node> {
        self.members.iter().map(Member::node).collect()
    }
}

impl Member {
    /// Returns this member as a node of a slot map.
    pub fn node(&self) -> Node {
        Node {
            id: self.uuid.to_string(),
            uri: Some(self.uri.clone()),
            weight: self.weight,
            state: self.state,
            incarnation: self.incarnation,
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns an active member of weight 1.
    pub(crate) fn member(uuid: u128) -> Member {
        Member {
            uuid: Uuid::from_u128(uuid),
            incarnation: 1,
            uri: format!("grpc+tcp://node-{uuid}:50051"),
            weight: 1,
            state: NodeState::Active,
            replicas: 1,
            published: None,
            rate: 0,
            extra_owners: ExtraOwners::new(),
            profile: None,
        }
    }

    #[test]
    fn the_order_of_sight_does_not_matter() {
        let mut members = [member(3), member(1), member(2)];
        let view = View::new(members.clone());
        members.reverse();
        assert_eq!(view, View::new(members));
        let ids: Vec<_> = view.members().iter().map(|member| member.uuid.as_u128()).collect();
        assert_eq!(ids, [1, 2, 3]);
    }

    #[test]
    fn the_later_incarnation_counts_even_if_it_has_left() {
        let at = |incarnation, state, uri: &str| Member { incarnation, state, uri: uri.into(), ..member(1) };
        let (old, new) = (at(5, NodeState::Active, "a"), at(6, NodeState::Joining, "b"));
        for both in [[old.clone(), new.clone()], [new, old.clone()]] {
            assert_eq!(View::new(both).members()[0].uri, "b");
        }
        assert!(View::new([old, at(7, NodeState::Left, "c")]).members().is_empty());
    }

    #[test]
    fn owners_are_active_if_any_is() {
        use NodeState::{Active, Draining, Joining};
        let states = |states: &[NodeState]| {
            let with = |(uuid, &state)| Member { state, ..member(uuid as u128) };
            let view = View::new(states.iter().enumerate().map(with));
            view.owners().map(|member| member.uuid.as_u128()).collect::<Vec<_>>()
        };
        assert_eq!(states(&[Joining, Active, Draining, Active]), [1, 3]);
        assert_eq!(states(&[Joining, Draining]), [1]);
        assert_eq!(states(&[Joining, Joining]), [0, 1]);
        assert_eq!(states(&[]), [0; 0]);
    }

    #[test]
    fn replicas_are_bounded_by_owners() {
        let wanting = |uuid, replicas| Member { replicas, ..member(uuid) };
        assert_eq!(View::new([wanting(1, 3), wanting(2, 1)]).replicas(), 2);
        assert_eq!(View::new([wanting(1, 2), wanting(2, 1), wanting(3, 1)]).replicas(), 2);
        let drains = Member { state: NodeState::Draining, ..wanting(1, 9) };
        assert_eq!(View::new([drains, wanting(2, 1), wanting(3, 1)]).replicas(), 1);
        assert_eq!(View::default().replicas(), 1);
    }

    #[test]
    fn fingerprints_tell_what_the_map_depends_on() {
        let base = View::new([member(1), member(2)]).fingerprint();
        let with = |change: fn(&mut Member)| {
            let mut second = member(2);
            change(&mut second);
            View::new([member(1), second]).fingerprint()
        };
        assert_ne!(with(|m| m.weight = 2), base);
        assert_ne!(with(|m| m.replicas = 2), base);
        assert_ne!(with(|m| m.uri = "grpc://elsewhere:1".into()), base);
        assert_ne!(with(|m| m.state = NodeState::Draining), base);
        assert_ne!(with(|m| m.incarnation = 2), base);
        assert_ne!(with(|m| m.extra_owners = [(7, 1)].into()), base);
        assert_eq!(with(|m| m.published = Some(PublishedEpoch { epoch: 4, fingerprint: 4 })), base);
        assert_eq!(with(|m| m.rate = 9), base);
        // A member that owns no slots does not affect the fingerprint.
        let joining = Member { state: NodeState::Joining, ..member(3) };
        assert_eq!(View::new([member(1), member(2), joining]).fingerprint(), base);
    }

    #[test]
    fn members_are_bounded_alike_everywhere() {
        let crowd = |from: u128| (from..2_000).chain(0..from).map(member);
        assert_eq!(View::new(crowd(7)), View::new(crowd(900)));
        assert_eq!(View::new(crowd(0)).members().len(), MAX_MEMBERS);
    }

    #[test]
    fn extra_owners_are_what_owners_want_most() {
        let wanting = |uuid, extra: &[(u16, u32)]| Member { extra_owners: extra.iter().copied().collect(), ..member(uuid) };
        let drains = Member { state: NodeState::Draining, ..wanting(3, &[(9, 9)]) };
        let view = View::new([wanting(1, &[(1, 1), (2, 3)]), wanting(2, &[(2, 2)]), drains]);
        assert_eq!(view.extra_owners(), [(1, 1), (2, 3)].into());
    }
}
