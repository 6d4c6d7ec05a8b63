//! The cache of listings. They rest in the server's memory, and concurrent requests share one.
//!
//! A listing of a table, or of as many files as a large table has, is refreshed in the background if it is used in the second half
//! of its time to live. Those of a large table's folders are not, as that would double their number.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ChangeLog, Demand, Observed, Revalidation, Subject, Validity, fixed_folder};
use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::{Cache, CacheKey, LoadGroup, Lookup, Memory, Pinned};
use futures::FutureExt as _;
use tokio::time::Instant;

use super::listed::{Extent, GrowingListing, Listable, ListedFiles, SMALL_TABLE_FILES, room_bytes};
use super::peers::{ListingPeers, of_owner};
use crate::refresh::is_within;

const PARTITIONS: usize = 4;
/// For at least so long, a table's listing that was cut off is not tried again. It names no file, so it makes no answer stale.
const CUT_OFF_LIFETIME: Duration = Duration::from_hours(1);

/// A request takes a listing that was requested after it arrived, or less than `ttl` before.
#[derive(Clone, Copy)]
pub(crate) struct Bound {
    pub(crate) arrived_at: Instant,
    pub(crate) ttl: Duration,
}

/// The listings of one key that a request accepts. The fact that a table is large holds longer than the names of its files.
struct Accepted {
    files: Validity,
    /// `None` for a folder of a table.
    large_table: Option<Validity>,
}

impl Accepted {
    fn of(&self, files: &ListedFiles) -> &Validity {
        self.large_table.as_ref().filter(|_| files.facts.is_cut_off).unwrap_or(&self.files)
    }

    fn is_fresh(&self, files: &ListedFiles) -> bool {
        self.of(files).is_fresh(files.listing.asked_at)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ListingKey {
    /// The URL that requests name, or that of a folder.
    pub(super) url: Arc<str>,
    /// So many bytes of the URL are the table's.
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

    /// Returns the URL of the folder that holds all its objects.
    fn folder(&self) -> &str {
        if self.extent == Extent::Table { fixed_folder(&self.url) } else { &self.url }
    }
}

impl CacheKey for ListingKey {
    fn partition_hash(&self) -> u64 {
        self.url.partition_hash()
    }
}

/// Clones share their listings.
#[derive(Clone)]
pub(crate) struct ListingCache {
    resident: Arc<Cache<ListingKey, ListedFiles, Error>>,
    in_flight_bytes: Arc<AtomicU64>,
    changes: Arc<ChangeLog>,
    pub(super) peers: Arc<OnceLock<Arc<dyn ListingPeers>>>,
}

impl ListingCache {
    pub(crate) fn new(memory: &Arc<Memory>, changes: &Arc<ChangeLog>) -> Self {
        let resident = Cache::of_metadata(memory, PARTITIONS);
        Self { resident, in_flight_bytes: Arc::default(), changes: Arc::clone(changes), peers: Arc::default() }
    }

    fn accepted(&self, key: &ListingKey, Bound { arrived_at, ttl }: Bound) -> Accepted {
        let validity = |observed, ttl| Validity::new(&self.changes, key.folder().into(), observed, arrived_at, ttl);
        let large_table = (key.extent == Extent::Table).then(|| validity(Observed::Size, ttl.max(CUT_OFF_LIFETIME)));
        Accepted { files: validity(Observed::Contents, ttl), large_table }
    }

    /// A listing that keeps the bound: from the cache, from its owner or from the store.
    pub(super) async fn list(
        &self,
        key: ListingKey,
        target: Listable,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ListedFiles>> {
        self.list_from(self.peers.get(), key, target, bound, meter).await
    }

    /// The same for a part of a large table. During an outage of the store, it may be stale.
    pub(super) async fn list_part(&self, target: Listable, bound: Bound, meter: &Arc<ScanMeter>) -> Result<Pinned<ListedFiles>> {
        let key = ListingKey::of(&target);
        let revalidation = Arc::clone(target.table.revalidation());
        let list = |bound: Bound| {
            let (listings, key, target, meter) = (self.clone(), key.clone(), target.clone(), Arc::clone(meter));
            async move { listings.list(key, target, bound, &meter).await }
        };
        if self.claim_refresh(&key, bound.ttl) {
            // Nobody cancels it: it ends with the store's response or timeout. Its result matters only as it is cached.
            tokio::spawn(list(Bound { arrived_at: Instant::now(), ttl: bound.ttl / 2 }));
        }
        let cached = || {
            let files = self.resident.get(&key, meter.number())?;
            let asked_at = files.listing.asked_at;
            Some((files, asked_at))
        };
        let origin = (revalidation.store(), Subject::Listing(format!("{key:?}").into()));
        self.accepted(&key, bound).files.read(&revalidation, origin, cached, || list(bound).boxed(), meter).await
    }

    pub(super) async fn list_from(
        &self,
        peers: Option<&Arc<dyn ListingPeers>>,
        key: ListingKey,
        target: Listable,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ListedFiles>> {
        let abandoned = || Error::internal(format!("{}: its listing ended without a result", key.url));
        let accepted = self.accepted(&key, bound);
        let mut has_waited = false;
        loop {
            let group = LoadGroup::new();
            let (found, earlier) = self.resident.lookup_usable(&key, meter.number(), &group, |files| accepted.is_fresh(files));
            let load = match found {
                Lookup::Hit { entry, .. } => return Ok(entry),
                Lookup::Wait { load, .. } => load,
                Lookup::Lead(permit, load) => {
                    let (listings, peers, meter) = (self.clone(), peers.cloned(), Arc::clone(meter));
                    group.spawn(async move {
                        match listings.load(peers, target, earlier, bound, &meter).await {
                            Ok(files) => {
                                let bytes = files.bytes();
                                permit.complete(files, bytes, None);
                            }
                            Err(error) => permit.fail(error),
                        }
                    });
                    drop(group);
                    return load.wait().await.map_err(|error| error.or_abandoned(abandoned));
                }
            };
            // The first listing that a request joins may have begun before it arrived, or be a peer's older one.
            match load.wait().await {
                Ok(files) if accepted.is_fresh(&files) => return Ok(files),
                Err(error) if has_waited => return Err(error.or_abandoned(abandoned)),
                _ => has_waited = true,
            }
        }
    }

    async fn load(
        &self,
        peers: Option<Arc<dyn ListingPeers>>,
        target: Listable,
        earlier: Option<Pinned<ListedFiles>>,
        bound: Bound,
        meter: &Arc<ScanMeter>,
    ) -> Result<ListedFiles> {
        let key = ListingKey::of(&target);
        let accepted = self.accepted(&key, bound);
        if let Some(peers) = peers {
            // The owner may not have heard of a change yet.
            let changed_at =
                [Observed::Contents, Observed::Size].map(|observed| observed.changed_at(&self.changes, key.folder()));
            if let Some(files) = of_owner(peers, &target, bound, changed_at, meter).await.filter(|files| accepted.is_fresh(files))
            {
                return Ok(files);
            }
        }
        let table = target.table.clone();
        let earlier = earlier.filter(|files| !accepted.of(files).is_dropped(files.listing.asked_at));
        let may_be_cached = earlier.is_some() || target.extent != Extent::Table;
        let growing = GrowingListing::new(Arc::clone(self.resident.memory()), Arc::clone(&self.in_flight_bytes));
        let files = ListedFiles::read(target, earlier, growing, meter).await;
        files.inspect_err(|error| {
            if may_be_cached && table.revalidation().is_invalidated_by(error) {
                self.relist(table.url());
            }
        })
    }

    pub(super) fn room_bytes(&self) -> u64 {
        room_bytes(self.resident.memory())
    }

    /// Whether [`ListingCache::list`] would find a cached listing.
    pub(super) fn is_fresh(&self, key: &ListingKey, bound: Bound) -> bool {
        self.resident.peek(key).is_some_and(|files| self.accepted(key, bound).is_fresh(&files))
    }

    /// A listing that is at hand and no reason to ask the store: a fresh one, or a stale one for a request that has met an outage.
    pub(super) async fn at_hand(&self, target: Listable, bound: Bound, meter: &Arc<ScanMeter>) -> Option<Pinned<ListedFiles>> {
        let key = ListingKey::of(&target);
        let has_files = |files: &Pinned<ListedFiles>| files.listing.object_count() > 0;
        let cached = self.resident.peek(&key).filter(has_files)?;
        if self.accepted(&key, bound).is_fresh(&cached) {
            return Some(cached);
        }
        self.stale(&key, target.table.revalidation(), bound, meter).filter(|_| meter.snapshot().stale)?;
        self.list_part(target, bound, meter).await.ok().filter(has_files)
    }

    /// The cached listing, if it may be served during an outage.
    pub(super) fn stale(
        &self,
        key: &ListingKey,
        revalidation: &Revalidation,
        bound: Bound,
        meter: &ScanMeter,
    ) -> Option<Pinned<ListedFiles>> {
        let files = self.resident.get(key, meter.number())?;
        let accepted = self.accepted(key, bound);
        let validity = accepted.of(&files);
        let asked_at = files.listing.asked_at;
        (validity.may_be_stale(asked_at, revalidation) || files.facts.is_cut_off && !validity.is_dropped(asked_at))
            .then_some(files)
    }

    /// Whether the caller has to refresh a listing that is still fresh. That is so for its first use in the second half of its
    /// time to live.
    pub(super) fn claim_refresh(&self, key: &ListingKey, ttl: Duration) -> bool {
        let is_due = |files: &ListedFiles| {
            (ttl / 2..ttl).contains(&files.listing.asked_at.elapsed())
                && (key.extent == Extent::Table && !files.facts.is_cut_off || files.listing.object_count() > SMALL_TABLE_FILES)
        };
        self.resident.peek(key).is_some_and(|files| is_due(&files) && !files.is_refreshed.swap(true, Ordering::Relaxed))
    }

    /// Drops a listing that was requested before a peer's invalidation.
    pub(super) fn forget_if_older(&self, key: &ListingKey, invalidated_at: Option<Instant>) {
        if self.resident.peek(key).is_some_and(|files| files.facts.is_cut_off && Some(files.listing.asked_at) < invalidated_at) {
            self.resident.remove(key);
        }
    }

    pub(super) fn invalidate(&self, key: &ListingKey) {
        self.resident.remove(key);
    }

    /// Records that the store has contradicted the listings of a table.
    pub(super) fn relist(&self, table: &str) {
        self.changes.record(fixed_folder(table), Demand::Relist);
    }

    pub(crate) fn evict_within(&self, folder: &str) {
        self.resident.remove_if(|key| is_within(key.folder(), folder));
    }
}

#[cfg(test)]
mod tests {
    use flightcache_base::caller::Caller;
    use flightcache_object::{Freshness, SourceRegistry, UrlTarget};
    use flightcache_proto::ErrorKind;
    use flightcache_tiers::memory::{MemoryConfig, SegmentedLru};
    use object_store::memory::InMemory;
    use object_store::path::Path;
    use object_store::{ObjectStoreExt as _, PutPayload};

    use super::*;

    const OBJECTS: usize = 1_000;
    /// A prefix of all objects, and one of a tenth of them.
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
            let policy = Box::new(SegmentedLru { protected_share: 0.8 });
            let memory =
                Memory::new(MemoryConfig { capacity_bytes, reserve_bytes: 0, reserve_timeout: Duration::from_secs(1), policy });
            Self { listings: ListingCache::new(&memory, &Arc::default()), sources }
        }

        async fn list(&self, url: &str) -> Result<Pinned<ListedFiles>> {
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
        let urls: Vec<String> = (0..first.listing.object_count()).map(|at| first.listing.object(at).0.url().to_owned()).collect();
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
        // An eighth is enough for some hundred objects.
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
