//! Reports each use of a chunk or page, with its encoded size, to the simulations that estimate the effect of other cache
//! sizes.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_proto::Populate;
use flightcache_tiers::sizing::{ChunkUse, Sizing};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::row_group::RowGroupRef;
use super::savings::Usage;
use super::tiers::ChunkKey;

const COLUMN_SLOTS: usize = 1_024;

/// The total size of chunks before and after re-encoding, indexed by a hash of the column name. Simulations of a larger cache
/// use the ratio to estimate the size of chunks that the real cache never encodes.
pub(crate) struct EncodedSizes(Box<[[AtomicU64; 2]]>);

impl Default for EncodedSizes {
    fn default() -> Self {
        Self((0..COLUMN_SLOTS).map(|_| Default::default()).collect())
    }
}

impl EncodedSizes {
    pub(super) fn observe(&self, column: &str, loaded_bytes: u64, encoded_bytes: u64) {
        let [loaded, encoded] = self.of(column);
        loaded.fetch_add(loaded_bytes, Ordering::Relaxed);
        encoded.fetch_add(encoded_bytes, Ordering::Relaxed);
    }

    fn estimate(&self, column: &str, loaded_bytes: u64) -> u64 {
        let [loaded, encoded] = self.of(column).each_ref().map(|sum| sum.load(Ordering::Relaxed) as f64 + 1.0);
        (loaded_bytes as f64 * encoded / loaded) as u64
    }

    fn of(&self, column: &str) -> &[AtomicU64; 2] {
        &self.0[xxh3_64(column.as_bytes()) as usize % COLUMN_SLOTS]
    }
}

impl Usage {
    pub(crate) fn sizing(&self) -> &Sizing {
        &self.sizing
    }

    /// Reports a request's use of chunks to the simulations of other cache sizes. Pinned chunks are omitted, because they stay
    /// cached at any size.
    pub(super) fn sample(&self, group: &RowGroupRef, keys: &[ChunkKey]) {
        let Some(ChunkKey { object, .. }) = keys.first().filter(|_| group.populate == Populate::Auto) else { return };
        let seed = xxh3_64_with_seed(object.url.as_bytes(), object.footer);
        let capacity_bytes = self.tiers.memory.capacity_bytes();
        let sampled = |key: &ChunkKey| {
            let column = key.file_column();
            let hash = xxh3_64_with_seed(&(u64::from(key.row_group) << 32 | u64::from(key.column)).to_le_bytes(), seed);
            let loaded_bytes = group.weight_bytes(&[column]);
            let store_bytes = group.footer.compressed_bytes(key.row_group, column);
            let used = ChunkUse { hash, store_bytes, loaded_bytes, encoded_bytes: loaded_bytes };
            let is_seen =
                used.is_sampled(capacity_bytes) && !self.tiers.chunks.residency(key).is_some_and(|(_, is_pinned)| is_pinned);
            is_seen.then(|| ChunkUse {
                encoded_bytes: self.encoded_sizes.estimate(group.footer.field(column).name(), loaded_bytes),
                ..used
            })
        };
        self.record_uses(group, &keys.iter().filter_map(sampled).collect::<Vec<_>>());
    }

    /// Records the Parquet pages that a request read, for the simulations that estimate how a smaller or larger cache would
    /// perform. Pages are cached as they are, so their cached size equals their size in the file.
    pub(super) fn sample_ranges(&self, group: &RowGroupRef, ranges: &[Range<u64>]) {
        let Some(object) = group.footer.id.as_ref().filter(|_| group.populate == Populate::Auto) else { return };
        let seed = !xxh3_64_with_seed(object.url.as_bytes(), object.footer);
        let used = |range: &Range<u64>| {
            let hash = xxh3_64_with_seed(&range.start.to_le_bytes(), seed);
            let bytes = range.end - range.start;
            ChunkUse { hash, store_bytes: bytes, loaded_bytes: bytes, encoded_bytes: bytes }
        };
        let is_sampled = |used: &ChunkUse| used.is_sampled(self.tiers.memory.capacity_bytes());
        self.record_uses(group, &ranges.iter().map(used).filter(is_sampled).collect::<Vec<_>>());
    }

    fn record_uses(&self, group: &RowGroupRef, uses: &[ChunkUse]) {
        if !uses.is_empty() && !group.meter.is_speculative() {
            let other_bytes = self.tiers.memory.usage().resident.saturating_sub(self.tiers.chunks.resident_bytes());
            self.sizing.record(group.request, uses, other_bytes);
        }
    }
}
