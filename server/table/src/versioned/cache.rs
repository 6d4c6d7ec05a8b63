//! The metadata of tables, in the server's one memory. Concurrent requests share one load, and the last one to leave stops it.
//!
//! A key is the URL that the value comes from and a word for what it is. Only a *head* can go stale: it says which metadata is the newest.
//! All other keys name their content.

use std::any::Any;
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::{Cache, LoadGroup, Lookup, Memory, Pinned};
use lru::LruCache;
use tokio::time::Instant;

use super::TableState;
use super::format::Format;

const PARTITIONS: usize = 8;
/// Locations whose format is remembered.
const MAX_KNOWN: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// After this time a directory is listed again, as its table may have been converted to a format that is refused.
const FORMAT_TTL: Duration = Duration::from_mins(10);
/// Bytes of an entry, beside its key and its value.
const ENTRY_BYTES: u64 = 256;
/// URLs have no control characters, so this ends a key's URL.
const SEPARATOR: char = '\n';
const HEAD: &str = "head";

type AnyValue = Arc<dyn Any + Send + Sync>;

/// The lock of `known` guards map operations only.
pub(crate) struct MetadataCache {
    resident: Arc<Cache<Arc<str>, AnyValue, Error>>,
    known: Mutex<LruCache<String, KnownTable>>,
}

/// What was last seen at a location. It outlasts the table's metadata.
#[derive(Default)]
struct KnownTable {
    /// The format that its directory is read in, and when that was found out.
    format: Option<(Format, Instant)>,
    /// Its identity in each format, as one table may have the metadata of both.
    identities: [Option<u64>; 2],
    /// When one of them last changed, or was first seen.
    known_since: Option<Instant>,
}

impl KnownTable {
    fn fresh_format(&self) -> Option<(Format, Instant)> {
        self.format.filter(|(_, found_at)| found_at.elapsed() < FORMAT_TTL)
    }
}

/// A value that stays charged to the memory while this is held.
pub(crate) struct Cached<T: ?Sized> {
    value: Arc<T>,
    entry: Pinned<AnyValue>,
}

impl<T: ?Sized> Deref for Cached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Send + Sync + 'static> Cached<T> {
    fn of(entry: Pinned<AnyValue>) -> Option<Self> {
        Some(Self { value: Arc::clone(&**entry).downcast().ok()?, entry })
    }

    /// The value, for a holder that accounts for it by itself.
    pub(crate) fn shared(&self) -> Arc<T> {
        Arc::clone(&self.value)
    }
}

impl<T: TableState + 'static> Cached<T> {
    pub(crate) fn into_state(self) -> Cached<dyn TableState> {
        Cached { value: self.value, entry: self.entry }
    }
}

impl MetadataCache {
    pub(crate) fn new(memory: &Arc<Memory>) -> Self {
        Self { resident: Cache::of_metadata(memory, PARTITIONS), known: Mutex::new(LruCache::new(MAX_KNOWN)) }
    }

    pub(super) fn memory(&self) -> &Arc<Memory> {
        self.resident.memory()
    }

    pub(super) fn key(url: &str, what: &str) -> Arc<str> {
        format!("{url}{SEPARATOR}{what}").into()
    }

    pub(super) fn head_key(location: &str) -> Arc<str> {
        Self::key(location, HEAD)
    }

    /// The cached value if it `is_usable`, or else the result of `load`, which gets the unusable one and returns a value with its bytes.
    pub(super) async fn get<T, F>(
        &self,
        key: Arc<str>,
        request: u64,
        is_usable: impl Fn(&T) -> bool,
        load: impl FnOnce(Option<Cached<T>>) -> F,
    ) -> Result<Cached<T>>
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<(T, u64)>> + Send + 'static,
    {
        let is_usable = |value: &AnyValue| (**value).downcast_ref().is_some_and(&is_usable);
        let abandoned = || Error::internal(format!("{}: loading it ended without a result", key.replace(SEPARATOR, " ")));
        let mut has_waited = false;
        let entry = loop {
            let group = LoadGroup::new();
            let (found, stale) = self.resident.lookup_usable(&key, request, &group, is_usable);
            let joined = match found {
                Lookup::Hit { entry, .. } => break entry,
                Lookup::Wait { load, .. } => load,
                Lookup::Lead(permit, own) => {
                    let loading = load(stale.and_then(Cached::of));
                    let overhead_bytes = ENTRY_BYTES + key.len() as u64;
                    group.spawn(async move {
                        match loading.await {
                            Ok((value, bytes)) => drop(permit.complete(Arc::new(value), overhead_bytes + bytes, None)),
                            Err(error) => permit.fail(error),
                        }
                    });
                    drop(group);
                    break own.wait().await.map_err(|error| error.or_abandoned(abandoned))?;
                }
            };
            drop((group, stale));
            // The first load that a request joins may have begun before it arrived. A second one has not.
            match joined.wait().await {
                Ok(entry) if is_usable(&entry) => break entry,
                Err(error) if has_waited => return Err(error.or_abandoned(abandoned)),
                _ => has_waited = true,
            }
        };
        Cached::of(entry).ok_or_else(abandoned)
    }

    /// The cached value, however old.
    pub(super) fn cached<T: Send + Sync + 'static>(&self, key: &Arc<str>, request: u64) -> Option<Cached<T>> {
        self.resident.get(key, request).and_then(Cached::of)
    }

    pub(super) fn invalidate(&self, key: &Arc<str>) {
        self.resident.remove(key);
    }

    /// Adds a value that another one's load came upon.
    pub(super) fn put<T: Send + Sync + 'static>(&self, key: &Arc<str>, request: u64, value: T, bytes: u64) {
        self.resident.put(key, request, Arc::new(value), ENTRY_BYTES + key.len() as u64 + bytes);
    }

    /// The format in which the directory at a location was last read.
    pub(crate) fn format_at(&self, location: &str) -> Option<Format> {
        self.known().get(location)?.fresh_format().map(|(format, _)| format)
    }

    /// The format in which the directory at a location was last read, however long ago.
    pub(crate) fn last_format_at(&self, location: &str) -> Option<Format> {
        self.known().peek(location)?.format.map(|(format, _)| format)
    }

    /// Invalidates the format of a location, unless it is the one that the store has just shown.
    pub(crate) fn invalidate_format_unless(&self, location: &str, shown: Option<Format>) {
        if let Some(table) = self.known().peek_mut(location) {
            table.format = table.format.filter(|(format, _)| Some(*format) == shown);
        }
    }

    pub(crate) fn has_table_at(&self, location: &str) -> bool {
        self.known().contains(location)
    }

    /// Remembers the table at a location, and its format if its directory was read. Returns whether another table was there before.
    pub(crate) fn note(&self, location: &str, format: Format, identity: u64, is_of_directory: bool) -> bool {
        let mut known = self.known();
        let table = known.get_or_insert_mut(location.to_owned(), KnownTable::default);
        table.format = table.fresh_format().or(is_of_directory.then(|| (format, Instant::now()))).or(table.format);
        let before = table.identities[format as usize].replace(identity);
        if before != Some(identity) {
            table.known_since = Some(Instant::now());
        }
        before.is_some_and(|before| before != identity)
    }

    /// When this node first saw the table at a location, if that has this identity.
    pub(super) fn known_since(&self, location: &str, format: Format, identity: u64) -> Option<Instant> {
        self.known().peek(location).filter(|table| table.identities[format as usize] == Some(identity))?.known_since
    }

    /// Notes that a location no longer has a table.
    pub(crate) fn note_dropped(&self, location: &str) {
        self.known().pop(location);
    }

    /// Evicts all that comes from URLs that match.
    pub(crate) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        for (_, table) in self.known().iter_mut().filter(|(location, _)| matches(location)) {
            table.format = None;
        }
        self.resident.remove_if(|key| key.split_once(SEPARATOR).is_some_and(|(url, _)| matches(url)));
    }

    fn known(&self) -> MutexGuard<'_, LruCache<String, KnownTable>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use flightcache_tiers::memory::{MemoryConfig, SegmentedLru};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_format_expires_and_each_format_has_its_own_identity() {
        let policy = Box::new(SegmentedLru { protected_share: 0.8 });
        let memory = Memory::new(MemoryConfig { capacity_bytes: 0, reserve_bytes: 0, reserve_timeout: Duration::ZERO, policy });
        let cache = MetadataCache::new(&memory);
        assert!(!cache.note("t/", Format::Iceberg, 1, true));
        assert!(!cache.note("t/", Format::Delta, 2, false));
        tokio::time::advance(FORMAT_TTL / 2).await;
        assert!(!cache.note("t/", Format::Iceberg, 1, true));
        assert_eq!(cache.format_at("t/"), Some(Format::Iceberg));
        tokio::time::advance(FORMAT_TTL / 2).await;
        assert_eq!(cache.format_at("t/"), None);
        assert!(cache.note("t/", Format::Delta, 3, true), "the table was made anew");
        assert_eq!(cache.format_at("t/"), Some(Format::Delta));
        cache.evict_if(|_| true);
        assert_eq!(cache.format_at("t/"), None);
    }
}
