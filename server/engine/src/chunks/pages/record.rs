//! The format of a chunk's record on disk, and the location of rows within it. Does no I/O.
//!
//! A record uses the wire format for sets of chunks, and holds a single chunk. Its header lists the chunk's encoded blocks. The
//! header of a large Parquet chunk also lists the pages, so no page index is needed. That list is a protobuf field which other
//! readers of the format skip. A new version of the list must use another field number.

use std::ops::Range;

use arrow::buffer::Buffer;
use flightcache_piece::{Chunk, ParquetChunk, write_chunks};
use flightcache_proto::Result;
use flightcache_proto::chunks::{ALIGNMENT_BYTES, ChunkSetHead, PieceHead};
use flightcache_tiers::disk::MIN_PARTED_BYTES;
use parquet::file::metadata::ParquetMetaDataReader;
use prost::Message as _;

use super::leaf::{LeafPages, Page};

#[derive(Clone, PartialEq, prost::Message)]
struct PagesMessage {
    /// Five numbers for each data page: the start and end of its rows, the start and end of its bytes in the object, and 1 if it
    /// continues a row.
    #[prost(uint64, repeated, tag = "1001")]
    numbers: Vec<u64>,
}

/// Serializes a chunk as a record, in consecutive buffers. This call is CPU-bound for lists.
pub(in crate::chunks) fn to_record(chunk: &Chunk) -> Result<Vec<Buffer>> {
    let mut parts = write_chunks(std::slice::from_ref(chunk))?;
    if let Chunk::Parquet(chunk) = chunk
        && chunk.weight_bytes() as u64 >= MIN_PARTED_BYTES
        && let Some(pages) = list_pages(chunk)
        && let Some(head) = parts[0].get(4..head_end(&parts[0]))
    {
        let head = [head, &pages.encode_to_vec()].concat();
        let mut start = [&(head.len() as u32).to_le_bytes(), &head[..]].concat();
        start.resize(start.len().next_multiple_of(ALIGNMENT_BYTES), 0);
        parts[0] = start.into();
    }
    Ok(parts)
}

/// Lists the data pages of a chunk. Returns `None` if the rows in the page headers do not add up to the chunk's rows.
fn list_pages(chunk: &ParquetChunk) -> Option<PagesMessage> {
    let mut numbers = Vec::new();
    for leaf in ParquetMetaDataReader::decode_metadata(chunk.metadata()).ok()?.row_groups().first()?.columns() {
        for Page { rows, bytes, is_continuation } in LeafPages::walk_all(leaf, chunk.pages(), chunk.rows())? {
            numbers.extend([rows.start as u64, rows.end as u64, bytes.start, bytes.end, is_continuation.into()]);
        }
    }
    Some(PagesMessage { numbers })
}

/// Returns the offset at which a disk record's header ends, given the first bytes of the record.
pub(super) fn head_end(start: &[u8]) -> usize {
    4 + start.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize)
}

/// The parsed header of a chunk's record on disk.
pub(super) struct RecordHead {
    /// The header of each encoded block of the chunk. A Parquet chunk counts as a single block.
    pub(super) pieces: Vec<PieceHead>,
    /// Where the buffers of all pieces lie in the record.
    pub(super) buffers: Vec<Range<u64>>,
    /// The pages of all Parquet leaf columns. Empty if the record's header does not list pages.
    pub(super) pages: Vec<Page>,
}

impl RecordHead {
    pub(super) fn parse(start: &[u8]) -> Option<Self> {
        let head = start.get(4..head_end(start))?;
        let pieces = ChunkSetHead::parse(head).ok()?.chunks.pop()?;
        let mut end = head_end(start) as u64;
        let place = |bytes: u64| {
            end = end.next_multiple_of(ALIGNMENT_BYTES as u64) + bytes;
            end - bytes..end
        };
        let buffers = pieces.iter().flat_map(|piece| &piece.buffers).map(|buffer| buffer.bytes).map(place).collect();
        let page = |&[first_row, end_row, start, end, continues]: &[u64; 5]| Page {
            rows: first_row as usize..end_row as usize,
            bytes: start..end,
            is_continuation: continues != 0,
        };
        Some(Self { pieces, buffers, pages: PagesMessage::decode(head).ok()?.numbers.as_chunks().0.iter().map(page).collect() })
    }

    /// Maps a byte range of the object to the record. Returns for each part its offset in the object and its range in the record.
    pub(super) fn locate(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
        // The first buffer is the chunk's metadata.
        self.pieces.iter().flat_map(|piece| &piece.buffers).zip(&self.buffers).skip(1).filter_map(move |(buffer, place)| {
            let part = range.start.max(buffer.offset)..range.end.min(buffer.offset + buffer.bytes);
            let in_record = |offset: u64| offset - buffer.offset + place.start;
            (!part.is_empty()).then(|| (part.start, in_record(part.start)..in_record(part.end)))
        })
    }
}
