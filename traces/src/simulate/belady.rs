//! Belady's policy, which knows all future accesses and serves as the reference for the best possible hit rate.

use std::collections::BTreeMap;

use super::{ItemKey, Policy};

/// A policy that evicts the items whose next use is farthest in the future.
///
/// An item is not admitted if it will not be used again, if it is larger than the capacity, or if admitting it would evict
/// an item that is used sooner.
///
/// For items of equal size, no policy has more item hits. This is MIN (Belady: *A study of replacement algorithms for a
/// virtual-storage computer*, 1966), extended with bypass. For items of different sizes it is a heuristic, and another
/// policy may do better, because the optimum is NP-hard (Chrobak, Woeginger, Makino, Xu: *Caching is hard, even in the fault
/// model*, 2012). It is also not an upper bound on the hit rate by requests.
///
/// Pass a new instance to [`super::simulate`]. The policy counts accesses to interpret `next_use`, so it must see every
/// access from the first one.
#[derive(Debug)]
pub struct Belady {
    capacity_bytes: u64,
    used_bytes: u64,
    accesses: u64,
    /// The size in bytes of each cached item, keyed by the position of the item's next access. An access uses only one item,
    /// so the position identifies the item.
    resident: BTreeMap<u64, u64>,
}

impl Belady {
    /// Creates an empty cache that holds at most `capacity_bytes`.
    pub fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, used_bytes: 0, accesses: 0, resident: BTreeMap::new() }
    }

    /// Evicts items that are used later than `next_use` until an item of `bytes` fits. If that cannot free enough space,
    /// evicts nothing and returns false.
    fn make_room(&mut self, bytes: u64, next_use: u64) -> bool {
        let Some(allowed) = self.capacity_bytes.checked_sub(bytes) else { return false };
        let (mut used, mut victims_from) = (self.used_bytes, None);
        for (&victim_use, &victim_bytes) in self.resident.range(next_use..).rev() {
            if used <= allowed {
                break;
            }
            used -= victim_bytes;
            victims_from = Some(victim_use);
        }
        if used > allowed {
            return false;
        }
        if let Some(victims_from) = victims_from {
            self.resident.split_off(&victims_from);
        }
        self.used_bytes = used;
        true
    }
}

impl Policy for Belady {
    fn access(&mut self, _key: ItemKey, bytes: u64, _request: u64, next_use: Option<u64>) -> bool {
        let resident = self.resident.remove(&self.accesses);
        self.accesses += 1;
        self.used_bytes -= resident.unwrap_or(0);
        if let Some(next_use) = next_use.filter(|next_use| self.make_room(bytes, *next_use)) {
            self.resident.insert(next_use, bytes);
            self.used_bytes += bytes;
        }
        resident.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::simulate::{simulate, tests::trace};

    struct CheckedBelady(Belady);

    impl Policy for CheckedBelady {
        fn access(&mut self, key: ItemKey, bytes: u64, request: u64, next_use: Option<u64>) -> bool {
            let hit = self.0.access(key, bytes, request, next_use);
            let Belady { capacity_bytes, used_bytes, accesses, resident } = &self.0;
            assert_eq!(*used_bytes, resident.values().sum::<u64>());
            assert!(used_bytes <= capacity_bytes);
            assert!(resident.keys().all(|next_use| next_use >= accesses));
            hit
        }
    }

    proptest! {
        #[test]
        fn it_stays_within_its_capacity(
            accesses in proptest::collection::vec((0..12_u8, 0..9_u64), 0..100),
            capacity in 0..24_u64,
        ) {
            simulate(&trace(&accesses), &mut CheckedBelady(Belady::new(capacity)));
        }
    }
}
