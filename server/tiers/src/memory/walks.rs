//! Walks, which iterate over all entries of a cache. A cache may have millions of entries.
//!
//! A walk holds one partition's lock at a time, and a large cache has [more partitions](Memory::partitions). A long
//! walk runs outside the async worker threads. A [`Survey`] limits the CPU time that repeated walks take.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::cache::{Cache, CacheKey};
use super::evict::Memory;

/// Number of entries above which iterating over a cache takes several milliseconds, and counts as blocking work.
pub(super) const LONG_WALK_ENTRIES: usize = 50_000;
/// The pause between two full iterations over a cache, as a multiple of the time that one iteration takes. This limits such
/// iterations to 2 % of a core.
pub const WALK_PAUSE_FACTOR: u32 = 50;
const PARTITION_BYTES: u64 = 1 << 30;
/// Maximum number of partitions of a cache. The number is limited because each eviction compares all partitions.
const MAX_PARTITIONS: u64 = 1_024;

impl Memory {
    /// Returns the number of partitions for a cache that may use `1 / share_divisor` of the memory capacity. There is one
    /// partition per GiB, and no fewer than `at_least`.
    pub fn partitions(&self, share_divisor: u64, at_least: usize) -> usize {
        at_least.max((self.capacity_bytes() / share_divisor / PARTITION_BYTES).min(MAX_PARTITIONS) as usize)
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Runs `work`, whose duration grows with the number of entries. If the cache is large, the runtime first moves
    /// this thread's other tasks to another thread.
    pub fn walk<T>(&self, work: impl FnOnce() -> T) -> T {
        if self.len() > LONG_WALK_ENTRIES { flightcache_base::cores::block_in_place(work) } else { work() }
    }
}

/// Memoizes statistics that require iterating over a whole cache. The statistics of a small cache are always
/// recomputed.
#[derive(Debug, Default)]
pub struct Survey<T>(Mutex<Option<LastWalk<T>>>);

#[derive(Debug)]
struct LastWalk<T> {
    result: T,
    took: Duration,
    due: Instant,
}

impl<T: Clone> Survey<T> {
    /// Calls `walk` and returns its result. If the cache is large and the previous walk was too recent, returns the
    /// previous result instead. No lock is held while `walk` runs.
    pub fn get<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static>(
        &self,
        cache: &Cache<K, V, E>,
        walk: impl FnOnce() -> T,
    ) -> T {
        let is_long = cache.len() > LONG_WALK_ENTRIES;
        let last = || self.0.lock();
        let started = Instant::now();
        if let Some(last) = last().as_mut().filter(|_| is_long) {
            if started < last.due {
                return last.result.clone();
            }
            // Postpone the next walk, so that other callers use the previous result while this walk runs.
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
