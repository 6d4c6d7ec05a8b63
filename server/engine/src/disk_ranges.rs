//! Caches byte ranges of objects on disk, as the store sent them: single pages, windows, page indexes and Bloom filters.
//!
//! Each range is a separate record, so adding a range rewrites nothing. A record is found only by a read of exactly the same
//! range.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flightcache_proto::{ByteSegments, ObjectId};
use flightcache_tiers::disk::{DiskCache, RecordKey, RecordPart, WriteReason};

/// The ranges of one object in the disk cache. Nothing is cached for an object without a version.
#[derive(Clone)]
pub(crate) struct DiskRanges {
    disk: Arc<DiskCache>,
    object: Option<Arc<ObjectId>>,
    forget_count: u64,
}

impl DiskRanges {
    /// Returns a handle to the object's ranges on disk.
    ///
    /// Create the handle before fetching the bytes to write. If the cache is invalidated after the handle was created, the
    /// handle writes nothing.
    pub(crate) fn of(disk: &Arc<DiskCache>, object: Option<&Arc<ObjectId>>) -> Self {
        Self { disk: Arc::clone(disk), object: object.filter(|_| disk.is_enabled()).cloned(), forget_count: disk.forget_count() }
    }

    fn key(&self, range: &Range<u64>) -> Option<RecordKey> {
        Some(RecordKey { object: self.object.clone()?, part: RecordPart::of_range(range)? })
    }

    pub(crate) fn has(&self, range: &Range<u64>) -> bool {
        self.key(range).is_some_and(|key| self.disk.record_bytes(&key).is_some())
    }

    /// Reads the ranges that are on disk. Returns their bytes, and the other ranges.
    pub(crate) async fn read(&self, ranges: Vec<Range<u64>>) -> (ByteSegments, Vec<Range<u64>>) {
        let read = |range: Range<u64>| async move {
            let Some(key) = self.key(&range) else { return Err(range) };
            let bytes = self.disk.read(&key, |record| Ok(Bytes::copy_from_slice(&record))).await;
            let bytes = bytes.filter(|bytes| bytes.len() as u64 == range.end - range.start);
            bytes.map(|bytes| ByteSegments::at(range.start, bytes)).ok_or(range)
        };
        let (found, missing): (Vec<_>, Vec<_>) =
            futures::future::join_all(ranges.into_iter().map(read)).await.into_iter().partition(Result::is_ok);
        (found.into_iter().flatten().collect(), missing.into_iter().filter_map(Result::err).collect())
    }

    /// Writes `ranges` of `held` to disk in the background, unless the disk already has them or refuses them.
    pub(crate) fn write(&self, held: &ByteSegments, ranges: &[Range<u64>], reason: WriteReason) {
        for (key, bytes) in ranges.iter().filter_map(|range| Some((self.key(range)?, held.get(range.clone())?))) {
            let is_wanted = |_| self.disk.forget_count() == self.forget_count;
            self.disk.write(&key, bytes.len() as u64, reason, is_wanted, move || Ok(vec![bytes.into()]));
        }
    }
}
