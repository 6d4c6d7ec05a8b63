//! The bytes of Bloom filters and page indexes. They are read when a scan needs them, and cached in memory and on disk.
//! Concurrent requests share one read.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::FetchLimits;
use flightcache_proto::{ByteSegments, Error, ErrorKind, ObjectId, Result};
use flightcache_tiers::disk::{DiskCache, WriteReason};
use flightcache_tiers::memory::{Cache, CacheKey, LoadGroup, Lookup, Memory, Permit};

use super::footer::Footer;
use crate::disk_ranges::DiskRanges;

/// Maximum size of an index that is worth reading.
const MAX_BYTES: u64 = 16 << 20;
const OVERHEAD_BYTES: u64 = 128;
/// A page index that happens to arrive with a footer is cached only while all cached indexes take less than `1 / UNASKED_SHARE`
/// of the memory capacity.
const UNASKED_SHARE: u64 = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct IndexKey {
    object: Arc<ObjectId>,
    range: Range<u64>,
}

impl CacheKey for IndexKey {
    fn partition_hash(&self) -> u64 {
        self.object.footer
    }
}

type IndexPermit = Permit<IndexKey, Bytes, Error>;

/// A cache of index bytes, keyed by object version and range. Clones share the cache.
#[derive(Clone)]
pub(crate) struct IndexCache {
    resident: Arc<Cache<IndexKey, Bytes, Error>>,
    disk: Arc<DiskCache>,
    limits: FetchLimits,
}

impl Footer {
    /// Returns the byte range of an index from its offset and length in the footer, or `None` if it is outside the object or too
    /// large.
    pub(crate) fn index_range(&self, start: Option<i64>, length: Option<i32>) -> Option<Range<u64>> {
        let start = u64::try_from(start?).ok()?;
        let length = u64::try_from(length?).ok().filter(|length| (1..=MAX_BYTES).contains(length))?;
        (start + length <= self.size).then_some(start..start + length)
    }
}

impl IndexCache {
    pub(super) fn new(memory: &Arc<Memory>, disk: Arc<DiskCache>, limits: FetchLimits) -> Self {
        Self { resident: Cache::of_metadata(memory, 4), disk, limits }
    }

    pub(crate) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.resident.remove_if(|key| matches(&key.object));
    }

    pub(super) fn has(&self, footer: &Footer, range: Range<u64>) -> bool {
        DiskRanges::of(&self.disk, footer.id.as_ref()).has(&range)
            || footer.id.clone().is_some_and(|object| self.resident.peek(&IndexKey { object, range }).is_some())
    }

    pub(super) fn peek(&self, object: &Arc<ObjectId>, range: Range<u64>) -> Option<Bytes> {
        self.resident.peek(&IndexKey { object: Arc::clone(object), range }).map(|entry| Bytes::clone(&entry))
    }

    /// Caches index bytes that were read with a footer, if there is room.
    pub(crate) fn offer(&self, object: &Arc<ObjectId>, start: u64, bytes: Bytes, request: u64) {
        if self.resident.resident_bytes() < self.resident.memory().capacity_bytes() / UNASKED_SHARE {
            let length = bytes.len() as u64;
            let key = IndexKey { object: Arc::clone(object), range: start..start + length };
            self.resident.put(&key, request, bytes, length + OVERHEAD_BYTES);
        }
    }

    /// Returns the bytes of each range. The ranges that are not resident are read together.
    pub(crate) async fn get(&self, footer: &Arc<Footer>, ranges: Vec<Range<u64>>, meter: &Arc<ScanMeter>) -> Result<Vec<Bytes>> {
        let lost = || Error::internal(format!("{}: reading an index ended without a result", footer.object.url()));
        // Objects without a version are read and never cached.
        let Some(object) = &footer.id else {
            let segments = footer.object.ranges(None, &ranges, &self.limits, meter).await?;
            return ranges.into_iter().map(|range| segments.get(range).ok_or_else(lost)).collect();
        };
        let keys: Vec<_> = ranges.into_iter().map(|range| IndexKey { object: Arc::clone(object), range }).collect();
        let on_disk = DiskRanges::of(&self.disk, Some(object));
        let load = LoadGroup::new();
        let mut permits = Vec::new();
        let found = self.resident.lookup_all(&keys, meter.number(), true, &load).into_iter().map(|lookup| match lookup {
            Lookup::Hit { entry, .. } => Ok(Bytes::clone(&entry)),
            Lookup::Wait { load, .. } => Err(load),
            Lookup::Lead(permit, load) => {
                permits.push(permit);
                Err(load)
            }
        });
        let found: Vec<_> = found.collect();
        if !permits.is_empty() {
            load.spawn(self.clone().read(Arc::clone(footer), permits, Arc::clone(meter)));
        }
        drop(load);
        let mut all = Vec::with_capacity(found.len());
        for found in found {
            all.push(match found {
                Ok(bytes) => bytes,
                Err(load) => Bytes::clone(&*load.wait().await.map_err(|error| error.or_abandoned(lost))?),
            });
        }
        for (IndexKey { range, .. }, bytes) in keys.iter().zip(&all) {
            on_disk.write(&ByteSegments::at(range.start, bytes.clone()), std::slice::from_ref(range), WriteReason::Reused);
        }
        Ok(all)
    }

    /// Runs one load of indexes. The load continues as long as a request waits for it.
    async fn read(self, footer: Arc<Footer>, permits: Vec<IndexPermit>, meter: Arc<ScanMeter>) {
        let range = |permit: &IndexPermit| permit.key().range.clone();
        let bytes = permits.iter().map(range).map(|range| range.end - range.start).sum();
        let mut reservation = match self.resident.memory().reserve(bytes).await {
            Ok(reservation) => reservation,
            Err(error) => {
                let error = Error::new(ErrorKind::ResourceExhausted, format!("{}: its indexes: {error}", footer.object.url()));
                return permits.into_iter().for_each(|permit| permit.fail(error.clone()));
            }
        };
        let on_disk = DiskRanges::of(&self.disk, footer.id.as_ref());
        let found = futures::future::join_all(permits.iter().map(|permit| on_disk.read(vec![range(permit)]))).await;
        let done = |(permit, found): (IndexPermit, ByteSegments), read: Result<ByteSegments>| match read {
            Ok(read) => {
                let bytes = read.get(range(&permit)).or_else(|| found.get(range(&permit))).unwrap_or_default();
                let length = bytes.len() as u64;
                permit.complete(bytes, length + OVERHEAD_BYTES, reservation.split(length));
            }
            Err(error) => permit.fail(error),
        };
        let waiting = permits.into_iter().zip(found).map(|(permit, (found, missing))| ((permit, found), missing)).collect();
        footer.object.read(footer.version(), waiting, &self.limits, &meter, done).await;
    }
}
