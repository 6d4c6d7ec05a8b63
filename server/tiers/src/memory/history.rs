//! The access history of a key, which is kept while the key is resident and for a while after its eviction.
//!
//! Time is counted in *ticks*. Each use advances the clock in proportion to the entry's share of the capacity. The
//! distance between two uses of a key therefore shows how large a cache would have to be for the second use to hit.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

/// Number of ticks by which the clock advances when entries that fill the whole capacity are each used once.
pub(super) const CAPACITY_TICKS: u64 = 1 << 24;
/// Maximum logical time between two uses of a key for the second use to count as a quick reuse. Each quick reuse makes the key
/// harder to evict. A repeated scan of more data than the cache holds never reuses a key this soon.
const QUICK_TICKS: u64 = CAPACITY_TICKS * 3 / 5;
/// Eviction bonus per quick reuse of a key, in ticks of the logical clock. The key is ranked as if it had last been used this
/// much later.
const HEAT_TICKS: u64 = 4 * CAPACITY_TICKS;
pub(super) const MAX_HEAT: u8 = 3;

/// Maximum number of ghosts (histories of evicted keys) per entry of a partition. [`MIN_GHOSTS`] are always allowed.
const GHOSTS_PER_ENTRY: usize = 6;
const MIN_GHOSTS: usize = 4_096;
/// When the access histories of evicted keys are pruned, each age is multiplied by a pseudo-random factor from 1 to this value.
/// Some histories thus survive up to this many times as long as others.
const MAX_LUCK: u32 = 32;

/// The access history of a key, packed into 12 bytes.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
pub(super) struct History {
    /// The logical time of the key's last use.
    pub(super) tick: u64,
    /// A fingerprint of the request that last used the key.
    request: u16,
    pub(super) heat: u8,
    /// Number of consecutive uses of the key that each came a long time after the previous use.
    pub(super) slow_uses: u8,
}

impl History {
    /// Returns the history after another use at `tick`. Repeated uses by the same request do not count as reuse.
    pub(super) fn after(before: Option<Self>, request: u64, tick: u64) -> Self {
        let first = Self { tick, request: fingerprint_of_request(request), heat: 0, slow_uses: 1 };
        let Some(before) = before else { return first };
        let distance = tick.saturating_sub(before.tick);
        if before.is_of(request) {
            return Self { tick, ..before };
        }
        if distance <= QUICK_TICKS {
            return Self { heat: MAX_HEAT.min(before.heat + 1), slow_uses: 0, ..first };
        }
        let heat = u64::from(before.heat).saturating_sub(distance / HEAT_TICKS) as u8;
        Self { heat, slow_uses: before.slow_uses.saturating_add(1), ..first }
    }

    /// Returns whether `request` was the last request to use the key.
    pub(super) fn is_of(self, request: u64) -> bool {
        self.request == fingerprint_of_request(request)
    }

    pub(super) fn rank(self) -> u64 {
        rank(self.tick, self.heat)
    }
}

/// Returns the eviction rank of a protected entry. The entry with the lowest rank is evicted first.
pub(super) fn rank(tick: u64, heat: u8) -> u64 {
    tick.saturating_add(u64::from(heat) * HEAT_TICKS)
}

/// Reduces a request id to 16 bits. The modulus is prime, so that ids that are a round number apart do not collide.
fn fingerprint_of_request(request: u64) -> u16 {
    (request % 65_521) as u16
}

type FixedHasher = BuildHasherDefault<DefaultHasher>;

/// The histories of keys that are not resident, indexed by a 32-bit hash of the key. A collision only affects which
/// entries are cached.
#[derive(Default)]
pub(super) struct Ghosts(HashMap<u32, History, FixedHasher>);

impl Ghosts {
    pub(super) fn take(&mut self, key: &impl Hash) -> Option<History> {
        if self.0.is_empty() { None } else { self.0.remove(&fingerprint(key)) }
    }

    /// Resets an evicted key's count of uses at long intervals, so that the key is no longer treated as part of a repeated scan
    /// that exceeds the cache.
    pub(super) fn forgive(&mut self, key: &impl Hash) {
        self.0.entry(fingerprint(key)).and_modify(|ghost| ghost.slow_uses = 0);
    }

    /// Stores the access history of a key that is not cached. The number of such histories is limited relative to `entries`,
    /// the number of entries in the partition. If the limit is exceeded, about half of the histories are dropped.
    ///
    /// The oldest histories are dropped, but each age is first multiplied by a factor derived from the key's hash. Some keys of
    /// a repeated scan are therefore recognised even if the scan has far more keys than can be remembered.
    pub(super) fn put(&mut self, key: &impl Hash, history: History, entries: usize, now: u64) {
        self.0.insert(fingerprint(key), history);
        if self.0.len() <= MIN_GHOSTS.max(entries * GHOSTS_PER_ENTRY) {
            return;
        }
        let age = |hash: u32, ghost: &History| now.saturating_sub(ghost.tick).saturating_mul(u64::from(hash % MAX_LUCK + 1));
        let mut sample: Vec<u64> = self.0.iter().take(MIN_GHOSTS / 8).map(|(hash, ghost)| age(*hash, ghost)).collect();
        let middle = sample.len() / 2;
        let median = *sample.select_nth_unstable(middle).1;
        self.0.retain(|hash, ghost| age(*hash, ghost) < median);
        self.0.shrink_to(2 * self.0.len());
    }
}

fn fingerprint(key: &impl Hash) -> u32 {
    FixedHasher::default().hash_one(key) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ghosts_are_bounded_and_some_are_old() {
        let mut ghosts = Ghosts::default();
        for key in 0..30_000_u64 {
            ghosts.put(&key, History::after(None, key, key), 1_000, key);
            assert!(ghosts.0.len() <= 6_000);
        }
        let mut known = |keys: std::ops::Range<u64>| keys.filter(|key| ghosts.take(key).is_some()).count();
        assert_eq!(known(29_500..30_000), 500);
        assert!(known(10_000..20_000) > 200);
    }
}
