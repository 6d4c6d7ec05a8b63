//! A partitioned cache whose entries count against a shared memory budget.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use flightcache_proto::ObjectId;
use parking_lot::{Mutex, MutexGuard};

use super::admission::Judge;
use super::entry::{Entry, Pinned};
use super::evict::{Evict, Memory};
use super::history::{MAX_HEAT, rank};
use super::partition::{FoundEntry, OldestTicks, Partition, Place, Victim, segment_of};
use super::policy::{EvictionCandidates, Segment};
use super::reserve::Reservation;
use super::stats::{CacheStats, Counters};

const METADATA_SHELTER_DIVISOR: u64 = 128;
/// In the caches of metadata and results, reused entries are evicted last as long as they take at most `1 / FAVOURED_DIVISOR`
/// of the memory capacity.
const FAVOURED_DIVISOR: u64 = 8;

/// A request whose id has this as its highest bit is left out of the counts of hits and misses.
pub const UNCOUNTED_REQUEST: u64 = 1 << 62;

pub(super) fn is_counted(request: u64) -> bool {
    request / UNCOUNTED_REQUEST != 1
}

/// A type that can be used as the key of a cache.
pub trait CacheKey: Clone + Eq + Hash + Send + Sync + 'static {
    /// Returns the hash that selects the key's partition, such as its hash slot.
    fn partition_hash(&self) -> u64;
}

/// A partition behind its mutex, and the logical times at which its oldest entries were last used, which can be read without
/// locking.
type LockedPartition<K, V, E> = (Mutex<Partition<K, V, E>>, OldestTicks);

/// A cache whose entries are weighted by their size in bytes. The module's documentation describes admission and
/// eviction.
pub struct Cache<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> {
    partitions: Vec<LockedPartition<K, V, E>>,
    pub(super) memory: Arc<Memory>,
    pub(super) counters: Counters,
    /// Bytes of the resident entries in each segment. The counts change under the lock of the entry's partition.
    bytes: [AtomicU64; 2],
    /// New entries of this cache are evicted last as long as they take at most `1 / shelter_divisor` of the capacity. 0 turns
    /// this priority off. See [`Cache::sheltered`].
    shelter_divisor: u64,
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Creates an empty cache with at least one partition.
    pub fn new(memory: &Arc<Memory>, partitions: usize) -> Arc<Self> {
        Self::sheltered(memory, partitions, 0)
    }

    /// Creates an empty cache for metadata, which is small but expensive to load. See [`Cache::sheltered`].
    pub fn of_metadata(memory: &Arc<Memory>, partitions: usize) -> Arc<Self> {
        Self::sheltered(memory, partitions, METADATA_SHELTER_DIVISOR)
    }

    /// Creates an empty cache for entries that are small but expensive to compute, and are therefore sheltered from
    /// eviction.
    ///
    /// An entry becomes protected on its first reuse. Protected entries are evicted only after all entries of ordinary caches,
    /// as long as they take at most an eighth of the capacity. Entries that were not reused yet get the same priority, up to
    /// `1 / shelter_divisor` of the capacity.
    pub fn sheltered(memory: &Arc<Memory>, partitions: usize, shelter_divisor: u64) -> Arc<Self> {
        let partitions = (0..partitions.max(1)).map(|_| (Mutex::new(Partition::new()), OldestTicks::default())).collect();
        let cache = Arc::new(Self {
            partitions,
            memory: Arc::clone(memory),
            counters: Counters::default(),
            bytes: Default::default(),
            shelter_divisor,
        });
        memory.add(Arc::downgrade(&cache) as Weak<dyn Evict>);
        cache
    }

    /// Replaces the entry `old` with another representation of the same data, which keeps the old entry's eviction
    /// rank. Returns `None` if `old` is no longer cached. The reservation is exchanged for the new entry's weight.
    ///
    /// If the new entry is larger, other entries are evicted first. The new entry is returned without being cached if
    /// eviction cannot make room, if eviction removes `old`, or if the limit on pinned bytes would be exceeded.
    pub fn replace(
        &self,
        key: &K,
        old: &Pinned<V>,
        value: V,
        weight_bytes: u64,
        reservation: Option<Reservation>,
    ) -> Option<Pinned<V>> {
        let entry = Arc::new(Entry::detached(value, weight_bytes, reservation, &self.memory.budget));
        let mut was_resident = false;
        loop {
            let is_full = self.with_partition(key, |partition| {
                let Some((place, segment)) = partition.place_of(key, old) else { return false };
                was_resident = true;
                let budget = &self.memory.budget;
                let pinned_growth = weight_bytes.checked_sub(old.weight_bytes()).filter(|_| segment.is_none());
                if pinned_growth.is_some_and(|bytes| !budget.try_pin(bytes)) {
                    return false;
                }
                if !entry.admit_instead_of(old) {
                    budget.unpin(pinned_growth.unwrap_or(0));
                    return true;
                }
                *place = Arc::clone(&entry);
                if let Some(segment) = segment {
                    self.add_to(segment, weight_bytes);
                    self.take_from(segment, old.weight_bytes());
                } else {
                    budget.unpin(old.weight_bytes().saturating_sub(weight_bytes));
                }
                false
            });
            if !is_full || !self.memory.evict_one() {
                break;
            }
        }
        self.memory.evict_overflow();
        was_resident.then_some(entry)
    }

    /// Removes the entries whose keys match, and returns their number and total bytes. In-flight loads of matching keys
    /// will not be cached: callers that already wait for such a load still get its value, and later callers start a new
    /// load.
    ///
    /// `matches` runs under a partition's lock and must not use the cache.
    pub fn remove_if(&self, matches: impl Fn(&K) -> bool) -> (u64, u64) {
        self.remove_among(0..self.partitions.len() as u64, matches)
    }

    /// Removes the resident entries whose values match. `matches` runs under the lock of a partition.
    pub fn remove_values_if(&self, matches: impl Fn(&V) -> bool) {
        let mut keys = Vec::new();
        self.for_each_resident(|key, entry| keys.extend(matches(entry).then(|| key.clone())));
        for key in &keys {
            self.remove(key);
        }
    }

    /// Like [`Cache::remove_if`], but searches only the partitions of the given [partition hashes](CacheKey::partition_hash).
    /// Every matching key must have one of these hashes.
    pub fn remove_among(&self, hashes: impl Iterator<Item = u64>, matches: impl Fn(&K) -> bool) -> (u64, u64) {
        let partitions: BTreeSet<usize> = hashes.map(|hash| (hash % self.partitions.len() as u64) as usize).collect();
        self.walk(|| self.remove_from(partitions, matches))
    }

    fn remove_from(&self, partitions: BTreeSet<usize>, matches: impl Fn(&K) -> bool) -> (u64, u64) {
        let (mut count, mut bytes) = (0, 0);
        for at in partitions {
            let removed: Vec<Pinned<V>> = self.with_partition_at(at, |partition| {
                partition.in_flight.retain(|key, _| !matches(key));
                let keys: Vec<K> = partition.entries().map(|(key, _)| key).filter(|key| matches(key)).cloned().collect();
                let removed = keys.iter().filter_map(|key| partition.remove(key));
                removed.inspect(|(entry, segment)| self.detach(entry, *segment)).map(|(entry, _)| entry).collect()
            });
            count += removed.len() as u64;
            bytes += removed.iter().map(|entry| entry.weight_bytes()).sum::<u64>();
        }
        (count, bytes)
    }

    /// Returns the entry for `key` if it is resident, and records the use. A miss starts no load: the caller may load
    /// the value and insert it with [`Cache::put`].
    pub fn get(&self, key: &K, request: u64) -> Option<Pinned<V>> {
        let found = self.with_partition(key, |partition| self.touch(partition, key, request));
        let counter = if found.is_some() { &self.counters.hits } else { &self.counters.misses };
        counter.fetch_add(is_counted(request).into(), Ordering::Relaxed);
        found.map(|found| found.entry)
    }

    /// Looks up an entry in a partition that the caller has locked, and records the use.
    pub(super) fn touch(&self, partition: &mut Partition<K, V, E>, key: &K, request: u64) -> Option<FoundEntry<V>> {
        let found = partition.touch(key, request, self.judge())?;
        if found.is_newly_protected {
            // Add before subtracting, so that a concurrent reader never underestimates the sum of the segments.
            self.add_to(Segment::Protected, found.entry.weight_bytes());
            self.take_from(Segment::Probation, found.entry.weight_bytes());
        }
        Some(found)
    }

    /// Removes the entry for `key`, and returns whether the key was cached.
    pub fn remove(&self, key: &K) -> bool {
        let removed = self.with_partition(key, |partition| {
            partition.in_flight.remove(key);
            partition.remove(key).inspect(|(entry, segment)| self.detach(entry, *segment))
        });
        removed.is_some()
    }

    /// Ensures that `key` is cached the next time it is loaded. The cache normally rejects keys that belong to a repeated scan
    /// of more data than fits.
    pub fn expect(&self, key: &K) {
        self.with_partition(key, |partition| partition.ghosts.forgive(key));
    }

    /// Returns whether a resident entry may grow by `bytes`. If the cache is nearly full, only hot or pinned entries
    /// may grow.
    pub fn may_grow(&self, key: &K, bytes: u64) -> bool {
        let capacity_bytes = self.memory.capacity_bytes();
        // Require a sixteenth of the capacity to stay free. Even a full cache has a little free space after each eviction. If
        // entries could grow into that space, they would gradually push out more and more other entries.
        let has_room = self.memory.usage().resident.saturating_add(bytes) <= capacity_bytes - capacity_bytes / 16;
        bytes == 0 || has_room || self.is_hot(key)
    }

    /// Returns whether an entry is pinned, or was used several times in quick succession.
    pub fn is_hot(&self, key: &K) -> bool {
        self.with_partition(key, |partition| partition.is_pinned(key) || partition.history(key).is_some_and(|uses| uses.heat > 1))
    }

    /// Evicts this cache's coldest entry, preferring entries on probation. Returns whether an entry was evicted.
    pub fn evict_coldest(&self) -> bool {
        self.evict_from(Segment::Probation) || self.evict_from(Segment::Protected)
    }

    /// Evicts one of this cache's coldest entries, if it was last used no later than the logical time `tick`.
    pub fn evict_before(&self, tick: u64) -> bool {
        Segment::ALL
            .into_iter()
            .filter_map(|segment| self.coldest(segment))
            .any(|victim| victim.tick <= tick && self.evict(victim))
    }

    /// Evicts this cache's entries until `room_bytes` more would fit within `share_bytes`. The policy chooses the
    /// victims as if `share_bytes` were the whole capacity.
    pub fn make_room_in_share(&self, share_bytes: u64, room_bytes: u64) {
        let oldest = |segment: Segment| self.coldest(segment).map(|victim| victim.tick);
        while self.resident_bytes().saturating_add(room_bytes) > share_bytes {
            let candidates = EvictionCandidates {
                on_probation: oldest(Segment::Probation),
                protected: oldest(Segment::Protected),
                protected_bytes: self.bytes_in(Segment::Protected),
                capacity_bytes: share_bytes,
            };
            let Some(segment) = self.memory.policy.victim(candidates) else { return };
            self.evict_from(segment);
        }
    }

    /// Returns the bytes of this cache's resident entries, excluding pinned entries.
    pub fn resident_bytes(&self) -> u64 {
        self.bytes_in(Segment::Probation) + self.bytes_in(Segment::Protected)
    }

    /// Returns the entry for `key` if it is resident, without recording a use.
    pub fn peek(&self, key: &K) -> Option<Pinned<V>> {
        self.with_partition(key, |partition| partition.peek(key))
    }

    /// Calls `visit` for every resident entry, without recording a use. `visit` runs under a partition's lock, so it
    /// must neither use the cache nor block.
    pub fn for_each_resident(&self, mut visit: impl FnMut(&K, &Entry<V>)) {
        self.walk(|| {
            for at in 0..self.partitions.len() {
                self.with_partition_at(at, |partition| partition.entries().for_each(|(key, entry)| visit(key, entry)));
            }
        });
    }

    /// Returns the keys of all resident entries, hottest first: protected and pinned entries before those on probation,
    /// and each group by descending rank. Does not record a use.
    pub fn hottest_first(&self) -> Vec<K> {
        let mut keys = Vec::new();
        for at in 0..self.partitions.len() {
            self.with_partition_at(at, |partition| keys.extend(partition.heat().map(|(heat, key)| (heat, key.clone()))));
        }
        keys.sort_unstable_by_key(|(heat, _)| Reverse(*heat));
        keys.into_iter().map(|(_, key)| key).collect()
    }

    /// Returns the number of resident entries.
    pub fn len(&self) -> usize {
        (0..self.partitions.len()).map(|at| self.with_partition_at(at, |partition| partition.len())).sum()
    }

    /// Returns whether the cache has no resident entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the shared memory that this cache's entries count against.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Returns the counters that have accumulated since the cache was created.
    pub fn stats(&self) -> CacheStats {
        self.counters.snapshot()
    }

    /// Returns the number of loads in flight.
    pub fn loads_under_way(&self) -> usize {
        (0..self.partitions.len()).map(|at| self.with_partition_at(at, |partition| partition.in_flight.len())).sum()
    }

    /// Creates an entry that counts against the budget but is not cached. Release any reservation for the value first,
    /// or its bytes are counted twice.
    pub fn detached(&self, value: V, weight_bytes: u64) -> Pinned<V> {
        let entry = Arc::new(Entry::detached(value, weight_bytes, None, &self.memory.budget));
        self.memory.evict_overflow();
        entry
    }

    pub(super) fn detach(&self, entry: &Entry<V>, place: Place) {
        match place {
            Some(segment) => self.take_from(segment, entry.weight_bytes()),
            None => self.memory.budget.unpin(entry.weight_bytes()),
        }
        entry.detach();
    }

    pub(super) fn add_to(&self, segment: Segment, bytes: u64) {
        self.bytes[segment as usize].fetch_add(bytes, Ordering::AcqRel);
        if segment == Segment::Protected {
            self.memory.protected_bytes.fetch_add(bytes, Ordering::AcqRel);
        }
    }

    pub(super) fn take_from(&self, segment: Segment, bytes: u64) {
        self.bytes[segment as usize].fetch_sub(bytes, Ordering::AcqRel);
        if segment == Segment::Protected {
            self.memory.protected_bytes.fetch_sub(bytes, Ordering::AcqRel);
        }
    }

    fn is_sheltered(&self) -> bool {
        self.shelter_divisor > 0
    }

    /// Returns the rules that decide which keys this cache stores and protects from eviction.
    pub(super) fn judge(&self) -> Judge<'_> {
        Judge { memory: &self.memory, is_lenient: self.is_sheltered() }
    }

    fn bytes_in(&self, segment: Segment) -> u64 {
        self.bytes[segment as usize].load(Ordering::Acquire)
    }

    pub(super) fn with_partition<T>(&self, key: &K, work: impl FnOnce(&mut Partition<K, V, E>) -> T) -> T {
        self.with_partition_at(self.partition_of(key), work)
    }

    pub(super) fn partition_of(&self, key: &K) -> usize {
        (key.partition_hash() % self.partitions.len() as u64) as usize
    }

    fn with_partition_at<T>(&self, at: usize, work: impl FnOnce(&mut Partition<K, V, E>) -> T) -> T {
        let (partition, oldest) = &self.partitions[at];
        let mut partition: MutexGuard<'_, _> = partition.lock();
        let result = work(&mut partition);
        partition.publish(oldest);
        result
    }

    /// Returns the entry of `segment` that this cache would evict first. Takes no locks.
    fn coldest(&self, segment: Segment) -> Option<Victim> {
        self.partitions.iter().enumerate().flat_map(|(at, (_, oldest))| oldest.victims(segment, at)).min()
    }

    fn evict_from(&self, segment: Segment) -> bool {
        self.coldest(segment).is_some_and(|victim| self.evict(victim))
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Evict for Cache<K, V, E> {
    fn candidate(&self, segment: Segment) -> Option<Victim> {
        if !self.is_sheltered() {
            return self.coldest(segment);
        }
        let is_within = |segment: Segment, divisor: u64| self.bytes_in(segment) <= self.memory.capacity_bytes() / divisor;
        let favoured = |victim: Victim| Victim { rank: rank(victim.rank, MAX_HEAT + 1), ..victim };
        let on_probation = self.coldest(Segment::Probation);
        let is_sheltering = is_within(Segment::Probation, self.shelter_divisor);
        if segment == Segment::Probation {
            return on_probation.filter(|_| !is_sheltering);
        }
        let is_favoured = is_within(Segment::Protected, FAVOURED_DIVISOR);
        let protected = self.coldest(segment).map(|victim| if is_favoured { favoured(victim) } else { victim });
        protected.into_iter().chain(on_probation.filter(|_| is_sheltering).map(favoured)).min()
    }

    fn evict(&self, victim: Victim) -> bool {
        let evicted = self.with_partition_at(victim.partition, |partition| {
            partition.evict(victim.list, self.memory.now()).inspect(|entry| self.detach(entry, Some(segment_of(victim.list))))
        });
        let Some(entry) = evicted else { return false };
        self.counters.evictions.fetch_add(1, Ordering::Relaxed);
        self.counters.evicted_bytes.fetch_add(entry.weight_bytes(), Ordering::Relaxed);
        true
    }

    fn unpin_any(&self) -> bool {
        let key = (0..self.partitions.len()).find_map(|at| self.with_partition_at(at, |partition| partition.any_pinned()));
        key.inspect(|key| self.unpin(key)).is_some()
    }
}

/// Partitions URLs by their hash.
impl CacheKey for Arc<str> {
    fn partition_hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.as_bytes())
    }
}

impl CacheKey for Arc<ObjectId> {
    fn partition_hash(&self) -> u64 {
        self.footer
    }
}
