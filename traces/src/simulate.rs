//! Offline cache simulation: computes the hit rate of a policy on a trace, without waiting and without reading any data.
//!
//! ```text
//!  Trace --intern--> items in order --next use--> Policy::access(key, bytes, request, next_use) --hit?--> HitRates
//! ```
//!
//! An *item* is the unit of caching: one column of one row group, or a whole object. A miss loads the item instantly, so two
//! requests never wait for the same load. The first access to an item counts as an ordinary miss.

mod belady;
mod lru;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

pub use belady::Belady;
pub use lru::Lru;

use crate::trace::Trace;

/// Identifies a cache item: one column of one row group, or a whole object. Items are numbered from 0 in order of first
/// access.
pub type ItemKey = u32;

/// A cache admission and eviction policy, which decides which items are cached during a simulation.
pub trait Policy {
    /// Records that request number `request` accesses the item `key`, of size `bytes`, and returns whether that was a cache
    /// hit.
    ///
    /// An item has the same size in every call. `next_use` is the zero-based position of the item's next access among all
    /// accesses, or `None` if there is none. It is meant for offline policies, which may look into the future.
    fn access(&mut self, key: ItemKey, bytes: u64, request: u64, next_use: Option<u64>) -> bool;
}

/// The accesses and cache hits of a simulation, counted by requests, by items and by bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HitRates {
    /// Total number of requests.
    pub requests: u64,
    /// Number of requests whose items were all cached. A request that accesses no items counts as a hit.
    pub request_hits: u64,
    /// Total number of item accesses.
    pub items: u64,
    /// Number of item accesses that were cache hits.
    pub item_hits: u64,
    /// Total bytes of all item accesses.
    pub bytes: u64,
    /// Bytes of the item accesses that were cache hits.
    pub byte_hits: u64,
}

impl HitRates {
    /// Returns the fraction of requests that had no cache miss, from 0 to 1.
    pub fn by_requests(&self) -> f64 {
        share(self.request_hits, self.requests)
    }

    /// Returns the fraction of accessed bytes that were cache hits, from 0 to 1.
    pub fn by_bytes(&self) -> f64 {
        share(self.byte_hits, self.bytes)
    }
}

fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

/// Replays `trace` against `policy`, and returns the hit counts. The policy determines the capacity, and should start empty.
///
/// # Panics
/// If the trace has more than 2³² different items.
pub fn simulate(trace: &Trace, policy: &mut impl Policy) -> HitRates {
    let Items { keys, bytes } = Items::of(trace);
    let mut accesses = keys.iter().zip(next_uses(&keys, bytes.len()));
    let mut rates = HitRates::default();
    for request in trace.requests() {
        let mut all_hit = true;
        let items = request.accesses.iter().map(|access| access.columns.len()).sum();
        for (&key, next_use) in accesses.by_ref().take(items) {
            let bytes = bytes[key as usize];
            let hit = policy.access(key, bytes, request.number, next_use);
            all_hit &= hit;
            rates.items += 1;
            rates.item_hits += u64::from(hit);
            rates.bytes = rates.bytes.saturating_add(bytes);
            rates.byte_hits = rates.byte_hits.saturating_add(if hit { bytes } else { 0 });
        }
        rates.requests += 1;
        rates.request_hits += u64::from(all_hit);
    }
    rates
}

/// Returns the total size in bytes of the distinct items in `trace`. A cache of this capacity never has to evict.
pub fn footprint_bytes(trace: &Trace) -> u64 {
    Items::of(trace).bytes.into_iter().fold(0, u64::saturating_add)
}

/// The items that a trace accesses, with their keys and sizes.
struct Items {
    /// The key of the item for each access, in the order of the trace.
    keys: Vec<ItemKey>,
    /// The size in bytes of each item, indexed by key.
    ///
    /// A trace may record different sizes for one item, because the cache re-encodes its data. Sizes from before the item's
    /// last cache hit are ignored, and the largest remaining size is used.
    bytes: Vec<u64>,
}

impl Items {
    fn of(trace: &Trace) -> Self {
        let (mut keys, mut bytes, mut known) = (Vec::new(), Vec::new(), HashMap::new());
        for access in &trace.accesses {
            for (at, (column, &size)) in access.columns.iter().zip(&access.bytes).enumerate() {
                let new = ItemKey::try_from(bytes.len()).expect("fewer than 2^32 items, as documented");
                let key = *known.entry((&access.url, access.row_group, column)).or_insert(new);
                if key == new {
                    bytes.push(size);
                }
                let is_hit = access.hit.as_ref().is_some_and(|hit| hit.get(at) == Some(&true));
                bytes[key as usize] = if is_hit { size } else { size.max(bytes[key as usize]) };
                keys.push(key);
            }
        }
        Self { keys, bytes }
    }
}

/// Returns, for each access in `keys`, the position of the next access to the same item. `items` is the number of distinct
/// items.
fn next_uses(keys: &[ItemKey], items: usize) -> Vec<Option<u64>> {
    let mut upcoming = vec![None; items];
    let mut next_uses: Vec<_> =
        keys.iter().enumerate().rev().map(|(position, &key)| upcoming[key as usize].replace(position as u64)).collect();
    next_uses.reverse();
    next_uses
}
