//! Reads a few rows of chunks that are on disk, by reading only the pieces or pages that contain the rows.
//!
//! 1. The head of each record says where its rows are (`record.rs`). If the rows need more than half of a chunk, it is loaded
//!    whole.
//! 2. The other columns are loaded. Then the parts are read, each with its checksums.
//! 3. Pieces become a chunk whose other rows are NULL, and pages become a window's short chunk. Neither is cached.
//! 4. Once the parts have cost half of the chunk's size, the chunk is loaded whole. If that would evict other chunks, the
//!    threshold is four times the chunk's size.
//!
//! After any failure, the columns are read as if there were no parts. The task belongs to the request, and is aborted with it.
//!
//! Tests: `ci/tests/test_disk_parts.py`.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::new_null_array;
use arrow::buffer::Buffer;
use bytes::Bytes;
use flightcache_piece::{Chunk, PIECE_ROWS, Piece, Selection, read_piece};
use flightcache_proto::Result;
use flightcache_proto::chunks::PieceFormat;
use flightcache_tiers::disk::MIN_PARTED_BYTES;
use flightcache_tiers::memory::Reservation;
use futures::future::join_all;

use super::PageReader;
use super::estimate::WantedRows;
use super::leaf::{LeafPages, LeafWindow};
use super::needed::MAX_SHARE;
use super::record::{RecordHead, head_end};
use super::window::{Block, lacked};
use crate::chunks::fields::view;
use crate::chunks::row_group::RowGroupRef;
use crate::chunks::tiers::{ChunkKey, PinnedChunk, ResidentChunk};

/// Size in bytes of the initial read for the header of a disk record. Most headers are shorter than this.
const HEAD_BYTES: u64 = 4 << 10;
/// If loading a whole chunk would evict other chunks, it is loaded only after partial reads of it have added up to this
/// multiple of its size.
const MAX_COST_FACTOR: u64 = 4;
/// One partial read from disk should take at most `1 / MEMORY_SHARE` of the memory limit. If the selected rows need more, fewer
/// rows are read at a time.
const MEMORY_SHARE: u64 = 8;
/// Maximum number of times that a request waits for memory again because other requests took the freed memory first.
const MAX_WAITS: usize = 4;
/// Approximate size in bytes of the array of NULLs that stands in for the rows that are not read.
const GAP_BYTES: u64 = 64 << 10;

/// A column within a disk record, which is the record of the column itself or of an enclosing column.
struct StoredColumn {
    column: usize,
    key: ChunkKey,
    record_bytes: u64,
    checksum: u64,
    head: RecordHead,
    /// The page locations of each Parquet leaf column. Empty if the chunk is stored in the cache's own encoding instead of as
    /// Parquet.
    leaves: HashMap<usize, LeafPages>,
}

/// A byte range to read from a disk record. The tuple holds the index of the encoded block or Parquet leaf column, the offset
/// in the original object (0 for an encoded block), and the range within the record.
type Part = (usize, u64, Range<u64>);

impl StoredColumn {
    fn windows(&self, rows: &Selection) -> Vec<(usize, LeafWindow)> {
        self.leaves.iter().map(|(number, leaf)| (*number, leaf.window(rows, u64::MAX))).collect()
    }

    fn parts(&self, rows: &Selection) -> Vec<Part> {
        let mut parts = Vec::new();
        for (leaf, window) in self.windows(rows) {
            let located = lacked(&[], &window.ranges).into_iter().flat_map(|range| self.head.locate(range));
            parts.extend(located.map(|(start, range)| (leaf, start, range)));
        }
        let mut end = 0;
        for (at, (piece, range)) in self.head.pieces.iter().zip(&self.head.buffers).enumerate() {
            let start = end;
            end += piece.rows as usize;
            parts.extend((self.leaves.is_empty() && rows.has_any(start..end)).then(|| (at, 0, range.clone())));
        }
        parts
    }

    fn bytes(&self, rows: &Selection) -> u64 {
        self.parts(rows).iter().map(|(.., range)| range.end - range.start).sum()
    }
}

impl PageReader {
    /// Returns the key of a chunk on disk that contains `column` and supports partial reads, if there is such a chunk.
    pub(crate) fn parted_holder(&self, group: &RowGroupRef, column: usize) -> Option<ChunkKey> {
        let object =
            group.footer.id.as_ref().filter(|_| self.tiers.disk.is_enabled() && !self.tiers.is_at_hand(group, column))?;
        let mut keys = group.footer.with_enclosing(column).map(|outer| group.key(object, outer));
        let (bytes, key) = keys.find_map(|key| Some((self.tiers.disk.record_bytes(&key.to_record())?, key)))?;
        (bytes >= MIN_PARTED_BYTES && !self.tiers.whole_objects.has(&group.footer)).then_some(key)
    }

    /// Like `ChunkLoader::chunks_of_rows`, but reads only the needed parts of chunks on disk. Returns `None` if no column qualifies
    /// for such a partial read.
    pub(super) async fn chunks_of_parts(
        self: Arc<Self>,
        group: RowGroupRef,
        columns: Vec<usize>,
        later: Vec<usize>,
        mut rows: Selection,
    ) -> Result<Option<(Vec<PinnedChunk>, usize)>> {
        let group = &group;
        let heads = join_all(columns.iter().map(|&column| self.stored_column(group, column))).await;
        let needs_windows = self.needs_windows(group, &columns, 0);
        let is_worth_it = |stored: &StoredColumn| {
            let (key, whole) = (&stored.key, stored.record_bytes);
            let max_cost = if self.tiers.chunks.may_grow(key, whole) { whole / MAX_SHARE } else { whole * MAX_COST_FACTOR };
            let is_due =
                whole <= self.tiers.memory.capacity_bytes() / MAX_SHARE && self.tiers.part_costs.get(key) >= Some(max_cost);
            // Always use a partial read if the whole chunk cannot be loaded from disk, because the alternative is a request to
            // the object store.
            needs_windows
                || self.tiers.cached_holder(group, stored.column).is_none()
                || !is_due && stored.bytes(&rows) <= whole / MAX_SHARE
        };
        let stored: Vec<StoredColumn> = heads.into_iter().flatten().filter(is_worth_it).collect();
        let bytes_of = |rows: &Selection| stored.iter().map(|stored| stored.bytes(rows)).sum::<u64>();
        while bytes_of(&rows) > self.tiers.memory.limit_bytes() / MEMORY_SHARE {
            let half = rows.clone().split_front(rows.len().div_ceil(2));
            // Stop halving the rows if that saves few bytes. Both halves then lie mostly in the same pages, which would be read
            // twice.
            if bytes_of(&half) > bytes_of(&rows) / 4 * 3 {
                break;
            }
            rows = half;
        }
        let bytes = bytes_of(&rows);
        if stored.is_empty() || bytes > self.tiers.memory.limit_bytes() / MAX_SHARE {
            return Ok(None);
        }
        let parted: Vec<usize> = stored.iter().map(|stored| stored.column).collect();
        let others: Vec<usize> = columns.iter().copied().filter(|column| !parted.contains(column)).collect();
        for _ in 0..MAX_WAITS {
            let (chunks, count) = self.chunks_or_pages(group, &others, &later, &rows).await?;
            let Some(reserved) = self.tiers.memory.try_reserve(bytes).map(Arc::new) else {
                // Release the chunks before waiting for memory, because requests that hold memory while they wait can deadlock.
                drop(chunks);
                drop(self.tiers.memory.reserve(bytes).await.map_err(|error| group.no_memory(&error))?);
                continue;
            };
            rows.truncate(count);
            let read = join_all(stored.iter().map(|stored| self.read_parts(group, stored, &rows, &reserved))).await;
            let Some(read) = read.into_iter().collect::<Option<Vec<_>>>() else { break };
            self.count_parts(group, &group.uncounted(parted.clone()), &rows);
            let all: HashMap<&usize, PinnedChunk> = parted.iter().zip(read).chain(others.iter().zip(chunks)).collect();
            return Ok(Some((columns.iter().map(|column| all[column].clone()).collect(), count)));
        }
        Ok(None)
    }

    fn count_parts(&self, group: &RowGroupRef, columns: &[usize], rows: &Selection) {
        self.tiers.metrics.disk_chunks.inc_by(group.meter.as_demand(columns.len() as u64));
        group.meter.chunks_from_disk.fetch_add(columns.len() as u64, Ordering::Relaxed);
        group.meter.chunks_missed.fetch_add(columns.len() as u64, Ordering::Relaxed);
        group.looked_up(columns, std::iter::repeat(false));
        let ranges =
            WantedRows { count: rows.len(), end: rows.end(), has_any: |range| rows.has_any(range) }.ranges(group, columns);
        self.usage.sample_ranges(group, &ranges);
        self.usage.count_demand(group, columns, ranges);
    }

    /// Reads the header of the disk cache record that holds `column`. Returns `None` if the record does not support partial
    /// reads.
    async fn stored_column(&self, group: &RowGroupRef, column: usize) -> Option<StoredColumn> {
        let key = self.parted_holder(group, column)?;
        let record = key.to_record();
        let (record_bytes, checksum) = self.tiers.disk.record_identity(&record)?;
        let read = |end: u64| self.tiers.disk.read_ranges(&record, checksum, std::iter::once(0..end).collect(), Ok);
        let mut start = read(HEAD_BYTES).await?.pop()?;
        if head_end(&start) > start.len() {
            start = read(head_end(&start) as u64).await?.pop()?;
        }
        let head = RecordHead::parse(&start)?;
        let chunks = group.footer.metadata.row_group(group.row_group as usize).columns();
        let is_parquet = head.pieces.first()?.form == PieceFormat::Parquet;
        let leaf = |number: usize| Some((number, LeafPages::among(&chunks[number], &head.pages)?));
        let leaves = group.footer.leaves_of(column).filter(|_| is_parquet).map(leaf).collect::<Option<_>>()?;
        Some(StoredColumn { column, key, record_bytes, checksum, head, leaves })
    }

    /// Reads the parts that contain the selected rows, and returns them as a chunk. The chunk holds `reserved`, which accounts
    /// for its memory.
    async fn read_parts(
        &self,
        group: &RowGroupRef,
        stored: &StoredColumn,
        rows: &Selection,
        reserved: &Arc<Reservation>,
    ) -> Option<PinnedChunk> {
        let StoredColumn { column, key, record_bytes, checksum, head, leaves } = stored;
        let parts = stored.parts(rows);
        let ranges = parts.iter().map(|(.., range)| range.clone()).collect();
        self.tiers.part_costs.add(key.clone(), stored.bytes(rows));
        let record = key.to_record();
        if !leaves.is_empty() {
            let mut blocks: HashMap<usize, Vec<Block>> = HashMap::new();
            for ((leaf, start, _), bytes) in
                parts.into_iter().zip(self.tiers.disk.read_ranges(&record, *checksum, ranges, Ok).await?)
            {
                blocks.entry(leaf).or_default().push(Block::new(start, Bytes::copy_from_slice(&bytes), Arc::clone(reserved)));
            }
            return self.short_chunks(group, &[*column], &stored.windows(rows), leaves, &blocks).ok()?.pop();
        }
        let holder = key.file_column();
        let data_type = group.footer.field(holder).data_type().clone();
        let gap_rows = (GAP_BYTES.saturating_mul(group.rows() as u64) / record_bytes).clamp(1, PIECE_ROWS as u64) as usize;
        let heads = head.pieces.clone();
        let parse = move |buffers: Vec<Buffer>| {
            let mut buffers: HashMap<usize, Buffer> = parts.into_iter().map(|(at, ..)| at).zip(buffers).collect();
            let nulls = new_null_array(&data_type, gap_rows);
            let mut pieces = Vec::new();
            for (at, head) in heads.iter().enumerate() {
                if let Some(buffer) = buffers.remove(&at) {
                    pieces.push(read_piece(head, &data_type, &mut |_| Ok(buffer.clone()))?);
                    continue;
                }
                let rows = head.rows as usize;
                pieces.extend((0..rows).step_by(gap_rows).map(|start| Piece::Arrow(nulls.slice(0, gap_rows.min(rows - start)))));
            }
            Ok(Chunk::Pieces(pieces.into_iter().collect()))
        };
        let chunk = self.tiers.disk.read_ranges(&record, *checksum, ranges, parse).await?;
        let chunk = if holder == *column { chunk } else { view(group, *column, holder, &chunk).ok()? };
        let blocks = vec![Block::new(0, Bytes::new(), Arc::clone(reserved))];
        Some(PinnedChunk(self.tiers.chunks.detached(ResidentChunk { _blocks: blocks, ..ResidentChunk::new(chunk) }, 0)))
    }
}
