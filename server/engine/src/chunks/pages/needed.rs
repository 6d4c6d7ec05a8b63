//! Finds the pages that the selected rows need, and decides whether reading only these pages is worthwhile.
//!
//! The page index maps rows to pages. Without a page index, only the first pages of a chunk can be located, and their length is
//! estimated from the page sizes that writers typically use.

use std::ops::Range;
use std::sync::Arc;

use flightcache_object::read_bytes;
use flightcache_piece::Selection;
use flightcache_proto::Result;
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::page_index::offset_index::OffsetIndexMetaData;

use super::{PageReader, pages_of};
use crate::chunks::row_group::RowGroupRef;
use crate::chunks::tiers::ResidentChunk;
use crate::footers::{MIN_PAGED_BYTES, PageIndex};

/// Individual pages are read only if they make up at most `1 / MAX_SHARE` of their column chunk.
pub(super) const MAX_SHARE: u64 = 2;
/// If a chunk is larger than the cache capacity, its individually read pages may take at most `1 / MAX_MEMORY_SHARE` of the
/// memory limit.
const MAX_MEMORY_SHARE: u64 = 8;
/// Approximate uncompressed size in bytes at which writers end a page.
const PAGE_BYTES: u64 = 1 << 20;
/// Bytes by which a page may exceed `PAGE_BYTES`: its header, and the value that filled it.
const PAGE_SLACK_BYTES: u64 = 8 << 10;
/// Approximate number of bytes per page in an offset index.
pub(super) const LOCATION_BYTES: usize = 12;
/// Target number of store requests for reading a set of pages. Nearby ranges are merged to reach this number, provided that at
/// most [`MAX_BRIDGED_BYTES`] are read. For comparison, reading the whole chunks of a row group takes one or two requests.
const MAX_REQUESTS: usize = 3;
const MAX_BRIDGED_BYTES: u64 = 5 << 20;

/// The pages of one file column that some rows need.
#[derive(Clone)]
pub(super) struct NeededPages {
    pub(super) column: usize,
    /// The byte ranges to read. Each is a data page, a dictionary page, or a range returned by [`first_pages`]. Two ranges of
    /// the same column are therefore either identical or disjoint.
    pub(super) ranges: Vec<Range<u64>>,
    /// The offset index of each leaf, if the file has them.
    pub(super) offsets: Option<Arc<[OffsetIndexMetaData]>>,
}

impl NeededPages {
    /// Returns the needed ranges that `entry` does not hold.
    pub(super) fn missing(&self, entry: Option<&ResidentChunk>) -> Vec<Range<u64>> {
        let has = |range: &Range<u64>| entry.and_then(pages_of).is_some_and(|pages| pages.tail(range.start).is_some());
        self.ranges.iter().filter(|range| !has(range)).cloned().collect()
    }
}

impl PageReader {
    /// Returns the subset of `columns` that may be read page by page, which excludes columns that are cached whole. The result
    /// is empty if the remaining columns are small and none of their pages are cached.
    pub(crate) fn pageable(&self, group: &RowGroupRef, columns: &[usize]) -> Vec<usize> {
        let mut far: Vec<usize> =
            columns.iter().copied().filter(|&column| self.tiers.cached_holder(group, column).is_none()).collect();
        far.sort_unstable();
        far.dedup();
        let is_large = || length(&group.ranges(&far)) >= MIN_PAGED_BYTES && !self.tiers.whole_objects.has(&group.footer);
        if group.footer.id.is_some() && (is_large() || self.has_pages(group, &far)) { far } else { Vec::new() }
    }

    /// Returns whether pages of any of these columns are resident, or were read and may be on disk.
    pub(crate) fn has_pages(&self, group: &RowGroupRef, columns: &[usize]) -> bool {
        let has =
            |column: usize| group.footer.id.as_ref().is_some_and(|id| self.tiers.has_pages_of(&group.key_of_pages(id, column)));
        columns.iter().any(|&column| group.kept_entry(column, true).is_some() || has(column))
    }

    /// Decides which of `columns` to read page by page, and returns the pages that contain `rows`. If the file has no page
    /// index, the number of bytes to read is estimated, and multiplied by `growth`.
    pub(super) async fn needed_pages(
        &self,
        group: &RowGroupRef,
        columns: &[usize],
        rows: &Selection,
        growth: u64,
    ) -> Result<Vec<NeededPages>> {
        let footer = &group.footer;
        if !are_few(rows, group) {
            return Ok(Vec::new());
        }
        let mut columns = self.pageable(group, columns);
        let chunks = footer.metadata.row_group(group.row_group as usize).columns();
        if !columns.is_empty() && !self.tiers.footers.indexes.has_page_index(footer) {
            let may_need_few =
                |column: usize| footer.leaves_of(column).any(|leaf| may_need_few(&chunks[leaf], rows, group.rows()));
            columns.retain(|&column| may_need_few(column) || self.has_pages(group, &[column]));
        }
        if columns.is_empty() {
            return Ok(Vec::new());
        }
        let leaves: Vec<usize> = columns.iter().flat_map(|&column| footer.leaves_of(column)).collect();
        let mut indexes =
            self.tiers.footers.indexes.page_indexes(footer, group.row_group, &leaves, &[], &group.meter).await?.into_iter();
        let (mut resident, mut to_read, mut missing) = (Vec::new(), Vec::new(), Vec::new());
        let on_disk = self.disk_ranges(group);
        for column in columns {
            let leaves = footer.leaves_of(column).map(|leaf| &chunks[leaf]);
            let own: Vec<Option<PageIndex>> = footer.leaves_of(column).map(|_| indexes.next().flatten()).collect();
            let needed = if let Some(own) = own.into_iter().collect::<Option<Vec<_>>>() {
                let ranges = leaves.zip(&own).flat_map(|(chunk, index)| indexed_pages(chunk, index, rows)).collect();
                NeededPages { column, ranges, offsets: Some(own.into_iter().map(|index| index.offsets).collect()) }
            } else {
                let share = rows.end() as f64 / group.rows() as f64;
                NeededPages {
                    column,
                    ranges: leaves.flat_map(|chunk| first_pages(chunk, share, growth)).collect(),
                    offsets: None,
                }
            };
            let entry = self.tiers.peek(group, column, true);
            let mut lacked = needed.missing(entry.as_ref().map(|entry| &***entry));
            lacked.retain(|range| !on_disk.has(range));
            let spent_bytes = self.spent_bytes(group, column, entry.as_ref());
            let mut max_bytes = footer.compressed_bytes(group.row_group, column) / MAX_SHARE;
            if self.exceeds_capacity(group, column) {
                max_bytes = max_bytes.min(self.tiers.memory.limit_bytes() / MAX_MEMORY_SHARE);
            }
            if length(&needed.ranges) > max_bytes {
                continue;
            }
            if lacked.is_empty() {
                resident.push(needed);
            } else if spent_bytes < max_bytes || self.tiers.disk.is_enabled() && self.exceeds_capacity(group, column) {
                missing.extend(lacked);
                to_read.push(needed);
            }
        }
        // Pages that lie close together are read along with the gaps between them, so the gaps count too.
        let columns: Vec<usize> = to_read.iter().map(|pages| pages.column).collect();
        if read_bytes(&missing) <= group.fetched_bytes(&columns) / MAX_SHARE {
            resident.append(&mut to_read);
        }
        Ok(resident)
    }
}

pub(super) fn are_few(rows: &Selection, group: &RowGroupRef) -> bool {
    !rows.is_empty() && rows.len() as u64 <= group.rows() as u64 / MAX_SHARE
}

pub(super) fn length(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).fold(0, u64::saturating_add)
}

/// Returns whether the selected rows would lie in few pages if all pages had equally many rows. Does not read the page index.
fn may_need_few(chunk: &ColumnChunkMetaData, selected: &Selection, rows: usize) -> bool {
    let Some(index_bytes) = chunk.offset_index_length() else { return true };
    let pages = (index_bytes.unsigned_abs() as usize / LOCATION_BYTES).clamp(1, rows);
    let needed = (0..pages).filter(|page| selected.has_any(page * rows / pages..(page + 1) * rows / pages)).count();
    needed as u64 <= pages as u64 / MAX_SHARE
}

/// Returns the byte ranges of a leaf's dictionary and of its pages that contain a selected row.
fn indexed_pages(chunk: &ColumnChunkMetaData, index: &PageIndex, rows: &Selection) -> Vec<Range<u64>> {
    let dictionary = index.pages().next().map(|(_, first)| chunk.byte_range().0..first.start).filter(|bytes| !bytes.is_empty());
    dictionary.into_iter().chain(index.pages().filter(|(own, _)| rows.has_any(own.clone())).map(|(_, bytes)| bytes)).collect()
}

/// Returns byte ranges that are estimated to cover the first `share` (a fraction) of a column chunk's rows. The first range
/// holds the dictionary and the first page, and the following ranges double in size.
pub(super) fn first_pages(chunk: &ColumnChunkMetaData, share: f64, growth: u64) -> Vec<Range<u64>> {
    let (start, length) = chunk.byte_range();
    let dictionary = chunk.data_page_offset().unsigned_abs().saturating_sub(start).min(length);
    let page = PAGE_BYTES.saturating_mul(length) / chunk.uncompressed_size().unsigned_abs().max(length).max(1) + PAGE_SLACK_BYTES;
    let wanted = (((length - dictionary) as f64 * share) as u64).max(page).saturating_mul(growth).min(length - dictionary);
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut data = 0_u64;
    while ranges.is_empty() || data < wanted {
        data = data.saturating_mul(2).max(page);
        ranges.push(ranges.last().map_or(start, |last| last.end)..start + length.min(dictionary.saturating_add(data)));
    }
    ranges
}

/// Chooses gaps between `ranges` to read as well, so that the ranges merge into a few requests. Returns no gaps if the merged
/// read would save little compared with reading all `whole_bytes`.
pub(super) fn bridges(mut ranges: Vec<Range<u64>>, whole_bytes: u64) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut gaps: Vec<Range<u64>> = ranges.windows(2).map(|pair| pair[0].end..pair[1].start.max(pair[0].end)).collect();
    gaps.sort_unstable_by_key(|gap| gap.end - gap.start);
    gaps.truncate(gaps.len().saturating_sub(MAX_REQUESTS - 1));
    if length(&ranges) + length(&gaps) <= MAX_BRIDGED_BYTES.min(whole_bytes / MAX_SHARE) { gaps } else { Vec::new() }
}
