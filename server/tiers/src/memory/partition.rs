//! One partition: LRU segments, what was evicted of late, and the loads under way, under one lock.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lru::LruCache;

use super::entry::{Entry, Pinned};
use super::flight::InFlightLoad;
use super::policy::{Policy, Segment};

/// Ghosts that a partition may have even if it has fewer entries.
const GHOSTS_MIN: usize = 1_024;

/// The oldest tick of each segment, readable without the lock. `u64::MAX`: empty.
#[derive(Debug)]
pub(super) struct OldestTicks([AtomicU64; 2]);

impl Default for OldestTicks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(u64::MAX)))
    }
}

impl OldestTicks {
    pub(super) fn of(&self, segment: Segment) -> u64 {
        self.0[segment as usize].load(Ordering::Acquire)
    }
}

/// One request's use of an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Use {
    pub(super) request: u64,
    pub(super) tick: u64,
}

/// The segment of an entry; `None` if it is pinned.
pub(super) type Place = Option<Segment>;

struct CachedEntry<V> {
    entry: Pinned<V>,
    tick: u64,
    /// The request that used it last: more use by the same is no re-use.
    request: u64,
    is_reused: bool,
}

impl<V> CachedEntry<V> {
    /// Records a use. Returns whether the last one was another request's.
    fn record(&mut self, used: Use) -> bool {
        let is_another = self.request != used.request;
        (self.tick, self.request) = (used.tick, used.request);
        self.is_reused |= is_another;
        is_another
    }
}

/// An entry that was found.
pub(super) struct FoundEntry<V> {
    pub(super) entry: Pinned<V>,
    /// Whether another request had used it before.
    pub(super) is_reused: bool,
    /// Whether this use protected it.
    pub(super) is_newly_protected: bool,
}

/// What is remembered of an evicted entry.
struct Ghost {
    /// The request that used it last.
    request: u64,
    /// Forgotten once more bytes than that were admitted.
    until: u64,
}

/// What adding an entry came to.
pub(super) struct Insertion<V> {
    /// An entry it replaced, and where that was.
    pub(super) replaced: Option<(Pinned<V>, Place)>,
    pub(super) segment: Segment,
    /// Another request had used it, and it was evicted not long ago.
    pub(super) is_returned: bool,
}

pub(super) struct Partition<K, V, E> {
    segments: [LruCache<K, CachedEntry<V>>; 2],
    pinned: HashMap<K, CachedEntry<V>>,
    /// In the order of their eviction.
    ghosts: LruCache<K, Ghost>,
    pub(super) in_flight: HashMap<K, InFlightLoad<V, E>>,
}

impl<K: Hash + Eq + Clone, V, E> Partition<K, V, E> {
    pub(super) fn new() -> Self {
        let segments = std::array::from_fn(|_| LruCache::unbounded());
        Self { segments, pinned: HashMap::new(), ghosts: LruCache::unbounded(), in_flight: HashMap::new() }
    }

    fn segment(&mut self, segment: Segment) -> &mut LruCache<K, CachedEntry<V>> {
        &mut self.segments[segment as usize]
    }

    /// Finds and uses an entry.
    pub(super) fn touch(&mut self, key: &K, used: Use, policy: &dyn Policy) -> Option<FoundEntry<V>> {
        for at in Segment::ALL {
            let Some(cached) = self.segment(at).get_mut(key) else { continue };
            let is_another = cached.record(used);
            let (entry, is_reused) = (Arc::clone(&cached.entry), cached.is_reused);
            let to = if is_another { policy.on_reuse(at) } else { at };
            if to != at
                && let Some((key, cached)) = self.segment(at).pop_entry(key)
            {
                self.segment(to).put(key, cached);
            }
            return Some(FoundEntry { entry, is_reused, is_newly_protected: to != at && to == Segment::Protected });
        }
        let cached = self.pinned.get_mut(key)?;
        cached.record(used);
        Some(FoundEntry { entry: Arc::clone(&cached.entry), is_reused: cached.is_reused, is_newly_protected: false })
    }

    pub(super) fn peek(&self, key: &K) -> Option<Pinned<V>> {
        let cached = self.segments.iter().find_map(|segment| segment.peek(key)).or_else(|| self.pinned.get(key));
        cached.map(|cached| Arc::clone(&cached.entry))
    }

    pub(super) fn is_pinned(&self, key: &K) -> bool {
        self.pinned.contains_key(key)
    }

    pub(super) fn any_pinned(&self) -> Option<K> {
        self.pinned.keys().next().cloned()
    }

    /// Pins an entry that is in a segment. Returns that segment.
    pub(super) fn pin(&mut self, key: &K) -> Option<Segment> {
        let ((key, cached), segment) = Segment::ALL.into_iter().find_map(|at| Some((self.segment(at).pop_entry(key)?, at)))?;
        self.pinned.insert(key, cached);
        Some(segment)
    }

    /// Puts a pinned entry on probation, as used at `tick`. Returns its weight.
    pub(super) fn unpin(&mut self, key: &K, tick: u64) -> Option<u64> {
        let (key, cached) = self.pinned.remove_entry(key)?;
        let weight_bytes = cached.entry.weight_bytes();
        self.segment(Segment::Probation).put(key, CachedEntry { tick, ..cached });
        Some(weight_bytes)
    }

    /// Adds an entry.
    pub(super) fn insert(
        &mut self,
        key: K,
        entry: Pinned<V>,
        used: Use,
        admitted_bytes: u64,
        policy: &dyn Policy,
    ) -> Insertion<V> {
        let ghost = self.ghosts.pop(&key);
        let is_returned = ghost.is_some_and(|ghost| ghost.request != used.request && admitted_bytes <= ghost.until);
        let segment = policy.on_insert(is_returned);
        let replaced = self.remove(&key);
        let Use { request, tick } = used;
        self.segment(segment).put(key, CachedEntry { entry, tick, request, is_reused: is_returned });
        Insertion { replaced, segment, is_returned }
    }

    /// Where this very entry is held. Another that is put there gets its rank.
    pub(super) fn place_of(&mut self, key: &K, entry: &Pinned<V>) -> Option<(&mut Pinned<V>, Place)> {
        let place = Segment::ALL.into_iter().find(|&segment| self.segment(segment).contains(key));
        let cached = match place {
            Some(segment) => self.segment(segment).peek_mut(key),
            None => self.pinned.get_mut(key),
        };
        Some((&mut cached.filter(|cached| Arc::ptr_eq(&cached.entry, entry))?.entry, place))
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<(Pinned<V>, Place)> {
        let removed = Segment::ALL.into_iter().find_map(|segment| Some((self.segment(segment).pop(key)?.entry, Some(segment))));
        removed.or_else(|| Some((self.pinned.remove(key)?.entry, None)))
    }

    /// Takes the least recently used entry out of a segment. Remembers it until another `ghost_bytes` were admitted.
    pub(super) fn evict(&mut self, segment: Segment, admitted_bytes: u64, ghost_bytes: u64) -> Option<Pinned<V>> {
        let (key, CachedEntry { entry, request, .. }) = self.segment(segment).pop_lru()?;
        if ghost_bytes > 0 {
            self.ghosts.put(key, Ghost { request, until: admitted_bytes.saturating_add(ghost_bytes) });
        }
        // Many small entries may have been evicted where few large ones stay.
        let most = self.len().max(GHOSTS_MIN);
        while self.ghosts.peek_lru().is_some_and(|(_, ghost)| ghost.until < admitted_bytes || self.ghosts.len() > most) {
            self.ghosts.pop_lru();
        }
        Some(entry)
    }

    /// Forgets evicted entries whose key matches.
    pub(super) fn remove_ghosts(&mut self, matches: impl Fn(&K) -> bool) {
        let keys: Vec<K> = self.ghosts.iter().map(|(key, _)| key).filter(|key| matches(key)).cloned().collect();
        for key in keys {
            self.ghosts.pop(&key);
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&K, &Entry<V>)> {
        self.segments.iter().flatten().chain(&self.pinned).map(|(key, cached)| (key, &*cached.entry))
    }

    /// Keys of all entries with their heat: whether they are protected or pinned, and the tick of their last use.
    pub(super) fn heat(&self) -> impl Iterator<Item = ((Segment, u64), &K)> {
        let entries =
            |segment: Segment| self.segments[segment as usize].iter().map(move |(key, cached)| ((segment, cached.tick), key));
        let pinned = self.pinned.iter().map(|(key, cached)| ((Segment::Protected, cached.tick), key));
        Segment::ALL.into_iter().flat_map(entries).chain(pinned)
    }

    pub(super) fn len(&self) -> usize {
        self.segments.iter().map(LruCache::len).sum::<usize>() + self.pinned.len()
    }

    pub(super) fn publish(&self, oldest: &OldestTicks) {
        for (segment, tick) in self.segments.iter().zip(&oldest.0) {
            tick.store(segment.peek_lru().map_or(u64::MAX, |(_, cached)| cached.tick), Ordering::Release);
        }
    }
}
