//! Locates the pages of one Parquet leaf column, and chooses which pages to load for the next range of rows. Does no I/O.
//!
//! The page locations come from the offset index. If the file has none, they are found by parsing the page headers as the bytes
//! arrive.

use std::collections::VecDeque;
use std::ops::Range;

use flightcache_object::ByteSegments;
use flightcache_piece::Selection;
use flightcache_proto::Result;
use parquet::file::metadata::ColumnChunkMetaData;

use super::header::{Content, MAX_HEADER_BYTES, corrupt, parse_header, row_starts};
use crate::footers::PageIndex;

/// A data page.
#[derive(Clone)]
pub(super) struct Page {
    /// The rows that have a value in this page.
    pub(super) rows: Range<usize>,
    pub(super) bytes: Range<u64>,
    /// Whether the page's first row began in the previous page. That happens only for lists in pages of version 1, in files
    /// without an index.
    pub(super) is_continuation: bool,
}

/// The known page locations of a Parquet leaf column, starting at the rows that are currently being read.
pub(in crate::chunks) struct LeafPages {
    pub(super) chunk: ColumnChunkMetaData,
    pub(super) dictionary: Range<u64>,
    /// The pages before this row were dropped.
    pub(super) first_row: usize,
    pages: VecDeque<Page>,
    /// The byte range in which the page headers have not been parsed yet.
    unknown: Range<u64>,
    /// Number of rows that start in the pages located so far.
    known_rows: usize,
    /// The file offset up to which bytes must be loaded before more page headers can be parsed.
    awaited_end: u64,
}

/// The pages of one Parquet leaf column that cover the range of rows being read.
pub(super) struct LeafWindow {
    pub(super) pages: Vec<Page>,
    /// The pages contain all selected rows before this row.
    pub(super) end_row: usize,
    /// The byte ranges to load, in ascending order. They cover the dictionary, the pages whose locations are known, and any
    /// further bytes to scan for page headers.
    pub(super) ranges: Vec<Range<u64>>,
}

impl LeafPages {
    pub(super) fn new(chunk: &ColumnChunkMetaData, index: Option<&PageIndex>) -> Self {
        let pages = index.into_iter().flat_map(PageIndex::pages);
        Self::with_pages(chunk, pages.map(|(rows, bytes)| Page { rows, bytes, is_continuation: false }).collect())
    }

    /// Creates the page list of the column `chunk` from the entries of `pages` that lie in its byte range. Returns `None` if
    /// there are no such entries.
    pub(super) fn among(chunk: &ColumnChunkMetaData, pages: &[Page]) -> Option<Self> {
        let (start, length) = chunk.byte_range();
        let own = pages.iter().filter(|page| (start..start + length).contains(&page.bytes.start)).cloned().collect();
        Some(Self { unknown: 0..0, ..Self::with_pages(chunk, own) }).filter(|leaf| !leaf.pages.is_empty())
    }

    /// Lists all pages of a column chunk by parsing their headers. `held` must contain the whole chunk. Returns `None` unless
    /// the pages have exactly `rows` rows in total.
    pub(super) fn walk_all(chunk: &ColumnChunkMetaData, held: &ByteSegments, rows: usize) -> Option<VecDeque<Page>> {
        let mut leaf = Self::new(chunk, None);
        leaf.walk(held).ok()?;
        (leaf.unknown.is_empty() && leaf.known_rows == rows).then_some(leaf.pages)
    }

    fn with_pages(chunk: &ColumnChunkMetaData, pages: VecDeque<Page>) -> Self {
        let (start, length) = chunk.byte_range();
        Self {
            chunk: chunk.clone(),
            dictionary: start..pages.front().map_or(start, |page| page.bytes.start),
            first_row: 0,
            unknown: pages.back().map_or(start, |page| page.bytes.end)..start + length,
            pages,
            known_rows: 0,
            awaited_end: 0,
        }
    }

    /// Drops the pages before a row. Returns the first byte that is still needed, apart from the dictionary.
    pub(super) fn advance_to(&mut self, row: usize) -> u64 {
        self.first_row = row;
        self.pages.drain(..self.pages.partition_point(|page| page.rows.end <= row));
        self.pages.front().map_or(self.unknown.start, |page| page.bytes.start)
    }

    /// Chooses the pages of the first selected rows: about `share_bytes` in total, but at least the pages of one row.
    pub(super) fn window(&self, rows: &Selection, share_bytes: u64) -> LeafWindow {
        // The last row of a list may go on in the next page.
        let open_rows = usize::from(self.chunk.column_descr().max_rep_level() > 0);
        let mut end_row = if self.unknown.is_empty() { usize::MAX } else { self.known_rows.saturating_sub(open_rows) };
        let mut pages = Vec::new();
        let mut bytes = 0;
        for page in self.pages.iter().filter(|page| rows.has_any(page.rows.clone())) {
            if bytes >= share_bytes && page.rows.start > self.first_row {
                end_row = page.rows.start;
                break;
            }
            bytes += page.bytes.end - page.bytes.start;
            pages.push(page.clone());
        }
        let Range { start, end } = self.unknown;
        let walked_bytes = pages.first().map_or(0, |page| start.saturating_sub(page.bytes.start));
        let is_short = end_row <= self.first_row || walked_bytes < share_bytes / 2 && rows.has_any(end_row..usize::MAX);
        let to_walk = is_short.then(|| start..end.min(self.awaited_end.max(start + share_bytes) + MAX_HEADER_BYTES));
        let ranges = [self.dictionary.clone()].into_iter().chain(pages.iter().map(|page| page.bytes.clone())).chain(to_walk);
        LeafWindow { ranges: ranges.collect(), pages, end_row }
    }

    /// Adds the pages whose headers are in `held`. CPU-bound for lists, whose rows are only found by decompressing the page.
    pub(super) fn walk(&mut self, held: &ByteSegments) -> Result<()> {
        while let Range { start, end } = self.unknown
            && start < end
            && let Some(header) = held.get(start..end.min(start + MAX_HEADER_BYTES))
        {
            let page = parse_header(&header).filter(|(_, length)| *length <= end - start);
            let (content, length) = page.ok_or_else(|| corrupt("a page header is invalid"))?;
            let bytes = start..start + length;
            let (rows, is_continuation) = match content {
                Content::Values(1..) if self.chunk.column_descr().max_rep_level() > 0 => {
                    self.awaited_end = bytes.end;
                    let Some(page) = held.get(bytes.clone()) else { break };
                    row_starts(&self.chunk, page)?
                }
                Content::Values(rows) | Content::Rows(rows) => (rows, false),
                Content::Dictionary if start == self.dictionary.start => {
                    self.dictionary = bytes.clone();
                    (0, false)
                }
                Content::Dictionary => return Err(corrupt("a dictionary is not the first page")),
            };
            let first = self.known_rows.checked_sub(usize::from(is_continuation));
            let first = first.ok_or_else(|| corrupt("the first page begins within a row"))?;
            self.known_rows = self.known_rows.saturating_add(rows);
            self.unknown.start = bytes.end;
            if first < self.known_rows {
                self.pages.push_back(Page { rows: first..self.known_rows, bytes, is_continuation });
            }
        }
        Ok(())
    }
}
