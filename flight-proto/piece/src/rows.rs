//! Selections of the rows to decode from one encoded array.

use std::ops::Range;

use arrow::buffer::{BooleanBuffer, NullBuffer};

use crate::bits;

/// Maximum number of values that a kernel computes at a time, chosen so that they stay in the L1 cache.
pub(crate) const STEP_ROWS: usize = 2 << 10;

/// A selection of rows within one encoded array.
pub(crate) enum Rows {
    Range(Range<usize>),
    /// The rows of `range` for which `mask` is true. The first bit of `mask` stands for `range.start`. `positions` lists the same
    /// rows, counted from the start of the piece.
    Masked {
        range: Range<usize>,
        mask: BooleanBuffer,
        positions: Vec<u32>,
    },
    /// Row positions, which may be in any order and may repeat.
    Listed(Vec<u32>),
}

/// The rows that a kernel processes at a time, of which there are at most [`STEP_ROWS`].
#[derive(Clone, Copy)]
pub(crate) enum RowBlock<'a> {
    Range { start: usize, len: usize },
    Ascending(&'a [u32]),
    Unordered(&'a [u32]),
}

impl Rows {
    /// Selects the rows of `range` for which `mask` is true. The first bit of `mask` stands for `range.start`.
    pub(crate) fn new(range: Range<usize>, mask: Option<&BooleanBuffer>) -> Self {
        let Some(mask) = mask else { return Self::Range(range) };
        let words = bits::words_of(mask);
        match bits::count(&words) {
            0 => Self::Range(0..0),
            count if count == range.len() => Self::Range(range),
            _ => Self::Masked { positions: bits::positions(&words, range.start), range, mask: mask.clone() },
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Range(range) => range.len(),
            Self::Masked { positions, .. } | Self::Listed(positions) => positions.len(),
        }
    }

    /// Returns whether all selected rows exist in a piece of `rows` rows.
    pub(crate) fn are_within(&self, rows: usize) -> bool {
        match self {
            Self::Range(range) => range.start <= range.end && range.end <= rows,
            Self::Masked { range, mask, .. } => range.end <= rows && mask.len() == range.len(),
            Self::Listed(positions) => positions.iter().all(|&row| (row as usize) < rows),
        }
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = RowBlock<'_>> {
        (0..self.len()).step_by(STEP_ROWS).map(|at| {
            let len = STEP_ROWS.min(self.len() - at);
            match self {
                Self::Range(range) => RowBlock::Range { start: range.start + at, len },
                Self::Listed(positions) if !positions[at..at + len].is_sorted() => RowBlock::Unordered(&positions[at..at + len]),
                Self::Masked { positions, .. } | Self::Listed(positions) => RowBlock::Ascending(&positions[at..at + len]),
            }
        })
    }

    /// Returns the validity of the selected rows, given the validity `all` of the whole piece. Returns `None` if no selected row
    /// is NULL.
    pub(crate) fn nulls(&self, all: Option<&NullBuffer>) -> Option<NullBuffer> {
        let all = all?;
        let nulls = match self {
            Self::Range(range) => all.slice(range.start, range.len()),
            Self::Masked { positions, .. } | Self::Listed(positions) => nulls_at(all, positions),
        };
        (nulls.null_count() > 0).then_some(nulls)
    }
}

pub(crate) fn nulls_at(all: &NullBuffer, positions: &[u32]) -> NullBuffer {
    let bytes = all.validity();
    let offset = all.offset();
    let word = |positions: &[u32]| {
        positions.iter().rev().fold(0_u64, |word, &row| {
            let bit = offset.wrapping_add(row as usize);
            word << 1 | u64::from(bytes[bit / 8] >> (bit % 8) & 1)
        })
    };
    NullBuffer::new(bits::mask_of(positions.chunks(64).map(word).collect(), positions.len()))
}

impl RowBlock<'_> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Range { len, .. } => len,
            Self::Ascending(positions) | Self::Unordered(positions) => positions.len(),
        }
    }
}
