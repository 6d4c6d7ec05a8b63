//! Bloom filters of column chunks. They are read when a filter compares such a column with values, and cached. Concurrent requests share one
//! read.

use std::ops::Range;
use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::FetchLimits;
use flightcache_proto::{Error, ErrorKind, ObjectId, Part, Result, Slot};
use flightcache_tiers::memory::{Cache, CacheKey, LoadError, LoadGroup, Lookup, Memory, Permit};
use parquet::bloom_filter::Sbbf;

use super::footer::Footer;

/// Filters larger than this are not worth reading.
const MAX_BYTES: u64 = 16 << 20;
const BLOCK_BYTES: u64 = 32;

/// The Bloom filter of one leaf column of one row group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct FilterKey {
    object: Arc<ObjectId>,
    row_group: u32,
    leaf: u32,
}

impl CacheKey for FilterKey {
    fn partition_hash(&self) -> u64 {
        u64::from(Slot::of(&self.object.url, Part::RowGroup(self.row_group)).get())
    }
}

/// `None` if the filter cannot be parsed. Then it rules nothing out.
type BloomFilter = Option<Sbbf>;

/// The cache of Bloom filters.
pub(super) struct BloomFilterCache {
    resident: Arc<Cache<FilterKey, BloomFilter, Error>>,
    limits: FetchLimits,
}

impl BloomFilterCache {
    /// No filter is resident yet.
    pub(super) fn new(memory: &Arc<Memory>, limits: FetchLimits) -> Self {
        Self { resident: Cache::new(memory, 4), limits }
    }

    /// Forgets the filters of objects that match.
    pub(super) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.resident.remove_if(|key| matches(&key.object));
    }

    /// The filters of a row group for `leaves`, by leaf. Leaves without a filter are left out.
    pub(super) async fn get(
        &self,
        footer: &Arc<Footer>,
        row_group: u32,
        leaves: impl IntoIterator<Item = usize>,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<(usize, Sbbf)>> {
        let present: Vec<_> =
            leaves.into_iter().filter_map(|leaf| Some((leaf, filter_range(footer, row_group, leaf)?))).collect();
        // Objects without a version are read and never cached.
        let Some(object) = &footer.id else {
            let ranges: Vec<_> = present.iter().map(|(_, range)| range.clone()).collect();
            let segments = footer.object.ranges(footer.version(), &ranges, &self.limits, meter).await?;
            let read = present.into_iter().filter_map(|(leaf, range)| Some((leaf, parse(&segments.get(range)?)?)));
            return Ok(read.collect());
        };
        let load = LoadGroup::new();
        let (mut permits, mut filters, mut coming) = (Vec::new(), Vec::new(), Vec::new());
        for (leaf, range) in present {
            let key = FilterKey { object: Arc::clone(object), row_group, leaf: leaf as u32 };
            match self.resident.lookup(&key, 0, true, &load) {
                Lookup::Hit { entry: filter, .. } => filters.extend((**filter).clone().map(|filter| (leaf, filter))),
                Lookup::Wait { load, .. } => coming.push((leaf, load)),
                Lookup::Lead(permit, flight) => {
                    permits.push((permit, range));
                    coming.push((leaf, flight));
                }
            }
        }
        if !permits.is_empty() {
            let (cache, limits) = (Arc::clone(&self.resident), self.limits.clone());
            load.spawn(read(cache, Arc::clone(footer), permits, limits, Arc::clone(meter)));
        }
        drop(load);
        for (leaf, flight) in coming {
            let filter = flight.wait().await.map_err(|error| match error {
                LoadError::Failed(error) => error,
                LoadError::Abandoned => {
                    Error::internal(format!("{}: reading a Bloom filter ended without an answer", footer.object.url()))
                }
            })?;
            filters.extend((**filter).clone().map(|filter| (leaf, filter)));
        }
        Ok(filters)
    }
}

/// The task of one load. It goes on as long as a request waits for it.
async fn read(
    cache: Arc<Cache<FilterKey, BloomFilter, Error>>,
    footer: Arc<Footer>,
    permits: Vec<(Permit<FilterKey, BloomFilter, Error>, Range<u64>)>,
    limits: FetchLimits,
    meter: Arc<ScanMeter>,
) {
    let ranges: Vec<_> = permits.iter().map(|(_, range)| range.clone()).collect();
    let bytes = ranges.iter().map(|range| range.end - range.start).sum();
    let read = async {
        let reservation = cache
            .memory()
            .reserve(bytes)
            .await
            .map_err(|e| Error::new(ErrorKind::ResourceExhausted, format!("{}: Bloom filters: {e}", footer.object.url())))?;
        Ok((reservation, footer.object.ranges(footer.version(), &ranges, &limits, &meter).await?))
    };
    match read.await {
        Ok((mut reservation, segments)) => {
            for (permit, range) in permits {
                let share = reservation.split(range.end - range.start);
                let filter = segments.get(range).and_then(|bytes| parse(&bytes));
                let weight = filter.as_ref().map_or(0, |filter| filter.num_blocks() as u64 * BLOCK_BYTES) + 64;
                permit.complete(filter, weight, share);
            }
        }
        Err(error) => permits.into_iter().for_each(|(permit, _)| permit.fail(Error::clone(&error))),
    }
}

/// The byte range of a filter; `None` if there is none, or if the footer does not state its length.
fn filter_range(footer: &Footer, row_group: u32, leaf: usize) -> Option<Range<u64>> {
    let chunk = footer.metadata.row_group(row_group as usize).column(leaf);
    let start = u64::try_from(chunk.bloom_filter_offset()?).ok()?;
    let len = u64::try_from(chunk.bloom_filter_length()?).ok()?;
    let end = start.checked_add(len)?;
    (len > 0 && len <= MAX_BYTES && end <= footer.size).then_some(start..end)
}

fn parse(bytes: &[u8]) -> BloomFilter {
    Sbbf::from_bytes(bytes).ok().filter(|filter| filter.num_blocks() > 0)
}
