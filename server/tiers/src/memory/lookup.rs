//! Key lookup with single flight: a missing key is loaded once, however many callers request it.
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

/// The result of looking up a key.
pub enum Lookup<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> {
    /// The key is cached.
    Hit {
        /// The cached entry.
        entry: Pinned<V>,
        /// Whether another request has used the entry before.
        is_reused: bool,
    },
    /// Another caller is already loading the key.
    Wait {
        /// The in-flight load to wait for.
        load: SharedLoad<V, E>,
        /// Whether a different request started the load.
        is_reused: bool,
    },
    /// The caller must load the key, in the task of the `LoadGroup` that it passed.
    Lead(Permit<K, V, E>, SharedLoad<V, E>),
}

/// Makes its holder responsible for loading one key. Dropping the permit without completing it abandons the load.
pub struct Permit<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> {
    cache: Arc<Cache<K, V, E>>,
    key: K,
    request: u64,
    /// Whether to cache the loaded value. The partition's in-flight record shares this `Arc`, whose address identifies
    /// the record.
    populate: Arc<AtomicBool>,
    answer: Option<oneshot::Sender<LoadResult<V, E>>>,
}

/// The outcome of one attempt to insert an entry into its partition.
enum Admission<V> {
    /// The entry was inserted. Holds the replaced entry, if any, so that it is dropped after the lock is released.
    Inserted(#[expect(dead_code, reason = "held to be dropped")] Option<Pinned<V>>),
    Rejected,
    Full,
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<K, V, E> {
    /// Looks up a key. On a miss, joins the key's in-flight load, or returns a permit with which the caller must load
    /// the key.
    ///
    /// `request` identifies the calling request, because only a use by a second request protects an entry. `populate`
    /// says whether a loaded value may be cached. The value is cached if any caller that starts or joins the load sets
    /// `populate`.
    ///
    /// For several keys there is [`Cache::lookup_all`].
    pub fn lookup(self: &Arc<Self>, key: &K, request: u64, populate: bool, group: &LoadGroup) -> Lookup<K, V, E> {
        let found = self.with_partition(key, |partition| self.find(partition, key, request, populate, group));
        self.count(&found, request);
        found
    }

    /// Looks up a value that can become stale. A resident value for which `is_usable` returns `false` counts as a miss,
    /// and stays resident until the load replaces or confirms it. That stale value is returned as the second element.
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
        self.count(&found, request);
        (found, stale)
    }

    /// Looks up several keys, and returns the results in the same order. Consecutive keys of the same partition are
    /// looked up under one lock, so if two callers request the same keys, one caller loads all the missing keys. Only
    /// one partition is locked at a time.
    ///
    /// Before its next await, the caller must call [`LoadGroup::spawn`] with one task that loads every
    /// [`Lookup::Lead`].
    pub fn lookup_all(self: &Arc<Self>, keys: &[K], request: u64, populate: bool, group: &LoadGroup) -> Vec<Lookup<K, V, E>> {
        let mut found = Vec::with_capacity(keys.len());
        for together in keys.chunk_by(|a, b| self.partition_of(a) == self.partition_of(b)) {
            self.with_partition(&together[0], |partition| {
                found.extend(together.iter().map(|key| self.find(partition, key, request, populate, group)));
            });
        }
        for found in &found {
            self.count(found, request);
        }
        found
    }

    /// Inserts a value that was loaded without a permit, replacing any existing entry. The value is cached only if it
    /// fits.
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

    fn count(&self, found: &Lookup<K, V, E>, request: u64) {
        let counted = match found {
            _ if !super::cache::is_counted(request) => return,
            Lookup::Hit { .. } => &self.counters.hits,
            Lookup::Wait { .. } => {
                self.counters.joined.fetch_add(1, Ordering::Relaxed);
                &self.counters.misses
            }
            Lookup::Lead(..) => &self.counters.misses,
        };
        counted.fetch_add(1, Ordering::Relaxed);
    }

    /// Finishes a load by removing its in-flight record, which `is_own` identifies. The entry is cached if that record still
    /// existed, caching was requested, and the entry fits. Other entries are evicted to make room, unless the key belongs to a
    /// repeated scan that exceeds the cache.
    ///
    /// The decision, the accounting and the insertion happen under one hold of the partition's lock, which is released
    /// only to evict.
    fn admit(&self, key: &K, entry: &Pinned<V>, request: u64, is_own: impl Fn(&InFlightLoad<V, E>) -> bool) {
        let bytes = entry.weight_bytes();
        // Remember the decision whether to cache the new entry. The loop may evict entries to make room, and those evictions
        // must not change the decision.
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
                // Take a new tick, because other entries may have been used while the lock was released.
                used.history.tick = self.memory.tick(0);
                let segment = self.memory.policy.after_use(Segment::Probation, used.is_deserving);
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
                    // If the cache is full but nothing can be evicted, other threads have admitted entries and will
                    // publish them shortly.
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
        // Wake the tasks that wait for memory, because they can now evict the new entry.
        self.memory.budget.released.notify_waiters();
        self.memory.evict_overflow();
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

    /// Returns the key to load.
    pub fn key(&self) -> &K {
        &self.key
    }

    /// Sends the value to all waiters, and caches the value if caching was requested and it fits.
    ///
    /// The reservation, if any, is atomically exchanged for the entry's weight, so the two never count together. A
    /// weight larger than the reservation may exceed the memory limit. Entries are then evicted before this returns, if
    /// eviction can help.
    pub fn complete(mut self, value: V, weight_bytes: u64, reservation: impl Into<Option<Reservation>>) -> Pinned<V> {
        let entry = Arc::new(Entry::detached(value, weight_bytes, reservation.into(), &self.cache.memory.budget));
        self.cache.admit(&self.key, &entry, self.request, |record| record.belongs_to(&self.populate));
        self.send(Ok(Arc::clone(&entry)));
        entry
    }

    /// Sends an existing entry to all waiters, without inserting anything into the cache. The entry is either a
    /// resident entry that the load found to be still valid, or a detached entry.
    pub fn answer_with(mut self, entry: Pinned<V>) {
        self.remove_in_flight();
        self.send(Ok(entry));
    }

    /// Sends `error` to all waiters. The failure is not cached.
    pub fn fail(mut self, error: E) {
        self.remove_in_flight();
        self.send(Err(error));
    }

    fn send(&mut self, result: LoadResult<V, E>) {
        if let Some(answer) = self.answer.take() {
            // Sending fails only if no caller is waiting any more, which is harmless.
            let _ = answer.send(result);
        }
    }

    fn remove_in_flight(&self) {
        self.cache.with_partition(&self.key, |partition| {
            if partition.in_flight.get(&self.key).is_some_and(|record| record.belongs_to(&self.populate)) {
                partition.in_flight.remove(&self.key);
            }
        });
    }
}

impl<K: CacheKey, V: Send + Sync + 'static, E: Clone + Send + Sync + 'static> Drop for Permit<K, V, E> {
    fn drop(&mut self) {
        if self.answer.is_some() {
            self.remove_in_flight();
        }
    }
}
