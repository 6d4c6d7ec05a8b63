//! Defines a piece: a range of consecutive rows of a column chunk that is encoded on its own.

use arrow::array::{Array as _, ArrayRef};
use flightcache_proto::Result;
use flightcache_size::{compact, held_bytes};

use crate::decoder::{Decoder, ParsedEncoding};
use crate::encoded::EncodedArray;
use crate::nested::Nested;

/// Consecutive rows of a column chunk.
#[derive(Clone, Debug)]
pub enum Piece {
    /// Encoded rows. Comparisons and reads of single rows work without decoding the whole piece.
    Encoded(EncodedArray),
    /// A plain Arrow array, which is used if there are few rows or the type has no encoding.
    Arrow(ArrayRef),
}

impl Piece {
    /// Encodes an array if that saves enough memory, and otherwise keeps it as Arrow. This function is CPU-bound.
    pub fn new(array: ArrayRef) -> Self {
        EncodedArray::encode(&array).map_or_else(|| Self::Arrow(compact(array)), Self::Encoded)
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.rows(),
            Self::Arrow(array) => array.len(),
        }
    }

    /// Returns the bytes of memory that the piece occupies.
    pub fn weight_bytes(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.weight_bytes(),
            Self::Arrow(array) => held_bytes([array]),
        }
    }

    /// Returns the size in bytes that the rows have as Arrow.
    pub(crate) fn plain_bytes(&self) -> usize {
        if let Self::Encoded(encoded) = self { encoded.plain_bytes() } else { self.weight_bytes() }
    }

    pub(crate) fn to_own_memory(&self) -> Result<Self> {
        match self {
            Self::Encoded(encoded) => encoded.to_own_memory().map(Self::Encoded),
            Self::Arrow(array) => Ok(Self::Arrow(compact(ArrayRef::clone(array)))),
        }
    }

    pub(crate) fn nested(&self) -> Option<&Nested> {
        if let Self::Encoded(encoded) = self { encoded.nested() } else { None }
    }

    pub(crate) fn decoder(&self) -> Option<&Decoder> {
        if let Self::Encoded(encoded) = self { encoded.decoder() } else { None }
    }

    pub(crate) fn layout(&self) -> Option<&ParsedEncoding> {
        self.decoder().map(|decoder| &decoder.layout)
    }
}
