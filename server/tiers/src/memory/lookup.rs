//! Looking keys up, and single flight: one load a cold key, whoever asks.
//!
//! Tests: `server/tiers/src/memory/tests/single_flight.rs`, `server/tests/it/requests.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;

use super::cache::{Cache, CacheKey};
use super::entry::{Entry, Pinned};
use super::flight::{InFlightLoad, LoadGroup, LoadResult, SharedLoad};
use super::partition::Partition;
use super::policy::Segment;
use super::reserve::Reservation;

/// What a look-up found.
pub enum Lookup<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> {
    /// It is resident.
    Hit {
        /// The entry.
        entry: Pinned<V>,
        /// Whether another request had used it before.
        is_reused: bool,
    },
    /// Somebody is loading it.
    Wait {
        /// The load.
        load: SharedLoad<V, E>,
        /// Whether another request began it.
        is_reused: bool,
    },
    /// The caller has to load it, in the task of the group it passed.
    Lead(Permit<K, V, E>, SharedLoad<V, E>),
}

/// The right and duty to load one key. Dropping it unused abandons the load.
pub struct Permit<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> {
    cache: Arc<Cache<K, V, E>>,
    key: K,
    request: u64,
    /// Shared with the record, whose identity it also is.
    populate: Arc<AtomicBool>,
    answer: Option<oneshot::Sender<LoadResult<V, E>>>,
}

/// What a look at an entry's partition came to.
enum Admission<V> {
    /// Added; an entry it replaced is dropped after the lock.
    Inserted(#[expect(dead_code, reason = "held to be dropped")] Option<Pinned<V>>),
    Rejected,
    Full,
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Finds a key, joins its load, or makes the caller load it.
    ///
    /// `request` tells one request's uses from another's: only use by a second request protects an entry. `populate` says
    /// whether a loaded value may stay; joining with `populate` a load begun without makes it stay.
    ///
    /// For several keys there is [`Cache::lookup_all`].
    pub fn lookup(self: &Arc<Self>, key: &K, request: u64, populate: bool, group: &LoadGroup) -> Lookup<K, V, E> {
        let found = self.with_partition(key, |partition| self.find(partition, key, request, populate, group));
        self.count(&found);
        found
    }

    /// Looks up a value that can go stale. A resident value that is not `is_usable` counts as missing, and stays resident until the load
    /// replaces or confirms it. Also returns the value that was not usable.
    ///
    /// `is_usable` runs under a partition's lock and must not use the cache.
    pub fn lookup_usable(
        self: &Arc<Self>,
        key: &K,
        request: u64,
        group: &LoadGroup,
        is_usable: impl FnOnce(&V) -> bool,
    ) -> (Lookup<K, V, E>, Option<Pinned<V>>) {
        let (found, stale) = self.with_partition(key, |partition| match self.find(partition, key, request, true, group) {
            Lookup::Hit { entry, .. } if !is_usable(&entry) => {
                (self.join_or_lead(partition, key, request, true, group), Some(entry))
            }
            found => (found, None),
        });
        self.count(&found);
        (found, stale)
    }

    /// Looks up a batch, in its order. Keys that follow each other in one partition are looked up under one lock: of two
    /// callers with the same keys, one leads all that is missing.
    ///
    /// Then [`LoadGroup::spawn`] one task for all that came back as [`Lookup::Lead`], without an await in between. One
    /// partition is locked at a time.
    pub fn lookup_all(self: &Arc<Self>, keys: &[K], request: u64, populate: bool, group: &LoadGroup) -> Vec<Lookup<K, V, E>> {
        let mut found = Vec::with_capacity(keys.len());
        for together in keys.chunk_by(|a, b| self.partition_of(a) == self.partition_of(b)) {
            self.with_partition(&together[0], |partition| {
                found.extend(together.iter().map(|key| self.find(partition, key, request, populate, group)));
            });
        }
        for found in &found {
            self.count(found);
        }
        found
    }

    /// Adds what somebody got without a permit, in the place of what there was. It stays if it fits.
    pub fn put(self: &Arc<Self>, key: &K, request: u64, value: V, weight_bytes: u64) -> Pinned<V> {
        let (permit, _, record) = Permit::new(self, key.clone(), request, true, &LoadGroup::new());
        self.with_partition(key, |partition| {
            partition.ghosts.forgive(key);
            partition.in_flight.insert(key.clone(), record)
        });
        permit.complete(value, weight_bytes, None)
    }

    fn find(
        self: &Arc<Self>,
        partition: &mut Partition<K, V, E>,
        key: &K,
        request: u64,
        populate: bool,
        group: &LoadGroup,
    ) -> Lookup<K, V, E> {
        if let Some(found) = self.touch(partition, key, request) {
            return Lookup::Hit { entry: found.entry, is_reused: found.is_reused };
        }
        self.join_or_lead(partition, key, request, populate, group)
    }

    fn join_or_lead(
        self: &Arc<Self>,
        partition: &mut Partition<K, V, E>,
        key: &K,
        request: u64,
        populate: bool,
        group: &LoadGroup,
    ) -> Lookup<K, V, E> {
        if let Some(record) = partition.in_flight.get(key)
            && let Some(load) = record.join(populate)
        {
            return Lookup::Wait { load, is_reused: record.request != request };
        }
        let (permit, load, record) = Permit::new(self, key.clone(), request, populate, group);
        partition.in_flight.insert(key.clone(), record);
        Lookup::Lead(permit, load)
    }

    fn count(&self, found: &Lookup<K, V, E>) {
        let counted = match found {
            Lookup::Hit { .. } => &self.counters.hits,
            Lookup::Wait { .. } => {
                self.counters.joined.fetch_add(1, Ordering::Relaxed);
                &self.counters.misses
            }
            Lookup::Lead(..) => &self.counters.misses,
        };
        counted.fetch_add(1, Ordering::Relaxed);
    }

    /// Ends the record for which `is_own` holds. Inserts the entry if the record still stands and wants it, and if it fits;
    /// evicts for it first, unless that is futile.
    ///
    /// All of that is decided, charged and done under one hold of the partition's lock, which is left only to evict.
    fn admit(&self, key: &K, entry: &Pinned<V>, request: u64, is_own: impl Fn(&InFlightLoad<V, E>) -> bool) {
        let bytes = entry.weight_bytes();
        // The use is judged once, against the entries that are there before anything is evicted for it.
        let mut judged = None;
        loop {
            let admission = self.with_partition(key, |partition| {
                let record = partition.in_flight.get(key).filter(|record| is_own(record));
                let is_recorded = record.is_some();
                let is_wanted = record.is_some_and(InFlightLoad::populates) && self.memory.budget.may_admit(bytes);
                let judge = || self.judge().judge(partition.ghosts.take(key), None, request, bytes);
                let used = is_wanted.then(|| *judged.get_or_insert_with(judge));
                let is_admitted = is_wanted && entry.admit();
                if !is_admitted && used.is_some_and(|used| !used.is_futile) {
                    return Admission::Full;
                }
                if is_recorded {
                    partition.in_flight.remove(key);
                }
                let Some(mut used) = used else { return Admission::Rejected };
                if !is_admitted {
                    partition.ghosts.put(key, used.history, partition.len(), self.memory.now());
                    return Admission::Rejected;
                }
                // Others may have been used while the lock was left.
                used.history.tick = self.memory.tick(0);
                let segment = self.memory.policy.on_insert(used.is_deserving);
                let replaced = partition.insert(key.clone(), Arc::clone(entry), used, segment);
                self.add_to(segment, bytes);
                self.counters.returned.fetch_add(u64::from(segment == Segment::Protected), Ordering::Relaxed);
                Admission::Inserted(replaced.map(|(replaced, segment)| {
                    self.detach(&replaced, segment);
                    replaced
                }))
            });
            let counter = match admission {
                Admission::Full => {
                    // Full, yet nothing to evict: what fills it was admitted, and is published within moments.
                    if !self.memory.evict_one() {
                        std::thread::yield_now();
                    }
                    continue;
                }
                Admission::Inserted(_) => &self.counters.inserts,
                Admission::Rejected => &self.counters.rejected,
            };
            counter.fetch_add(1, Ordering::Relaxed);
            break;
        }
        // It may now be evicted for who waits for memory.
        self.memory.budget.released.notify_waiters();
        self.memory.evict_overflow();
    }

    fn remove_in_flight(&self, key: &K, is_own: impl Fn(&InFlightLoad<V, E>) -> bool) {
        self.with_partition(key, |partition| {
            if partition.in_flight.get(key).is_some_and(is_own) {
                partition.in_flight.remove(key);
            }
        });
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Permit<K, V, E> {
    fn new(
        cache: &Arc<Cache<K, V, E>>,
        key: K,
        request: u64,
        populate: bool,
        group: &LoadGroup,
    ) -> (Self, SharedLoad<V, E>, InFlightLoad<V, E>) {
        let (sender, receiver) = oneshot::channel();
        let load = SharedLoad::new(receiver, group);
        let populate = Arc::new(AtomicBool::new(populate));
        let record = InFlightLoad::new(&load, request, &populate);
        let permit = Self { cache: Arc::clone(cache), key, request, populate, answer: Some(sender) };
        (permit, load, record)
    }

    /// The key to load.
    pub fn key(&self) -> &K {
        &self.key
    }

    /// Hands the value to everyone who waits, and to the cache if it is wanted there and fits.
    ///
    /// The reservation, if any, is exchanged for the weight in one step: at no moment do both count. A weight beyond it
    /// may exceed the limit until as much is evicted, which is done before this returns, as far as it helps.
    pub fn complete(mut self, value: V, weight_bytes: u64, reservation: impl Into<Option<Reservation>>) -> Pinned<V> {
        let entry = Arc::new(Entry::detached(value, weight_bytes, reservation.into(), &self.cache.memory.budget));
        self.cache.admit(&self.key, &entry, self.request, |record| record.belongs_to(&self.populate));
        if let Some(answer) = self.answer.take() {
            // Nobody waits any more: then the value is in the cache, or gone.
            let _ = answer.send(Ok(Arc::clone(&entry)));
        }
        entry
    }

    /// Hands an existing entry to everyone who waits, and adds nothing to the cache: a resident entry that the load found still valid, or a
    /// detached one.
    pub fn answer_with(mut self, entry: Pinned<V>) {
        self.remove_in_flight();
        if let Some(answer) = self.answer.take() {
            let _ = answer.send(Ok(entry));
        }
    }

    /// Tells everyone who waits that the load failed. Nothing stays behind.
    pub fn fail(mut self, error: E) {
        self.remove_in_flight();
        if let Some(answer) = self.answer.take() {
            let _ = answer.send(Err(error));
        }
    }

    fn remove_in_flight(&self) {
        self.cache.remove_in_flight(&self.key, |record| record.belongs_to(&self.populate));
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Drop for Permit<K, V, E> {
    fn drop(&mut self) {
        if self.answer.is_some() {
            self.remove_in_flight();
        }
    }
}
