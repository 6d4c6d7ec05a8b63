//! The cache of listings. Listings are charged to the server's memory, and concurrent requests share one load.
//!
//! A listing is refreshed in the background if it is used in the second half of its time to live. This applies to the listing of
//! a table, and to any listing with as many files as a large table. The smaller folder listings of a large table are not
//! refreshed, because that would double the number of list requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{
    ChangeLog, Demand, Observed, Revalidation, SourceRegistry, Subject, Validity, fixed_beginning, fixed_folder,
};
use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::{Cache, CacheKey, LoadGroup, Lookup, Memory, Pinned};
use futures::FutureExt as _;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::entry::{CachedFiles, ListingEntry};
use super::listed::{Bound, Extent, GrowingListing, Listable, Listed, SMALL_TABLE_FILES, room_bytes};
use super::peers::{ListingPeers, decode_request, encode_response, of_owner};
use crate::definition::is_within;
use crate::formats::versioned::MetadataCache;

const PARTITIONS: usize = 4;
/// Minimum time for which the cache remembers that a table is too large to list at once. Such an entry holds no file names, so
/// keeping it cannot make results stale.
const LARGE_LIFETIME: Duration = Duration::from_hours(1);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ListingKey {
    /// The table's URL as requests name it, or the URL of one of the table's folders.
    pub(super) url: Arc<str>,
    /// Length in bytes of the prefix of `url` that is the table's URL.
    table_bytes: usize,
    extent: Extent,
}

impl ListingKey {
    pub(super) fn table(url: Arc<str>) -> Self {
        Self { table_bytes: url.len(), url, extent: Extent::Table }
    }

    pub(super) fn of(target: &Listable) -> Self {
        Self { url: target.part.url().into(), table_bytes: target.table.url().len(), extent: target.extent }
    }

    /// Returns the URL of the folder that contains all objects of the listing.
    fn folder(&self) -> &str {
        if self.extent == Extent::Table { fixed_folder(&self.url) } else { &self.url }
    }
}

impl CacheKey for ListingKey {
    fn partition_hash(&self) -> u64 {
        self.url.partition_hash()
    }
}

/// The cache of listings. Clones share the same cache.
#[derive(Clone)]
pub(crate) struct ListingCache {
    resident: Arc<Cache<ListingKey, ListingEntry, Error>>,
    in_flight_bytes: Arc<AtomicU64>,
    pub(super) changes: Arc<ChangeLog>,
    /// The client for requesting listings from other nodes, if there is one. The lock is held only to clone or replace the
    /// value.
    peers: Arc<RwLock<Option<Arc<dyn ListingPeers>>>>,
}

impl ListingCache {
    pub(crate) fn new(memory: &Arc<Memory>, changes: &Arc<ChangeLog>) -> Self {
        let resident = Cache::of_metadata(memory, PARTITIONS);
        Self { resident, in_flight_bytes: Arc::default(), changes: Arc::clone(changes), peers: Arc::default() }
    }

    /// Returns the rule that decides whether a cached listing is still valid. With `is_large`, the entry records only that the
    /// table is too large to list at once, and stays valid longer than a list of files.
    fn validity(&self, key: &ListingKey, Bound { arrived_at, ttl }: Bound, is_large: bool) -> Validity {
        let is_size = is_large && key.extent == Extent::Table;
        let (observed, ttl) = if is_size { (Observed::Size, ttl.max(LARGE_LIFETIME)) } else { (Observed::Contents, ttl) };
        Validity::new(&self.changes, key.folder().into(), observed, arrived_at, ttl)
    }

    /// Returns a predicate that tests whether a listing is fresh. Changes that are recorded after this call do not affect it.
    fn freshness(&self, key: &ListingKey, bound: Bound) -> impl Fn(&Listed) -> bool + Send + Sync + use<> {
        let [small, large] = [false, true].map(|is_large| self.validity(key, bound, is_large));
        move |listed| listed.files().map_or(&large, |_| &small).is_fresh(listed.asked_at())
    }

    /// Lists a folder, or returns `None` if it has too many files. During an outage of the store, the listing may be stale.
    pub(super) async fn list_part(&self, target: Listable, bound: Bound, meter: &Arc<ScanMeter>) -> Result<Option<CachedFiles>> {
        let key = ListingKey::of(&target);
        let revalidation = Arc::clone(target.table.revalidation());
        let list = |bound: Bound| {
            let (listings, key, target, meter) = (self.clone(), key.clone(), target.clone(), Arc::clone(meter));
            async move { listings.list(key, target, bound, &meter).await }
        };
        if self.claim_refresh(&key, bound.ttl) {
            // The refresh is never cancelled, and ends with the store's response or a timeout. Its only purpose is to fill the
            // cache.
            tokio::spawn(list(Bound { arrived_at: Instant::now(), ttl: bound.ttl / 2 }));
        }
        let cached = || self.resident.get(&key, meter.number()).map(|entry| (Arc::clone(&entry), entry.listing.asked_at()));
        let origin = (revalidation.store(), Subject::Listing(format!("{key:?}").into()));
        let validity = self.validity(&key, bound, false);
        validity.read(&revalidation, origin, cached, || list(bound).boxed(), meter).await.map(CachedFiles::of)
    }

    /// Returns a listing that meets the freshness `bound`, from the cache, from the node that owns the listing, or from the
    /// store.
    pub(super) async fn list(
        &self,
        key: ListingKey,
        target: Listable,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ListingEntry>> {
        let abandoned = || Error::internal(format!("{}: its listing ended without a result", key.url));
        let is_fresh = self.freshness(&key, bound);
        let key_bytes = key.url.len() as u64;
        let mut has_waited = false;
        loop {
            let group = LoadGroup::new();
            let (found, earlier) = self.resident.lookup_usable(&key, meter.number(), &group, |entry| is_fresh(&entry.listing));
            let load = match found {
                Lookup::Hit { entry, .. } => return Ok(entry),
                Lookup::Wait { load, .. } => load,
                Lookup::Lead(permit, load) => {
                    let (listings, meter) = (self.clone(), Arc::clone(meter));
                    group.spawn(async move {
                        match listings.load(target, earlier, bound, &meter).await.map(ListingEntry::new) {
                            Ok(entry) => {
                                let bytes = key_bytes + entry.bytes();
                                permit.complete(entry, bytes, None);
                            }
                            Err(error) => permit.fail(error),
                        }
                    });
                    drop(group);
                    return load.wait().await.map_err(|error| error.or_abandoned(abandoned));
                }
            };
            // Wait for the listing that another request is loading, and check its freshness. It may be too old if it began
            // before this request arrived, or came from another node.
            match load.wait().await {
                Ok(entry) if is_fresh(&entry.listing) => return Ok(entry),
                Err(error) if has_waited => return Err(error.or_abandoned(abandoned)),
                _ => has_waited = true,
            }
        }
    }

    async fn load(
        &self,
        target: Listable,
        earlier: Option<Pinned<ListingEntry>>,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Listed> {
        let key = ListingKey::of(&target);
        let peers = self.peers.read().clone();
        if let Some(peers) = peers {
            let is_fresh = self.freshness(&key, bound);
            // Send the times of the last known changes along, because the node that caches this listing may not have heard of
            // them yet.
            let changed_at =
                [Observed::Contents, Observed::Size].map(|observed| observed.changed_at(&self.changes, key.folder()));
            if let Some(files) = of_owner(peers, &target, bound, changed_at, meter).await.filter(is_fresh) {
                return Ok(files);
            }
        }
        let earlier = earlier.as_ref().map(|entry| &entry.listing);
        let earlier = earlier.filter(|it| !self.validity(&key, bound, it.files().is_none()).is_dropped(it.asked_at()));
        let may_be_cached = earlier.is_some() || target.extent != Extent::Table;
        let growing = self.growing();
        let earlier = earlier.and_then(Listed::files).map(|files| &files.listing);
        let began_at = Instant::now().into_std();
        let listed = meter.paying(Box::pin(target.read(earlier, growing, meter))).await;
        meter.store_request("list objects", began_at, target.part.url(), "all", &[]);
        listed.inspect_err(|error| {
            if may_be_cached && target.table.revalidation().is_invalidated_by(error) {
                self.relist(target.table.url());
            }
        })
    }

    pub(super) fn growing(&self) -> GrowingListing {
        GrowingListing::new(Arc::clone(self.resident.memory()), Arc::clone(&self.in_flight_bytes))
    }

    /// Caches a listing, unless a newer one is cached.
    pub(super) fn offer(&self, target: &Listable, listed: Listed, meter: &ScanMeter) {
        let key = ListingKey::of(target);
        if self.resident.peek(&key).is_none_or(|cached| cached.listing.asked_at() < listed.asked_at()) {
            let entry = ListingEntry::new(listed);
            let bytes = key.url.len() as u64 + entry.bytes();
            self.resident.put(&key, meter.number(), entry, bytes);
        }
    }

    pub(super) fn room_bytes(&self) -> u64 {
        room_bytes(self.resident.memory())
    }

    /// Returns whether [`ListingCache::list`] would find a cached listing.
    pub(super) fn is_fresh(&self, key: &ListingKey, bound: Bound) -> bool {
        self.resident.peek(key).is_some_and(|entry| self.freshness(key, bound)(&entry.listing))
    }

    /// Returns a cached, non-empty listing if it is fresh, or if the request is already being served stale data during an outage.
    pub(super) async fn at_hand(&self, target: Listable, bound: Bound, meter: &Arc<ScanMeter>) -> Option<CachedFiles> {
        let key = ListingKey::of(&target);
        let cached = self.resident.peek(&key).filter(|entry| entry.listing.object_count() > 0)?;
        if self.freshness(&key, bound)(&cached.listing) {
            return CachedFiles::of(cached);
        }
        self.stale(&key, target.table.revalidation(), bound, meter).filter(|_| meter.snapshot().stale)?;
        self.list_part(target, bound, meter).await.ok()?.filter(|files| files.listing.object_count() > 0)
    }

    /// Returns the cached listing if it may be served during an outage.
    pub(super) fn stale(
        &self,
        key: &ListingKey,
        source: &Revalidation,
        bound: Bound,
        meter: &ScanMeter,
    ) -> Option<Pinned<ListingEntry>> {
        self.resident.get(key, meter.number()).filter(|entry| match &entry.listing {
            Listed::Small(files) => self.validity(key, bound, false).may_be_stale(files.listing.asked_at, source),
            Listed::Large(_, asked_at) => !self.validity(key, bound, true).is_dropped(*asked_at),
        })
    }

    /// Returns whether the caller must refresh a listing, because it is the first to use the listing in the second half of `ttl`.
    pub(super) fn claim_refresh(&self, key: &ListingKey, ttl: Duration) -> bool {
        self.resident.peek(key).and_then(CachedFiles::of).is_some_and(|files| {
            (ttl / 2..ttl).contains(&files.listing.asked_at.elapsed())
                && (key.extent == Extent::Table || files.listing.object_count() > SMALL_TABLE_FILES)
                && !files.entry.is_refreshed.swap(true, Ordering::Relaxed)
        })
    }

    pub(super) fn invalidate(&self, key: &ListingKey) {
        self.resident.remove(key);
    }

    /// Records that a response from the store contradicted the cached listings of a table, which invalidates them.
    pub(super) fn relist(&self, table: &str) {
        self.changes.record(table, Demand::Relist);
    }

    pub(crate) fn evict_within(&self, folder: &str) {
        self.resident.remove_if(|key| *key.url == *folder || is_within(key.folder(), fixed_beginning(folder)));
    }
}

/// The listings of a server's directories.
pub struct Directories {
    pub(super) sources: SourceRegistry,
    pub(super) listings: ListingCache,
    /// Remembers which directories hold a table of a versioned format.
    pub(super) metadata: Arc<MetadataCache>,
}

impl Directories {
    pub(crate) fn new(
        sources: SourceRegistry,
        metadata: Arc<MetadataCache>,
        memory: &Arc<Memory>,
        changes: &Arc<ChangeLog>,
    ) -> Self {
        Self { sources, listings: ListingCache::new(memory, changes), metadata }
    }

    /// Frees the memory of the listings of `folder` and of everything below it.
    pub fn evict_listings(&self, folder: &str) {
        self.listings.evict_within(folder);
    }

    /// Makes this node fetch each directory listing from the cluster node that is responsible for it, through `peers`. A later
    /// call replaces `peers`.
    pub fn share_listings(&self, peers: Arc<dyn ListingPeers>) {
        *self.listings.peers.write() = Some(peers);
    }

    /// Responds to a peer's request for a listing, from the cache or the store. The peer has checked its caller's rights.
    pub async fn listing_for_peer(&self, request: &[u8], meter: &Arc<ScanMeter>) -> Result<Vec<u8>> {
        let arrived_at = Instant::now();
        let (target, ttl, change_age) = decode_request(request, &self.sources)?;
        let key = ListingKey::of(&target);
        // A node serving a peer never forwards the request, so requests cannot cycle.
        let own = ListingCache { peers: Arc::default(), ..self.listings.clone() };
        // The cache may hold a marker that says the table is too large to list at once. This marker does not expire after
        // `ttl`. Remove it if the requesting node reports a change to the table that is newer than the marker.
        let changed_at = change_age.and_then(|age| arrived_at.checked_sub(age));
        if own.resident.peek(&key).is_some_and(|entry| matches!(entry.listing, Listed::Large(_, at) if Some(at) < changed_at)) {
            own.invalidate(&key);
        }
        encode_response(&own.list(key, target, Bound { arrived_at, ttl }, meter).await?.listing, arrived_at)
    }
}

#[cfg(test)]
mod tests {
    use flightcache_base::caller::Caller;
    use flightcache_object::{Freshness, SourceRegistry, UrlTarget};
    use flightcache_proto::ErrorKind;
    use object_store::memory::InMemory;
    use object_store::path::Path;
    use object_store::{ObjectStoreExt as _, PutPayload};

    use super::*;

    const OBJECTS: usize = 1_000;
    /// `MANY` is a prefix of all objects, and `FEW` is a prefix of a tenth of them.
    const MANY: &str = "s3://lake/many/";
    const FEW: &str = "s3://lake/many/7/";

    struct Lake {
        listings: ListingCache,
        sources: SourceRegistry,
    }

    impl Lake {
        async fn new(capacity_bytes: u64) -> Self {
            let store = InMemory::new();
            for at in 0..OBJECTS {
                store.put(&Path::from(format!("many/{}/{at}.parquet", at % 10)), PutPayload::from_static(b"rows")).await.unwrap();
            }
            let sources = SourceRegistry::default().with_store("s3://lake/", Arc::new(store), Freshness::Immutable).unwrap();
            let memory = Memory::new(capacity_bytes, 0, Duration::from_secs(1), 0.8);
            Self { listings: ListingCache::new(&memory, &Arc::default()), sources }
        }

        async fn list(&self, url: &str) -> Result<Pinned<ListingEntry>> {
            let Ok(UrlTarget::Many(pattern)) = self.sources.resolve(url, &Caller::everybody()) else {
                panic!("{url} is a prefix")
            };
            let bound = Bound { arrived_at: Instant::now(), ttl: Duration::MAX };
            self.listings.list(ListingKey::table(url.into()), Listable::table(pattern), bound, &Arc::default()).await
        }
    }

    #[tokio::test]
    async fn listings_are_accounted_and_leave_when_the_memory_is_needed() {
        let lake = Lake::new(8 << 20).await;
        let memory = Arc::clone(lake.listings.resident.memory());
        let first = lake.list(MANY).await.unwrap();
        let usage = memory.usage();
        assert_eq!((usage.resident, usage.total()), (first.weight_bytes(), first.weight_bytes()));
        assert!((100..200).contains(&(first.weight_bytes() / OBJECTS as u64)), "{} bytes", first.weight_bytes());
        let listing = &first.listing.files().unwrap().listing;
        let urls: Vec<String> = (0..listing.object_count()).map(|at| listing.object(at).0.url().to_owned()).collect();
        assert!(urls.len() == OBJECTS && urls.is_sorted() && urls[0] == "s3://lake/many/0/0.parquet");
        assert!(Arc::ptr_eq(&first, &lake.list(MANY).await.unwrap()));
        drop(first);
        memory.set_capacity(0);
        assert_eq!(memory.usage().total(), 0);
        memory.set_capacity(8 << 20);
        assert_eq!(lake.list(MANY).await.unwrap().listing.object_count(), OBJECTS);
    }

    #[tokio::test]
    async fn a_listing_that_has_no_room_is_refused_and_leaves_nothing() {
        // Listings may use an eighth of this capacity, which is enough for a few hundred objects.
        let lake = Lake::new(256 << 10).await;
        let error = lake.list(MANY).await.unwrap_err();
        assert!(error.kind == ErrorKind::ResourceExhausted && error.message.starts_with("s3://lake/many/: "), "{error}");
        assert_eq!(lake.listings.resident.memory().usage().total(), 0);
        assert_eq!(lake.list(FEW).await.unwrap().listing.object_count(), OBJECTS / 10);
    }

    #[tokio::test]
    async fn a_changed_object_invalidates_the_listings_that_it_is_in() {
        let lake = Lake::new(8 << 20).await;
        let many = lake.list(MANY).await.unwrap();
        let few = lake.list(FEW).await.unwrap();
        lake.listings.changes.record("s3://lake/many/3/3.parquet", Demand::Check);
        assert!(!Arc::ptr_eq(&many, &lake.list(MANY).await.unwrap()));
        assert!(Arc::ptr_eq(&few, &lake.list(FEW).await.unwrap()));
        lake.listings.changes.record("", Demand::Check);
        assert!(!Arc::ptr_eq(&few, &lake.list(FEW).await.unwrap()));
    }
}
