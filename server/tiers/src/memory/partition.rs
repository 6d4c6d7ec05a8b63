//! One partition of a cache: its LRU lists, the histories of its evicted keys, and its in-flight loads, all under one
//! lock.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lru::LruCache;

use super::admission::{Judge, Use};
use super::entry::{Entry, Pinned};
use super::flight::InFlightLoad;
use super::history::{Ghosts, History, MAX_HEAT, rank};
use super::policy::Segment;

/// Number of LRU lists in a partition. Protected entries have one list per level of heat (a count of quick reuses), so that
/// each list is in eviction order. The last list holds the entries on probation.
const LISTS: usize = MAX_HEAT as usize + 2;
const PROBATION: usize = LISTS - 1;

fn list_of(segment: Segment, history: History) -> usize {
    if segment == Segment::Protected { usize::from(MAX_HEAT - history.heat) } else { PROBATION }
}

pub(super) fn segment_of(list: usize) -> Segment {
    if list == PROBATION { Segment::Probation } else { Segment::Protected }
}

/// An eviction candidate: the least recently used entry of one list. The candidate that sorts lowest is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Victim {
    pub(super) rank: u64,
    pub(super) tick: u64,
    pub(super) partition: usize,
    pub(super) list: usize,
}

/// The logical time of the oldest entry in each LRU list, readable without the partition's lock. An empty list has `u64::MAX`.
#[derive(Debug)]
pub(super) struct OldestTicks([AtomicU64; LISTS]);

impl Default for OldestTicks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(u64::MAX)))
    }
}

impl OldestTicks {
    /// Returns an eviction candidate for each non-empty list of `segment`. `partition` is the index of this partition.
    pub(super) fn victims(&self, segment: Segment, partition: usize) -> impl Iterator<Item = Victim> {
        let lists = if segment == Segment::Protected { 0..PROBATION } else { PROBATION..LISTS };
        lists.filter_map(move |list| {
            let tick = self.0[list].load(Ordering::Acquire);
            (tick != u64::MAX).then(|| Victim { rank: rank(tick, MAX_HEAT.saturating_sub(list as u8)), tick, partition, list })
        })
    }
}

/// The segment of an entry; `None` if it is pinned.
pub(super) type Place = Option<Segment>;

struct CachedEntry<V> {
    entry: Pinned<V>,
    history: History,
    is_reused: bool,
}

impl<V> CachedEntry<V> {
    /// Records an access to this cache entry. Returns the LRU segment in which the entry now belongs, and the result of the
    /// lookup.
    fn record(&mut self, segment: Segment, request: u64, judge: Judge<'_>) -> (Segment, FoundEntry<V>) {
        let used = judge.judge(Some(self.history), Some(segment), request, self.entry.weight_bytes());
        self.history = used.history;
        self.is_reused |= used.is_reuse;
        let to = judge.memory.policy.after_use(segment, used.is_deserving);
        let is_newly_protected = to != segment && to == Segment::Protected;
        (to, FoundEntry { entry: Arc::clone(&self.entry), is_reused: self.is_reused, is_newly_protected })
    }
}

/// The result of a cache hit in a partition.
pub(super) struct FoundEntry<V> {
    pub(super) entry: Pinned<V>,
    /// Whether another request has used the entry before.
    pub(super) is_reused: bool,
    /// Whether this use moved the entry to the protected segment.
    pub(super) is_newly_protected: bool,
}

pub(super) struct Partition<K, V, E> {
    lists: [LruCache<K, CachedEntry<V>>; LISTS],
    pinned: HashMap<K, CachedEntry<V>>,
    pub(super) ghosts: Ghosts,
    pub(super) in_flight: HashMap<K, InFlightLoad<V, E>>,
}

impl<K: Hash + Eq + Clone, V, E> Partition<K, V, E> {
    pub(super) fn new() -> Self {
        let lists = std::array::from_fn(|_| LruCache::unbounded());
        Self { lists, pinned: HashMap::new(), ghosts: Ghosts::default(), in_flight: HashMap::new() }
    }

    /// Looks up an entry, records the use, and moves the entry to the front of the list in which it now belongs.
    pub(super) fn touch(&mut self, key: &K, request: u64, judge: Judge<'_>) -> Option<FoundEntry<V>> {
        for list in 0..LISTS {
            let Some(cached) = self.lists[list].get_mut(key) else { continue };
            let (segment, found) = cached.record(segment_of(list), request, judge);
            let to = list_of(segment, cached.history);
            if to != list
                && let Some((key, cached)) = self.lists[list].pop_entry(key)
            {
                self.lists[to].put(key, cached);
            }
            return Some(found);
        }
        Some(self.pinned.get_mut(key)?.record(Segment::Protected, request, judge).1)
    }

    fn get(&self, key: &K) -> Option<&CachedEntry<V>> {
        self.lists.iter().find_map(|list| list.peek(key)).or_else(|| self.pinned.get(key))
    }

    pub(super) fn peek(&self, key: &K) -> Option<Pinned<V>> {
        self.get(key).map(|cached| Arc::clone(&cached.entry))
    }

    /// Returns the access history of a resident entry.
    pub(super) fn history(&self, key: &K) -> Option<History> {
        self.get(key).map(|cached| cached.history)
    }

    pub(super) fn is_pinned(&self, key: &K) -> bool {
        self.pinned.contains_key(key)
    }

    pub(super) fn any_pinned(&self) -> Option<K> {
        self.pinned.keys().next().cloned()
    }

    fn pop(&mut self, key: &K) -> Option<(K, CachedEntry<V>, Segment)> {
        (0..LISTS).find_map(|list| self.lists[list].pop_entry(key).map(|(key, cached)| (key, cached, segment_of(list))))
    }

    /// Pins an entry, and returns the segment that it was in. Returns `None` if the entry is missing or already pinned.
    pub(super) fn pin(&mut self, key: &K) -> Option<Segment> {
        let (key, cached, segment) = self.pop(key)?;
        self.pinned.insert(key, cached);
        Some(segment)
    }

    /// Moves a pinned entry to probation, as if it was last used at `tick`. Returns the entry's weight in bytes.
    pub(super) fn unpin(&mut self, key: &K, tick: u64) -> Option<u64> {
        let (key, mut cached) = self.pinned.remove_entry(key)?;
        let weight_bytes = cached.entry.weight_bytes();
        cached.history.tick = tick;
        self.lists[PROBATION].put(key, cached);
        Some(weight_bytes)
    }

    /// Inserts an entry. Returns the replaced entry and its segment, if the key was already cached.
    pub(super) fn insert(&mut self, key: K, entry: Pinned<V>, used: Use, segment: Segment) -> Option<(Pinned<V>, Place)> {
        let replaced = self.remove(&key);
        let cached = CachedEntry { entry, history: used.history, is_reused: used.is_deserving };
        self.lists[list_of(segment, used.history)].put(key, cached);
        replaced
    }

    /// Returns a mutable reference to the cached `entry` and its segment, or `None` if `key` no longer maps to that
    /// same entry. An entry that is stored through the reference keeps the old entry's rank.
    pub(super) fn place_of(&mut self, key: &K, entry: &Pinned<V>) -> Option<(&mut Pinned<V>, Place)> {
        let list = self.lists.iter().position(|list| list.contains(key));
        let cached = match list {
            Some(list) => self.lists[list].peek_mut(key),
            None => self.pinned.get_mut(key),
        };
        Some((&mut cached.filter(|cached| Arc::ptr_eq(&cached.entry, entry))?.entry, list.map(segment_of)))
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<(Pinned<V>, Place)> {
        let removed = self.pop(key).map(|(_, cached, segment)| (cached.entry, Some(segment)));
        removed.or_else(|| Some((self.pinned.remove(key)?.entry, None)))
    }

    /// Removes the least recently used entry of a list, and remembers its key's access history.
    pub(super) fn evict(&mut self, list: usize, now: u64) -> Option<Pinned<V>> {
        let (key, CachedEntry { entry, history, .. }) = self.lists[list].pop_lru()?;
        self.ghosts.put(&key, history, self.len(), now);
        Some(entry)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&K, &Entry<V>)> {
        self.lists.iter().flatten().chain(&self.pinned).map(|(key, cached)| (key, &*cached.entry))
    }

    /// Returns every key with its segment and rank, by which keys are ordered from cold to hot. Pinned entries count as
    /// protected.
    pub(super) fn heat(&self) -> impl Iterator<Item = ((Segment, u64), &K)> {
        let entries = |list: usize| self.lists[list].iter().map(move |entry| (segment_of(list), entry));
        let all = (0..LISTS).flat_map(entries).chain(self.pinned.iter().map(|entry| (Segment::Protected, entry)));
        all.map(|(segment, (key, cached))| ((segment, cached.history.rank()), key))
    }

    pub(super) fn len(&self) -> usize {
        self.lists.iter().map(LruCache::len).sum::<usize>() + self.pinned.len()
    }

    pub(super) fn publish(&self, oldest: &OldestTicks) {
        for (list, tick) in self.lists.iter().zip(&oldest.0) {
            tick.store(list.peek_lru().map_or(u64::MAX, |(_, cached)| cached.history.tick), Ordering::Release);
        }
    }
}
