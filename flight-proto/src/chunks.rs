//! The wire format of chunk sets. A chunk set carries a range of rows as column chunks in their cached encoding, which the
//! receiver decodes.
//!
//! ```text
//!  DoGet that accepts chunks  -->  schema, then any mix of the following, in row order:
//!                                    record batches (Arrow IPC)
//!                                    chunk sets: encoded columns for a range of rows, sent in consecutive parts
//! ```
//!
//! A server may abandon a partly sent set if its reader has paused and other requests need the memory. The server then sends an
//! empty last part, and the set's rows follow as record batches.

use prost::Message as _;
use xxhash_rust::xxh3::Xxh3Default;

use crate::error::{Error, Result};
use crate::pb;
pub use crate::pb::{ChunkSetPart, Part as BufferHead};

/// Maximum size of a set of encoded column chunks that is sent as one unit, in bytes. A client has to buffer a whole set before
/// it can decode the first row.
pub const MAX_SET_BYTES: u64 = 128 << 20;

/// Maximum estimated mean row size, in bytes, for rows that are sent as encoded column chunks. Clients reject chunks with
/// larger rows, so such rows are sent as record batches.
pub const MAX_MEAN_ROW_BYTES: u64 = 64 << 20;

/// Alignment of the buffers in a chunk set, in bytes.
pub const ALIGNMENT_BYTES: usize = 64;

/// The magic bytes that begin the header of a message with column chunks. An Arrow IPC header cannot begin with them, because
/// its first four bytes are an offset, and this value would point outside the message.
const MARKER: &[u8] = b"FCCS";

/// The serialization format of a piece, which is a range of rows of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PieceFormat {
    /// The rows are compressed with the encodings of the Vortex columnar format.
    Encoded,
    /// As Parquet pages.
    Parquet,
    /// As an Arrow IPC stream.
    Arrow,
}

/// The description of one separately encoded row range (piece) of a column chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceHead {
    /// The piece's encoding.
    pub form: PieceFormat,
    /// Number of rows in the piece.
    pub rows: u64,
    /// The descriptions of the piece's buffers.
    pub buffers: Vec<BufferHead>,
    /// For encoded rows, their size as Arrow in bytes.
    pub plain_bytes: u64,
    /// For Parquet pages, whether every data page is dictionary-encoded.
    pub is_dictionary: bool,
}

/// The header of a serialized set of column chunks. It describes the encoded row ranges (pieces) of each column, in schema
/// order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkSetHead {
    /// For each column, the descriptions of its encoded row ranges (pieces).
    pub chunks: Vec<Vec<PieceHead>>,
    /// XXH3 hash over this header (with this field set to zero) and then over all buffers, including the padding before each
    /// buffer.
    pub checksum: u64,
}

impl ChunkSetPart {
    /// Parses a message's header. Returns `None` if the message does not carry encoded column chunks.
    pub fn parse(header: &[u8]) -> Result<Option<Self>> {
        let Some(announced) = header.strip_prefix(MARKER) else { return Ok(None) };
        Self::decode_length_delimited(announced)
            .map(Some)
            .map_err(|e| Error::internal(format!("the announcement of a chunk set cannot be read: {e}")))
    }

    /// Encodes this part's description as a message header.
    pub fn to_header(&self) -> Vec<u8> {
        [MARKER, &self.encode_length_delimited_to_vec()].concat()
    }
}

impl ChunkSetHead {
    /// Computes the checksum of this header followed by the slices of `body`.
    pub fn checksum_with<'a>(&self, body: impl IntoIterator<Item = &'a [u8]>) -> u64 {
        let mut hash = Xxh3Default::new();
        hash.update(&Self { chunks: self.chunks.clone(), checksum: 0 }.to_vec());
        body.into_iter().for_each(|part| hash.update(part));
        hash.digest()
    }

    /// Decodes the header from protobuf.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let unreadable = |why: &str| Error::internal(format!("the head of a chunk set cannot be read: {why}"));
        let head = pb::ChunkSetHead::decode(bytes).map_err(|e| unreadable(&e.to_string()))?;
        let piece = |piece: pb::Piece| {
            let form = match piece.form() {
                pb::Form::Encoded => PieceFormat::Encoded,
                pb::Form::Parquet => PieceFormat::Parquet,
                pb::Form::Arrow => PieceFormat::Arrow,
                pb::Form::Unspecified => return Err(unreadable("a form that is not known")),
            };
            let buffers = piece.parts;
            Ok(PieceHead { form, rows: piece.rows, buffers, plain_bytes: piece.plain_bytes, is_dictionary: piece.is_dictionary })
        };
        let chunks = head.chunks.into_iter().map(|chunk| chunk.pieces.into_iter().map(piece).collect::<Result<_>>());
        Ok(Self { chunks: chunks.collect::<Result<_>>()?, checksum: head.checksum })
    }

    /// Encodes the header as protobuf.
    pub fn to_vec(&self) -> Vec<u8> {
        let piece = |piece: &PieceHead| pb::Piece {
            form: match piece.form {
                PieceFormat::Encoded => pb::Form::Encoded,
                PieceFormat::Parquet => pb::Form::Parquet,
                PieceFormat::Arrow => pb::Form::Arrow,
            }
            .into(),
            rows: piece.rows,
            parts: piece.buffers.clone(),
            plain_bytes: piece.plain_bytes,
            is_dictionary: piece.is_dictionary,
        };
        let chunks = self.chunks.iter().map(|pieces| pb::Chunk { pieces: pieces.iter().map(piece).collect() }).collect();
        pb::ChunkSetHead { chunks, checksum: self.checksum }.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn announcements_round_trip_whatever_follows_them(
            (total_bytes, offset, rows, row_group, skipped_rows, is_abandoned) in any::<(u64, u64, u64, u32, u64, bool)>(),
            url in "\\PC{0,300}",
            padding in 0_usize..64,
        ) {
            let part = ChunkSetPart { total_bytes, offset, rows, url, row_group, skipped_rows, is_abandoned };
            let mut header = part.to_header();
            header.resize(header.len() + padding, 0);
            prop_assert_eq!(ChunkSetPart::parse(&header).unwrap(), Some(part));
        }

        #[test]
        fn heads_round_trip(
            pieces in proptest::collection::vec((0_u8..3, any::<(u64, u64, u64, bool)>()), 0..9),
            checksum: u64,
        ) {
            let piece = |(form, (rows, bytes, offset, is_dictionary)): (u8, _)| PieceHead {
                form: [PieceFormat::Encoded, PieceFormat::Parquet, PieceFormat::Arrow][usize::from(form)],
                rows,
                buffers: vec![BufferHead { bytes, offset }; usize::from(form)],
                plain_bytes: offset,
                is_dictionary,
            };
            let head = ChunkSetHead { chunks: vec![pieces.into_iter().map(piece).collect(), Vec::new()], checksum };
            prop_assert_eq!(ChunkSetHead::parse(&head.to_vec()).unwrap(), head);
        }

        #[test]
        fn any_bytes_announce_something_nothing_or_fail_typed(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = ChunkSetHead::parse(&bytes);
            let _ = ChunkSetPart::parse(&bytes);
            let _ = ChunkSetPart::parse(&[MARKER, &bytes].concat());
        }
    }

    #[test]
    fn an_announcement_that_is_cut_off_is_an_error() {
        let url = "s3://lake/t".into();
        let part = ChunkSetPart { total_bytes: 9, offset: 0, rows: 1, url, row_group: 0, skipped_rows: 0, is_abandoned: false };
        let header = part.to_header();
        for len in MARKER.len()..header.len() {
            assert!(ChunkSetPart::parse(&header[..len]).is_err(), "{len}");
        }
        assert_eq!(ChunkSetPart::parse(&header[..MARKER.len() - 1]).unwrap(), None);
    }
}
