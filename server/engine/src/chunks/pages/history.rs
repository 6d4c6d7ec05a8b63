//! Tracks the cost of the partial reads of each chunk since it was last loaded whole.
//!
//! Only a node with a disk tracks this cost. Without a disk, a chunk that memory has evicted would be loaded whole again and
//! again.

use std::collections::HashMap;

use flightcache_proto::ObjectId;
use parking_lot::Mutex;

use crate::chunks::tiers::ChunkKey;

/// Maximum number of tracked chunks. Beyond it, an arbitrary half is dropped.
const MAX_CHUNKS: usize = 16 << 10;

/// The total bytes spent on partial reads of each chunk. Reads from the store are counted under the cache key of the chunk's
/// pages, and reads from disk under the key of the whole chunk. No other lock is taken while this lock is held.
#[derive(Default)]
pub(crate) struct PartCosts(Mutex<HashMap<ChunkKey, u64>>);

impl PartCosts {
    pub(in crate::chunks) fn get(&self, key: &ChunkKey) -> Option<u64> {
        self.0.lock().get(key).copied()
    }

    pub(super) fn add(&self, key: ChunkKey, bytes: u64) {
        let mut costs = self.0.lock();
        if costs.len() > MAX_CHUNKS {
            let mut numbers = 0_usize..;
            costs.retain(|_, _| numbers.next().is_some_and(|number| number % 2 == 0));
        }
        *costs.entry(key).or_default() += bytes;
    }

    /// Clears the costs of a chunk, because it is being loaded whole.
    pub(in crate::chunks) fn reset(&self, key: &ChunkKey) {
        let mut costs = self.0.lock();
        costs.remove(key);
        costs.remove(&ChunkKey { is_preview: true, ..key.clone() });
    }

    pub(in crate::chunks) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.0.lock().retain(|key, _| !matches(&key.object));
    }
}
