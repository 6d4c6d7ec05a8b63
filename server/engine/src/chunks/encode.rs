//! Converts a cached chunk from Parquet to the cache's own encoding once a second request uses it, and writes it to disk. Both
//! happen in the background.
//!
//! Encoding a chunk takes twice as long as decoding it, and makes all later uses several times as fast.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arrow::datatypes::{DataType, Field};
use flightcache_base::telemetry::meter::background;
use flightcache_guard::Payer;
use flightcache_piece::{Chunk, Encoding, ParquetChunk, PieceList};
use flightcache_proto::Result;
use flightcache_tiers::disk::{RecordKey, WriteReason};
use flightcache_tiers::memory::{Pinned, Reservation};
use futures::future::join_all;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::pins::chunk_key;
use super::row_group::RowGroupRef;
use super::savings::Usage;
use super::tiers::{ChunkKey, PinnedChunk, ResidentChunk, Tiers};
use crate::cores::Cores;
use crate::footers::{FileSchema, FooterSummary, panicked};

/// Maximum ratio of a chunk's re-encoded size to its Parquet size. Re-encoded chunks are faster to read, but that gain is lost
/// if they grow so much that the data no longer fits in the cache.
const MAX_GROWTH: u64 = 4;
/// Maximum ratio of a chunk's Arrow size to its Parquet size. Encoding is abandoned beyond it, which bounds the work.
const MAX_UNFOLDING: u64 = 256;
/// Arrow size in bytes that a chunk may always reach, regardless of `MAX_UNFOLDING`.
const MIN_UNFOLDED_BYTES: u64 = 64 << 20;

/// Maximum time for which the encoding of a chunk is delayed while scans keep all cores busy.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a delayed encoding checks for an idle core.
const DELAY_STEP: Duration = Duration::from_millis(5);
/// Number of cores that a scan keeps busy: one decodes, and one sends.
const CORES_PER_SCAN: usize = 2;
/// Number of requests that receive a chunk as Parquet pages before the next request waits for the chunk to be encoded.
const MAX_PARQUET_READERS: u32 = 2;

/// Maximum number of chunks on disk that wait to be encoded. A chunk that finds the queue full is queued by a later read.
const MAX_QUEUED: usize = 1_024;
const MAX_TRIED: NonZeroUsize = NonZeroUsize::new(16 * MAX_QUEUED).unwrap();

/// The queue of chunks on disk that wait to be encoded.
pub(crate) struct DiskEncodings {
    queue: Arc<Semaphore>,
    /// The chunks that must not be queued for encoding again, because they are already queued or will remain in Parquet form.
    /// The lock is never held across an await, and no other lock is taken while it is held.
    tried: Mutex<LruCache<ChunkKey, ()>>,
}

impl DiskEncodings {
    pub(super) fn new() -> Self {
        Self { queue: Arc::new(Semaphore::new(MAX_QUEUED)), tried: Mutex::new(LruCache::sparse(MAX_TRIED)) }
    }
}

/// The outcome of encoding a chunk.
enum EncodeOutcome {
    Pieces(PieceList, Reservation),
    /// The decoded chunk is too large.
    TooLarge,
    /// There is no memory to spare for the encoding.
    Postponed,
}

/// Converts chunks from Parquet to the cache's own encoding.
pub struct Encoder {
    pub(super) tiers: Arc<Tiers>,
    pub(super) usage: Arc<Usage>,
    pub(super) cores: Arc<Cores>,
    /// Limits the number of chunks that are encoded concurrently.
    pub(super) encoders: Semaphore,
    pub(super) disk_encodings: DiskEncodings,
}

impl Encoder {
    /// Handles the reuse of a chunk: encodes the chunk in a background task if it is cached as Parquet, and writes it to disk.
    pub(super) fn settle_later(self: &Arc<Self>, key: &ChunkKey, entry: &Pinned<ResidentChunk>, group: &RowGroupRef) {
        self.settle(key, entry, &group.footer.file_schema);
    }

    /// Like [`Self::settle_later`], for the resident chunks of the file columns `columns`. Does not count as a cache access.
    pub(crate) fn settle_resident(self: &Arc<Self>, footer: &FooterSummary, row_group: u32, columns: &[usize]) {
        let key = |column: usize| Some(ChunkKey::new(footer.id.as_ref()?, row_group, column, footer.reading(column)?));
        for key in columns.iter().flat_map(|&column| footer.schema.with_enclosing(column)).filter_map(key) {
            if let Some(entry) = self.tiers.chunks.peek(&key) {
                self.settle(&key, &entry, &footer.schema);
            }
        }
    }

    /// Encodes a reused chunk and writes it to disk. Returns the encoding task, if this call started one.
    pub(super) fn settle(
        self: &Arc<Self>,
        key: &ChunkKey,
        entry: &Pinned<ResidentChunk>,
        file: &FileSchema,
    ) -> Option<JoinHandle<()>> {
        let growth_bytes = entry.growth_bytes.load(Ordering::Relaxed);
        if growth_bytes > 0 && !self.tiers.chunks.may_grow(key, growth_bytes) {
            return None;
        }
        if entry.is_settled.load(Ordering::Relaxed) || entry.is_settled.swap(true, Ordering::Relaxed) {
            return None;
        }
        entry.is_reused.store(true, Ordering::Relaxed);
        if !matches!(entry.chunk, Chunk::Parquet(_)) {
            self.tiers.write_to_disk(key, entry, WriteReason::Reused, None);
            return None;
        }
        // Read the invalidation counter before checking that the chunk is in memory. An invalidation removes the chunk first
        // and increments the counter afterwards, so this order cannot miss one.
        let forget_count = self.tiers.disk.forget_count();
        let forget_count = self.tiers.is_in_memory(key, entry).then_some(forget_count);
        entry.awaits_encoding.store(true, Ordering::Relaxed);
        let (encoder, key, entry) = (Arc::clone(self), key.clone(), Arc::downgrade(entry));
        let field = file.field(key.file_column())?.clone();
        let due = Instant::now() + MAX_DELAY;
        Some(tokio::spawn(async move {
            // Limit the number of concurrent encoding tasks, so that they rarely delay scans. A task holds no memory while it
            // waits here.
            let Ok(_turn) = encoder.encoders.acquire().await else { return };
            encoder.until_a_core_is_idle(due).await;
            if let Some(entry) = entry.upgrade() {
                encoder.encode_once(&key, &entry, &field, forget_count, background()).await;
            }
        }))
    }

    /// Counts a request that is about to receive `chunks`. If several requests have already received them as Parquet pages, encodes
    /// them immediately and replaces them by their encoded form, so that a burst of requests decodes the pages only once.
    ///
    /// `columns` holds the file column of each chunk. The encoding continues if the caller is cancelled.
    pub(crate) async fn encode_if_shared(self: &Arc<Self>, group: &RowGroupRef, columns: &[usize], chunks: &mut [PinnedChunk]) {
        let earlier_readers = chunks.iter().map(|PinnedChunk(entry)| entry.readers.fetch_add(1, Ordering::Relaxed)).max();
        let is_shared = earlier_readers >= Some(MAX_PARQUET_READERS);
        let Some(object) = group.footer.id.as_ref().filter(|_| is_shared) else { return };
        let mut tasks = Vec::new();
        for (&column, PinnedChunk(entry)) in columns.iter().zip(&*chunks) {
            let key = group.key(object, column);
            let forget_count = self.tiers.disk.forget_count();
            if matches!(entry.chunk, Chunk::Parquet(_)) && self.tiers.is_in_memory(&key, entry) {
                let encoder = Arc::clone(self);
                let entry = Arc::clone(entry);
                let field = group.footer.field(column).clone();
                let payer = group.meter.payer();
                tasks.push(tokio::spawn(
                    async move { encoder.encode_once(&key, &entry, &field, Some(forget_count), payer).await },
                ));
            }
        }
        join_all(tasks).await;
        for (&column, chunk) in columns.iter().zip(chunks) {
            if let Some(cached) = self.tiers.whole_in_memory(&group.footer, group.row_group, column) {
                *chunk = cached;
            }
        }
    }

    /// Runs the scheduled encoding of a chunk, or waits for the task that is already running it.
    async fn encode_once(
        &self,
        key: &ChunkKey,
        entry: &Pinned<ResidentChunk>,
        field: &Field,
        forget_count: Option<u64>,
        payer: Payer,
    ) {
        let _encoding = entry.encoding.lock().await;
        if entry.awaits_encoding.swap(false, Ordering::Relaxed) {
            self.encode_entry(key, entry, field, forget_count, payer).await;
        }
    }

    /// Queues a Parquet chunk that was read from disk to be encoded on disk, whether or not it stays in memory. Returns whether
    /// this call queued the chunk.
    ///
    /// This matters if the data is several times larger than memory. A chunk is then evicted before it can be encoded in
    /// memory, so every later read would have to decode Parquet again.
    pub(super) fn encode_on_disk_later(self: &Arc<Self>, key: &ChunkKey, group: &RowGroupRef) -> bool {
        let Ok(queued) = Arc::clone(&self.disk_encodings.queue).try_acquire_owned() else { return false };
        if !self.tiers.disk.has_room(&key.to_record()) || self.disk_encodings.tried.lock().put(key.clone(), ()).is_some() {
            return false;
        }
        let (encoder, key, rows) = (Arc::clone(self), key.clone(), group.rows());
        let field = group.footer.field(key.file_column()).clone();
        let due = Instant::now() + MAX_DELAY;
        tokio::spawn(async move {
            let _queued = queued;
            let Ok(_turn) = encoder.encoders.acquire().await else { return };
            encoder.until_a_core_is_idle(due).await;
            let entry = match encoder.tiers.chunks.peek(&key) {
                Some(entry) => Some(entry),
                None => encoder.tiers.read_record(&key, field.data_type(), rows).await.map(ResidentChunk::new).map(|chunk| {
                    let weight = chunk.weight_bytes();
                    encoder.tiers.chunks.detached(chunk, weight)
                }),
            };
            if let Some(entry) = entry {
                encoder.encode_entry(&key, &entry, &field, None, background()).await;
                if entry.stays_parquet.load(Ordering::Relaxed) {
                    return;
                }
            }
            encoder.disk_encodings.tried.lock().pop(&key);
        });
        true
    }

    /// Encodes a Parquet chunk. The result replaces the chunk on disk, and in memory if the chunk is resident and may grow.
    async fn encode_entry(
        &self,
        key: &ChunkKey,
        entry: &Pinned<ResidentChunk>,
        field: &Field,
        forget_count: Option<u64>,
        payer: Payer,
    ) {
        let Chunk::Parquet(chunk) = &entry.chunk else { return };
        let (pieces, reservation) = match self.encode(key, chunk.clone(), field.data_type(), payer).await {
            Ok(EncodeOutcome::Pieces(pieces, reservation)) => (pieces, reservation),
            Ok(EncodeOutcome::TooLarge) => return self.leave_as_parquet(key, entry, forget_count),
            // A later use may encode the chunk, unless the chunk is evicted first.
            Ok(EncodeOutcome::Postponed) => {
                self.tiers.write_to_disk(key, entry, WriteReason::Reused, forget_count);
                return entry.is_settled.store(false, Ordering::Relaxed);
            }
            // The next request that decodes the chunk reports this error.
            Err(error) => {
                flightcache_base::log!(debug, url = &*key.object.url, row_group = key.row_group, cause = %error, "not encoded");
                return entry.stays_parquet.store(true, Ordering::Relaxed);
            }
        };
        let resident = entry.reshaped(Chunk::Pieces(pieces));
        let weight = resident.weight_bytes();
        if weight > entry.weight_bytes().saturating_mul(MAX_GROWTH) {
            return self.leave_as_parquet(key, entry, forget_count);
        }
        self.usage.encoded_sizes.observe(field.name(), entry.weight_bytes(), weight);
        let is_resident = self.tiers.is_in_memory(key, entry);
        let growth_bytes = weight.saturating_sub(entry.weight_bytes());
        // The encoded chunk may be larger than the original, so check that the cache has room for the difference. If a repeated
        // scan already overflows the cache, the growth would evict another chunk that the scan needs.
        let may_grow = is_resident && self.tiers.chunks.may_grow(key, growth_bytes);
        if is_resident && !may_grow {
            entry.growth_bytes.store(growth_bytes, Ordering::Relaxed);
            entry.is_settled.store(false, Ordering::Relaxed);
        }
        // If the disk is full, writing an encoded copy of this chunk would evict another chunk that a repeated scan still
        // needs.
        let fits_disk = self.tiers.disk.has_room(&key.to_record());
        if may_grow {
            if let Some(encoded) = self.tiers.chunks.replace(key, entry, resident, weight, Some(reservation)) {
                self.tiers.metrics.encoded_chunks.inc();
                let reason = if fits_disk || self.tiers.chunks.is_hot(key) { WriteReason::Improved } else { WriteReason::Reused };
                self.tiers.write_to_disk(key, &encoded, reason, forget_count);
            }
            return;
        }
        drop(reservation);
        if fits_disk
            && self.tiers.write_to_disk(key, &self.tiers.chunks.detached(resident, weight), WriteReason::Improved, forget_count)
        {
            self.tiers.metrics.encoded_chunks.inc();
        } else if is_resident {
            self.tiers.write_to_disk(key, entry, WriteReason::Reused, forget_count);
        } else {
            self.leave_as_parquet(key, entry, forget_count);
        }
    }

    fn leave_as_parquet(&self, key: &ChunkKey, entry: &Pinned<ResidentChunk>, forget_count: Option<u64>) {
        entry.stays_parquet.store(true, Ordering::Relaxed);
        self.tiers.write_to_disk(key, entry, WriteReason::Reused, forget_count);
    }

    /// Waits until a CPU core is idle, or until the deadline `due`. Encoding a chunk earlier would take CPU time from the
    /// running scans, which do not benefit from it.
    async fn until_a_core_is_idle(&self, due: Instant) {
        let is_busy = || usize::try_from(self.tiers.metrics.active_scans.get()).unwrap_or(0) * CORES_PER_SCAN >= self.cores.count;
        while is_busy() && Instant::now() < due {
            tokio::time::sleep(DELAY_STEP).await;
        }
    }

    /// Converts a Parquet chunk to the cache's own encoding, one block of rows at a time. The CPU permit is released between
    /// blocks, so that waiting tasks can run.
    async fn encode(&self, key: &ChunkKey, chunk: ParquetChunk, data_type: &DataType, payer: Payer) -> Result<EncodeOutcome> {
        let most_bytes = (chunk.weight_bytes() as u64).saturating_mul(MAX_UNFOLDING).max(MIN_UNFOLDED_BYTES);
        // The encoded chunk takes about as much memory as the Parquet chunk. Nothing is evicted to make room for it.
        let Some(mut reservation) = self.tiers.memory.try_reserve_free(chunk.weight_bytes() as u64) else {
            return Ok(EncodeOutcome::Postponed);
        };
        let mut encoding = Encoding::begin(&chunk, data_type)?;
        loop {
            if self.tiers.memory.is_awaited() {
                return Ok(EncodeOutcome::Postponed);
            }
            let step = move || {
                let is_over = encoding.step()?;
                Ok((encoding, is_over))
            };
            let stepped = self.cores.compute(Arc::clone(&payer), step).await;
            let is_over;
            (encoding, is_over) = stepped.unwrap_or_else(|panic| Err(panicked(&key.object.url, "encoding", panic)))?;
            if encoding.plain_bytes() as u64 > most_bytes {
                return Ok(EncodeOutcome::TooLarge);
            }
            let more = (encoding.weight_bytes() as u64).saturating_sub(reservation.bytes());
            if !reservation.try_grow(more) {
                return Ok(EncodeOutcome::Postponed);
            }
            if is_over {
                return Ok(EncodeOutcome::Pieces(encoding.finish(), reservation));
            }
        }
    }

    /// Converts the in-memory chunks among `keys` from Parquet to the cache's own encoding. Normally that happens only when a
    /// chunk is used a second time.
    pub(crate) async fn encode_resident(self: &Arc<Self>, keys: Vec<RecordKey>) {
        let begin = |key: RecordKey| {
            let chunk = chunk_key(&key)?;
            let entry = self.tiers.chunks.peek(&chunk)?;
            let (footer, _) = self.tiers.footers.resident_of(&key.object.url)?;
            (footer.id.as_ref() == Some(&key.object)).then(|| self.settle(&chunk, &entry, &footer.schema))?
        };
        futures::future::join_all(keys.into_iter().filter_map(begin).collect::<Vec<_>>()).await;
    }
}
