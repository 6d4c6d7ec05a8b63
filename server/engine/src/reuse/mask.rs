//! Stores which rows of a row group match a filter, in the most compact of three representations.

use arrow::array::BooleanBufferBuilder;
use arrow::buffer::BooleanBuffer;

/// A mask is stored as row numbers if at most one row in this many matches. The numbers then take at most half the bytes of a
/// bitmap.
const SPARSE_DIVISOR: usize = 64;

pub(crate) enum Mask {
    All,
    /// The numbers of the matching rows.
    Sparse(Box<[u32]>),
    Dense(BooleanBuffer),
}

impl Mask {
    /// Creates a mask from a copy of `bits`, which may be a slice of a chunk or of a file's deleted rows.
    pub(crate) fn of(bits: &BooleanBuffer) -> Self {
        let matching = bits.count_set_bits();
        if matching == bits.len() {
            return Self::All;
        }
        if matching <= bits.len() / SPARSE_DIVISOR && u32::try_from(bits.len()).is_ok() {
            return Self::Sparse(bits.set_indices().map(|row| row as u32).collect());
        }
        let mut copy = BooleanBufferBuilder::new(bits.len());
        copy.append_buffer(bits);
        Self::Dense(copy.finish())
    }

    /// Returns whether no row matches.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Sparse(matching) if matching.is_empty())
    }

    /// Returns the mask as a bitmap over the row group's `rows` rows.
    pub(crate) fn bits(&self, rows: usize) -> BooleanBuffer {
        match self {
            Self::All => BooleanBuffer::new_set(rows),
            Self::Sparse(matching) => {
                let mut bits = BooleanBufferBuilder::new(rows);
                bits.append_n(rows, false);
                matching.iter().for_each(|&row| bits.set_bit(row as usize, true));
                bits.finish()
            }
            Self::Dense(bits) => bits.clone(),
        }
    }

    pub(crate) fn weight_bytes(&self) -> u64 {
        match self {
            Self::All => 0,
            Self::Sparse(matching) => size_of_val(&**matching) as u64,
            Self::Dense(bits) => bits.inner().capacity() as u64,
        }
    }
}
