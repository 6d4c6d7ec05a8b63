//! Listings of prefixes and globs. They are cached in the server's memory, and concurrent requests share one.
//!
//! The size of a listing is unknown until it ends. So listings in flight may take a small part of the memory, all together, and one that finds
//! no room there fails.
//!
//! A listing that is used in the second half of its time to live is refreshed in the background (`lookup.rs`).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{HiveColumns, ListedName, Listing, NameRange, ObjectRef, Pattern, fixed_beginning, list_in_parallel};
use flightcache_proto::{Error, ErrorKind, Result, Version};
use flightcache_tiers::memory::{Cache, Charge, LoadGroup, Lookup, Memory, Pinned};
use futures::TryStreamExt as _;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::foreign::ForeignFiles;
use super::keys::{KeySorter, SortedKeys};
use super::partitions::{REMEMBERED, Selections};
use crate::LeftOut;
use crate::iceberg::is_metadata_file;
use crate::versioned::Format;

/// The part of capacity and reserve that listings in flight may take.
const IN_FLIGHT_SHARE: u64 = 8;
/// A listing that goes on after so many new keys is interrupted to look for a table's metadata, which may come after millions of
/// data files.
const PROBE_AFTER_KEYS: usize = 2_000;
const PARTITIONS: usize = 4;

/// The files of a prefix or a glob.
#[derive(Debug)]
pub(crate) struct ListedFiles {
    /// The canonical URL.
    pub(super) url: String,
    pub(super) listing: Listing,
    /// A hash of the keys, versions and sizes.
    pub(super) id: u64,
    pub(super) partitions: Vec<Field>,
    pub(super) left_out: LeftOut,
    pub(super) foreign: ForeignFiles,
    /// See [`SortedKeys::are_named`].
    pub(super) are_named: bool,
    /// For each file, whether it has turned out not to be Parquet.
    pub(super) is_not_parquet: Box<[AtomicBool]>,
    pub(super) selections: Selections,
    /// See [`SortedKeys::format`].
    pub(super) format: Option<Format>,
    /// Its source asks for the schema of all files.
    pub(super) has_full_schema: bool,
    /// It is not fresh, whatever its age. It can still be served during an outage.
    is_expired: AtomicBool,
    /// A request has begun to refresh it. If that fails, nobody tries again before the listing is stale.
    is_refreshed: AtomicBool,
}

impl ListedFiles {
    /// Whether it will do for a request that arrived at this time.
    fn is_fresh(&self, arrived_at: Instant, ttl: Duration) -> bool {
        let asked_at = self.listing.asked_at;
        asked_at >= arrived_at || arrived_at.duration_since(asked_at) < ttl && !self.is_expired.load(Ordering::Relaxed)
    }
}

/// The versions that a listing states.
pub struct ListedVersions(pub(crate) Pinned<ListedFiles>);

impl ListedVersions {
    /// What the listing says of an object; an error of the kind `Changed` if it lacks the object.
    pub fn of(&self, object: &ObjectRef) -> Result<Option<(&Version, Instant)>> {
        let listing = &self.0.listing;
        let listed = listing
            .find(object)
            .ok_or_else(|| Error::new(ErrorKind::Changed, format!("{}: deleted since it was listed", object.url())))?;
        Ok(listed.version.as_ref().map(|version| (version, listing.asked_at)))
    }
}

/// Listings by the URL that requests name. Clones share them.
#[derive(Clone)]
pub(crate) struct ListingCache {
    resident: Arc<Cache<Arc<str>, ListedFiles, Error>>,
    in_flight_bytes: Arc<AtomicU64>,
}

impl ListingCache {
    pub(crate) fn new(memory: &Arc<Memory>) -> Self {
        Self { resident: Cache::of_metadata(memory, PARTITIONS), in_flight_bytes: Arc::default() }
    }

    /// The files of a pattern, by a listing that was requested after the request arrived, or less than `ttl` before.
    pub(crate) async fn list(
        &self,
        key: Arc<str>,
        pattern: Pattern,
        arrived_at: Instant,
        ttl: Duration,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ListedFiles>> {
        let is_fresh = |files: &ListedFiles| files.is_fresh(arrived_at, ttl);
        let mut has_waited = false;
        loop {
            let group = LoadGroup::new();
            let (found, earlier) = self.resident.lookup_usable(&key, meter.number(), &group, is_fresh);
            let load = match found {
                Lookup::Hit { entry, .. } => return Ok(entry),
                Lookup::Wait { load, .. } => load,
                Lookup::Lead(permit, load) => {
                    let growing = GrowingListing::new(self);
                    let meter = Arc::clone(meter);
                    let listings = self.clone();
                    group.spawn(async move {
                        match read(&pattern, earlier, growing, &meter).await {
                            Ok(files) => {
                                // A file has a byte in `is_not_parquet`, and a bit in each selection.
                                let own_bytes = files.is_not_parquet.len() * (1 + REMEMBERED.get() / 8);
                                let weight_bytes = files.listing.weight_bytes() + own_bytes as u64;
                                permit.complete(files, weight_bytes, None);
                            }
                            Err(error) => {
                                if pattern.revalidation().is_invalidated_by(&error) {
                                    listings.invalidate_directory(pattern.url());
                                }
                                permit.fail(error);
                            }
                        }
                    });
                    drop(group);
                    return load.wait().await.map_err(|error| error.or_abandoned(|| abandoned(&key)));
                }
            };
            // The first listing that a request joins may have begun before it arrived. A second one has not.
            match load.wait().await {
                Ok(files) if is_fresh(&files) => return Ok(files),
                Err(error) if has_waited => return Err(error.or_abandoned(|| abandoned(&key))),
                _ => has_waited = true,
            }
        }
    }

    /// Whether [`ListingCache::list`] would find a cached listing of this URL.
    pub(super) fn is_fresh(&self, key: &Arc<str>, arrived_at: Instant, ttl: Duration) -> bool {
        self.resident.peek(key).is_some_and(|files| files.is_fresh(arrived_at, ttl))
    }

    /// Whether the caller has to refresh a listing that is still fresh. That is so for its first use in the second half of its
    /// time to live.
    pub(super) fn claim_refresh(&self, key: &Arc<str>, ttl: Duration) -> bool {
        let is_due = |files: &ListedFiles| (ttl / 2..ttl).contains(&files.listing.asked_at.elapsed());
        self.resident.peek(key).is_some_and(|files| is_due(&files) && !files.is_refreshed.swap(true, Ordering::Relaxed))
    }

    /// Has the next request list a URL again, with or without its closing slash.
    pub(crate) fn expire(&self, url: &str) {
        let bare = url.trim_end_matches('/');
        for files in [bare.into(), format!("{bare}/").into()].iter().filter_map(|key| self.resident.peek(key)) {
            files.is_expired.store(true, Ordering::Relaxed);
        }
    }

    /// The cached listing of a URL, however old.
    pub(super) fn cached(&self, key: &Arc<str>, meter: &ScanMeter) -> Option<Pinned<ListedFiles>> {
        self.resident.get(key, meter.number())
    }

    pub(super) fn invalidate(&self, key: &Arc<str>) {
        self.resident.remove(key);
    }

    /// Invalidates the listing of a URL, with and without its closing slash.
    fn invalidate_directory(&self, url: &str) {
        self.invalidate(&url.into());
        self.invalidate(&url.trim_end_matches('/').into());
    }

    /// Invalidates the listings of the URLs that match.
    pub(crate) fn invalidate_if(&self, matches: impl Fn(&str) -> bool) {
        self.resident.remove_if(|key| matches(key));
    }

    /// Invalidates the listings that these URLs may be in, or be of.
    pub(crate) fn invalidate_around(&self, urls: &HashSet<&str>) {
        self.resident.remove_if(|key| is_around(key, urls));
    }

    /// The same after reads found these objects changed. Many requests find that together, so a listing in flight stays: it is that of
    /// the first to start over. If it is outdated too, a read finds that as well.
    pub(crate) fn invalidate_resident_around(&self, urls: &HashSet<&str>) {
        let mut outdated = Vec::new();
        self.resident.for_each_resident(|key, _| outdated.extend(is_around(key, urls).then(|| Arc::clone(key))));
        for key in outdated {
            self.resident.remove(&key);
        }
    }

    pub(crate) fn clear(&self) {
        self.resident.remove_if(|_| true);
    }
}

fn is_around(listed: &str, urls: &HashSet<&str>) -> bool {
    urls.iter().any(|url| url.starts_with(fixed_beginning(listed)))
}

fn abandoned(url: &str) -> Error {
    Error::internal(format!("{url}: its listing ended without a result"))
}

async fn read(
    pattern: &Pattern,
    earlier: Option<Pinned<ListedFiles>>,
    mut growing: GrowingListing,
    meter: &ScanMeter,
) -> Result<ListedFiles> {
    let asked_at = Instant::now();
    let mut batches = list_in_parallel(pattern, earlier.as_ref().map(|earlier| &earlier.listing));
    let mut probe_after = Some(PROBE_AFTER_KEYS + earlier.map_or(0, |earlier| earlier.listing.object_count()));
    let sorted = async {
        let mut sorter = KeySorter::new(pattern);
        let mut count = 0;
        while sorter.format != Some(Format::Delta)
            && let Some(batch) = batches.try_next().await?
        {
            count += batch.objects.len();
            for (url, object) in batch.objects {
                if sorter.format != Some(Format::Delta) {
                    growing.grow(sorter.add(&url, object)?, pattern.url())?;
                }
            }
            if probe_after.take_if(|keys| count >= *keys && !batch.is_last).is_some() {
                sorter.format = sorter.format.max(probe(pattern, &batch.passed, meter).await);
            }
            if probe_after.is_none() && sorter.format.is_some() {
                break;
            }
        }
        sorter.finish()
    };
    let sorted = sorted.await;
    meter.store_request("list objects", asked_at.into_std(), pattern.url(), "all", &[]);
    let SortedKeys { objects, left_out, foreign, are_named, format, .. } = sorted?;
    let listing = Listing::new(pattern, objects, asked_at);
    let mut id = Xxh3Default::new();
    for (at, object) in listing.listed().iter().enumerate() {
        id.update(format!("{} {:?} {};", listing.path_in_source(at), object.version, object.size).as_bytes());
    }
    Ok(ListedFiles {
        url: pattern.url().to_owned(),
        id: id.digest(),
        partitions: HiveColumns::infer((0..listing.object_count()).map(|at| listing.path_in_source(at))).fields(),
        left_out,
        foreign,
        are_named,
        is_not_parquet: listing.listed().iter().map(|_| AtomicBool::new(false)).collect(),
        selections: Selections::new(),
        format,
        has_full_schema: pattern.has_full_schema(),
        is_expired: AtomicBool::new(false),
        is_refreshed: AtomicBool::new(false),
        listing,
    })
}

/// The format of the table that a prefix is, if its keys after `passed` show one. If the store refuses to say, the whole listing
/// will.
async fn probe(pattern: &Pattern, passed: &str, meter: &ScanMeter) -> Option<Format> {
    let first = async |directory: &str, limit: usize| {
        // `0` is the character after the slash.
        if passed >= format!("{}{directory}0", pattern.url()).as_str() {
            return Some(Vec::new());
        }
        pattern.below(directory)?.list_names(NameRange { limit, ..NameRange::default() }, meter).await.ok()
    };
    if !first("_delta_log", 1).await?.is_empty() {
        return Some(Format::Delta);
    }
    let is_of_iceberg = |file: &ListedName| is_metadata_file(&file.name) || file.name.ends_with("-m0.avro");
    first("metadata", 1_000).await?.iter().any(is_of_iceberg).then_some(Format::Iceberg)
}

/// Accounts for a listing while it is read.
struct GrowingListing {
    memory: Arc<Memory>,
    in_flight_bytes: Arc<AtomicU64>,
    used_bytes: u64,
    charged_bytes: u64,
    charges: Vec<Charge>,
}

impl GrowingListing {
    fn new(cache: &ListingCache) -> Self {
        Self {
            memory: Arc::clone(cache.resident.memory()),
            in_flight_bytes: Arc::clone(&cache.in_flight_bytes),
            used_bytes: 0,
            charged_bytes: 0,
            charges: Vec::new(),
        }
    }

    /// Makes room for so many more bytes, or refuses the listing.
    fn grow(&mut self, bytes: u64, url: &str) -> Result<()> {
        self.used_bytes += bytes;
        if self.used_bytes <= self.charged_bytes {
            return Ok(());
        }
        // Somewhat more, so that this is seldom.
        let more_bytes = self.used_bytes + self.used_bytes / 4 - self.charged_bytes;
        self.charged_bytes += more_bytes;
        let room_bytes = self.memory.capacity_bytes().saturating_add(self.memory.reserve_bytes()) / IN_FLIGHT_SHARE;
        if self.in_flight_bytes.fetch_add(more_bytes, Ordering::Relaxed) + more_bytes > room_bytes {
            let message = format!(
                "{url}: there is no room for its listing in the {room_bytes} bytes that listings may take; use a narrower prefix, or ask later"
            );
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.charges.push(self.memory.charge(more_bytes));
        Ok(())
    }
}

impl Drop for GrowingListing {
    fn drop(&mut self) {
        self.in_flight_bytes.fetch_sub(self.charged_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flightcache_base::caller::Caller;
    use flightcache_object::{Freshness, SourceRegistry, UrlTarget};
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
            Self { listings: ListingCache::new(&memory), sources }
        }

        async fn list(&self, url: &str) -> Result<Pinned<ListedFiles>> {
            let Ok(UrlTarget::Many(pattern)) = self.sources.resolve(url, &Caller::everybody()) else {
                panic!("{url} is a prefix")
            };
            self.listings.list(url.into(), pattern, Instant::now(), Duration::MAX, &Arc::default()).await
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
        lake.listings.invalidate_around(&["s3://lake/many/3/3.parquet"].into());
        assert!(!Arc::ptr_eq(&many, &lake.list(MANY).await.unwrap()));
        assert!(Arc::ptr_eq(&few, &lake.list(FEW).await.unwrap()));
        lake.listings.clear();
        assert!(!Arc::ptr_eq(&few, &lake.list(FEW).await.unwrap()));
    }
}
