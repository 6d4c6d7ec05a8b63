//! Walks over the entries of a cache, which may be millions.
//!
//! A walk holds one partition's lock at a time, and a large cache has [more partitions](Memory::partitions). A long walk leaves
//! the async threads. A [`Survey`] bounds the time that repeated walks take.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::cache::{Cache, CacheKey};
use super::evict::Memory;

/// A walk over more entries than this takes several milliseconds.
pub(super) const LONG_WALK_ENTRIES: usize = 50_000;
/// A repeated walk pauses for this multiple of its duration, so it takes 2 % of a core.
pub const WALK_PAUSE_FACTOR: u32 = 50;
const PARTITION_BYTES: u64 = 1 << 30;
/// Each eviction compares all partitions.
const MAX_PARTITIONS: u64 = 1_024;

impl Memory {
    /// The partitions for a cache that may fill the capacity divided by `share_divisor`: one for each GiB, and `at_least` so
    /// many.
    #[doc(hidden)]
    pub fn partitions(&self, share_divisor: u64, at_least: usize) -> usize {
        at_least.max((self.capacity_bytes() / share_divisor / PARTITION_BYTES).min(MAX_PARTITIONS) as usize)
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Runs work that takes time for each entry. If there are many, the runtime's other tasks move to another thread meanwhile.
    #[doc(hidden)]
    pub fn walk<T>(&self, work: impl FnOnce() -> T) -> T {
        if self.len() > LONG_WALK_ENTRIES { flightcache_base::cores::block_in_place(work) } else { work() }
    }
}

/// Statistics that take a walk over a cache. Those of a small cache are always current.
#[derive(Debug, Default)]
pub struct Survey<T>(Mutex<Option<LastWalk<T>>>);

#[derive(Debug)]
struct LastWalk<T> {
    result: T,
    took: Duration,
    due: Instant,
}

impl<T: Clone> Survey<T> {
    /// The result of `walk`, or of an earlier one if the cache is large and the pause after it has not passed. No lock is held
    /// during a walk.
    pub fn get<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static>(
        &self,
        cache: &Cache<K, V, E>,
        walk: impl FnOnce() -> T,
    ) -> T {
        let is_long = cache.len() > LONG_WALK_ENTRIES;
        let last = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let started = Instant::now();
        if let Some(last) = last().as_mut().filter(|_| is_long) {
            if started < last.due {
                return last.result.clone();
            }
            // Other callers take the earlier result during this walk.
            last.due = started + last.took * WALK_PAUSE_FACTOR;
        }
        let result = walk();
        let took = started.elapsed();
        let due = Instant::now() + took * WALK_PAUSE_FACTOR;
        // The earlier result may be large, and is dropped outside the lock.
        let _earlier = std::mem::replace(&mut *last(), is_long.then(|| LastWalk { result: result.clone(), took, due }));
        result
    }
}
