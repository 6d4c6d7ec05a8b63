//! The cache of footers, keyed by URL.
//!
//! Footers count towards the shared memory budget, and are revalidated as their source's freshness requires. Concurrent requests
//! share one read.
//!
//! A footer that is not in memory is looked up on disk, then on other servers, and last in the store. A footer from disk or from
//! a peer is used only if the store confirmed its version recently enough for the request. For a footer on disk that time is
//! unknown, so it is revalidated with the store, unless the source is immutable or a listing names its version.
//!
//! Tests: `server/tests/it/footers.rs`.

mod by_version;
mod handle;
mod owner;
mod second_hand;
mod size_hint;
mod stale;

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ChangeLog, Demand, FetchLimits, Freshness, MAX_OBJECTS, ObjectRef, Observed, is_generated};
use flightcache_proto::action::OverwrittenObject;
use flightcache_proto::{Error, ObjectId, Result, Version};
use flightcache_table::TableIdentity;
use flightcache_tiers::disk::{DiskCache, RecordKey, RecordPart, WriteReason};
use flightcache_tiers::memory::{Cache, LoadGroup, Lookup, Memory, Permit, Pinned, Survey};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

pub(crate) use self::handle::FooterRef;
pub(crate) use self::owner::OwnerRequest;
pub(crate) use self::second_hand::{FooterPeers, LONG_AGO};
pub use self::second_hand::{PeerFooter, PeerFooterFuture, PeerFooterQuery};
use self::second_hand::{PeerFooterRead, confirmed_on_disk};
use self::size_hint::{ObjectSize, SizeHint};
use super::footer::{Footer, FooterRead, ReadAlong};
use super::indexes::IndexCache;
use super::packed::{FooterSummary, PackedFooter};
use super::schema::SchemaInterner;

/// Maximum number of entries in each of two LRU maps: the last known versions of invalidated objects, and the URLs for which
/// requests to peers are suspended.
const MAX_REMEMBERED: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// Maximum number of footers on disk whose last confirmation time is remembered.
const MAX_CONFIRMED: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// Maximum number of overwritten objects that wait to be reported. All objects of a prefix may be overwritten at once.
const MAX_OVERWRITTEN: usize = MAX_OBJECTS;

const PARTITIONS: usize = 8;
/// Footers are assumed to fill at most `1 / SHARE_DIVISOR` of the memory capacity. This is used only to choose the number of
/// partitions of the footer cache.
const SHARE_DIVISOR: u64 = 8;

type FooterPermit = Permit<Arc<str>, ResidentFooter, Error>;

/// Receives a small object that was fetched whole with its footer, and the id of the request.
type WholeObjectSink = Box<dyn Fn(&Arc<ObjectId>, &PackedFooter, Bytes, u64) + Send + Sync>;

/// The cache of footers.
///
/// Concurrent requests for a footer share one read, which is cancelled when its last caller stops waiting. The `state` lock
/// guards map operations only, never I/O. It is held while footers are invalidated or queued for writing to disk, so that an
/// invalidated footer is not written. It is taken before the lock of a cache partition.
pub struct FooterCache {
    resident: Arc<Cache<Arc<str>, ResidentFooter, Error>>,
    changes: Arc<ChangeLog>,
    usage: Survey<(u64, u64)>,
    invalidations: AtomicU64,
    pub(crate) indexes: IndexCache,
    whole_objects: OnceLock<WholeObjectSink>,
    peers: OnceLock<Arc<dyn FooterPeers>>,
    state: Mutex<FooterCacheState>,
    schemas: Arc<SchemaInterner>,
    disk: Arc<DiskCache>,
    limits: FetchLimits,
    /// Reports objects that were found overwritten. Reports are dropped while the channel is full.
    renewed: mpsc::Sender<OverwrittenObject>,
}

struct FooterCacheState {
    /// Recent footer and object sizes, by directory.
    hints: LruCache<String, SizeHint>,
    /// The last versions of invalidated objects. If the next read finds another version, the other nodes are notified.
    dropped_versions: LruCache<String, Version>,
    /// The version of each object that the store last confirmed, and the time of that confirmation. This is tracked only if
    /// there is a disk cache, and only for sources that are immutable or may serve stale data during an outage.
    confirmed: LruCache<Arc<str>, (Version, Instant)>,
    /// The times at which fetching footers from peers was suspended. The key is an object's URL if a peer sent a wrong footer
    /// for that object, or a source's root URL if a peer failed to read that source.
    paused: LruCache<String, Instant>,
}

/// A footer that is cached in memory.
struct ResidentFooter {
    footer: Arc<PackedFooter>,
    /// The start time of the most recent store request that confirmed this version as current.
    confirmed_at: Mutex<Instant>,
    /// Whether a newer listing has reported a different version of the object. The flag is cleared only when the store confirms
    /// this version again.
    is_overwritten: AtomicBool,
}

impl ResidentFooter {
    fn confirmed_at(&self) -> Instant {
        *self.confirmed_at.lock()
    }

    /// Returns whether this footer satisfies `freshness` for a request that arrived at `arrived_at`.
    fn is_fresh(&self, freshness: Freshness, arrived_at: Instant, listed: Option<(&Version, Instant)>) -> bool {
        // The request's listing decides if it is newer than the last confirmation, even if the request accepts older data.
        let is_listed = self.confirm_by(listed);
        let confirmed_at = self.confirmed_at();
        let is_outdated = listed.is_some_and(|(_, asked_at)| asked_at > confirmed_at);
        is_listed || !is_outdated && (confirmed_at >= arrived_at || freshness.covers(arrived_at.duration_since(confirmed_at)))
    }

    /// Returns whether a listing names this footer's version, and if so marks it as confirmed at the time of the listing.
    fn confirm_by(&self, listed: Option<(&Version, Instant)>) -> bool {
        let listed = listed.filter(|(version, _)| self.footer.version() == Some(version));
        listed.inspect(|(_, asked_at)| self.confirm(*asked_at)).is_some()
    }

    fn confirm(&self, at: Instant) {
        let mut confirmed_at = self.confirmed_at.lock();
        *confirmed_at = at.max(*confirmed_at);
    }
}

/// One read of a footer.
struct FooterLoad {
    object: ObjectRef,
    /// The resident footer, which is not fresh enough.
    stale: Option<Pinned<ResidentFooter>>,
    /// The footer of an object that was just written. It need not be downloaded, but its version must still be checked with the
    /// store.
    written: Option<Arc<PackedFooter>>,
    peer_read: Option<PeerFooterRead>,
    size: ObjectSize,
    trusts_disk: bool,
    began_at: Instant,
    meter: Arc<ScanMeter>,
}

/// A footer, with the start time of the most recent store request that confirmed its version as current.
struct ConfirmedFooter {
    footer: Arc<PackedFooter>,
    confirmed_at: Instant,
}

impl FooterCache {
    /// Creates an empty cache. Also returns a receiver of the objects that are found overwritten.
    pub fn new(
        memory: &Arc<Memory>,
        disk: Arc<DiskCache>,
        limits: FetchLimits,
        changes: Arc<ChangeLog>,
    ) -> (Arc<Self>, mpsc::Receiver<OverwrittenObject>) {
        let (renewed, receiver) = mpsc::channel(MAX_OVERWRITTEN);
        let hints = LruCache::new(NonZeroUsize::new(4_096).unwrap_or(NonZeroUsize::MIN));
        let confirmed = LruCache::sparse(MAX_CONFIRMED);
        let paused = LruCache::sparse(MAX_REMEMBERED);
        let state = FooterCacheState { hints, dropped_versions: LruCache::sparse(MAX_REMEMBERED), confirmed, paused };
        let footers = Self {
            resident: Cache::of_metadata(memory, memory.partitions(SHARE_DIVISOR, PARTITIONS)),
            changes,
            usage: Survey::default(),
            invalidations: AtomicU64::new(0),
            indexes: IndexCache::new(memory, Arc::clone(&disk), limits.clone()),
            whole_objects: OnceLock::new(),
            peers: OnceLock::new(),
            state: Mutex::new(state),
            schemas: Arc::default(),
            disk,
            limits,
            renewed,
        };
        (Arc::new(footers), receiver)
    }

    /// Sets the other servers, and the receiver of small objects. Only the first call has an effect.
    pub(crate) fn connect(&self, peers: Arc<dyn FooterPeers>, sink: WholeObjectSink) {
        let _ = self.peers.set(peers);
        let _ = self.whole_objects.set(sink);
    }

    /// Returns the footer of a version that satisfies the source's freshness bound.
    ///
    /// `listed` is the version that a listing reported, and when the listing was requested. It saves a request to the store.
    /// `of_peers` fetches the footer from other servers if it is not cached here.
    pub async fn get(
        self: &Arc<Self>,
        object: &ObjectRef,
        listed: Option<(&Version, Instant)>,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        self.get_at(object, listed, None, Instant::now(), of_peers, meter).await
    }

    /// Like [`FooterCache::get`], for a request that arrived at `arrived_at`. `size` is the object's size, if a listing reported
    /// it.
    pub(crate) async fn get_at(
        self: &Arc<Self>,
        object: &ObjectRef,
        listed: Option<(&Version, Instant)>,
        size: Option<u64>,
        arrived_at: Instant,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let freshness = match object.source().freshness() {
            Freshness::Ttl(ttl) => Freshness::Ttl(self.changes.ttl_after_suspends(ttl, arrived_at)),
            other => other,
        };
        let revalidation = object.source().revalidation();
        let extended = revalidation.extend(freshness);
        let is_usable = |known: &ResidentFooter| {
            if revalidation.is_on() {
                known.compare_with(listed);
                if known.is_overwritten() {
                    return false;
                }
            }
            known.is_fresh(extended, arrived_at, listed)
        };
        let peer_read = |dropped_at| PeerFooterRead::new(extended, arrived_at, dropped_at, listed, &of_peers);
        // Do not download a small object along with its footer if the object comes from a listing. A listing may have so many
        // small objects that they would be evicted before the scan reads them.
        let size = size.map_or(if listed.is_none() { ObjectSize::MayBeSmall } else { ObjectSize::Unknown }, ObjectSize::Listed);
        let known = self.usable(object, is_usable, peer_read, size, meter).await?;
        if extended == freshness || known.is_fresh(freshness, arrived_at, listed) {
            return Ok(Arc::clone(&known.footer));
        }
        Box::pin(self.revalidate(object, arrived_at, meter)).await
    }

    /// Returns the footer of a data file of an Iceberg or Delta table. Such files are never overwritten, so their cached
    /// footers do not expire.
    ///
    /// A cached footer is still checked with the store in two cases: its file size differs from `size`, or it may come from an
    /// earlier table at the same location. `named` is the file version that the request specifies, if any. That version is
    /// known to belong to this table.
    pub(crate) async fn of_table_file(
        self: &Arc<Self>,
        object: &ObjectRef,
        size: Option<u64>,
        table: TableIdentity,
        named: Option<&str>,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let arrived_at = Instant::now();
        let peer_read = |dropped_at| {
            let read = PeerFooterRead::new(Freshness::Immutable, arrived_at, dropped_at, None, &of_peers)?;
            Some(PeerFooterRead { table: named.is_none().then_some(table), ..read })
        };
        let known = self.usable(object, |_| true, peer_read, size.map_or(ObjectSize::Unknown, ObjectSize::Listed), meter).await?;
        let mut footer = Arc::clone(&known.footer);
        let id = table.id & !1;
        let is_named = named.is_some() && footer.version().map(ToString::to_string).as_deref() == named;
        let has_size = size.is_none_or(|size| size == footer.size);
        if has_size && (is_named || footer.table.load(Ordering::Relaxed) == id) {
            return Ok(footer);
        }
        let is_confirmed = has_size && known.confirmed_at() >= table.known_since;
        drop(known);
        if !is_confirmed {
            footer = self.confirmed_since(object, None, if has_size { table.known_since } else { arrived_at }, meter).await?;
        }
        // Record which table the file belongs to. Rewrite the footer on disk only if it had no table yet, or was just
        // revalidated. Otherwise, tables that share a file would keep rewriting its footer.
        if footer.table.swap(id, Ordering::Relaxed) == 0 || !is_confirmed {
            let _state = self.state.lock();
            if self.resident_of(object.url()).is_some_and(|(resident, _)| Arc::ptr_eq(&resident, &footer)) {
                self.write_to_disk(&footer, WriteReason::Improved);
            }
        }
        Ok(footer)
    }

    /// Returns the footer of a version that the store has confirmed no earlier than `since`, regardless of the source's
    /// freshness.
    pub(crate) async fn confirmed_since(
        self: &Arc<Self>,
        object: &ObjectRef,
        listed: Option<(&Version, Instant)>,
        since: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let is_confirmed = |known: &ResidentFooter| {
            known.compare_with(listed);
            known.confirm_by(listed) || known.confirmed_at() >= since
        };
        Ok(Arc::clone(&self.usable(object, is_confirmed, |_| None, ObjectSize::Unknown, meter).await?.footer))
    }

    /// Returns the footer of the given `version` of an object, without revalidating it. The caller must know that this version
    /// is fresh enough. `version` is in its `Display` format.
    ///
    /// If neither this server nor its peers have that version, returns the footer of the current version.
    pub async fn of_version(
        self: &Arc<Self>,
        object: &ObjectRef,
        version: &str,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let arrived_at = Instant::now();
        let is_it = |known: &ResidentFooter| {
            known.footer.version().is_some_and(|known| known.to_string() == version) || known.confirmed_at() >= arrived_at
        };
        let peer_read = |dropped_at| {
            let query = PeerFooterQuery { version: Some(version.to_owned()), since: dropped_at };
            Some(PeerFooterRead { answer: of_peers(query.clone()), query, confirmed_at: None, is_immutable: false, table: None })
        };
        Ok(Arc::clone(&self.usable(object, is_it, peer_read, ObjectSize::Unknown, meter).await?.footer))
    }

    /// Returns the resident footer if it `is_usable`, and otherwise loads the footer.
    async fn usable(
        self: &Arc<Self>,
        object: &ObjectRef,
        is_usable: impl Fn(&ResidentFooter) -> bool,
        peer_read: impl Fn(Option<Instant>) -> Option<PeerFooterRead>,
        size: ObjectSize,
        meter: &Arc<ScanMeter>,
    ) -> Result<Pinned<ResidentFooter>> {
        let abandoned = || Error::internal(format!("{}: reading its footer ended without a result", object.url()));
        let mut has_waited = false;
        loop {
            let group = LoadGroup::new();
            let (found, stale) = self.resident.lookup_usable(&object.shared_url(), meter.number(), &group, &is_usable);
            let (load, is_own) = match found {
                Lookup::Hit { entry, .. } => return Ok(entry),
                Lookup::Wait { load, .. } => (load, false),
                Lookup::Lead(permit, load) => {
                    let dropped_at = self.dropped_at(object.url());
                    let read = FooterLoad {
                        object: object.clone(),
                        peer_read: (stale.is_none() && !is_generated(object.url())).then(|| peer_read(dropped_at)).flatten(),
                        size: if stale.is_some() && matches!(size, ObjectSize::MayBeSmall) { ObjectSize::Unknown } else { size },
                        // A footer that was invalidated or found overwritten must be checked with the store, even if it is on
                        // disk.
                        trusts_disk: dropped_at.is_none(),
                        began_at: Instant::now(),
                        stale,
                        written: None,
                        meter: Arc::clone(meter),
                    };
                    group.spawn(Arc::clone(self).load(read, permit));
                    (load, true)
                }
            };
            drop(group);
            // With the freshness setting `always`, a request may only use a read that started after the request arrived.
            // Another request's read may have started earlier. So if that read fails, retry instead of returning its error.
            let may_be_too_old = !is_own && !has_waited && object.source().freshness() == Freshness::Always;
            match load.wait().await {
                Ok(read) if is_own || is_usable(&read) => return Ok(read),
                Err(error) if !may_be_too_old => return Err(error.or_abandoned(abandoned)),
                _ => has_waited = true,
            }
        }
    }

    /// Runs one load of a footer, and caches the result.
    async fn load(self: Arc<Self>, mut load: FooterLoad, permit: FooterPermit) {
        let table = load.peer_read.as_ref().and_then(|read| read.table);
        let (ConfirmedFooter { footer, confirmed_at }, along) = match self.find(&mut load).await {
            Ok(found) => found,
            Err(error) => {
                self.note_failure(&load, &error);
                return permit.fail(error);
            }
        };
        self.note_confirmed(&footer, confirmed_at);
        let had_footer = load.stale.is_some();
        if let Some(stale) = load.stale.take().filter(|stale| Arc::ptr_eq(&stale.footer, &footer)) {
            stale.confirm(confirmed_at);
            stale.is_overwritten.store(false, Ordering::Relaxed);
            return permit.answer_with(stale);
        }
        let weight_bytes = footer.weight_bytes() as u64;
        let resident =
            ResidentFooter { footer: Arc::clone(&footer), confirmed_at: Mutex::new(confirmed_at), is_overwritten: false.into() };
        let Some(id) = &footer.id else { return permit.answer_with(self.resident.detached(resident, weight_bytes)) };
        // Cache the data that arrived with the footer before waking the waiting requests, because they will read that data
        // next.
        match (along, self.whole_objects.get()) {
            (Some(ReadAlong::Object(bytes)), Some(sink)) => sink(id, &footer, bytes, load.meter.number()),
            (Some(ReadAlong::PageIndex(start, bytes)), _) => self.indexes.offer(id, start, bytes, load.meter.number()),
            _ => {}
        }
        // Tag the footer with its Iceberg or Delta table before waking the waiting requests. A request that found no tag might
        // needlessly check the footer with the store again.
        let table = table.filter(|table| confirmed_at >= table.known_since).map(|table| table.id & !1);
        let is_improved = table.is_some_and(|id| footer.table.swap(id, Ordering::Relaxed) != id);
        let _state = self.state.lock();
        let is_invalidated = self.dropped_at(&id.url).is_some_and(|at| at >= load.began_at);
        permit.complete(resident, weight_bytes, None);
        self.invalidations.fetch_add(u64::from(had_footer), Ordering::Release);
        if !is_invalidated {
            self.write_to_disk(&footer, if is_improved { WriteReason::Improved } else { WriteReason::Loaded });
        }
    }

    /// Gets a footer from the disk, from other servers or from the store. Also returns any extra bytes that were read with it.
    async fn find(&self, load: &mut FooterLoad) -> Result<(ConfirmedFooter, Option<ReadAlong>)> {
        let FooterLoad { object, stale, written, peer_read, size, trusts_disk, meter, .. } = load;
        let known = stale.as_ref().map(|stale| Arc::clone(&stale.footer)).or(written.take());
        let on_disk = if known.is_none() { self.on_disk(object).await } else { None };
        if let Some(footer) = on_disk.clone().filter(|_| *trusts_disk)
            && let Some(confirmed_at) =
                confirmed_on_disk(&footer, peer_read.as_ref()).max(self.last_confirmed(&footer, peer_read.as_ref()))
        {
            return Ok((ConfirmedFooter { footer, confirmed_at }, None));
        }
        let hint = self.state.lock().hints.get(SizeHint::directory_of(object.url())).copied();
        let hint_bytes = hint.unwrap_or_default().suffix_bytes(*size);
        if let Some(mut peer_read) = peer_read.take() {
            let (table, along) = self.ask_owner(object, &mut peer_read, hint_bytes, meter).await?;
            if let Some(told) = peer_read.read(object, &self.schemas).await {
                told.footer.table.store(table, Ordering::Relaxed);
                self.update_hint(&told.footer);
                self.note_unchecked(object, told.confirmed_at);
                return Ok((told, along));
            }
        }
        // Discard the footer on disk if it came from a peer and was later invalidated, because its contents may be wrong.
        // Revalidation compares only versions, so the footer must be downloaded again.
        let on_disk = on_disk.filter(|footer| *trusts_disk || !footer.is_of_peer);
        self.read(object, known.or(on_disk), hint_bytes, meter).await
    }

    /// Reads an object's footer from disk, whatever its version.
    async fn on_disk(&self, object: &ObjectRef) -> Option<Arc<PackedFooter>> {
        let id = self.disk.version_of(object.url()).filter(|_| !is_generated(object.url()))?;
        let version = id.version.clone();
        let key = RecordKey { object: id, part: RecordPart::Footer };
        let (size, tail, origin) = self.disk.read(&key, |record| PackedFooter::tail_of_record(&record)).await?;
        let (mut footer, own) = Footer::of_tail(object, version, size, tail).await.ok()?;
        footer.is_of_peer = origin & 1 != 0;
        let packed = PackedFooter::pack(footer, own, &self.schemas).await.ok()?;
        packed.table.store(origin & !1, Ordering::Relaxed);
        Some(Arc::new(packed))
    }

    /// Reads a footer from the disk cache for a peer. The time of its last validation is unknown, so a time far in the past is
    /// returned with it.
    ///
    /// The footer of an invalidated object is returned only if `is_named` is set, which means that the peer requested a
    /// specific version.
    pub(crate) async fn on_disk_for_peer(&self, object: &ObjectRef, is_named: bool) -> Option<(Arc<PackedFooter>, Instant)> {
        let footer = self.on_disk(object).await.filter(|_| is_named || self.dropped_at(object.url()).is_none());
        footer.zip(Instant::now().checked_sub(LONG_AGO))
    }

    fn write_to_disk(&self, footer: &Arc<PackedFooter>, reason: WriteReason) {
        if let Some(id) = footer.id.clone().filter(|_| self.disk.is_enabled()) {
            let key = RecordKey { object: id, part: RecordPart::Footer };
            let (bytes, footer) = (footer.weight_bytes() as u64, Arc::clone(footer));
            self.disk.write(&key, bytes, reason, |_| true, move || Ok(vec![footer.to_record()]));
        }
    }

    /// Writes an object's resident footer to disk, unless it is already there.
    pub(crate) fn write_reused(&self, url: &str) {
        // The lock keeps the footer from being invalidated in the meantime.
        let _state = self.state.lock();
        if let Some((footer, _)) = self.resident_of(url) {
            self.write_to_disk(&footer, WriteReason::Reused);
        }
    }

    async fn read(
        &self,
        object: &ObjectRef,
        known: Option<Arc<PackedFooter>>,
        hint_bytes: u64,
        meter: &ScanMeter,
    ) -> Result<(ConfirmedFooter, Option<ReadAlong>)> {
        let confirmed_at = Instant::now();
        let version = known.as_ref().and_then(|known| known.version());
        let read = Footer::read(object, version, hint_bytes, &self.limits, meter).await?;
        let (footer, along) = match (read, &known) {
            (FooterRead::Read { footer, own, along }, _) => {
                (Arc::new(PackedFooter::pack(*footer, own, &self.schemas).await?), along)
            }
            (FooterRead::NotModified, Some(known)) => (Arc::clone(known), None),
            (FooterRead::NotModified, None) => {
                return Err(Error::internal(format!(
                    "{}: the store responded \"not modified\", but no version was cached",
                    object.url()
                )));
            }
        };
        let dropped = self.state.lock().dropped_versions.pop(object.url());
        if version.or(dropped.as_ref()).is_some_and(|before| Some(before) != footer.version()) {
            self.report_overwritten(object.url(), footer.version());
        }
        self.update_hint(&footer);
        Ok((ConfirmedFooter { footer, confirmed_at }, along))
    }

    /// Presumes that `object` is small enough to be read whole, unless other objects of its directory have been read.
    pub(crate) fn presume_small(&self, object: &ObjectRef) {
        self.state.lock().hints.get_or_insert_ref(SizeHint::directory_of(object.url()), || SizeHint::SMALL);
    }

    fn update_hint(&self, footer: &PackedFooter) {
        let directory = SizeHint::directory_of(footer.object.url());
        let mut state = self.state.lock();
        // Fetch the footer size estimate again, so that updates by concurrent reads are not lost.
        let hint = state.hints.peek(directory).copied().unwrap_or_default().after(footer.tail_bytes(), footer.size);
        state.hints.put(directory.to_owned(), hint);
    }

    /// Returns the footer of `url` if it is in memory, with the start time of the most recent store request that confirmed its
    /// version.
    pub fn resident_of(&self, url: &str) -> Option<(Arc<PackedFooter>, Instant)> {
        self.resident.peek(&url.into()).map(|known| (Arc::clone(&known.footer), known.confirmed_at()))
    }

    /// Invalidates an object's footer, and returns the number of resident footers removed.
    ///
    /// The next use goes to the store, and ignores what peers had cached before the invalidation.
    pub fn invalidate(&self, url: &str) -> u64 {
        self.invalidate_urls(&HashSet::from([url]))
    }

    pub(super) fn invalidate_known(&self, id: Option<&ObjectId>, is_of_peer: bool) -> bool {
        let Some(id) = id else { return false };
        let is_this = self
            .resident
            .peek(&id.url)
            .is_some_and(|known| known.footer.id.as_deref() == Some(id) && known.footer.is_of_peer == is_of_peer);
        if is_this || is_of_peer {
            self.state.lock().paused.put(id.url.to_string(), Instant::now());
        }
        if is_this {
            self.invalidate(&id.url);
        }
        is_this
    }

    /// Invalidates an object that a read found overwritten or deleted, and reports it to the other servers.
    pub fn invalidate_everywhere(&self, url: &str) {
        self.invalidate(url);
        self.report_overwritten(url, None);
    }

    /// Invalidates the objects whose reported version differs from the cached version. Returns their number.
    pub fn invalidate_overwritten(&self, objects: &[OverwrittenObject]) -> u64 {
        let is_other = |object: &&OverwrittenObject| {
            let known = self.resident.peek(&object.url.as_str().into());
            let version = known.as_ref().and_then(|known| known.footer.version());
            version.is_some_and(|known| object.version.as_ref() != Some(&known.to_string()))
        };
        let others: HashSet<&str> = objects.iter().filter(is_other).map(|object| object.url.as_str()).collect();
        if others.is_empty() { 0 } else { self.invalidate_urls(&others) }
    }

    fn report_overwritten(&self, url: &str, version: Option<&Version>) {
        // If the channel is full, the other servers find out later by revalidating.
        let _ = self.renewed.try_send(OverwrittenObject { url: url.to_owned(), version: version.map(ToString::to_string) });
    }

    pub fn invalidate_urls(&self, urls: &HashSet<&str>) -> u64 {
        let mut state = self.state.lock();
        for &url in urls {
            self.changes.record(url, Demand::Drop);
            if let Some(version) = self.resident.peek(&url.into()).and_then(|known| known.footer.version().cloned()) {
                state.dropped_versions.put(url.to_owned(), version);
            }
        }
        let removed = urls.iter().map(|&url| u64::from(self.resident.remove(&url.into()))).sum();
        self.invalidations.fetch_add(1, Ordering::Release);
        removed
    }

    /// Invalidates every object whose URL matches, and the results of all reads in flight. Returns the number of resident footers
    /// removed.
    pub fn invalidate_if(&self, matches: impl Fn(&str) -> bool) -> u64 {
        self.changes.record("", Demand::Drop);
        self.remove_if(matches)
    }

    /// Removes the footers whose URLs match, and returns how many were removed. The caller must first record the invalidation
    /// of these URLs in the change log.
    pub(crate) fn remove_if(&self, matches: impl Fn(&str) -> bool) -> u64 {
        let _state = self.state.lock();
        let (removed, _) = self.resident.remove_if(|url| matches(url));
        self.invalidations.fetch_add(1, Ordering::Release);
        removed
    }

    /// Returns a counter that grows whenever a footer is invalidated, or replaced by the footer of another version.
    pub(crate) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::Acquire)
    }

    /// Marks these footers' versions as confirmed by a request to the store that was sent at `asked_at`.
    pub(crate) fn confirm_all<'a>(&self, footers: impl Iterator<Item = &'a FooterSummary>, asked_at: Instant) {
        for footer in footers {
            if let Some(resident) = self.resident.peek(&footer.object.shared_url()) {
                resident.confirm_by(footer.version().map(|version| (version, asked_at)));
            }
        }
    }

    /// Returns all resident footers.
    pub fn resident(&self) -> Vec<Arc<PackedFooter>> {
        let mut resident = Vec::new();
        self.resident.for_each_resident(|_, known| resident.push(Arc::clone(&known.footer)));
        resident
    }

    /// Returns the number of resident footers, and their size in bytes.
    pub fn usage(&self) -> (u64, u64) {
        self.usage.get(&self.resident, || {
            let (mut count, mut bytes) = (0, 0);
            self.resident.for_each_resident(|_, known| {
                count += 1;
                bytes += known.weight_bytes();
            });
            (count, bytes)
        })
    }

    /// Returns when an object was last invalidated. A footer that a disk or a peer cached before then must not be trusted.
    fn dropped_at(&self, url: &str) -> Option<Instant> {
        Observed::Version.dropped_at(&self.changes, url)
    }
}
