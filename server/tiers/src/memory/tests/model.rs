//! Compares the cache with a naive model of its rules.

use std::collections::HashMap;

use proptest::prelude::*;

use super::{cache, get, resident};

const CAPACITY_TICKS: u64 = 1 << 24;

#[derive(Clone, Copy)]
struct Entry {
    key: u64,
    weight: u64,
    request: u64,
    used_at: u64,
    heat: u64,
    slow_uses: u64,
}

impl Entry {
    fn rank(&self) -> u64 {
        self.used_at + self.heat * 4 * CAPACITY_TICKS
    }
}

type Segment = Vec<Entry>;

#[derive(Default)]
struct Model {
    probation: Segment,
    protected: Segment,
    ghosts: HashMap<u64, Entry>,
    capacity: u64,
    share: f64,
    clock: u64,
    returned: u64,
}

fn bytes(segment: &Segment) -> u64 {
    segment.iter().map(|entry| entry.weight).sum()
}

fn take(segment: &mut Segment, key: u64) -> Option<Entry> {
    segment.iter().position(|entry| entry.key == key).map(|at| segment.remove(at))
}

impl Model {
    fn get(&mut self, key: u64, request: u64, weight: u64) -> bool {
        let (protected, on_probation) = (take(&mut self.protected, key), take(&mut self.probation, key));
        let found = protected.or(on_probation);
        let weight = found.map_or(weight, |entry| entry.weight);
        if weight > self.capacity {
            return false;
        }
        self.clock += ((weight as f64 / self.capacity.max(1) as f64 * CAPACITY_TICKS as f64) as u64).max(1);
        let before = found.or_else(|| self.ghosts.remove(&key));
        let mut entry = Entry {
            request,
            weight,
            used_at: self.clock,
            ..before.unwrap_or(Entry { key, weight, request, used_at: 0, heat: 0, slow_uses: 1 })
        };
        let (mut is_protected, mut is_futile) = (protected.is_some(), false);
        if let Some(before) = before.filter(|before| before.request != request && self.share > 0.0) {
            let distance = self.clock - before.used_at;
            entry.heat = match distance {
                quick if quick <= CAPACITY_TICKS * 3 / 5 => (before.heat + 1).min(3),
                slow => before.heat.saturating_sub(slow / (4 * CAPACITY_TICKS)),
            };
            entry.slow_uses = if distance <= CAPACITY_TICKS * 3 / 5 { 0 } else { before.slow_uses + 1 };
            is_protected |= (bytes(&self.protected) + weight) as f64 <= self.capacity as f64 * self.share
                || self
                    .protected
                    .iter()
                    .map(Entry::rank)
                    .min()
                    .is_none_or(|rank| rank + distance / 2 < Entry { heat: entry.heat.max(before.heat), ..before }.rank());
            is_futile = !is_protected
                && before.slow_uses >= 2
                && self.probation.first().is_some_and(|oldest| oldest.used_at + distance / 2 >= before.used_at);
        }
        if found.is_none() {
            if is_futile && bytes(&self.probation) + bytes(&self.protected) + weight > self.capacity {
                self.ghosts.insert(key, entry);
                return false;
            }
            self.evict_to(self.capacity - weight);
            self.clock += 1;
            entry.used_at = self.clock;
            self.returned += u64::from(is_protected);
        }
        if is_protected { &mut self.protected } else { &mut self.probation }.push(entry);
        found.is_some()
    }

    fn evict_to(&mut self, bound: u64) {
        while bytes(&self.probation) + bytes(&self.protected) > bound {
            let is_over = bytes(&self.protected) > (self.capacity as f64 * self.share) as u64;
            let coldest = self.protected.iter().min_by_key(|entry| (entry.rank(), entry.used_at)).copied();
            let protected =
                coldest.filter(|coldest| self.probation.first().is_none_or(|oldest| is_over && coldest.used_at < oldest.used_at));
            let victim =
                protected.and_then(|entry| take(&mut self.protected, entry.key)).unwrap_or_else(|| self.probation.remove(0));
            self.ghosts.insert(victim.key, victim);
        }
    }

    fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
        self.evict_to(capacity);
    }

    fn remove_if(&mut self, matches: impl Fn(u64) -> bool) {
        self.probation.retain(|entry| !matches(entry.key));
        self.protected.retain(|entry| !matches(entry.key));
    }

    fn resident(&self) -> Vec<u64> {
        let mut keys: Vec<u64> = self.probation.iter().chain(&self.protected).map(|entry| entry.key).collect();
        keys.sort_unstable();
        keys
    }
}

#[derive(Clone, Debug)]
enum Step {
    Get { key: u64, request: u64, weight: u64 },
    SetCapacity(u64),
    RemoveMultiplesOf(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        40 => (0..30_u64, 0..4_u64, 0..60_u64).prop_map(|(key, request, weight)| Step::Get { key, request, weight }),
        1 => (0..300_u64).prop_map(Step::SetCapacity),
        1 => (2..9_u64).prop_map(Step::RemoveMultiplesOf),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn equals_a_naive_segmented_lru(
        steps in prop::collection::vec(step(), 1..200),
        partitions in 1..8_usize,
        share in prop_oneof![Just(0.0), Just(0.5), Just(0.8), Just(1.0)],
    ) {
        // The reserve is so large that a rejected value never causes an eviction.
        let cache = cache(200, 1_000_000, partitions, share);
        let mut model = Model { capacity: 200, share, ..Model::default() };
        for step in steps {
            match step {
                Step::Get { key, request, weight } => {
                    let (hit, _) = get(&cache, key, request, weight);
                    prop_assert_eq!(hit, model.get(key, request, weight));
                }
                Step::SetCapacity(bytes) => {
                    cache.memory().set_capacity(bytes);
                    model.set_capacity(bytes);
                }
                Step::RemoveMultiplesOf(n) => {
                    let before = cache.memory().usage().resident;
                    let (count, removed) = cache.remove_if(|key| key.0 % n == 0);
                    let len = model.resident().len();
                    model.remove_if(|key| key % n == 0);
                    prop_assert_eq!(count as usize, len - model.resident().len());
                    prop_assert_eq!(removed, before - cache.memory().usage().resident);
                }
            }
            prop_assert_eq!(resident(&cache), model.resident());
            let usage = cache.memory().usage();
            prop_assert_eq!(usage, super::usage(bytes(&model.probation) + bytes(&model.protected), 0, 0));
            prop_assert!(usage.resident <= cache.memory().capacity_bytes());
        }
        let stats = cache.stats();
        prop_assert_eq!(stats.inserts + stats.rejected, stats.misses);
        prop_assert_eq!(stats.returned, model.returned);
    }
}

#[test]
fn a_hot_partition_takes_space_from_a_cold_one() {
    let cache = cache(100, 0, 2, 0.0);
    for key in 0..10 {
        get(&cache, key, key, 10);
    }
    for key in (10..28).step_by(2) {
        get(&cache, key, key, 10);
    }
    // Of the partition with the odd keys, only key 9 is recent enough to have survived.
    assert_eq!(resident(&cache), [9, 10, 12, 14, 16, 18, 20, 22, 24, 26]);
}

#[test]
fn the_same_request_does_not_protect() {
    let cache = cache(20, 0, 1, 0.5);
    get(&cache, 1, 7, 10);
    get(&cache, 1, 7, 10);
    get(&cache, 2, 8, 10);
    get(&cache, 3, 9, 10);
    assert_eq!(resident(&cache), [2, 3]);
    get(&cache, 2, 10, 10);
    get(&cache, 4, 11, 10);
    get(&cache, 5, 12, 10);
    assert_eq!(resident(&cache), [2, 5]);
}
