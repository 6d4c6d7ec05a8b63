//! The cache of computed results. Concurrent requests for a result share one computation, and all results together are limited
//! to a fraction of the memory.

use std::any::Any;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::ObjectId;
use flightcache_tiers::memory::{Cache, LoadGroup, Lookup, Memory, Permit, Pinned, SharedLoad};
use parking_lot::Mutex;
use prometheus::IntCounter;

use super::key::{ResultKey, ResultKind, Urls};
use crate::sightings::Sightings;

/// Cached results may take at most `1 / SHARE_DIVISOR` of the memory capacity, so that they cannot push all column data out of
/// the cache.
const SHARE_DIVISOR: u64 = 8;
/// New results are protected from eviction, up to `1 / SHELTER_DIVISOR` of the memory capacity. Without this protection, a
/// large scan would evict a dashboard's results before they could be reused for the first time. The limit bounds the memory
/// that is wasted if they are never reused.
const SHELTER_DIVISOR: u64 = 32;
/// A single result may take at most `1 / RESULT_DIVISOR` of the result cache's capacity.
const RESULT_DIVISOR: u64 = 16;
/// The merged states of many row groups may take at most `1 / MERGED_DIVISOR` of the result cache's capacity.
const MERGED_DIVISOR: u64 = 3;
/// Maximum size of one result in bytes, regardless of the capacity.
const MAX_RESULT_BYTES: u64 = 4 << 20;
/// Maximum total size of the cached results that another node may send in one response, in bytes.
const MAX_COPY_BYTES: u64 = 4 * MAX_RESULT_BYTES;
/// Approximate bytes that an entry takes in addition to its value: its key, list links and headers.
const ENTRY_OVERHEAD_BYTES: u64 = 512;
const PARTITIONS: usize = 8;
/// Once the local copies of other nodes' results reach their memory limit, only one in this many requests may fetch more
/// copies. This wastes little work on copies that do not fit, and still replaces unused copies over time.
const REQUESTS_PER_REPLACEMENT: u64 = 64;

/// The outcome of looking up a result.
pub enum Reuse<T, P> {
    Hit(T),
    /// The caller computes the result, and gives it to this publisher.
    Compute(P),
}

enum Stored {
    Result {
        value: Arc<dyn Any + Send + Sync>,
        was_reused: AtomicBool,
        /// Keeps the result's list of URLs alive, because the cache key holds only a weak reference to it.
        _urls: Option<Arc<Urls>>,
    },
    /// Marks a result that was computed but not cached. `max_bytes` is the size limit that applied at the time. Requests that
    /// find this marker compute the result independently, instead of waiting for each other.
    Bypassed { max_bytes: u64 },
}

/// A result from the cache. Its bytes stay accounted while this is held.
pub struct Kept<T> {
    value: Arc<T>,
    entry: Pinned<Stored>,
}

impl<T: Any + Send + Sync> Kept<T> {
    fn of(entry: Pinned<Stored>) -> Option<Self> {
        let Stored::Result { value, .. } = &**entry else { return None };
        Some(Self { value: Arc::clone(value).downcast().ok()?, entry })
    }

    pub(crate) fn weight_bytes(&self) -> u64 {
        self.entry.weight_bytes()
    }

    /// Notes that the result is reused. Returns whether this is the first time.
    pub(crate) fn mark_reused(&self) -> bool {
        matches!(&**self.entry, Stored::Result { was_reused, .. } if !was_reused.swap(true, Ordering::Relaxed))
    }
}

impl<T> Clone for Kept<T> {
    fn clone(&self) -> Self {
        Self { value: Arc::clone(&self.value), entry: Arc::clone(&self.entry) }
    }
}

impl<T> std::ops::Deref for Kept<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The metrics of one kind of result.
pub(crate) struct ResultCounters {
    pub(crate) reused: IntCounter,
    pub(crate) published: IntCounter,
    pub(crate) bypassed: IntCounter,
}

/// A cache of filter results, partial aggregates and complete query results. The module documentation describes its rules.
pub struct ResultCache {
    entries: Arc<Cache<ResultKey, Stored, Infallible>>,
    /// Copies of results that other nodes own. They have their own eviction order, so they never evict this node's results.
    copies: Arc<Cache<ResultKey, Stored, Infallible>>,
    is_on: bool,
    /// The number of invalidations so far. This lock also serializes insertions: it is held while room is made for a result and
    /// the result is inserted.
    admission: Mutex<u64>,
    /// Number of requests that wanted to copy other nodes' results while such copies were at their memory limit.
    crowded_requests: AtomicU64,
    sightings: Sightings,
    counters: [ResultCounters; ResultKind::ALL.len()],
}

impl ResultCache {
    pub fn new(memory: &Arc<Memory>, is_on: bool, metrics: &Metrics) -> Arc<Self> {
        let counters = ResultKind::ALL.map(|kind| ResultCounters {
            reused: metrics.results_reused.with_label_values(&[kind.as_str()]),
            published: metrics.results_published.with_label_values(&[kind.as_str()]),
            bypassed: metrics.results_bypassed.with_label_values(&[kind.as_str()]),
        });
        let cache = || Cache::sheltered(memory, memory.partitions(SHARE_DIVISOR, PARTITIONS), SHELTER_DIVISOR);
        Arc::new(Self {
            entries: cache(),
            copies: cache(),
            is_on,
            admission: Mutex::default(),
            crowded_requests: AtomicU64::new(0),
            sightings: Sightings::new(1 << 16),
            counters,
        })
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Returns the number of bytes that results may take, which is their share of the memory's capacity.
    pub fn capacity_bytes(&self) -> u64 {
        if self.is_on { self.entries.memory().capacity_bytes() / SHARE_DIVISOR } else { 0 }
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.entries.resident_bytes() + self.copies.resident_bytes()
    }

    /// Returns the maximum size of one result in bytes. Larger results are not cached.
    pub fn max_result_bytes(&self) -> u64 {
        (self.capacity_bytes() / RESULT_DIVISOR).min(MAX_RESULT_BYTES)
    }

    /// Like [`Self::max_result_bytes`], for any kind. Merged states stand for many row groups, and so may be larger.
    pub(crate) fn max_bytes(&self, kind: ResultKind) -> u64 {
        if kind == ResultKind::Merged { self.capacity_bytes() / MERGED_DIVISOR } else { self.max_result_bytes() }
    }

    pub(crate) fn sightings(&self) -> &Sightings {
        &self.sightings
    }

    pub(crate) fn counters(&self, kind: ResultKind) -> &ResultCounters {
        &self.counters[kind as usize]
    }

    /// Counts a result that a request did not have to compute.
    pub(crate) fn count_reuse(&self, kind: ResultKind, meter: &ScanMeter) {
        self.count_reuses(kind, 1, meter);
    }

    pub(crate) fn count_reuses(&self, kind: ResultKind, count: u64, meter: &ScanMeter) {
        self.counters(kind).reused.inc_by(meter.as_demand(count));
        let of_request = match kind {
            ResultKind::Mask => &meter.masks_reused,
            ResultKind::States | ResultKind::Merged => &meter.states_reused,
            ResultKind::Answer => &meter.answers_reused,
            ResultKind::Values => return meter.count_events("values_reused", count),
            ResultKind::TopRows => return meter.count_events("top_rows_reused", count),
            ResultKind::Index => return meter.count_events("indexes_used", count),
        };
        of_request.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns whether a result is resident. Does not count as a cache access.
    pub fn contains(&self, key: &ResultKey) -> bool {
        self.entries.peek(key).is_some_and(|entry| matches!(**entry, Stored::Result { .. }))
            || self.nonempty_copies().is_some_and(|copies| copies.peek(key).is_some())
    }

    /// Returns the size of an entry in bytes, if it is resident. Does not count as a cache access.
    pub(crate) fn weight_bytes(&self, key: &ResultKey) -> Option<u64> {
        self.entries.peek(key).map(|entry| entry.weight_bytes())
    }

    /// Returns a result if it is resident, and counts the access.
    pub fn get<T: Any + Send + Sync>(&self, key: &ResultKey, request: u64) -> Option<Kept<T>> {
        let own = self.entries.get(key, request).and_then(Kept::of);
        own.or_else(|| Kept::of(self.nonempty_copies()?.get(key, request)?))
    }

    fn nonempty_copies(&self) -> Option<&Cache<ResultKey, Stored, Infallible>> {
        (self.copies.resident_bytes() > 0).then_some(&self.copies)
    }

    /// Returns the memory limit in bytes for local copies of other nodes' results, assuming that this node's own results grow
    /// by `more_bytes`. Copies may use whatever this node's results leave of the result cache, and always at least half of that
    /// cache.
    fn copy_limit_bytes(&self, more_bytes: u64) -> u64 {
        let share_bytes = self.capacity_bytes();
        share_bytes.saturating_sub(self.entries.resident_bytes() + more_bytes).max(share_bytes / 2)
    }

    /// Returns a permit to fetch copies of another node's cached results with one request, or `None` if there is no room for
    /// them now.
    pub(crate) fn copy_permit(&self) -> Option<CopyPermit> {
        let room_bytes = self.copy_limit_bytes(0).saturating_sub(self.copies.resident_bytes());
        let is_turn = || self.crowded_requests.fetch_add(1, Ordering::Relaxed).is_multiple_of(REQUESTS_PER_REPLACEMENT);
        (room_bytes >= self.max_result_bytes() || is_turn()).then(|| CopyPermit {
            max_bytes: room_bytes.clamp(self.max_result_bytes(), MAX_COPY_BYTES),
            invalidations: *self.admission.lock(),
        })
    }

    /// Caches a copy of another node's result. Does nothing if any results were invalidated since `permit` was issued, because
    /// the copy may be one of them.
    pub(crate) fn keep_copy<T: Any + Send + Sync>(&self, permit: CopyPermit, key: &ResultKey, value: T, value_bytes: u64) {
        let invalidations = self.admission.lock();
        if *invalidations == permit.invalidations && value_bytes <= self.max_result_bytes() {
            let weight_bytes = value_bytes + ENTRY_OVERHEAD_BYTES;
            // Normally, the first reuse of a result triggers work on its input chunks: they are encoded and written to disk.
            // The input chunks of this copy are on another node. Mark the copy as already reused, to skip that work.
            let stored = Stored::Result { value: Arc::new(value), was_reused: AtomicBool::new(true), _urls: None };
            let limit_bytes = self.copy_limit_bytes(0);
            self.copies.make_room_in_share(limit_bytes, weight_bytes);
            self.copies.put(key, u64::MAX, stored, weight_bytes);
            self.make_room(0);
        }
    }

    /// Returns a cached result, waits for the request that is computing it, or makes the caller compute it. The caller must hold
    /// no chunks and no permits during this call.
    pub async fn look_up<T: Any + Send + Sync>(self: &Arc<Self>, key: &ResultKey, request: u64) -> Reuse<Kept<T>, Publisher> {
        loop {
            let max_result_bytes = self.max_result_bytes();
            let is_usable = |stored: &Stored| !matches!(stored, Stored::Bypassed { max_bytes } if *max_bytes < max_result_bytes);
            let found = self.entries.lookup_usable(key, request, &LoadGroup::new(), is_usable).0;
            let entry = match found {
                Lookup::Hit { entry, .. } => Ok(entry),
                Lookup::Wait { load, .. } => load.wait().await,
                Lookup::Lead(permit, load) => {
                    return Reuse::Compute(Publisher(Some(Leader { permit, _load: load, urls: None, cache: Arc::clone(self) })));
                }
            };
            // An error means that the request computing this result has given up, so repeat the lookup.
            if let Ok(entry) = entry {
                return Kept::of(entry).map_or(Reuse::Compute(Publisher::unwanted()), Reuse::Hit);
            }
        }
    }

    /// Looks up the whole result of a statement, and counts a hit. `key` has everything that determines the result. Invalidating one of
    /// `urls` or of the URLs in `shared` removes it.
    pub async fn answer<T: Any + Send + Sync>(
        self: &Arc<Self>,
        key: &[u8],
        own: Vec<Arc<str>>,
        shared: Vec<Weak<Vec<Arc<str>>>>,
        meter: &ScanMeter,
    ) -> Reuse<Kept<T>, Publisher> {
        if !self.is_on {
            return Reuse::Compute(Publisher::unwanted());
        }
        let (_, found) = self.look_up_of_urls(ResultKind::Answer, key, Urls { own, shared }, meter.number()).await;
        if matches!(found, Reuse::Hit(_)) {
            self.count_reuse(ResultKind::Answer, meter);
        }
        found
    }

    /// Like [`Self::look_up`], for a result that is removed when one of `urls` is invalidated. Also returns the result's key.
    pub(crate) async fn look_up_of_urls<T: Any + Send + Sync>(
        self: &Arc<Self>,
        kind: ResultKind,
        key: &[u8],
        urls: Urls,
        request: u64,
    ) -> (ResultKey, Reuse<Kept<T>, Publisher>) {
        let urls = Arc::new(urls);
        let key = ResultKey::of_urls(kind, key, &urls);
        let mut found = self.look_up(&key, request).await;
        if let Reuse::Compute(Publisher(Some(leader))) = &mut found {
            leader.urls = Some(urls);
        }
        (key, found)
    }

    /// Caches a value that no request waits for, in place of any earlier value with its key.
    pub(crate) fn replace<T: Any + Send + Sync>(&self, key: &ResultKey, request: u64, value: T, value_bytes: u64) {
        let _admission = self.admission.lock();
        self.remove(key);
        if value_bytes <= self.max_bytes(ResultKind::Merged) {
            let stored = Stored::Result { value: Arc::new(value), was_reused: AtomicBool::new(true), _urls: None };
            self.make_room(value_bytes + ENTRY_OVERHEAD_BYTES);
            self.entries.put(key, request, stored, value_bytes + ENTRY_OVERHEAD_BYTES);
        }
    }

    pub(crate) fn remove(&self, key: &ResultKey) {
        self.entries.remove(key);
    }

    /// Removes the results of matching objects. Results that are being computed still reach their waiters, but are not inserted.
    pub(crate) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool, matches_url: impl Fn(&str) -> bool) {
        *self.admission.lock() += 1;
        for cache in [&self.entries, &self.copies] {
            cache.remove_if(|key| key.depends_on(&matches, &matches_url));
        }
    }

    /// Evicts the results that exceed the result cache's part of the memory, after the capacity has changed.
    pub(crate) fn shrink_to_share(&self) {
        let _admission = self.admission.lock();
        self.make_room(0);
    }

    /// Evicts results that were last used no later than the logical time `tick`, until any result fits. Returns whether it does.
    pub(crate) fn make_room_before(&self, tick: u64) -> bool {
        let has_room = || self.resident_bytes() + self.max_result_bytes() <= self.capacity_bytes();
        while !has_room() && (self.copies.evict_before(tick) || self.entries.evict_before(tick)) {}
        has_room()
    }

    /// Evicts results until a new result of `bytes` bytes fits the result cache. The caller must hold the admission lock.
    fn make_room(&self, bytes: u64) {
        self.copies.make_room_in_share(self.copy_limit_bytes(bytes), 0);
        self.entries.make_room_in_share(self.capacity_bytes().saturating_sub(self.copies.resident_bytes()), bytes);
    }

    /// Sends a computed result to the requests that wait for it, and caches the result if it fits.
    fn admit(&self, permit: ResultPermit, stored: Stored, value_bytes: u64) {
        let weight_bytes = value_bytes + ENTRY_OVERHEAD_BYTES;
        let _admission = self.admission.lock();
        if weight_bytes > self.capacity_bytes() {
            return permit.answer_with(self.entries.detached(stored, weight_bytes));
        }
        self.make_room(weight_bytes);
        permit.complete(stored, weight_bytes, None);
    }
}

/// A permit for one request to fetch another node's cached results, and to cache them locally.
#[derive(Clone, Copy)]
pub(crate) struct CopyPermit {
    /// Maximum total size of the results to copy from the other node, in bytes.
    pub(crate) max_bytes: u64,
    /// The number of invalidations before the request.
    invalidations: u64,
}

type ResultPermit = Permit<ResultKey, Stored, Infallible>;

/// A handle through which the caller stores one computed result in the cache. Dropping the handle stores nothing.
///
/// Other requests may be waiting for the result, so the computation must keep running even if the caller's own client stops
/// reading.
pub struct Publisher(Option<Leader>);

struct Leader {
    permit: ResultPermit,
    /// Keeps the load alive, so that other requests can join it.
    _load: SharedLoad<Stored, Infallible>,
    urls: Option<Arc<Urls>>,
    cache: Arc<ResultCache>,
}

impl Publisher {
    /// Returns a publisher that discards its result.
    pub fn unwanted() -> Self {
        Self(None)
    }

    pub fn is_wanted(&self) -> bool {
        self.0.is_some()
    }

    /// Caches a complete result. If the result is too large, only records that it was not cached.
    pub fn publish<T: Any + Send + Sync>(self, value: T, weight_bytes: u64) {
        let Some(leader) = self.0 else { return };
        let urls = leader.urls.iter().flat_map(|urls| &urls.own);
        let url_bytes: usize = urls.map(|url| url.len() + 2 * size_of::<Arc<str>>()).sum();
        let weight_bytes = weight_bytes.saturating_add(url_bytes as u64);
        if weight_bytes > leader.cache.max_bytes(leader.permit.key().kind) {
            return leader.bypass();
        }
        let Leader { permit, urls, cache, .. } = leader;
        let kind = permit.key().kind;
        let stored = Stored::Result { value: Arc::new(value), was_reused: AtomicBool::new(false), _urls: urls };
        cache.admit(permit, stored, weight_bytes);
        cache.counters(kind).published.inc();
    }

    /// Records that the result is not worth keeping. Waiters and later requests then compute it for themselves.
    pub fn bypass(self) {
        if let Some(leader) = self.0 {
            leader.bypass();
        }
    }
}

impl Leader {
    fn bypass(self) {
        let Self { permit, cache, .. } = self;
        cache.counters(permit.key().kind).bypassed.inc();
        cache.admit(permit, Stored::Bypassed { max_bytes: cache.max_result_bytes() }, 0);
    }
}
