//! What is known of a key's uses, while it is resident and after it was evicted.
//!
//! Time is counted in *ticks*. Each use advances the clock by its entry's part of the capacity, so the distance between two uses
//! says how large a cache would have to be for the second one to hit.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

/// Uses of entries that fill the capacity take so many ticks.
pub(super) const CAPACITY_TICKS: u64 = 1 << 24;
/// A reuse within this distance adds one to a key's heat. A loop over more than the capacity never does.
const QUICK_TICKS: u64 = CAPACITY_TICKS * 3 / 5;
/// For each degree of heat, a key ranks as if it had been used so much later.
const HEAT_TICKS: u64 = 4 * CAPACITY_TICKS;
pub(super) const MAX_HEAT: u8 = 3;

/// A partition has at most so many ghosts for each entry, or [`MIN_GHOSTS`].
const GHOSTS_PER_ENTRY: usize = 6;
const MIN_GHOSTS: usize = 4_096;
/// The ghosts that are kept longest last so many times as long as those that go first.
const MAX_LUCK: u32 = 32;

/// The uses of a key, in 12 bytes.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
pub(super) struct History {
    /// When it was used last.
    pub(super) tick: u64,
    /// A fingerprint of the request that used it last.
    request: u16,
    pub(super) heat: u8,
    /// Its uses since the last quick one.
    pub(super) slow_uses: u8,
}

impl History {
    /// The history after one more use. Further uses by one request are no reuse.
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

    /// Whether the last use was this request's.
    pub(super) fn is_of(self, request: u64) -> bool {
        self.request == fingerprint_of_request(request)
    }

    pub(super) fn rank(self) -> u64 {
        rank(self.tick, self.heat)
    }
}

/// Protected entries are evicted in the order of their ranks.
pub(super) fn rank(tick: u64, heat: u8) -> u64 {
    tick.saturating_add(u64::from(heat) * HEAT_TICKS)
}

/// The modulus is prime, so that no round number of requests between two uses makes them look like one request's.
fn fingerprint_of_request(request: u64) -> u16 {
    (request % 65_521) as u16
}

type FixedHasher = BuildHasherDefault<DefaultHasher>;

/// The histories of keys that are not resident, by 32 bits of their hashes. A collision changes only which entry is kept.
#[derive(Default)]
pub(super) struct Ghosts(HashMap<u32, History, FixedHasher>);

impl Ghosts {
    pub(super) fn take(&mut self, key: &impl Hash) -> Option<History> {
        if self.0.is_empty() { None } else { self.0.remove(&fingerprint(key)) }
    }

    /// Resets the count of a key's slow uses.
    pub(super) fn forgive(&mut self, key: &impl Hash) {
        self.0.entry(fingerprint(key)).and_modify(|ghost| ghost.slow_uses = 0);
    }

    /// Remembers a key. If that makes too many for a partition of so many `entries`, about half of them are dropped.
    ///
    /// Ghosts are dropped by their age, multiplied by a factor that their hash decides. So some keys of a loop are recognised even
    /// if it has far more keys than there are ghosts.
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
