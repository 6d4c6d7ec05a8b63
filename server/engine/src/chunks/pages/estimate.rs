//! Estimates the bytes that some rows would read from the store without a cache. A hit on a few rows saves only their pages, not
//! the whole chunk.
//!
//! The rules are those of `needed.rs`. No page index is read for an estimate, so all pages of a leaf count as equally large.

use std::ops::Range;

use flightcache_object::read_bytes;
use parquet::file::metadata::ColumnChunkMetaData;

use super::needed::{LOCATION_BYTES, MAX_SHARE, bridges, first_pages, length};
use crate::chunks::row_group::RowGroupRef;
use crate::footers::MIN_PAGED_BYTES;

/// Maximum number of pages that an estimate assumes for a leaf, which bounds the time that the estimate takes.
const MAX_PAGES: u64 = 256;

/// A summary of the selected rows of a row group.
pub(crate) struct WantedRows<F> {
    pub(crate) count: usize,
    /// The row number after the last selected row.
    pub(crate) end: usize,
    /// Returns whether any selected row lies in the given range of rows.
    pub(crate) has_any: F,
}

impl<F: Fn(Range<usize>) -> bool> WantedRows<F> {
    /// Returns the estimated byte ranges of file columns that the selected rows need.
    pub(in crate::chunks) fn ranges(&self, group: &RowGroupRef, columns: &[usize]) -> Vec<Range<u64>> {
        let all = group.ranges(columns);
        if self.count as u64 > group.rows() as u64 / MAX_SHARE || length(&all) < MIN_PAGED_BYTES {
            return all;
        }
        let chunks = group.footer.metadata.row_group(group.row_group as usize).columns();
        let (mut whole, mut paged, mut pages) = (Vec::new(), Vec::new(), Vec::new());
        for &column in columns {
            let own: Vec<_> = group.footer.leaves_of(column).flat_map(|leaf| self.pages(&chunks[leaf], group.rows())).collect();
            if length(&own) > group.footer.compressed_bytes(group.row_group, column) / MAX_SHARE {
                whole.push(column);
            } else {
                paged.push(column);
                pages.extend(own);
            }
        }
        let paged_bytes = group.fetched_bytes(&paged);
        if read_bytes(&pages) > paged_bytes / MAX_SHARE {
            return all;
        }
        [bridges(pages.clone(), paged_bytes), pages, group.ranges(&whole)].concat()
    }

    fn pages(&self, chunk: &ColumnChunkMetaData, rows: usize) -> Vec<Range<u64>> {
        let Some(index_bytes) = chunk.offset_index_length() else { return first_pages(chunk, self.end as f64 / rows as f64, 1) };
        let (start, length) = chunk.byte_range();
        let dictionary = chunk.data_page_offset().unsigned_abs().saturating_sub(start).min(length);
        let count = (u64::from(index_bytes.unsigned_abs()) / LOCATION_BYTES as u64).clamp(1, MAX_PAGES);
        let part = |sum: u64, page: u64| (u128::from(sum) * u128::from(page) / u128::from(count)) as u64;
        let row = |page: u64| part(rows as u64, page) as usize;
        let byte = |page: u64| start + dictionary + part(length - dictionary, page);
        let needed = (0..count).filter(|&page| (self.has_any)(row(page)..row(page + 1))).map(|page| byte(page)..byte(page + 1));
        needed.chain(std::iter::once(start..start + dictionary).filter(|range| !range.is_empty())).collect()
    }
}
