//! Caches table metadata within the server's memory budget. Concurrent requests share one load, which is cancelled when the last
//! of them stops waiting.
//!
//! A key consists of the URL that the value comes from and a label for the kind of value. Only a *head*, which says which
//! metadata is the newest, can become stale. All other keys identify immutable content.

use std::any::Any;
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::{Cache, LoadGroup, Lookup, Memory, Pinned};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::TableState;
use super::format::Format;

const PARTITIONS: usize = 8;
/// Maximum number of locations whose format and identity are cached.
const MAX_KNOWN: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// Time after which a cached format expires and the directory is listed again. The table may have been converted to an
/// unsupported format.
const FORMAT_TTL: Duration = Duration::from_mins(10);
/// Memory overhead of a cache entry in bytes, in addition to its key and its value.
const ENTRY_BYTES: u64 = 256;
/// Separates the URL from the label in a key. URLs never contain control characters.
const SEPARATOR: char = '\n';

type AnyValue = Arc<dyn Any + Send + Sync>;

/// The cache of Iceberg and Delta metadata. The lock of `known` guards map operations only.
pub(crate) struct MetadataCache {
    resident: Arc<Cache<Arc<str>, AnyValue, Error>>,
    known: Mutex<LruCache<String, KnownTable>>,
}

/// The format and identity of the table that was last seen at a location. They stay cached after the table's metadata is evicted.
#[derive(Default)]
struct KnownTable {
    /// The format in which the directory is read, and when that format was detected.
    format: Option<(Format, Instant)>,
    /// The table's identity in each format, because one table may have both Iceberg and Delta metadata.
    identities: [Option<u64>; 3],
    /// When one of the identities last changed, or was first seen.
    known_since: Option<Instant>,
}

impl KnownTable {
    fn fresh_format(&self) -> Option<(Format, Instant)> {
        self.format.filter(|(_, found_at)| found_at.elapsed() < FORMAT_TTL)
    }
}

/// A cached value, which stays charged to the memory budget while this handle exists.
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

    /// Returns the value without its memory charge, for a holder that does its own accounting.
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

    /// Returns the cached value if `is_usable` accepts it, and otherwise calls `load`. `load` receives the rejected value, if
    /// any, and returns the new value with its size in bytes.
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
            // If this request joins a load that is already running, ignore that load's error, because it may have begun before
            // the request arrived. Any later load began after the arrival, so its error is returned.
            match joined.wait().await {
                Ok(entry) if is_usable(&entry) => break entry,
                Err(error) if has_waited => return Err(error.or_abandoned(abandoned)),
                _ => has_waited = true,
            }
        };
        Cached::of(entry).ok_or_else(abandoned)
    }

    /// Returns the cached value, regardless of its age.
    pub(super) fn cached<T: Send + Sync + 'static>(&self, key: &Arc<str>, request: u64) -> Option<Cached<T>> {
        self.resident.get(key, request).and_then(Cached::of)
    }

    pub(super) fn invalidate(&self, key: &Arc<str>) {
        self.resident.remove(key);
    }

    /// Caches a value of `bytes` bytes that was obtained as a by-product of another load.
    pub(super) fn put<T: Send + Sync + 'static>(&self, key: &Arc<str>, request: u64, value: T, bytes: u64) {
        self.resident.put(key, request, Arc::new(value), ENTRY_BYTES + key.len() as u64 + bytes);
    }

    /// Returns the format in which the directory at `location` was last read, unless that format has expired.
    pub(crate) fn format_at(&self, location: &str) -> Option<Format> {
        self.known.lock().get(location)?.fresh_format().map(|(format, _)| format)
    }

    /// Returns the format in which the directory at `location` was last read, even if that format has expired.
    pub(crate) fn last_format_at(&self, location: &str) -> Option<Format> {
        self.known.lock().peek(location)?.format.map(|(format, _)| format)
    }

    /// Invalidates the cached format of `location`, unless it equals `shown`, the format that the store's latest listing showed.
    pub(crate) fn invalidate_format_unless(&self, location: &str, shown: Option<Format>) {
        if let Some(table) = self.known.lock().peek_mut(location) {
            table.format = table.format.filter(|(format, _)| Some(*format) == shown);
        }
    }

    pub(crate) fn has_table_at(&self, location: &str) -> bool {
        self.known.lock().contains(location)
    }

    /// Records the unique id (`identity`) of the table at `location`, and also its format if `is_of_directory` is set. Returns
    /// whether another id was recorded before, which means that the table was recreated.
    pub(crate) fn note(&self, location: &str, format: Format, identity: u64, is_of_directory: bool) -> bool {
        let mut known = self.known.lock();
        let table = known.get_or_insert_mut(location.to_owned(), KnownTable::default);
        table.format = table.fresh_format().or(is_of_directory.then(|| (format, Instant::now()))).or(table.format);
        let before = table.identities[format as usize].replace(identity);
        if before != Some(identity) {
            table.known_since = Some(Instant::now());
        }
        before.is_some_and(|before| before != identity)
    }

    /// Returns when this node first saw the table at `location`, or `None` if the known table there has another identity.
    pub(super) fn known_since(&self, location: &str, format: Format, identity: u64) -> Option<Instant> {
        self.known.lock().peek(location).filter(|table| table.identities[format as usize] == Some(identity))?.known_since
    }

    /// Notes that a location no longer has a table.
    pub(crate) fn note_dropped(&self, location: &str) {
        self.known.lock().pop(location);
    }

    /// Evicts all metadata that was read from the URLs for which `matches` returns true.
    pub(crate) fn evict_if(&self, matches: impl Fn(&str) -> bool) {
        for (_, table) in self.known.lock().iter_mut().filter(|(location, _)| matches(location)) {
            table.format = None;
        }
        self.resident.remove_if(|key| key.split_once(SEPARATOR).is_some_and(|(url, _)| matches(url)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_format_expires_and_each_format_has_its_own_identity() {
        let memory = Memory::new(0, 0, Duration::ZERO, 0.8);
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
