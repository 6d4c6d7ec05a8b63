//! The keys and entries of cached chunks, and the tiers that hold them.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};

use flightcache_base::telemetry::metrics::Metrics;
use flightcache_piece::{Chunk, PieceList};
use flightcache_proto::{Error, ObjectId, Part, Result, Slot};
use flightcache_tiers::disk::DiskCache;
use flightcache_tiers::memory::{Cache, CacheKey, Entry, Memory, Pinned};

use super::float_bounds::FloatBounds;
use super::pages::{Block, PageHistory, PartCosts};
use super::resident::Surveys;
use super::tier_times::TierTimes;
use super::whole_objects::WholeObjects;
use crate::footers::{Footer, FooterCache, Reading};

/// Approximate bytes that a resident chunk takes in addition to its data: keys, list links and headers.
pub(crate) const CHUNK_OVERHEAD_BYTES: u64 = 512;
/// Maximum number of cache partitions, and so of locks, over which the chunks of one object are spread.
const PARTITIONS_PER_OBJECT: u32 = 16;

/// One column or field of one row group of one object version, or some of its pages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChunkKey {
    /// The object and its version.
    pub object: Arc<ObjectId>,
    /// The number of the row group in the object.
    pub row_group: u32,
    /// The number of the column in the file. Top-level columns are numbered first, followed by nested fields. The two highest
    /// bits hold the decoding mode ([`Reading`]), so that chunks decoded as different types have different keys.
    pub column: u32,
    /// Whether the entry holds only some pages of the chunk.
    pub is_preview: bool,
}

impl ChunkKey {
    const READING_BIT: u32 = 30;

    pub fn new(object: &Arc<ObjectId>, row_group: u32, column: usize, reading: Reading) -> Self {
        let column = column as u32 | (reading as u32) << Self::READING_BIT;
        Self { object: Arc::clone(object), row_group, column, is_preview: false }
    }

    pub(crate) fn file_column(&self) -> usize {
        Self::column_of(self.column)
    }

    /// Extracts the file column from a value of [`ChunkKey::column`].
    pub(crate) fn column_of(column: u32) -> usize {
        column as usize % (1 << Self::READING_BIT)
    }
}

impl CacheKey for ChunkKey {
    /// Puts all chunks of a row group in one partition, and the chunks of an object in a few, so that an invalidation visits only
    /// these partitions.
    fn partition_hash(&self) -> u64 {
        partition_hash(&self.object.url, self.row_group)
    }
}

fn partition_hash(url: &str, row_group: u32) -> u64 {
    u64::from(Slot::of(url, Part::Footer).get()) + u64::from(row_group % PARTITIONS_PER_OBJECT)
}

/// A chunk that is cached in memory, with its usage state.
#[derive(Debug)]
pub(crate) struct ResidentChunk {
    pub(super) chunk: Chunk,
    /// Number of requests that have used the chunk.
    pub(super) uses: AtomicU32,
    /// Whether a request other than the loading request has used the chunk, which makes it worth writing to disk.
    pub(super) is_reused: AtomicBool,
    /// Whether the chunk was already scheduled to be encoded and written to disk.
    pub(super) is_settled: AtomicBool,
    /// Whether encoding is scheduled, and no task has begun it yet.
    pub(super) awaits_encoding: AtomicBool,
    /// Number of requests that `Encoder::encode_if_shared` has counted for this chunk.
    pub(super) readers: AtomicU32,
    /// Locked while the chunk is being encoded. Only spawned tasks take this lock, so a paused or cancelled request never holds it.
    pub(super) encoding: tokio::sync::Mutex<()>,
    /// Whether the chunk permanently keeps its Parquet pages, because encoding failed or would make it too large.
    pub(super) stays_parquet: AtomicBool,
    /// Number of bytes by which encoding would enlarge the chunk. It is set if encoding was abandoned for lack of room, and
    /// encoding is retried once that much room is available.
    pub(super) growth_bytes: AtomicU64,
    pub(super) history: PageHistory,
    pub(super) float_bounds: OnceLock<Option<FloatBounds>>,
    /// The chunk whose memory this chunk shares, if this chunk is a view of a field.
    pub(super) _viewed: Option<PinnedChunk>,
    /// Keeps alive the buffers that this chunk points into, if the chunk was assembled from partial reads.
    pub(super) _blocks: Vec<Block>,
}

/// A chunk that stays in memory while this is held.
#[derive(Clone, Debug)]
pub struct PinnedChunk(pub(super) Pinned<ResidentChunk>);

impl std::ops::Deref for PinnedChunk {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.0.chunk
    }
}

pub(super) type ChunkCache = Cache<ChunkKey, ResidentChunk, Error>;

/// The chunks in memory and on disk. This type loads nothing from peers or from the object store.
pub struct Tiers {
    pub(super) chunks: Arc<ChunkCache>,
    pub(crate) whole_objects: WholeObjects,
    pub(super) memory: Arc<Memory>,
    pub(super) disk: Arc<DiskCache>,
    pub(super) footers: Arc<FooterCache>,
    pub(super) tier_times: TierTimes,
    pub(super) part_costs: PartCosts,
    pub(super) surveys: Surveys,
    pub(super) metrics: Arc<Metrics>,
}

impl Tiers {
    /// Returns a whole chunk if it is in memory. Does not count as a cache access.
    pub(crate) fn whole_in_memory(&self, footer: &Footer, row_group: u32, column: usize) -> Option<PinnedChunk> {
        self.chunks.peek(&ChunkKey::new(footer.id.as_ref()?, row_group, column, footer.reading(column))).map(PinnedChunk)
    }

    /// Wraps values that a scan has computed in a chunk whose memory is accounted, but which is not cached.
    pub(crate) fn computed_chunk(&self, pieces: PieceList, weight_bytes: u64) -> PinnedChunk {
        PinnedChunk(self.chunks.detached(ResidentChunk::new(Chunk::Pieces(pieces)), weight_bytes))
    }

    /// Returns the statistics of the in-memory chunk cache.
    pub fn stats(&self) -> flightcache_tiers::memory::CacheStats {
        self.chunks.stats()
    }

    /// Invalidates the chunks of matching object versions, in memory and on disk. `urls`, if known, narrows the search.
    ///
    /// Returns the number and the bytes of the chunks that were in memory, and `Ok` if no invalidated chunk can reappear after a
    /// restart.
    pub(crate) async fn invalidate_if(
        &self,
        urls: Option<&[&str]>,
        matches: impl Fn(&ObjectId) -> bool + Send + Sync,
    ) -> ((u64, u64), Result<()>) {
        self.whole_objects.invalidate_if(&matches);
        self.part_costs.invalidate_if(&matches);
        // Invalidate the memory cache twice: now, and again together with the disk cache once the disk's index is loaded. The
        // second pass catches chunks that were moving between disk and memory.
        let is_invalid = |key: &ChunkKey| matches(&key.object);
        let hashes = |url| (0..PARTITIONS_PER_OBJECT).map(move |row_group| partition_hash(url, row_group));
        let in_memory = || match urls {
            Some(urls) => self.chunks.remove_among(urls.iter().copied().flat_map(hashes), is_invalid),
            None => self.chunks.remove_if(is_invalid),
        };
        let at_once = in_memory();
        let (later, forgotten) = self.disk.forget(urls, &matches, in_memory).await;
        ((at_once.0 + later.0, at_once.1 + later.1), forgotten)
    }

    /// Calls `visit` with every resident chunk. Does not count as a cache access.
    pub(crate) fn for_each_resident(&self, mut visit: impl FnMut(&ChunkKey, &Chunk, u64)) {
        self.chunks.for_each_resident(|key, entry: &Entry<ResidentChunk>| {
            if !key.is_preview {
                visit(key, &entry.chunk, entry.weight_bytes());
            }
        });
    }

    /// Wraps a chunk whose memory is accounted, but which is not cached.
    pub(crate) fn detached(&self, chunk: Chunk) -> PinnedChunk {
        let resident = ResidentChunk::new(chunk);
        let weight_bytes = resident.weight_bytes();
        PinnedChunk(self.chunks.detached(resident, weight_bytes))
    }

    pub(crate) fn put(&self, key: &ChunkKey, request: u64, chunk: Chunk) {
        let resident = ResidentChunk::new(chunk);
        let weight_bytes = resident.weight_bytes();
        self.chunks.put(key, request, resident, weight_bytes);
    }

    pub(crate) fn remove(&self, key: &ChunkKey) {
        self.chunks.remove(key);
    }

    /// Returns whether `bytes` more fit in memory beside `key` without an eviction.
    pub(crate) fn may_grow(&self, key: &ChunkKey, bytes: u64) -> bool {
        self.chunks.may_grow(key, bytes)
    }
}
