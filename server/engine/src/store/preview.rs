//! Previews: the first rows of a row group that is not resident. `LIMIT 10` needs no more.
//!
//! 1. The footer's estimates say how many rows a preview should have (`Store::preview_rows`).
//! 2. The first page of each column is read. The footer does not say how long pages are, so their length is estimated by what writers do.
//! 3. Columns whose bytes end before the last of these rows are read anew, with four times as many pages.
//! 4. A column whose values prove much longer than estimated has fewer rows. If that is not enough, whole chunks are loaded.

use std::ops::Range;
use std::sync::Arc;

use flightcache_object::{ByteSegments, read_bytes};
use flightcache_piece::{Chunk, ParquetChunk};
use flightcache_proto::{ErrorKind, Result};

use super::load::ChunkPermit;
use super::{PinnedChunk, ResidentChunk, RowGroupRef, Store};
use crate::plan::panicked;

/// A preview has between `MIN_ROWS` and `MAX_ROWS` rows, …
const MAX_ROWS: u64 = 8_192;
const MIN_ROWS: u64 = 128;
/// … as many as are estimated to take this as Arrow, by column. …
const TARGET_COLUMN_BYTES: u64 = 4 << 20;
/// … It has fewer, and one at least, once a column's rows turn out to take this.
const MAX_COLUMN_BYTES: usize = 16 << 20;
/// Bytes that writers put on a page before they compress it.
const PAGE_BYTES: u64 = 1 << 20;
/// Bytes that a page may take beyond that: its header, and the value that filled it.
const PAGE_SLACK_BYTES: u64 = 8 << 10;
/// Where the pages that were read are too few, so many times as many are read next.
const PAGES_GROWTH: u64 = 4;
/// Columns that take fewer bytes together are loaded whole.
const MIN_LOAD_BYTES: u64 = 1 << 20;
/// First pages are this part of their columns at most.
const MAX_SHARE: u64 = 2;

impl RowGroupRef {
    /// Rows that previews of all these columns should have.
    fn preview_rows(&self, columns: &[usize]) -> usize {
        let rows = self.rows().max(1) as u64;
        let of_column =
            |&column: &usize| TARGET_COLUMN_BYTES * rows / self.footer.decoded_bytes_estimate(self.row_group, column).max(1);
        columns.iter().map(of_column).min().unwrap_or(0).clamp(MIN_ROWS, MAX_ROWS).min(rows) as usize
    }

    /// The byte ranges of a column's dictionaries and first `pages` data pages, as estimated: one for each leaf.
    fn first_pages(&self, column: usize, pages: u64) -> Vec<Range<u64>> {
        let group = self.footer.metadata.row_group(self.row_group as usize);
        let of_leaf = |leaf| {
            let chunk = group.column(leaf);
            let (start, length) = chunk.byte_range();
            let dictionary = chunk.data_page_offset().unsigned_abs().saturating_sub(start);
            let page = PAGE_BYTES.saturating_mul(length) / chunk.uncompressed_size().unsigned_abs().max(length).max(1);
            start..start + length.min(dictionary.saturating_add(pages.saturating_mul(page + PAGE_SLACK_BYTES)))
        };
        self.footer.leaves(column).map(of_leaf).collect()
    }
}

impl Store {
    /// Chunks that have at least the first `rows` rows: previews if they have as many, whole chunks otherwise.
    pub(crate) async fn first_rows(
        self: &Arc<Self>,
        group: &RowGroupRef,
        columns: &[usize],
        rows: usize,
    ) -> Result<Vec<PinnedChunk>> {
        if self.preview_rows(group, columns).is_some_and(|expected| rows <= expected) {
            let previews = self.found_or_loaded(group, columns, true).await?;
            if previews.iter().all(|preview| rows <= preview.rows()) {
                return Ok(previews);
            }
        }
        self.found_or_loaded(group, columns, false).await
    }

    /// Rows that previews of columns should have. `None` if the columns are cached, or not much longer than their first pages.
    fn preview_rows(&self, group: &RowGroupRef, columns: &[usize]) -> Option<usize> {
        let all = group.fetched_bytes(columns);
        let first: Vec<_> = columns.iter().flat_map(|&column| group.first_pages(column, 1)).collect();
        let is_much_less = all >= MIN_LOAD_BYTES && read_bytes(&first) <= all / MAX_SHARE;
        (group.footer.id.is_some() && is_much_less && !self.is_near(group, columns)).then(|| group.preview_rows(columns))
    }

    /// The task that loads previews.
    pub(super) async fn load_previews(self: Arc<Self>, group: RowGroupRef, mut permits: Vec<ChunkPermit>) {
        let mut pages = 1;
        while !permits.is_empty() {
            permits = self.load_first_pages(&group, permits, pages).await;
            pages *= PAGES_GROWTH;
        }
    }

    /// Reads the first `pages` pages of each column, and completes the permits of those that are previews now. Returns the others, which
    /// need more pages.
    async fn load_first_pages(&self, group: &RowGroupRef, permits: Vec<ChunkPermit>, pages: u64) -> Vec<ChunkPermit> {
        let column_of = |permit: &ChunkPermit| permit.key().root_column();
        let with_ranges = |permit: ChunkPermit| {
            let first = group.first_pages(column_of(&permit), pages);
            (permit, first)
        };
        let waiting: Vec<_> = permits.into_iter().map(with_ranges).collect();
        let bytes = waiting.iter().flat_map(|(_, first)| first).map(|range| range.end - range.start).sum();
        let _reserved = match self.memory.reserve(bytes).await {
            Ok(reserved) => reserved,
            Err(error) => {
                // The first one last, as in `load`: whoever wakes looks all of them up again.
                for (permit, _) in waiting.into_iter().rev() {
                    permit.fail(group.no_memory(&error));
                }
                return Vec::new();
            }
        };
        let (footer, mut read) = (&group.footer, Vec::new());
        let keep = |permit: ChunkPermit, bytes: Result<ByteSegments>| match bytes {
            Ok(bytes) => read.push((permit, bytes)),
            Err(error) => permit.fail(error),
        };
        footer.object.read(footer.version(), waiting, &self.limits, &group.meter, keep).await;
        let mut too_short = Vec::new();
        // One after the other: what is decoded is not accounted before its permit is completed.
        for (permit, bytes) in read {
            let (column, of_group) = (column_of(&permit), group.clone());
            let decoding = tokio::task::spawn_blocking(move || decode_preview(&of_group, column, pages, bytes));
            let what = || format!("row group {}: the first pages of column {column}", group.row_group);
            match decoding.await.unwrap_or_else(|panic| Err(panicked(footer.object.url(), &what(), panic))) {
                Ok(Some(chunk)) => {
                    let resident = ResidentChunk::new(chunk);
                    let weight = resident.weight_bytes();
                    self.metrics.miss_bytes.inc_by(weight);
                    permit.complete(resident, weight, None);
                }
                Ok(None) => too_short.push(permit),
                Err(error) => permit.fail(error),
            }
        }
        too_short
    }
}

/// A column's first rows; `None` if the bytes that were read of it end before them.
fn decode_preview(group: &RowGroupRef, column: usize, pages: u64, bytes: ByteSegments) -> Result<Option<Chunk>> {
    let (footer, ranges) = (&group.footer, group.first_pages(column, pages));
    let chunk = ParquetChunk::new(&footer.metadata, group.row_group as usize, column, footer.leaves(column), bytes)?;
    let (rows, data_type) = (group.preview_rows(&[column]), footer.schema.field(column).data_type());
    match Chunk::of_first_rows(&chunk, rows, MAX_COLUMN_BYTES, data_type) {
        Ok(chunk) => Ok(Some(chunk)),
        // What looks corrupt may only be incomplete, unless all of the chunk was read.
        Err(error) if error.kind == ErrorKind::Corrupt && !footer.chunk_ranges(group.row_group, column).eq(ranges) => Ok(None),
        Err(error) => Err(group.column_error(column, &error)),
    }
}
