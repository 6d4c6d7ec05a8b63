//! Reads columns that do not fit in memory, a window of rows at a time. Only the disk caches them, as byte ranges.
//!
//! 1. The window's byte budget is divided among the leaf columns. Each leaf takes as many pages of the next selected rows as
//!    fit in its budget (`leaf.rs`).
//! 2. The bytes that are not held yet are read. The window ends at the first row that some leaf lacks.
//! 3. Each leaf becomes a short chunk: its dictionary, its pages, and placeholders for the rows between them.
//! 4. Bytes that reach beyond the window are kept for the next one (`kept.rs`), so each is read once.
//!
//! Each window is read by a task that belongs to the request, and is aborted with it.
//!
//! Tests: `ci/tests/test_large_row_groups.py`.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flightcache_object::{ByteSegments, reads_of};
use flightcache_piece::{Chunk, ParquetChunk, Selection};
use flightcache_proto::{Error, ErrorKind, Populate, Result};
use flightcache_tiers::disk::WriteReason;
use flightcache_tiers::memory::Reservation;
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::file::metadata::ParquetMetaData;

use super::PageReader;
use super::header::placeholder;
use super::leaf::{LeafPages, LeafWindow};
use super::needed::length;
use crate::chunks::row_group::RowGroupRef;
use crate::chunks::tiers::{PinnedChunk, ResidentChunk};
use crate::footers::panicked;

/// Columns that do not fit in memory are read one range of rows at a time. Each range takes about `1 / WINDOW_SHARE` of the
/// memory limit, and at most `MAX_WINDOW_BYTES`.
const WINDOW_SHARE: u64 = 16;
const MAX_WINDOW_BYTES: u64 = 64 << 20;
const MIN_LEAF_BYTES: u64 = 16 << 10;
const LEAVES_AT_A_TIME: usize = 16;
/// Zero bytes that are appended after a column's pages. The decoder can parse a page header that spans two buffers only if at
/// least this many bytes follow.
static PADDING: [u8; 4 << 10] = [0; 4 << 10];

/// Bytes of one Parquet leaf column that were fetched in one read.
#[derive(Clone, Debug)]
pub(crate) struct Block {
    range: Range<u64>,
    bytes: Bytes,
    _reserved: Arc<Reservation>,
}

impl Block {
    pub(super) fn new(start: u64, bytes: Bytes, reserved: Arc<Reservation>) -> Self {
        Self { range: start..start + bytes.len() as u64, bytes, _reserved: reserved }
    }
}

type Blocks = HashMap<usize, Vec<Block>>;
type Leaves = HashMap<usize, LeafPages>;

impl PageReader {
    /// Returns chunks that cover the first selected rows, and the number of these rows. Chunks that are in memory are used whole.
    pub(super) async fn window(
        self: Arc<Self>,
        group: RowGroupRef,
        columns: Vec<usize>,
        rows: Selection,
    ) -> Result<(Vec<PinnedChunk>, usize)> {
        let group = &group;
        let first_row = rows.range().start + rows.mask().and_then(|mask| mask.set_indices().next()).unwrap_or(0);
        let mut leaves = group.kept_state().map_or_default(|mut state| std::mem::take(&mut state.leaves));
        let mut blocks = Blocks::new();
        let (whole, paged, windows) = loop {
            let (whole, paged): (Vec<usize>, Vec<usize>) =
                columns.iter().partition(|&&column| self.tiers.is_at_hand(group, column));
            let mut numbers: Vec<usize> = paged.iter().flat_map(|&column| group.footer.leaves_of(column)).collect();
            numbers.sort_unstable();
            numbers.dedup();
            let mut new = numbers.clone();
            new.retain(|number| leaves.get(number).is_none_or(|leaf| leaf.first_row > first_row));
            let chunks = group.footer.metadata.row_group(group.row_group as usize).columns();
            let indexes =
                self.tiers.footers.indexes.page_indexes(&group.footer, group.row_group, &new, &[], &group.meter).await?;
            leaves.extend(
                new.iter().zip(indexes).map(|(&number, index)| (number, LeafPages::new(&chunks[number], index.as_ref()))),
            );
            blocks.extend(group.take_blocks());
            (leaves, blocks) = self.walked(group, leaves, blocks).await?;

            let window_bytes = MAX_WINDOW_BYTES.min(self.tiers.memory.limit_bytes() / WINDOW_SHARE);
            let share = window_bytes as f64 / length(&group.ranges(&paged)).max(1) as f64;
            let mut windows = Vec::new();
            let mut missing = Vec::new();
            let mut held_bytes = 0;
            for (&number, leaf) in leaves.iter_mut().filter(|(number, _)| numbers.binary_search(number).is_ok()) {
                let start = leaf.advance_to(first_row);
                let held = blocks.entry(number).or_default();
                held.retain(|block| block.range.end > start || block.range.start < leaf.dictionary.end);
                held_bytes += held.iter().map(|block| block.bytes.len() as u64).sum::<u64>();
                let window = leaf.window(&rows, MIN_LEAF_BYTES.max((leaf.chunk.compressed_size() as f64 * share) as u64));
                missing.extend(Some((number, lacked(held, &window.ranges))).filter(|(_, ranges)| !ranges.is_empty()));
                windows.push((number, window));
            }
            if missing.is_empty() {
                break (whole, paged, windows);
            }
            blocks = self.read_blocks(group, blocks, held_bytes, missing).await?;
        };
        let end_row = windows.iter().map(|(_, window)| window.end_row).fold(rows.range().end, usize::min);
        let mut of_pages = self.short_chunks(group, &paged, &windows, &leaves, &blocks)?.into_iter();
        group.with_kept(|kept| kept.blocks = blocks);
        if let Some(mut state) = group.kept_state() {
            state.leaves = leaves;
        }
        let missed = group.uncounted(paged);
        group.meter.chunks_missed.fetch_add(missed.len() as u64, Ordering::Relaxed);
        group.looked_up(&missed, std::iter::repeat(false));
        let mut of_whole = self.loader.chunks(group, &whole).await?.into_iter();
        let chunks = columns.iter().filter_map(|column| if whole.contains(column) { of_whole.next() } else { of_pages.next() });
        let span = end_row - rows.range().start;
        Ok((chunks.collect(), rows.mask().map_or(span, |mask| mask.slice(0, span).count_set_bits())))
    }

    /// Parses the page headers in the loaded `blocks` on a blocking thread, and adds the pages to `leaves`.
    async fn walked(&self, group: &RowGroupRef, mut leaves: Leaves, blocks: Blocks) -> Result<(Leaves, Blocks)> {
        let of_group = group.clone();
        let walk = move || {
            for (number, leaf) in &mut leaves {
                let held = blocks.get(number).into_iter().flatten();
                let held = held.map(|block| ByteSegments::at(block.range.start, block.bytes.clone())).collect();
                let root = of_group.footer.metadata.file_metadata().schema_descr().get_column_root_idx(*number);
                leaf.walk(&held).map_err(|error| of_group.column_error(root, &error))?;
            }
            Ok((leaves, blocks))
        };
        let named = |panic| Err(panicked(group.footer.object.url(), &format!("row group {}", group.row_group), panic));
        self.cores.compute(group.meter.payer(), walk).await.unwrap_or_else(named)
    }

    /// Fetches the missing byte ranges of leaf columns, and adds them to `blocks`. Returns an empty result if `blocks` had to
    /// be dropped while this call waited for memory.
    async fn read_blocks(
        &self,
        group: &RowGroupRef,
        blocks: Blocks,
        held_bytes: u64,
        missing: Vec<(usize, Vec<Range<u64>>)>,
    ) -> Result<Blocks> {
        let bytes: u64 = missing.iter().map(|(_, ranges)| length(ranges)).sum();
        let limit = self.tiers.memory.limit_bytes();
        if held_bytes + bytes > limit {
            let cause = format!(
                "one page of each column, with the dictionaries, needs {} bytes, and capacity and reserve are {limit}; \
                 name fewer columns, write smaller pages or raise --capacity",
                held_bytes + bytes
            );
            return Err(group.error(ErrorKind::ResourceExhausted, &cause));
        }
        group.with_kept(|kept| kept.blocks = blocks);
        let mut reserved = self.tiers.memory.reserve(bytes).await.map_err(|error| group.no_memory(&error))?;
        let mut blocks = group.take_blocks();
        if blocks.is_empty() && held_bytes > 0 {
            return Ok(blocks);
        }
        for (_, ranges) in &missing {
            self.usage.sample_ranges(group, ranges);
            self.usage.count_demand(group, &[], ranges.clone());
        }
        let on_disk = &self.disk_ranges(group);
        // Read each leaf column separately. A combined read would also fetch the gaps between the columns, and would do so
        // again for every range of rows.
        let read = |(number, ranges): (usize, Vec<Range<u64>>)| async move {
            let (found, ranges) = on_disk.read(ranges).await;
            group.tally.fetched(reads_of(&ranges));
            self.tiers.metrics.miss_bytes.inc_by(group.meter.as_demand(length(&ranges)));
            let mut read = Ok(ByteSegments::default());
            let footer = &group.footer;
            footer
                .object
                .read(footer.version(), vec![((), ranges.clone())], &self.limits, &group.meter, |(), bytes| read = bytes)
                .await;
            let read = read?;
            if group.populate == Populate::Auto {
                on_disk.write(&read, &ranges, WriteReason::Loaded);
            }
            Ok::<_, Error>((number, [found, read].into_iter().collect::<ByteSegments>()))
        };
        let read: Vec<_> = futures::stream::iter(missing).map(read).buffer_unordered(LEAVES_AT_A_TIME).try_collect().await?;
        for (number, read) in read {
            let held = blocks.entry(number).or_default();
            for (start, bytes) in read.pieces() {
                held.push(Block::new(*start, bytes.clone(), reserved.split(bytes.len() as u64).into()));
            }
            held.sort_unstable_by_key(|block| block.range.start);
        }
        Ok(blocks)
    }

    /// Builds a shortened Parquet chunk for each of `columns`. Each chunk contains only the pages listed in `windows`, which
    /// cover the rows being read.
    pub(super) fn short_chunks(
        &self,
        group: &RowGroupRef,
        columns: &[usize],
        windows: &[(usize, LeafWindow)],
        leaves: &Leaves,
        blocks: &Blocks,
    ) -> Result<Vec<PinnedChunk>> {
        let footer = &group.footer;
        let mut row_group = footer.metadata.row_group(group.row_group as usize).clone();
        let mut pages = HashMap::new();
        let mut end = 0;
        for (number, window) in windows {
            let LeafPages { chunk, dictionary, .. } = &leaves[number];
            let start = end;
            let place = |part: Bytes| {
                end += part.len() as u64;
                ByteSegments::at(end - part.len() as u64, part)
            };
            let parts = parts(&blocks[number], dictionary, window).into_iter().chain([Bytes::from_static(&PADDING)]);
            pages.insert(*number, parts.map(place).collect::<ByteSegments>());
            let chunk = chunk.clone().into_builder().set_dictionary_page_offset((!dictionary.is_empty()).then_some(start as i64));
            let chunk = chunk.set_data_page_offset((start + dictionary.end - dictionary.start) as i64);
            let chunk = chunk.set_total_compressed_size((end - start) as i64 - PADDING.len() as i64).build();
            row_group.columns_mut()[*number] = chunk.map_err(Error::internal_from)?;
        }
        let file = ParquetMetaData::new(footer.metadata.file_metadata().clone(), vec![row_group]);
        let of_column = |&column: &usize| {
            let own: Vec<usize> = footer.leaves_of(column).collect();
            let pages = own.iter().map(|leaf| pages[leaf].clone()).collect();
            let chunk = ParquetChunk::of_leaves(&file, 0, footer.file_schema.root_of(column), &own, pages);
            let chunk = Chunk::Parquet(chunk.map_err(|error| group.column_error(column, &error))?.of_some_pages(None));
            // The chunk points into these blocks, whose memory is already accounted for. So the chunk keeps the blocks alive,
            // and counts as 0 bytes itself.
            let blocks = own.iter().flat_map(|leaf| &blocks[leaf]).cloned().collect();
            Ok(PinnedChunk(self.tiers.chunks.detached(ResidentChunk { _blocks: blocks, ..ResidentChunk::new(chunk) }, 0)))
        };
        columns.iter().map(of_column).collect()
    }
}

impl RowGroupRef {
    fn take_blocks(&self) -> Blocks {
        self.with_kept(|kept| std::mem::take(&mut kept.blocks)).unwrap_or_default()
    }
}

fn overlapping<'a>(blocks: &'a [Block], range: &'a Range<u64>) -> impl Iterator<Item = &'a Block> {
    let first = blocks.partition_point(|block| block.range.end <= range.start);
    blocks[first..].iter().take_while(|block| block.range.start < range.end)
}

/// Returns the parts of the ascending `ranges` that no block holds. Adjacent parts are merged.
pub(super) fn lacked(blocks: &[Block], ranges: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut lacked: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        let mut start = range.start;
        for held in overlapping(blocks, range).map(|block| block.range.clone()).chain(std::iter::once(range.end..range.end)) {
            match lacked.last_mut() {
                _ if held.start <= start => {}
                Some(last) if last.end == start => last.end = held.start,
                _ => lacked.push(start..held.start),
            }
            start = held.end;
        }
    }
    lacked
}

/// Returns the buffers, in order, of a synthetic column chunk that contains only the dictionary, the pages in `window`, and
/// placeholders for the skipped rows.
fn parts(blocks: &[Block], dictionary: &Range<u64>, window: &LeafWindow) -> Vec<Bytes> {
    let slices = |range: Range<u64>| {
        let slice = |Block { range: own, bytes, .. }: &Block| {
            bytes.slice(range.start.saturating_sub(own.start) as usize..(range.end.min(own.end) - own.start) as usize)
        };
        overlapping(blocks, &range).map(slice).collect::<Vec<_>>()
    };
    let mut parts = slices(dictionary.clone());
    let mut rows = 0;
    for run in window.pages.chunk_by(|page, next| page.bytes.end == next.bytes.start) {
        let (first, last) = (&run[0], &run[run.len() - 1]);
        // Insert a placeholder page for the skipped rows. If the next page starts in the middle of a row, insert a placeholder
        // even if no row was skipped. The placeholder marks a row boundary, so the decoder counts the partial row as a new row.
        parts.extend(first.rows.start.checked_sub(rows).filter(|&gap| gap > 0 || first.is_continuation).map(placeholder));
        parts.extend(slices(first.bytes.start..last.bytes.end));
        rows = last.rows.end;
    }
    parts
}
