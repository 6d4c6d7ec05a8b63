//! Page headers and repetition levels, which the Parquet library reads but does not expose.
//!
//! Field ids are those of `PageHeader` in `parquet.thrift`. Levels are in the format's hybrid of run lengths and bit packing.

use std::sync::Arc;

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result, thrift};
use parquet::basic::Encoding;
use parquet::column::page::{Page, PageReader as _};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::serialized_reader::SerializedPageReader;

/// Maximum size of a page header in bytes.
pub(super) const MAX_HEADER_BYTES: u64 = 64 << 10;

/// The kind of a page and its number of values or rows, according to its header.
pub(super) enum Content {
    Dictionary,
    /// The number of values in a data page of version 1. Each value is a row, unless the column is a list.
    Values(usize),
    Rows(usize),
}

pub(super) fn corrupt(what: &str) -> Error {
    Error::new(ErrorKind::Corrupt, what)
}

/// Parses the page header at the start of `bytes`. Returns the page's content, and the page's length including the header.
pub(super) fn parse_header(bytes: &[u8]) -> Option<(Content, u64)> {
    let number = |path: &[u64]| {
        let mut found = None;
        thrift::find(bytes, path, &mut |_, value| found = value);
        usize::try_from(i32::try_from(found?).ok()?).ok()
    };
    // The header is the shortest prefix that is a complete Thrift structure.
    let mut length = 0..thrift::is_plausible(bytes).then_some(bytes.len())?;
    while !length.is_empty() {
        let middle = length.start.midpoint(length.end);
        length = if thrift::is_plausible(&bytes[..middle]) { length.start..middle } else { middle + 1..length.end };
    }
    let content = match number(&[1])? {
        0 => Content::Values(number(&[5, 1])?),
        2 => Content::Dictionary,
        3 => Content::Rows(number(&[8, 3])?),
        _ => Content::Rows(0),
    };
    Some((content, (length.end + number(&[3])?) as u64))
}

/// Builds empty Parquet V2 data pages as a placeholder for `rows` rows that were not fetched. The decoder skips such pages
/// without reading them, and treats them as a row boundary.
pub(super) fn placeholder(rows: usize) -> Bytes {
    const MAX_ROWS: usize = i32::MAX as usize;
    let header = |first: usize| {
        let zigzag = (rows - first).min(MAX_ROWS) << 1;
        let varint = [0, 7, 14, 21, 28].map(|shift| (zigzag >> shift) as u8 & 0x7f | u8::from(shift < 28) << 7);
        // In Thrift's compact encoding, 0x15 starts the next integer field, and 0x5c starts the V2 data page header. All fields
        // are 0 except the page type and the row count.
        [&[0x15, 6, 0x15, 0, 0x15, 0, 0x5c, 0x15, 0, 0x15, 0, 0x15][..], &varint, &[0x15, 0, 0x15, 0, 0x15, 0, 0, 0]].concat()
    };
    (0..rows.max(1)).step_by(MAX_ROWS).flat_map(header).collect()
}

/// Returns the number of rows that begin in a page of version 1, and whether its first value belongs to an earlier row.
pub(super) fn row_starts(chunk: &ColumnChunkMetaData, page: Bytes) -> Result<(usize, bool)> {
    let alone = chunk.clone().into_builder().set_dictionary_page_offset(None).set_data_page_offset(0);
    let alone = alone.set_total_compressed_size(page.len() as i64).build();
    let page = alone.and_then(|alone| SerializedPageReader::new(Arc::new(page), &alone, 0, None)?.get_next_page());
    let page = page.map_err(|error| corrupt(&error.to_string()))?;
    let Some(Page::DataPage { buf, num_values, rep_level_encoding: Encoding::RLE, .. }) = page else {
        return Err(Error::new(ErrorKind::Unsupported, "it does not fit memory, and its BIT_PACKED levels cannot be streamed"));
    };
    let width = chunk.column_descr().max_rep_level().ilog2() as usize + 1;
    // The levels follow a length prefix of four bytes.
    let zeros = buf.get(4..).and_then(|levels| zero_levels(levels, width, num_values as usize));
    zeros.ok_or_else(|| corrupt("a page has too few repetition levels"))
}

/// Decodes `left` levels of `width` bits. Returns how many are 0, and whether the first level is not 0.
fn zero_levels(mut bytes: &[u8], width: usize, mut left: usize) -> Option<(usize, bool)> {
    let mut zeros = 0;
    let mut is_first_zero = None;
    while left > 0 {
        let varint = bytes.split_off(..=bytes.iter().take(5).position(|byte| byte & 0x80 == 0)?)?;
        let head = varint.iter().rev().fold(0, |head, byte| head << 7 | usize::from(byte & 0x7f));
        // A run either packs groups of eight levels, or repeats one level.
        let (levels, repeats, length) =
            if head & 1 == 1 { (head / 2 * 8, 1, head / 2 * width) } else { (1, head / 2, width.div_ceil(8)) };
        let run = bytes.split_off(..length.min(bytes.len()))?;
        for at in 0..levels.min(left) {
            let bits = (at * width..(at + 1) * width).try_fold(0, |bits, bit| Some(bits | run.get(bit / 8)? >> (bit % 8) & 1))?;
            let count = repeats.min(left);
            zeros += if bits == 0 { count } else { 0 };
            left -= count;
            is_first_zero = is_first_zero.or((count > 0).then_some(bits == 0));
        }
    }
    Some((zeros, is_first_zero == Some(false)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zeros_are_counted_in_both_kinds_of_runs() {
        // The input encodes a run of three 1s, followed by the bit-packed group 0 1 1 0 0 1 0 0, whose last two levels are
        // padding.
        assert_eq!(zero_levels(&[6, 1, 3, 0b0010_0110], 1, 9), Some((3, true)));
        // The input encodes a run of 200 zeros, followed by the levels 2 0 1 3, packed in two bits each.
        assert_eq!(zero_levels(&[0x90, 3, 0, 3, 0b1101_0010, 0], 2, 204), Some((201, false)));
        assert_eq!(zero_levels(&[6, 1], 1, 4), None);
    }

    proptest! {
        #[test]
        fn a_placeholder_has_its_rows(rows in 0..i32::MAX as usize, behind: Vec<u8>) {
            let header = placeholder(rows);
            let bytes = header.len() as u64;
            let parsed = parse_header(&[&header[..], &behind].concat());
            prop_assert!(matches!(parsed, Some((Content::Rows(found), length)) if found == rows && length == bytes));
        }

        #[test]
        fn any_bytes_are_judged(bytes: Vec<u8>, width in 1_usize..16, levels in 0_usize..1 << 31) {
            prop_assert!(zero_levels(&bytes, width, levels).is_none_or(|(zeros, _)| zeros <= levels));
            prop_assert!(parse_header(&bytes).is_none() || thrift::is_plausible(&bytes));
        }
    }
}
