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

struct CachedEntry<V> {
    entry: Pinned<V>,
    tick: u64,
    /// The request that used it last: more use by the same is no re-use.
    request: u64,
    is_reused: bool,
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
    pub(super) replaced: Option<(Pinned<V>, Segment)>,
    pub(super) segment: Segment,
    /// Another request had used it, and it was evicted not long ago.
    pub(super) is_returned: bool,
}

pub(super) struct Partition<K, V, E> {
    segments: [LruCache<K, CachedEntry<V>>; 2],
    /// In the order of their eviction.
    ghosts: LruCache<K, Ghost>,
    pub(super) in_flight: HashMap<K, InFlightLoad<V, E>>,
}

impl<K: Hash + Eq + Clone, V, E> Partition<K, V, E> {
    pub(super) fn new() -> Self {
        let segments = std::array::from_fn(|_| LruCache::unbounded());
        Self { segments, ghosts: LruCache::unbounded(), in_flight: HashMap::new() }
    }

    fn segment(&mut self, segment: Segment) -> &mut LruCache<K, CachedEntry<V>> {
        &mut self.segments[segment as usize]
    }

    /// Finds and uses an entry.
    pub(super) fn touch(&mut self, key: &K, used: Use, policy: &dyn Policy) -> Option<FoundEntry<V>> {
        for at in Segment::ALL {
            let Some(cached) = self.segment(at).get_mut(key) else { continue };
            let is_another = cached.request != used.request;
            (cached.tick, cached.request) = (used.tick, used.request);
            cached.is_reused |= is_another;
            let (entry, is_reused) = (Arc::clone(&cached.entry), cached.is_reused);
            let to = if is_another { policy.on_reuse(at) } else { at };
            if to != at
                && let Some((key, cached)) = self.segment(at).pop_entry(key)
            {
                self.segment(to).put(key, cached);
            }
            return Some(FoundEntry { entry, is_reused, is_newly_protected: to != at && to == Segment::Protected });
        }
        None
    }

    pub(super) fn peek(&self, key: &K) -> Option<Pinned<V>> {
        self.segments.iter().find_map(|segment| segment.peek(key)).map(|cached| Arc::clone(&cached.entry))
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
    pub(super) fn place_of(&mut self, key: &K, entry: &Pinned<V>) -> Option<(&mut Pinned<V>, Segment)> {
        let segment = Segment::ALL.into_iter().find(|&segment| self.segment(segment).contains(key))?;
        let cached = self.segment(segment).peek_mut(key).filter(|cached| Arc::ptr_eq(&cached.entry, entry))?;
        Some((&mut cached.entry, segment))
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<(Pinned<V>, Segment)> {
        Segment::ALL.into_iter().find_map(|segment| Some((self.segment(segment).pop(key)?.entry, segment)))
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
        self.segments.iter().flatten().map(|(key, cached)| (key, &*cached.entry))
    }

    /// Keys of all entries with their heat: whether they are protected, and the tick of their last use.
    pub(super) fn heat(&self) -> impl Iterator<Item = ((Segment, u64), &K)> {
        let entries =
            |segment: Segment| self.segments[segment as usize].iter().map(move |(key, cached)| ((segment, cached.tick), key));
        Segment::ALL.into_iter().flat_map(entries)
    }

    pub(super) fn len(&self) -> usize {
        self.segments.iter().map(LruCache::len).sum()
    }

    pub(super) fn publish(&self, oldest: &OldestTicks) {
        for (segment, tick) in self.segments.iter().zip(&oldest.0) {
            tick.store(segment.peek_lru().map_or(u64::MAX, |(_, cached)| cached.tick), Ordering::Release);
        }
    }
}
