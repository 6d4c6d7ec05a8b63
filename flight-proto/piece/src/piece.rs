//! The unit in which a column chunk is encoded.

use arrow::array::{Array as _, ArrayRef};
use flightcache_size::{compact, held_bytes};

use crate::decoder::{Decoder, Layout};
use crate::encoded::EncodedArray;

/// Some rows of a column chunk.
#[derive(Clone, Debug)]
pub enum Piece {
    /// Encoded, which comparisons and single rows need not undo.
    Encoded(EncodedArray),
    /// As an array: few rows, or of a type that has no encoding.
    Arrow(ArrayRef),
}

impl Piece {
    /// Encodes an array, if that is of use. CPU-bound.
    pub fn new(array: ArrayRef) -> Self {
        EncodedArray::encode(&array).map_or_else(|| Self::Arrow(compact(array)), Self::Encoded)
    }

    /// Rows.
    pub fn rows(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.rows(),
            Self::Arrow(array) => array.len(),
        }
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.weight_bytes(),
            Self::Arrow(array) => held_bytes([array]),
        }
    }

    pub(crate) fn decoder(&self) -> Option<&Decoder> {
        if let Self::Encoded(encoded) = self { Some(encoded.decoder()) } else { None }
    }

    pub(crate) fn layout(&self) -> Option<&Layout> {
        self.decoder().map(|decoder| &decoder.layout)
    }
}
