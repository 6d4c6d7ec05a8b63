//! Weighted rendezvous hashing: which nodes rank first for a slot.
//!
//! 1. Each node that may own slots draws a score for the slot ([`Slot::score`]).
//! 2. The highest score ranks first. Equal scores rank in the order of the nodes' ids.
//! 3. The first nodes own the slot: as many as the slot map says.
//!
//! A node's score depends on no other node. So a node that joins or leaves moves only the slots that it gains or loses, and a
//! slot whose owner is gone goes to the node that ranked second. Servers and clients both run this code, so they do not have to
//! exchange a table of slot owners.

use crate::node::{Node, NodeState};
use crate::slot::Slot;

/// The nodes that may own slots, in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CandidateSet(Vec<Candidate>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidate {
    /// The node's index in the slot map.
    index: u32,
    /// The bytes of the node's id, if the id is a UUID. A node without a UUID scores 0, and ranks last.
    uuid: Option<[u8; 16]>,
    weight: u64,
}

impl CandidateSet {
    /// Selects the nodes that may own slots. See [`NodeState::that_owns`].
    pub(crate) fn of(nodes: &[Node]) -> Self {
        let owning = NodeState::that_owns(nodes.iter().map(|node| node.state));
        let mut owners: Vec<(u32, &Node)> = (0..).zip(nodes).filter(|(_, node)| Some(node.state) == owning).collect();
        owners.sort_by(|(_, node), (_, other)| node.id.cmp(&other.id));
        let candidate = |(index, node): (u32, &Node)| Candidate { index, uuid: uuid(&node.id), weight: node.weight };
        Self(owners.into_iter().map(candidate).collect())
    }

    /// Returns the candidate's index in the slot map, if there is exactly one candidate.
    pub(crate) fn only(&self) -> Option<u32> {
        if let [only] = &self.0[..] { Some(only.index) } else { None }
    }

    /// Returns the indexes of the `count` best-ranked nodes for `slot`, or of all candidates if there are fewer.
    pub(crate) fn best(&self, slot: Slot, count: usize) -> Vec<u32> {
        let score = |candidate: &Candidate| candidate.uuid.map_or(0.0, |uuid| slot.score(uuid, candidate.weight));
        let mut drawn: Vec<(f32, usize)> = self.0.iter().map(score).zip(0..).collect();
        let order = |(score, at): &(f32, usize), (other_score, other_at): &(f32, usize)| {
            other_score.total_cmp(score).then(at.cmp(other_at))
        };
        if (1..drawn.len()).contains(&count) {
            drawn.select_nth_unstable_by(count - 1, order);
        }
        drawn.truncate(count);
        drawn.sort_unstable_by(order);
        drawn.into_iter().map(|(_, at)| self.0[at].index).collect()
    }
}

fn uuid(id: &str) -> Option<[u8; 16]> {
    let digits: String = id.split('-').collect();
    let digits = Some(digits).filter(|digits| digits.len() == 32)?;
    u128::from_str_radix(&digits, 16).ok().map(u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::slot::SLOT_COUNT;

    fn node(uuid: u128, weight: u64) -> Node {
        Node { id: format!("{uuid:032x}"), weight, ..Node::default() }
    }

    /// Returns the nodes' ids in their ranking for `slot`, best first.
    fn ranked(nodes: &[Node], slot: Slot) -> Vec<&str> {
        let best = CandidateSet::of(nodes).best(slot, nodes.len());
        best.into_iter().map(|index| &*nodes[index as usize].id).collect()
    }

    fn owners(nodes: &[Node]) -> Vec<&str> {
        let candidates = CandidateSet::of(nodes);
        Slot::all().map(|slot| &*nodes[candidates.best(slot, 1)[0] as usize].id).collect()
    }

    /// Generates nodes with random ids, and with weights within a factor of four of each other.
    fn nodes(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Node>> {
        let nodes = proptest::collection::btree_map(any::<u128>(), 1_024_u64..4_096, count);
        nodes.prop_map(|nodes| nodes.into_iter().map(|(uuid, weight)| node(uuid, weight)).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        /// The ranking depends neither on the order of the nodes nor on how many owners are requested.
        #[test]
        fn the_best_are_the_first_of_the_whole_ranking(nodes in nodes(1..8), count in 0_usize..9) {
            let reversed: Vec<Node> = nodes.iter().rev().cloned().collect();
            for slot in Slot::all().step_by(97) {
                let mut scored: Vec<(f32, &str)> = nodes
                    .iter()
                    .map(|node| (slot.score(uuid(&node.id).unwrap(), node.weight), &*node.id))
                    .collect();
                scored.sort_by(|(score, id), (other_score, other_id)| {
                    other_score.total_cmp(score).then_with(|| id.cmp(other_id))
                });
                let whole: Vec<&str> = scored.into_iter().map(|(_, id)| id).collect();
                prop_assert_eq!(&ranked(&nodes, slot), &whole);
                prop_assert_eq!(&ranked(&reversed, slot), &whole);
                let best = CandidateSet::of(&nodes).best(slot, count);
                let best: Vec<&str> = best.into_iter().map(|index| &*nodes[index as usize].id).collect();
                prop_assert_eq!(&best[..], &whole[..count.min(whole.len())]);
            }
        }

        #[test]
        fn one_node_moves_its_share_and_nothing_else(nodes in nodes(2..6)) {
            let (joining, others) = nodes.split_last().unwrap();
            let (without, with) = (owners(others), owners(&nodes));
            let mut moved = 0;
            for ((slot, before), after) in Slot::all().zip(without).zip(with).filter(|((_, before), after)| before != after) {
                prop_assert_eq!(after, &joining.id, "slot {} moved between two others", slot.get());
                // If the new node leaves or crashes, the second-ranked node takes over.
                prop_assert_eq!(ranked(&nodes, slot)[1], before);
                moved += 1;
            }
            let total: u64 = nodes.iter().map(|node| node.weight).sum();
            let share = joining.weight as f64 / total as f64;
            let fair = f64::from(SLOT_COUNT) * share;
            // Slots are assigned at random, so with many nodes a node's slot count can deviate from its fair share by more than
            // a tenth by chance.
            let chance = fair + 5.0 * (fair * (1.0 - share)).sqrt();
            prop_assert!(f64::from(moved) <= chance.max(1.1 * fair), "{} slots moved, {} are fair", moved, fair);
        }
    }

    #[test]
    fn a_fourth_equal_node_moves_at_most_a_tenth_more_than_a_quarter() {
        for cluster in 0..50_u128 {
            let nodes: Vec<_> = (0..4).map(|at| node(cluster * 1_000_003 + at, 1_024)).collect();
            let moved = owners(&nodes[..3]).into_iter().zip(owners(&nodes)).filter(|(before, after)| before != after).count();
            assert!(moved as f64 <= 1.1 * f64::from(SLOT_COUNT) / 4.0, "{moved} slots moved");
        }
    }

    #[test]
    fn equal_scores_rank_by_id() {
        // Nodes whose ids are not UUIDs score 0.
        let nodes = ["c", "b", "\u{e9}0000000000000000000000000000000", "a"];
        let nodes = nodes.map(|id| Node { id: id.to_owned(), ..Node::default() });
        let slot = Slot::try_from(7).unwrap();
        assert_eq!(ranked(&nodes, slot), ["a", "b", "c", &*nodes[2].id]);
    }
}
