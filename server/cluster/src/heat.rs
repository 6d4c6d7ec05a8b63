//! Detects hot slots: measures this node's load per slot, and decides which slots should get extra owners.
//!
//! A node periodically compares its load with the loads that the other nodes gossip. An overloaded node requests one
//! more owner for the hottest slots of which it is the preferred owner, publishes that by gossip, and measures again. A
//! slot thus gains owners until it has enough. Clients send requests to the less busy owner.
//!
//! A slot loses all its extra owners at once when the node would not be overloaded without them, or when the slot gets
//! few requests. The slot's data then ages out of their caches.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flightcache_proto::{SLOT_COUNT, Slot};

use super::view::{ExtraOwners, MAX_REPLICAS};

/// Maximum number of hash slots that one node may replicate to extra nodes because of high load.
pub(super) const MAX_HOT_SLOTS: usize = 16;
/// The fixed cost of a request, in bytes, which is added to the bytes that the request touches.
const REQUEST_BYTES: u64 = 64 << 10;
/// Load in bytes per second below which a node never counts as overloaded. One core can handle a hundred times as much.
const FLOOR: f64 = (32 << 20) as f64;
/// A node is overloaded if its load per unit of weight exceeds the cluster's mean by this factor.
const STANDS_OUT: f64 = 1.4;
/// A node is no longer overloaded once its load per unit of weight is at most the cluster's mean times this factor.
const CALM: f64 = 1.2;
/// A slot gets an extra owner only if it accounts for more than this fraction of its node's load.
const PART: f64 = 0.05;
/// The extra replicas of a hash slot are removed if they serve less than this fraction of an average node's load.
const NOTHING: f64 = 0.01;
/// Number of consecutive load checks at which a node must be overloaded before it asks for more replicas of its busiest hash
/// slots. The delay gives the previously added replicas time to take effect.
const LOOKS_TO_ADD: u32 = 2;
/// The extra replicas of a busy hash slot are removed after they have been unnecessary for this many consecutive load checks.
const LOOKS_TO_REMOVE: u32 = 10;
/// Number of slot ranges for which metrics report the load.
const RANGES: u16 = 16;

/// The bytes that requests have touched in each slot since this node started, counting both hits and misses.
#[derive(Debug)]
pub struct Heat(Box<[AtomicU64]>);

impl Default for Heat {
    fn default() -> Self {
        Self((0..SLOT_COUNT).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Heat {
    pub fn add(&self, slot: Slot, bytes: u64) {
        self.0[usize::from(slot.get())].fetch_add(bytes.saturating_add(REQUEST_BYTES), Ordering::Relaxed);
    }

    /// Returns the first slot, the last slot and the bytes touched for each range of slots.
    pub fn by_range(&self) -> impl Iterator<Item = (u16, u16, u64)> {
        let width = SLOT_COUNT / RANGES;
        (0..RANGES).map(move |range| {
            let (first, last) = (range * width, (range + 1) * width - 1);
            let slots = &self.0[usize::from(first)..=usize::from(last)];
            (first, last, slots.iter().map(|count| count.load(Ordering::Relaxed)).sum())
        })
    }

    fn counts(&self) -> Vec<u64> {
        self.0.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }
}

/// A node's load and its capacity weight. Nodes are compared by their load per unit of weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeLoad {
    /// Bytes requested from the node per second.
    pub(super) rate: u64,
    pub(super) weight: u64,
}

impl NodeLoad {
    fn relative(self) -> f64 {
        self.rate as f64 / self.weight.max(1) as f64
    }
}

/// Tracks this node's load, and decides which of its slots should have extra owners.
#[derive(Debug, Default)]
pub(super) struct HotSlotTracker {
    counted: Vec<u64>,
    rate: f64,
    /// Number of consecutive checks at which this node was overloaded.
    stood_out: u32,
    hot: BTreeMap<u16, HotSlot>,
}

#[derive(Debug, Default)]
struct HotSlot {
    extra: u32,
    /// Number of consecutive load checks at which the extra replicas of this hash slot were unnecessary.
    cool: u32,
}

impl HotSlotTracker {
    /// Returns the smoothed load of this node, in bytes requested per second.
    pub(super) fn rate(&self) -> u64 {
        self.rate as u64
    }

    pub(super) fn extra_owners(&self) -> ExtraOwners {
        self.hot.iter().map(|(&slot, hot)| (slot, hot.extra)).collect()
    }

    /// Measures the load in the `elapsed` time since the previous call, and adds or removes extra owners. `others`
    /// holds the loads of the other nodes that own slots. `owners` returns a slot's number of owners, or `None` if this
    /// node is not its preferred owner.
    pub(super) fn update(
        &mut self,
        heat: &Heat,
        elapsed: Duration,
        weight: u64,
        others: &[NodeLoad],
        owners: impl Fn(u16) -> Option<usize>,
    ) {
        let counts = heat.counts();
        let seconds = elapsed.as_secs_f64().max(1e-3);
        let counted = std::mem::replace(&mut self.counted, counts);
        if counted.is_empty() {
            return;
        }
        let rates: Vec<f64> =
            self.counted.iter().zip(counted).map(|(now, before)| now.saturating_sub(before) as f64 / seconds).collect();
        let now: f64 = rates.iter().sum();
        // Average with the previous rate, so that a single burst does not count as sustained load.
        self.rate = f64::midpoint(self.rate, now);
        let me = NodeLoad { rate: self.rate(), weight };
        let mean = others.iter().chain([&me]).map(|load| load.relative()).sum::<f64>() / (others.len() + 1) as f64;
        self.cool_down(&rates, now, weight, mean, &owners);
        // Take the lower of the smoothed load and the current load. A burst that has already ended then does not make this node
        // count as overloaded.
        let lasting = self.rate.min(now);
        let stands_out = lasting >= FLOOR && lasting / weight.max(1) as f64 > STANDS_OUT * mean;
        self.stood_out = if stands_out { self.stood_out + 1 } else { 0 };
        if self.stood_out >= LOOKS_TO_ADD {
            self.stood_out = 0;
            self.add(&rates, CALM * mean * weight as f64, others.len() + 1, &owners);
        }
    }

    /// Removes the extra owners of slots that are no longer hot, starting with the least loaded slot. Each removal moves load
    /// back to this node, so owners are removed only as long as this node does not become overloaded.
    fn cool_down(&mut self, rates: &[f64], whole: f64, weight: u64, mean: f64, owners: &impl Fn(u16) -> Option<usize>) {
        let calm = (CALM * mean * weight as f64).max(FLOOR / 2.0);
        // Assume that the owners of a slot serve roughly equal shares of its load.
        let elsewhere = |slot: u16, hot: &HotSlot| rates[usize::from(slot)] * f64::from(hot.extra);
        let mut coolest: Vec<(u16, f64)> = self.hot.iter().map(|(&slot, hot)| (slot, elsewhere(slot, hot))).collect();
        coolest.sort_unstable_by(|(_, a), (_, b)| a.total_cmp(b));
        let mut back = 0.0;
        for (slot, elsewhere) in coolest {
            back += elsewhere;
            let is_cool = whole + back <= calm || elsewhere < NOTHING * mean * weight as f64;
            if let Some(hot) = self.hot.get_mut(&slot) {
                hot.cool = if is_cool { hot.cool + 1 } else { 0 };
            }
        }
        self.hot.retain(|&slot, hot| hot.cool < LOOKS_TO_REMOVE && owners(slot).is_some());
    }

    /// Adds one owner to each of the hottest slots, until this node's expected load falls to `calm` bytes per second.
    fn add(&mut self, rates: &[f64], calm: f64, nodes: usize, owners: &impl Fn(u16) -> Option<usize>) {
        let mut hottest: Vec<(u16, f64)> =
            (0..).zip(rates.iter().copied()).filter(|&(_, rate)| rate > PART * self.rate).collect();
        hottest.sort_unstable_by(|(_, a), (_, b)| b.total_cmp(a));
        let mut left = self.rate;
        for (slot, rate) in hottest {
            if left <= calm {
                return;
            }
            let Some(owners) = owners(slot).filter(|owners| *owners < nodes) else { continue };
            if self.hot.len() >= MAX_HOT_SLOTS && !self.hot.contains_key(&slot) {
                continue;
            }
            let hot = self.hot.entry(slot).or_default();
            if hot.extra == MAX_REPLICAS {
                continue;
            }
            *hot = HotSlot { extra: hot.extra + 1, cool: 0 };
            left -= rate / (owners + 1) as f64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOK: Duration = Duration::from_secs(2);
    const MIB: u64 = 1 << 20;

    fn slot(number: u16) -> Slot {
        Slot::try_from(number).unwrap()
    }

    /// One node of a cluster of three. It is the preferred owner of the even slots, and each other node serves `others`
    /// MiB per second.
    struct Node {
        heat: Heat,
        hot_slots: HotSlotTracker,
        others: u64,
    }

    impl Node {
        fn new(others: u64) -> Self {
            let mut node = Self { heat: Heat::default(), hot_slots: HotSlotTracker::default(), others };
            node.update(&[]);
            node
        }

        /// Simulates one load check. `asked` lists slots with their load in MiB per second. Returns the extra owners by
        /// slot.
        fn update(&mut self, asked: &[(u16, u64)]) -> Vec<(u16, u32)> {
            for &(number, rate) in asked {
                self.heat.add(slot(number), (rate * 2 * MIB).saturating_sub(REQUEST_BYTES));
            }
            let others = [NodeLoad { rate: self.others * MIB, weight: 7 }; 2];
            let hot = self.hot_slots.extra_owners();
            let owners = |slot: u16| slot.is_multiple_of(2).then(|| 1 + hot.get(&slot).copied().unwrap_or(0) as usize);
            self.hot_slots.update(&self.heat, LOOK, 7, &others, owners);
            self.hot_slots.extra_owners().into_iter().collect()
        }

        fn looks(&mut self, times: u32, asked: &[(u16, u64)]) -> Vec<(u16, u32)> {
            (0..times).map(|_| self.update(asked)).last().unwrap_or_default()
        }
    }

    #[test]
    fn the_slots_that_stand_out_get_owners_and_lose_them_again() {
        let mut node = Node::new(10);
        assert_eq!(node.looks(1, &[(2, 600), (4, 10), (6, 10)]), [], "one look is a burst");
        assert_eq!(node.looks(4, &[(2, 600), (4, 10), (6, 10)]), [(2, 2)], "as many as there are nodes");
        // The other nodes now serve two thirds of the hot slot's load.
        node.others = 210;
        assert_eq!(node.looks(30, &[(2, 200), (4, 10), (6, 10)]), [(2, 2)], "it stays as long as it is hot");
        node.others = 10;
        assert_eq!(node.looks(LOOKS_TO_REMOVE - 1, &[(2, 1), (4, 3), (6, 3)]), [(2, 2)]);
        assert_eq!(node.looks(1, &[(2, 1), (4, 3), (6, 3)]), []);
    }

    #[test]
    fn what_is_spread_or_little_or_alike_everywhere_gets_none() {
        let spread: Vec<(u16, u64)> = (0..60).map(|slot| (slot * 2, 10)).collect();
        assert_eq!(Node::new(10).looks(20, &spread), [], "no slot stands out");
        assert_eq!(Node::new(0).looks(20, &[(2, 20)]), [], "too little to matter");
        assert_eq!(Node::new(500).looks(20, &[(2, 600)]), [], "all have as much to do");
        assert_eq!(Node::new(10).looks(20, &[(3, 600)]), [], "another node's slot");
    }

    #[test]
    fn extra_owners_are_bounded() {
        let many: Vec<(u16, u64)> = (0..19).map(|slot| (slot * 2, 100)).collect();
        let hot = Node::new(1).looks(40, &many);
        assert_eq!(hot.len(), MAX_HOT_SLOTS);
        assert!(hot.iter().all(|&(_, extra)| extra <= 2), "{hot:?}");
    }

    #[test]
    fn several_hot_slots_stay_spread_as_long_as_they_are_hot() {
        // One of three nodes has sixteen slots of 40 MiB per second each. Clients pick the owner with fewer requests in
        // flight, which evens out the load.
        let mut node = Node::new(100);
        let mut seen = Vec::new();
        for _ in 0..200 {
            let hot = node.hot_slots.extra_owners();
            let moved = if hot.is_empty() { 0 } else { (640 - 100) * 2 / 3 * hot.len() as u64 / 16 };
            node.others = 100 + moved / 2;
            let asked: Vec<(u16, u64)> = (0..16)
                .map(|at| at * 2)
                .map(|slot| (slot, if hot.contains_key(&slot) { 40 - moved / hot.len() as u64 } else { 40 }))
                .collect();
            node.update(&asked);
            seen.push(hot.len());
        }
        let after = &seen[20..];
        assert!(after.iter().all(|hot| *hot > 0), "{seen:?}");
        let changes = after.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!(changes <= 2, "it settles: {seen:?}");
    }

    #[test]
    fn slots_that_are_not_preferred_any_more_are_forgotten() {
        let mut node = Node::new(10);
        node.looks(4, &[(2, 600)]);
        node.hot_slots.update(&node.heat, LOOK, 7, &[], |_| None);
        assert_eq!(node.hot_slots.extra_owners(), ExtraOwners::new());
    }

    #[test]
    fn ranges_cover_all_slots() {
        let heat = Heat::default();
        heat.add(slot(0), 1);
        heat.add(slot(1_024), 2);
        heat.add(slot(SLOT_COUNT - 1), 3);
        let ranges: Vec<_> = heat.by_range().collect();
        assert_eq!((ranges.len(), ranges[0], ranges[1].0), (16, (0, 1_023, REQUEST_BYTES + 1), 1_024));
        assert_eq!(ranges[15], (15_360, SLOT_COUNT - 1, REQUEST_BYTES + 3));
    }
}
