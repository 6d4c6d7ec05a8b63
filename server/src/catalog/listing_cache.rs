//! Listings of prefixes and globs. They rest in the memory that all share, and one that was evicted is asked for again.
//!
//! Who lists a prefix does not know how much will come. So listings under way may take a small part of the memory, all together. One that has no
//! room in it fails.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flightcache_proto::{Error, ErrorKind, Result};
use lru::LruCache;
use tokio::time::Instant;

use crate::memory::{Cache, Charge, Memory, Pinned};
use crate::meter::ScanMeter;
use crate::object::{Listing, Pattern, list};

/// The part of capacity and reserve that listings under way may take.
const UNDER_WAY_SHARE: u64 = 8;
/// URLs whose turns are kept: those that were asked for last.
const MAX_TURNS: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();
const PARTITIONS: usize = 4;

/// Keeps one listing of a URL under way at a time, whoever asks.
#[derive(Default)]
struct ListingTurn {
    /// Held while the store is asked. It has the last failure, and when the store was asked: who waited meanwhile need not ask in vain.
    failed: tokio::sync::Mutex<Option<(Instant, Error)>>,
    /// The listing under way was invalidated, and is not kept.
    is_invalidated: AtomicBool,
}

/// Listings by request URL.
pub(super) struct ListingCache {
    resident: Arc<Cache<Arc<str>, Listing, Error>>,
    /// This lock guards map operations only, never I/O. A listing whose turn was crowded out is not kept.
    turns: Mutex<LruCache<Arc<str>, Arc<ListingTurn>>>,
    under_way_bytes: AtomicU64,
}

impl ListingCache {
    /// No listing is known yet.
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self {
            resident: Cache::new(memory, PARTITIONS),
            turns: Mutex::new(LruCache::new(MAX_TURNS)),
            under_way_bytes: AtomicU64::new(0),
        }
    }

    /// The objects of a pattern, from the cache where the source's freshness allows. `meter` is told if the store is asked.
    pub(super) async fn list(&self, pattern: &Pattern, meter: &ScanMeter) -> Result<Pinned<Listing>> {
        let (url, ttl) = (Arc::<str>::from(pattern.url()), pattern.freshness().listing_ttl());
        let arrived_at = Instant::now();
        let turn = Arc::clone(self.lock().get_or_insert(Arc::clone(&url), Arc::default));
        let mut failed = turn.failed.lock().await;
        // One that was asked for since this request arrived is as fresh as can be.
        let is_fresh =
            |listing: &Pinned<Listing>| listing.asked_at >= arrived_at || arrived_at.duration_since(listing.asked_at) < ttl;
        if let Some(listing) = self.resident.get(&url, meter.number()).filter(is_fresh) {
            return Ok(listing);
        }
        if let Some((_, error)) = failed.as_ref().filter(|(asked_at, _)| *asked_at >= arrived_at) {
            return Err(error.clone());
        }
        turn.is_invalidated.store(false, Ordering::Relaxed);
        let asked_at = Instant::now();
        let mut growing = GrowingListing { cache: self, url: &url, bytes: 0, charges: Vec::new() };
        let listed = list(pattern, asked_at, |bytes| growing.grow_to(bytes)).await;
        drop(growing);
        meter.store_request("list objects", asked_at.into_std(), &url, "all", &[]);
        let listing = listed.inspect_err(|error| *failed = Some((asked_at, error.clone())))?;
        let weight_bytes = listing.weight_bytes();
        let turns = self.lock();
        let is_current = turns.peek(&url).is_some_and(|current| Arc::ptr_eq(current, &turn));
        Ok(if is_current && !turn.is_invalidated.load(Ordering::Relaxed) {
            self.resident.put(&url, meter.number(), listing, weight_bytes)
        } else {
            self.resident.detached(listing, weight_bytes)
        })
    }

    /// Forgets one listing. Returns whether there was one.
    pub(super) fn invalidate(&self, url: &str) -> bool {
        let turns = self.lock();
        if let Some(turn) = turns.peek(url) {
            turn.is_invalidated.store(true, Ordering::Relaxed);
        }
        self.resident.remove(&url.into())
    }

    /// Forgets everything.
    pub(super) fn clear(&self) {
        let turns = self.lock();
        for (_, turn) in &*turns {
            turn.is_invalidated.store(true, Ordering::Relaxed);
        }
        self.resident.remove_if(|_| true);
    }

    fn lock(&self) -> MutexGuard<'_, LruCache<Arc<str>, Arc<ListingTurn>>> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Accounts for a listing while it is read.
struct GrowingListing<'a> {
    cache: &'a ListingCache,
    url: &'a str,
    bytes: u64,
    charges: Vec<Charge>,
}

impl GrowingListing<'_> {
    /// Makes room for a listing of so many bytes, or refuses it.
    fn grow_to(&mut self, bytes: u64) -> Result<()> {
        if bytes <= self.bytes {
            return Ok(());
        }
        // Somewhat more, so that this is seldom.
        let more_bytes = bytes + bytes / 4 - self.bytes;
        self.bytes += more_bytes;
        let memory = self.cache.resident.memory();
        let room_bytes = memory.capacity_bytes().saturating_add(memory.reserve_bytes()) / UNDER_WAY_SHARE;
        if self.cache.under_way_bytes.fetch_add(more_bytes, Ordering::Relaxed) + more_bytes > room_bytes {
            let message = format!(
                "{}: there is no room for its listing in the {room_bytes} bytes that listings may take; use a narrower prefix, or ask later",
                self.url
            );
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.charges.push(memory.charge(more_bytes));
        Ok(())
    }
}

impl Drop for GrowingListing<'_> {
    fn drop(&mut self) {
        self.cache.under_way_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use object_store::memory::InMemory;
    use object_store::path::Path;
    use object_store::{ObjectStoreExt as _, PutPayload};

    use super::*;
    use crate::access::Caller;
    use crate::memory::{MemoryConfig, SegmentedLru};
    use crate::object::{Freshness, SourceRegistry, UrlTarget};

    const OBJECTS: usize = 1_000;

    /// A cache over a memory of so many bytes, and what lists a prefix of `OBJECTS` objects and one of a tenth of them.
    async fn listings(capacity_bytes: u64) -> (ListingCache, [Pattern; 2]) {
        let store = InMemory::new();
        for at in 0..OBJECTS {
            store.put(&Path::from(format!("many/{}/{at}.parquet", at % 10)), PutPayload::from_static(b"rows")).await.unwrap();
        }
        let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(store), Freshness::Immutable).unwrap();
        let pattern = |url: &str| {
            let Ok(UrlTarget::Many(pattern)) = sources.resolve(url, &Caller::everybody()) else { panic!("{url} is a prefix") };
            pattern
        };
        let (reserve_timeout, policy) = (Duration::from_secs(1), Box::new(SegmentedLru { protected_share: 0.8 }));
        let memory = Memory::new(MemoryConfig { capacity_bytes, reserve_bytes: 0, reserve_timeout, policy });
        (ListingCache::new(&memory), [pattern("s3://lake/many/"), pattern("s3://lake/many/7/")])
    }

    #[tokio::test]
    async fn listings_are_accounted_and_leave_when_the_memory_is_needed() {
        let (listings, [many, _]) = listings(8 << 20).await;
        let (memory, meter) = (Arc::clone(listings.resident.memory()), ScanMeter::default());
        let first = listings.list(&many, &meter).await.unwrap();
        let usage = memory.usage();
        assert_eq!((usage.resident, usage.total()), (first.weight_bytes(), first.weight_bytes()));
        assert!((first.weight_bytes() / OBJECTS as u64) < 200, "{} bytes", first.weight_bytes());
        let urls: Vec<String> = (0..first.object_count()).map(|at| first.object(at).0.url().to_owned()).collect();
        assert!(urls.len() == OBJECTS && urls.is_sorted() && urls[0] == "s3://lake/many/0/0.parquet");
        assert!(Arc::ptr_eq(&first, &listings.list(&many, &meter).await.unwrap()));
        drop(first);
        memory.set_capacity(0);
        assert_eq!(memory.usage().total(), 0);
        memory.set_capacity(8 << 20);
        assert_eq!(listings.list(&many, &meter).await.unwrap().object_count(), OBJECTS);
    }

    #[tokio::test]
    async fn a_listing_that_has_no_room_is_refused_and_leaves_nothing() {
        // An eighth is enough for some hundred objects.
        let (listings, [many, few]) = listings(256 << 10).await;
        let meter = ScanMeter::default();
        let error = listings.list(&many, &meter).await.unwrap_err();
        assert!(error.kind == ErrorKind::ResourceExhausted && error.message.starts_with("s3://lake/many/: "), "{error}");
        assert_eq!(listings.resident.memory().usage().total(), 0);
        assert_eq!(listings.list(&few, &meter).await.unwrap().object_count(), OBJECTS / 10);
    }

    #[tokio::test]
    async fn what_is_forgotten_is_asked_for_again() {
        let (listings, [many, few]) = listings(8 << 20).await;
        let meter = ScanMeter::default();
        let (first, other) = (listings.list(&many, &meter).await.unwrap(), listings.list(&few, &meter).await.unwrap());
        assert!(listings.invalidate(many.url()) && !listings.invalidate(many.url()));
        assert!(!Arc::ptr_eq(&first, &listings.list(&many, &meter).await.unwrap()));
        assert!(Arc::ptr_eq(&other, &listings.list(&few, &meter).await.unwrap()));
        listings.clear();
        assert!(!Arc::ptr_eq(&other, &listings.list(&few, &meter).await.unwrap()));
    }
}
