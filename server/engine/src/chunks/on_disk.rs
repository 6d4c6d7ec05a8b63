//! The disk tier, between memory and the other servers. It stores chunks in the same encoding as memory.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use arrow::buffer::Buffer;
use arrow::datatypes::DataType;
use flightcache_piece::{Chunk, read_chunks};
use flightcache_proto::Error;
use flightcache_tiers::disk::{DiskCache, RecordKey, RecordPart, WriteReason};
use flightcache_tiers::memory::{Pinned, Reservation, WALK_PAUSE_FACTOR};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::load::{ChunkLoader, ChunkPermit};
use super::row_group::RowGroupRef;
use super::tiers::{ChunkCache, ChunkKey, ResidentChunk, Tiers};
use crate::footers::{FooterCache, FooterSummary};

/// Maximum time to wait for the disk to accept one batch of chunks when the memory cache is written to disk.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two passes that write reused chunks to disk. The disk cache syncs its open file within half a
/// minute, so a reused chunk is durable within a minute.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Returns the reused chunks that are in memory but not on disk, the most used first.
///
/// The first chunk of each object is included even if it is on disk, so that the caller also writes any missing footer. The
/// list is limited to half of the disk's capacity, because more chunks would keep evicting each other.
fn missing_on_disk(chunks: &ChunkCache, disk: &DiskCache) -> Vec<ChunkKey> {
    let mut reused = Vec::new();
    chunks.for_each_resident(|key, entry| {
        if entry.is_reused.load(Ordering::Relaxed) {
            reused.push((entry.uses.load(Ordering::Relaxed), entry.weight_bytes(), key.clone()));
        }
    });
    reused.sort_by_key(|(uses, ..)| Reverse(*uses));
    let mut bytes = 0;
    let fitting = reused.into_iter().take_while(|(_, weight_bytes, _)| {
        bytes += weight_bytes;
        bytes <= disk.capacity_bytes() / 2
    });
    let mut objects = HashSet::new();
    fitting
        .map(|(.., key)| key)
        .filter(|key| objects.insert(Arc::as_ptr(&key.object)) || !disk.has_or_expects(&key.to_record()))
        .collect()
}

impl ChunkKey {
    pub(crate) fn to_record(&self) -> RecordKey {
        let part = RecordPart::Chunk { row_group: self.row_group, column: self.column };
        RecordKey { object: Arc::clone(&self.object), part }
    }
}

/// Returns a function that checks whether the chunk or footer of a disk record is in memory.
pub(super) fn is_resident(
    chunks: &Arc<ChunkCache>,
    footers: &Arc<FooterCache>,
) -> impl Fn(&RecordKey) -> bool + Clone + Send + Sync + 'static {
    // The references are weak because both caches hold the disk cache, which holds this closure.
    let (chunks, footers) = (Arc::downgrade(chunks), Arc::downgrade(footers));
    move |record| {
        let RecordPart::Chunk { row_group, column } = record.part else {
            return footers.upgrade().is_some_and(|footers| footers.resident_of(&record.object.url).is_some());
        };
        let key = ChunkKey { object: Arc::clone(&record.object), row_group, column, is_preview: false };
        chunks.upgrade().is_some_and(|chunks| chunks.peek(&key).is_some())
    }
}

impl ChunkLoader {
    /// Loads the requested chunks that are on disk, and delivers them to their waiters. Returns the load permits of the chunks
    /// that must be fetched elsewhere.
    pub(super) async fn load_from_disk(
        self: &Arc<Self>,
        group: &RowGroupRef,
        permits: Vec<ChunkPermit>,
        reservation: &mut Reservation,
    ) -> Vec<ChunkPermit> {
        // An object that arrived whole with its footer is already in memory.
        if !self.tiers.disk.is_enabled() || self.tiers.whole_objects.has(&group.footer) {
            return permits;
        }
        let (mut missing, mut found, mut bytes) = (Vec::new(), Vec::new(), 0);
        for permit in permits {
            match self.tiers.disk.record_bytes(&permit.key().to_record()) {
                Some(record_bytes) => {
                    bytes += record_bytes;
                    found.push(permit);
                }
                None => missing.push(permit),
            }
        }
        let is_pinned = |permit: &ChunkPermit| self.tiers.disk.is_pinned(&permit.key().to_record());
        if found.is_empty() || self.tiers.tier_times.is_disk_slower(bytes) && !found.iter().any(is_pinned) {
            self.tiers.metrics.disk_skipped.with_label_values(&["slower"]).inc_by(found.len() as u64);
            missing.append(&mut found);
            return missing;
        }
        let started = Instant::now();
        let mut reads: FuturesUnordered<_> = found
            .into_iter()
            .map(|permit| {
                let column = permit.key().file_column();
                let share = reservation.split(group.weight_bytes(&[column]));
                async move {
                    let Some(chunk) = self.tiers.chunk_on_disk(group, permit.key()).await else { return Some((permit, share)) };
                    let key = permit.key().clone();
                    let resident = ResidentChunk::new(chunk);
                    let weight = resident.weight_bytes();
                    let entry = permit.complete(resident, weight, share);
                    // A chunk is normally encoded on its second use. This chunk came from the disk cache, so it has been used
                    // before and qualifies now.
                    if matches!(entry.chunk, Chunk::Parquet(_)) && self.encoder.encode_on_disk_later(&key, group) {
                        entry.is_reused.store(true, Ordering::Relaxed);
                        entry.is_settled.store(true, Ordering::Relaxed);
                    } else {
                        self.encoder.settle_later(&key, &entry, group);
                    }
                    None
                }
            })
            .collect();
        while let Some(failed) = reads.next().await {
            if let Some((permit, share)) = failed {
                self.tiers.metrics.disk_skipped.with_label_values(&["failed"]).inc();
                reservation.merge(share);
                missing.push(permit);
            }
        }
        drop(reads);
        self.tiers.tier_times.disk.observe(bytes, started.elapsed());
        missing
    }
}

impl Tiers {
    async fn chunk_on_disk(&self, group: &RowGroupRef, key: &ChunkKey) -> Option<Chunk> {
        let chunk = self.read_record(key, group.footer.field(key.file_column()).data_type(), group.rows()).await?;
        self.metrics.disk_chunks.inc_by(group.meter.as_demand(1));
        group.meter.chunks_from_disk.fetch_add(1, Ordering::Relaxed);
        Some(chunk)
    }

    pub(super) async fn read_record(&self, key: &ChunkKey, data_type: &DataType, rows: usize) -> Option<Chunk> {
        let types = [data_type.clone()];
        let memory = Arc::clone(&self.memory);
        let parse = move |set: Buffer| {
            // Account for the raw bytes read from disk. The existing reservation covers only the chunk that is parsed from
            // them.
            let _record = memory.charge(set.len() as u64);
            let chunk = read_chunks(&set, rows, &types)?.pop().ok_or_else(|| Error::internal("a record without a chunk"))?;
            // Copy encoded blocks, because each would otherwise keep the whole read buffer alive. Parquet pages use the whole
            // buffer anyway, so they need no copy.
            if matches!(chunk, Chunk::Parquet(_)) { Ok(chunk) } else { chunk.into_own_memory() }
        };
        self.disk.read(&key.to_record(), parse).await
    }

    /// Reads the chunks of file columns that are on disk without caching them, for readers that memory has no room for.
    pub(super) async fn chunks_on_disk(&self, group: &RowGroupRef, columns: &[usize]) -> HashMap<usize, Chunk> {
        let Some(object) = &group.footer.id else { return HashMap::new() };
        let reads = columns.iter().map(|&column| {
            let key = group.key(object, column);
            async move { Some((column, self.chunk_on_disk(group, &key).await?)) }
        });
        futures::future::join_all(reads).await.into_iter().flatten().collect()
    }

    /// Returns the total size in bytes of the chunks of these columns that are on disk.
    pub(super) fn bytes_on_disk(&self, group: &RowGroupRef, columns: &[usize]) -> u64 {
        let Some(object) = &group.footer.id else { return 0 };
        columns.iter().filter_map(|&column| self.disk.record_bytes(&group.key(object, column).to_record())).sum()
    }

    /// Returns whether a chunk is in memory or on disk.
    pub fn has(&self, key: &ChunkKey) -> bool {
        self.chunks.peek(key).is_some() || self.disk.record_bytes(&key.to_record()).is_some()
    }

    /// Returns whether a column's chunk is cached, by itself or as part of an enclosing column.
    pub(crate) fn has_whole(&self, footer: &FooterSummary, row_group: u32, column: usize) -> bool {
        footer.schema.with_enclosing(column).filter_map(|column| key_of(footer, row_group, column)).any(|key| self.has(&key))
    }

    /// Returns whether a column's chunk, or any of its pages, is cached.
    pub(crate) fn has_any_of(&self, footer: &FooterSummary, row_group: u32, column: usize) -> bool {
        let has_pages = |key: ChunkKey| self.has_pages_of(&ChunkKey { is_preview: true, ..key });
        self.has_whole(footer, row_group, column) || key_of(footer, row_group, column).is_some_and(has_pages)
    }

    /// Returns whether `entry` is the entry that is currently resident under `key`.
    pub(super) fn is_in_memory(&self, key: &ChunkKey, entry: &Pinned<ResidentChunk>) -> bool {
        self.chunks.peek(key).is_some_and(|resident| Arc::ptr_eq(&resident, entry))
    }

    /// Queues a chunk to be written to disk if that is worthwhile, and returns whether the disk accepted the write.
    ///
    /// `forget_count` is an earlier value of the disk's invalidation counter. If the counter has changed and the chunk is no
    /// longer in memory, the chunk may be invalid and is not written. The caller must read the counter before loading the
    /// chunk, or while the chunk is in memory.
    pub(super) fn write_to_disk(
        &self,
        key: &ChunkKey,
        entry: &Pinned<ResidentChunk>,
        reason: WriteReason,
        forget_count: Option<u64>,
    ) -> bool {
        if !self.disk.is_enabled() || key.is_preview {
            return false;
        }
        // Do not write a chunk that was invalidated in the meantime. An invalidation removes the chunk from memory and from
        // disk, so a chunk that is still in either place is valid.
        let is_wanted = |is_on_disk: bool| {
            let is_improved = is_on_disk && reason == WriteReason::Improved;
            is_improved || forget_count == Some(self.disk.forget_count()) || self.is_in_memory(key, entry)
        };
        // If the memory cache had no room for a newly loaded chunk, the queued disk write must not keep that chunk in memory.
        // The write then holds only a weak reference, and is skipped if all readers have dropped the chunk.
        let is_kept = reason != WriteReason::Loaded || self.is_in_memory(key, entry);
        let (kept, read) = (is_kept.then(|| Arc::clone(entry)), Arc::downgrade(entry));
        let parts = move || {
            let entry = kept
                .or_else(|| read.upgrade())
                .ok_or_else(|| Error::internal("the chunk was freed before the write: its readers have let it go"))?;
            super::pages::to_record(&entry.chunk)
        };
        self.disk.write(&key.to_record(), entry.weight_bytes(), reason, is_wanted, parts)
    }

    /// Periodically writes reused chunks that are in memory but missing from the disk, for example because the disk was busy,
    /// full, or over its write rate limit. Runs for as long as it is polled.
    pub async fn catch_up_disk(&self) {
        let mut pause = CATCH_UP_INTERVAL;
        while self.disk.is_enabled() {
            tokio::time::sleep(pause).await;
            self.disk.retry_tombstones().await;
            pause = CATCH_UP_INTERVAL.max(self.write_reused().await * WALK_PAUSE_FACTOR);
        }
    }

    /// Writes reused chunks that are not on disk, and their footers. Returns how long it took to find them.
    pub(crate) async fn write_reused(&self) -> Duration {
        let started = Instant::now();
        let (chunks, disk) = (Arc::clone(&self.chunks), Arc::clone(&self.disk));
        let missing = tokio::task::spawn_blocking(move || missing_on_disk(&chunks, &disk)).await.unwrap_or_default();
        let took = started.elapsed();
        let write = async {
            for key in missing {
                tokio::task::consume_budget().await;
                while self.disk.is_busy() {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                let Some(entry) = self.chunks.peek(&key) else { continue };
                self.footers.write_reused(&key.object.url);
                self.write_to_disk(&key, &entry, WriteReason::Reused, None);
            }
        };
        // Use a timeout, because the disk may stay busy indefinitely. The next pass continues with the chunks that are still
        // unwritten.
        let _late = tokio::time::timeout(CATCH_UP_INTERVAL.max(took * WALK_PAUSE_FACTOR), write).await;
        took
    }

    /// Writes the resident chunks that are not on disk yet, hottest first, for as long as it is polled.
    pub async fn persist(&self) {
        if !self.disk.is_enabled() {
            return;
        }
        let (mut written, started) = (0, Instant::now());
        for key in self.hottest_first() {
            if self.disk.record_bytes(&key.to_record()).is_some() {
                continue;
            }
            let Some(entry) = self.chunks.peek(&key) else { continue };
            if self.disk.is_busy() {
                let _late = tokio::time::timeout(FLUSH_TIMEOUT, self.disk.flush()).await;
            }
            written += u64::from(self.write_to_disk(&key, &entry, WriteReason::Leaving, None));
        }
        self.disk.flush().await;
        flightcache_base::log!(info, chunks = written, elapsed_ms = started.elapsed().as_millis() as u64, "written to disk");
    }
}

fn key_of(footer: &FooterSummary, row_group: u32, column: usize) -> Option<ChunkKey> {
    Some(ChunkKey::new(footer.id.as_ref()?, row_group, column, footer.reading(column)?))
}
