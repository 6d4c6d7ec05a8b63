//! The rows of one piece that a kernel reads.

use std::ops::Range;

use arrow::buffer::{BooleanBuffer, NullBuffer};

use crate::bits;

/// Kernels compute so many values at a time, which stay in the first-level cache.
pub(crate) const STEP_ROWS: usize = 2 << 10;

/// Rows of a piece.
pub(crate) enum Rows {
    Range(Range<usize>),
    /// `mask` begins with `range`. `positions` are the same rows, counted from the piece's first.
    Masked {
        range: Range<usize>,
        mask: BooleanBuffer,
        positions: Vec<u32>,
    },
    /// In any order, repeats included.
    Listed(Vec<u32>),
}

/// At most [`STEP_ROWS`] rows.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    Range { start: usize, len: usize },
    Ascending(&'a [u32]),
    Unordered(&'a [u32]),
}

impl Rows {
    /// The rows of `range` for which `mask`, which begins with the first of them, is true.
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

    /// Whether a piece of so many rows has them all.
    pub(crate) fn are_within(&self, rows: usize) -> bool {
        match self {
            Self::Range(range) => range.start <= range.end && range.end <= rows,
            Self::Masked { range, mask, .. } => range.end <= rows && mask.len() == range.len(),
            Self::Listed(positions) => positions.iter().all(|&row| (row as usize) < rows),
        }
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = Step<'_>> {
        (0..self.len()).step_by(STEP_ROWS).map(|at| {
            let len = STEP_ROWS.min(self.len() - at);
            match self {
                Self::Range(range) => Step::Range { start: range.start + at, len },
                Self::Listed(positions) if !positions[at..at + len].is_sorted() => Step::Unordered(&positions[at..at + len]),
                Self::Masked { positions, .. } | Self::Listed(positions) => Step::Ascending(&positions[at..at + len]),
            }
        })
    }

    /// Which of them are NULL, given that for the whole piece; `None` if none is.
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

impl Step<'_> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Range { len, .. } => len,
            Self::Ascending(positions) | Self::Unordered(positions) => positions.len(),
        }
    }
}
