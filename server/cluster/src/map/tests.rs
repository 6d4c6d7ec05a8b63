use flightcache_proto::SLOT_COUNT;
use proptest::prelude::*;

use super::super::view::Member;
use super::super::view::tests::member;
use super::*;

const ME: u128 = 1;

fn uuid(node: u128) -> Uuid {
    Uuid::from_u128(node)
}

fn mapped(view: &View) -> SlotMap {
    slot_map(1, view).unwrap()
}

fn follow(current: &CurrentMap, view: &View, now: Instant) -> CurrentMap {
    current.next(mapped(view), uuid(ME), now)
}

/// Returns each slot that this node owns, with the UUID of its most recent previous owner as a number.
fn previous(current: &CurrentMap, now: Instant) -> Vec<(Slot, Option<u128>)> {
    let me = uuid(ME).to_string();
    let number = |node: Node| Uuid::try_parse(&node.id).unwrap().as_u128();
    let mine = Slot::all().filter(|&slot| current.map.owners(slot).any(|owner| owner.id == me));
    mine.map(|slot| (slot, current.previous_owners(slot, now).into_iter().map(number).next())).collect()
}

#[test]
fn a_slot_that_moved_twice_came_from_both() {
    let now = Instant::now();
    let minutes = |minutes: u64| 1_000_000 + minutes * 60_000;
    let since = |node, started| Member { incarnation: minutes(started), ..member(node) };
    let alone = CurrentMap::new(mapped(&View::new([Member { state: NodeState::Joining, ..since(ME, 20) }])));
    let chains = |members: Vec<Member>| {
        let view = View::new(members.into_iter().chain([since(ME, 20)]));
        let joined = follow(&alone, &view, now);
        let me = uuid(ME).to_string();
        let mine = Slot::all().filter(|&slot| joined.map.owner(slot).id == me);
        let owners = mine.map(|slot| {
            let earlier: Vec<Node> = joined.map.successors(slot).cloned().collect();
            (joined.previous_owners(slot, now), earlier)
        });
        owners.collect::<Vec<_>>()
    };
    // A node that has owned a slot for a long time has all of the slot's hot data. The list of previous owners therefore has
    // only that node.
    for (previous, earlier) in chains((2..7).map(|node| since(node, 0)).collect()) {
        assert_eq!(previous, earlier[..1]);
    }
    // Node 6 joined only recently, and may have little data cached. For slots that node 6 owned, the list of previous owners
    // also includes the owner before node 6.
    let newcomer = uuid(6).to_string();
    for (previous, earlier) in chains((2..6).map(|node| since(node, 0)).chain([since(6, 19)]).collect()) {
        assert_eq!(previous, earlier[..if earlier[0].id == newcomer { 2 } else { 1 }]);
    }
    // The list is limited in length, however many nodes joined recently.
    for (previous, earlier) in chains((2..7).map(|node| since(node, 15)).collect()) {
        assert_eq!(previous, earlier[..MAX_PREVIOUS_OWNERS]);
    }
}

fn state(node: u128, state: NodeState) -> Member {
    Member { state, ..member(node) }
}

#[test]
fn maps_cover_all_slots_with_as_many_owners_as_asked_for() {
    let joining = state(9, NodeState::Joining);
    let view = View::new([Member { replicas: 2, ..member(1) }, member(2), member(3), joining]);
    let map = mapped(&view);
    assert_eq!(map.nodes(), view.nodes());
    assert!(Slot::all().all(|slot| map.owners(slot).len() == 2));
    let owned: Vec<_> = map.slots_owned().iter().map(|owned| owned.total).collect();
    assert_eq!((owned.iter().sum::<u32>(), owned[3]), (2 * u32::from(SLOT_COUNT), 0));
    assert!(slot_map(1, &View::default()).is_err());
}

#[test]
fn hot_slots_have_more_owners() {
    let view = View::new([Member { extra_owners: [(7, 1)].into(), ..member(1) }, member(2), member(3)]);
    let map = mapped(&view);
    let with_two: Vec<u16> = Slot::all().filter(|&slot| map.owners(slot).len() == 2).map(Slot::get).collect();
    assert_eq!(with_two, [7]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Nodes with the same members build the same map, in whatever order they see the members. A client computes the
    /// same owners from a node's response.
    #[test]
    fn nodes_of_one_view_have_one_map(
        uuids in proptest::collection::btree_set(any::<u128>(), 1..8),
        replicas in 1_u32..4,
        extra in proptest::collection::btree_map(0..SLOT_COUNT, 1_u32..3, 0..4),
    ) {
        let members: Vec<Member> = uuids
            .into_iter()
            .map(|uuid| Member { replicas, weight: 1 + uuid as u64 % 4, extra_owners: extra.clone(), ..member(uuid) })
            .collect();
        let map = mapped(&View::new(members.iter().cloned()));
        prop_assert_eq!(&mapped(&View::new(members.into_iter().rev())), &map);
        let at_client: SlotMap = serde_json::from_slice(&serde_json::to_vec(&map).unwrap()).unwrap();
        prop_assert_eq!(&at_client, &map);
        prop_assert_eq!(at_client.ranges(), map.ranges());
    }
}

#[test]
fn a_crash_moves_slots_to_their_second_owners_alone() {
    let before = View::new((1..=5).map(|node| Member { replicas: 2, ..member(node) }));
    let after = View::new((1..=4).map(|node| Member { replicas: 2, ..member(node) }));
    let (before, after) = (mapped(&before), mapped(&after));
    let dead = uuid(5).to_string();
    for slot in Slot::all() {
        let owners: Vec<_> = before.owners(slot).collect();
        let expected = if owners[0].id == dead { owners[1] } else { owners[0] };
        assert_eq!(after.owner(slot), expected);
    }
}

#[test]
fn a_slot_that_is_new_here_came_from_its_owner() {
    let now = Instant::now();
    // The node first joins alone. Then it sees the other nodes, and so knows their map before it owns any slot.
    let alone = CurrentMap::new(mapped(&View::new([state(ME, NodeState::Joining)])));
    let watching = View::new([state(ME, NodeState::Joining), member(2), member(3)]);
    let seen = follow(&alone, &watching, now);
    assert!(previous(&seen, now).is_empty());
    let joined = follow(&seen, &View::new([member(ME), member(2), member(3)]), now);
    let mine = previous(&joined, now);
    assert!(!mine.is_empty());
    for &(slot, from) in &mine {
        assert_eq!(uuid(from.unwrap()).to_string(), seen.map.owner(slot).id);
    }
    // Repeat the join, but let the node become active as soon as it sees the other nodes. It must compute the same previous
    // owner for each slot.
    let at_once = follow(&alone, &View::new([member(ME), member(2), member(3)]), now);
    assert_eq!(previous(&at_once, now), mine);

    // Previous owners are kept until `REMEMBERED` has passed, and then dropped.
    let view = View::new([member(ME), member(2), member(3), state(4, NodeState::Joining)]);
    let later = now + REMEMBERED - Duration::from_secs(1);
    let kept = follow(&joined, &view, later);
    assert_eq!(previous(&kept, later), mine);
    let later = now + REMEMBERED;
    assert!(previous(&kept, later).iter().all(|(_, from)| from.is_none()));
    assert!(follow(&kept, &view, later).previous.is_empty());
}

#[test]
fn slots_of_who_drains_come_from_it_and_those_of_the_dead_from_nobody() {
    let now = Instant::now();
    let three = CurrentMap::new(mapped(&View::new([member(ME), member(2), member(3)])));
    let others = |current: &CurrentMap| {
        let moved = previous(current, now).into_iter().filter(|&(slot, _)| three.map.owner(slot).id != uuid(ME).to_string());
        moved.map(|(_, from)| from).collect::<std::collections::HashSet<_>>()
    };
    let drained = follow(&three, &View::new([member(ME), member(2), state(3, NodeState::Draining)]), now);
    assert_eq!(others(&drained), [Some(3)].into());
    let gone = follow(&drained, &View::new([member(ME), member(2)]), now);
    assert_eq!(others(&gone), [None].into());
    let crashed = follow(&three, &View::new([member(ME), member(2)]), now);
    assert_eq!(others(&crashed), [None].into());
    // A node whose weight grows gains slots, and lists the nodes that owned them.
    let heavier = follow(&three, &View::new([Member { weight: 3, ..member(ME) }, member(2), member(3)]), now);
    assert_eq!(others(&heavier), [Some(2), Some(3)].into());
    // No previous owners are listed for slots that the node loses, or for slots that it always owned.
    let lighter = follow(&heavier, &View::new([member(ME), member(2), member(3)]), now);
    assert!(lighter.previous.is_empty());
}

#[test]
fn an_epoch_follows_the_clock_but_never_falls() {
    let none = std::iter::empty;
    let mut epoch = Epoch::after(50);
    assert_eq!(epoch.of_view(1, none(), 10, false), 50);
    assert_eq!(epoch.of_view(1, none(), 10, true), 51);
    assert_eq!(epoch.of_view(1, none(), 1_000, true), 51, "the view is the same");
    assert_eq!(epoch.of_view(2, none(), 1_000, true), 1_001);
    assert_eq!(epoch.of_view(3, none(), 7, true), 1_002, "the clock was set back");
    let published = |epoch, fingerprint| [PublishedEpoch { epoch, fingerprint }].into_iter();
    assert_eq!(epoch.of_view(3, published(2_000, 3), 7, true), 2_000);
    assert_eq!(epoch.of_view(3, published(1_500, 3), 7, true), 2_000);
    assert_eq!(epoch.of_view(3, published(3_000, 4), 7, true), 2_000, "of another view");
    assert_eq!(epoch.of_view(4, none(), 7, true), 3_001, "above all that were seen");
    // A joining node adopts published epochs, but never starts a new epoch.
    let mut joining = Epoch::default();
    assert_eq!(joining.of_view(4, published(9, 4), 7, false), 9);
    assert_eq!(joining.of_view(5, published(9, 4), 7, false), 9);
    // Epochs stop at their upper bound, and do not overflow.
    assert_eq!(joining.of_view(6, published(MAX_EPOCH - 1, 4), 7, true), MAX_EPOCH - 1);
    assert_eq!(joining.of_view(7, none(), u64::MAX, true), MAX_EPOCH - 1);
}

/// An event in the model: a node's view changes, a node receives another node's epoch, or a node's clock jumps.
#[derive(Clone, Debug)]
enum Step {
    Sees(usize, u64),
    Hears(usize, usize),
    ClockSteps(usize, u64),
}

struct ModelNode {
    epoch: Epoch,
    view: u64,
    clock: u64,
    heard: Vec<Option<PublishedEpoch>>,
    value: u64,
}

impl ModelNode {
    fn step(&mut self) {
        let value = self.epoch.of_view(self.view, self.heard.iter().flatten().copied(), self.clock, true);
        assert!(value >= self.value, "an epoch fell");
        self.value = value;
    }

    fn published(&self) -> PublishedEpoch {
        PublishedEpoch { epoch: self.value, fingerprint: self.view }
    }
}

proptest! {
    #[test]
    fn nodes_of_one_view_come_to_one_epoch(steps in proptest::collection::vec(step(), 0..60), last_view in 0_u64..4) {
        let modelled = |_| ModelNode { epoch: Epoch::default(), view: 0, clock: 100, heard: vec![None; NODES], value: 0 };
        let mut nodes: Vec<_> = (0..NODES).map(modelled).collect();
        for step in steps {
            let at = match step {
                Step::Sees(at, view) => {
                    let (was, value) = (nodes[at].view, nodes[at].value);
                    nodes[at].view = view;
                    nodes[at].step();
                    prop_assert!(was == view || nodes[at].value > value, "another view, and no new epoch");
                    at
                }
                Step::Hears(at, from) => {
                    // The node receives the sender's current epoch, because gossip never delivers older state after
                    // newer state.
                    nodes[at].heard[from] = Some(nodes[from].published());
                    at
                }
                Step::ClockSteps(at, clock) => {
                    nodes[at].clock = clock;
                    at
                }
            };
            nodes[at].step();
        }
        // All nodes now get the same view, and exchange epochs twice: once to learn the highest epoch, and once to
        // spread it.
        for node in &mut nodes {
            node.view = last_view;
            node.step();
        }
        for _ in 0..2 {
            let published: Vec<_> = nodes.iter().map(ModelNode::published).collect();
            for (at, node) in nodes.iter_mut().enumerate() {
                for (from, &published) in published.iter().enumerate().filter(|&(from, _)| from != at) {
                    node.heard[from] = Some(published);
                }
                node.step();
            }
        }
        let epochs: Vec<_> = nodes.iter().map(|node| node.value).collect();
        prop_assert!(epochs.iter().all(|&epoch| epoch == epochs[0]), "{:?}", epochs);
        // The epoch then stays the same, even as the clocks advance.
        for node in &mut nodes {
            node.clock += 10_000;
            node.step();
        }
        prop_assert!(nodes.iter().all(|node| node.value == epochs[0]));
    }
}

const NODES: usize = 4;

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0..NODES, 0_u64..4).prop_map(|(at, view)| Step::Sees(at, view)),
        (0..NODES, 0..NODES).prop_map(|(at, from)| Step::Hears(at, from)),
        (0..NODES, 0_u64..100_000).prop_map(|(at, clock)| Step::ClockSteps(at, clock)),
    ]
}
