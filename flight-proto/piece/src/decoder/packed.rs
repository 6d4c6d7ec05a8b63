//! Reads integers that are stored at their full width, or bit-packed.
//!
//! Packed integers are in the layout of `FastLanes` (Afroozeh and Boncz, VLDB 2023). A block of 1,024 values is a table of `BITS` rows and
//! `1024 / BITS` lanes, where `BITS` is the size of a word. Each lane packs its values into `width` words, and the words of all lanes
//! alternate. A row of the table is a *segment* of consecutive values, which all lie at the same bit of their lanes. So a segment is
//! unpacked with the same two shifts for all values, and no code for each width is needed.

use arrow::buffer::ScalarBuffer;

use crate::instructions::vectorized;
use crate::lane::{Lane, each_lane};

const BLOCK_VALUES: usize = 1024;
/// The order in which the `FastLanes` bit-packing layout interleaves the groups of 16 values in a block.
const GROUP_ORDER: [u8; 8] = [0, 4, 2, 6, 1, 5, 3, 7];
/// The `FastLanes` layout arranges each block of values as a table. This array maps each group of 16 values to the table row
/// that starts with that group. Entries for groups that start no row are not used.
static TABLE_ROWS: [u8; BLOCK_VALUES / 16] = {
    let mut rows = [0; BLOCK_VALUES / 16];
    let mut group = 0;
    while group < rows.len() {
        rows[group] = GROUP_ORDER[group % 8] * 8 + (group / 8) as u8;
        group += 1;
    }
    rows
};

/// A buffer of unsigned integers.
pub(super) enum Words {
    U8(ScalarBuffer<u8>),
    U16(ScalarBuffer<u16>),
    U32(ScalarBuffer<u32>),
    U64(ScalarBuffer<u64>),
}

/// Integers that are stored at their full width, with one word per value.
pub(super) struct Plain {
    pub(super) words: Words,
    pub(super) is_signed: bool,
}

/// Bit-packed integers in whole blocks. Each value has `width` bits, which is at least 1 and less than the word size.
pub(super) struct Packed {
    pub(super) words: Words,
    pub(super) width: usize,
}

impl Plain {
    pub(super) fn get(&self, row: usize) -> u64 {
        each_lane!(Words, &self.words, words => extended(words[row], self.is_signed))
    }

    pub(super) fn decode<T: Lane>(&self, start: usize, add: T, out: &mut [T]) {
        let is_signed = self.is_signed;
        each_lane!(Words, &self.words, words => {
            let words = &words[start..start + out.len()];
            vectorized(#[inline(always)] move || {
                for (out, &word) in out.iter_mut().zip(words) {
                    *out = T::truncate(extended(word, is_signed)).plus(add);
                }
            });
        });
    }

    pub(super) fn gather<T: Lane>(&self, rows: &[u32], add: T, out: &mut [T]) {
        each_lane!(Words, &self.words, words => {
            let words: &[_] = words;
            for (out, &row) in out.iter_mut().zip(rows) {
                *out = T::truncate(extended(words[row as usize], self.is_signed)).plus(add);
            }
        });
    }
}

#[inline(always)]
fn extended<W: Lane>(word: W, is_signed: bool) -> u64 {
    if is_signed { word.widen_signed() } else { word.widen_unsigned() }
}

impl Packed {
    pub(super) fn get(&self, row: usize) -> u64 {
        each_lane!(Words, &self.words, words => unpack_one(words, self.width, row).widen_unsigned())
    }

    pub(super) fn decode<T: Lane>(&self, start: usize, add: T, out: &mut [T]) {
        match &self.words {
            Words::U8(words) => unpack::<_, _, 128>(words, self.width, start, add, out),
            Words::U16(words) => unpack::<_, _, 64>(words, self.width, start, add, out),
            Words::U32(words) => unpack::<_, _, 32>(words, self.width, start, add, out),
            Words::U64(words) => unpack::<_, _, 16>(words, self.width, start, add, out),
        }
    }

    pub(super) fn gather<T: Lane>(&self, rows: &[u32], add: T, out: &mut [T]) {
        let width = self.width;
        each_lane!(Words, &self.words, words => {
            let words: &[_] = words;
            vectorized(#[inline(always)] move || {
                for (out, &row) in out.iter_mut().zip(rows) {
                    *out = T::truncate(unpack_one(words, width, row as usize).widen_unsigned()).plus(add);
                }
            });
        });
    }
}

/// Locates the bit-packed value of `row`. Returns the indexes of the words that hold its first and its last bit, counted over
/// all blocks, and the position of the first bit in its word.
#[inline(always)]
fn locate<W: Lane>(width: usize, row: usize) -> (usize, usize, usize) {
    let segment = row % BLOCK_VALUES - row % (BLOCK_VALUES / W::BITS);
    let table_row = usize::from(TABLE_ROWS[segment / 16]);
    let bit = (row / BLOCK_VALUES * W::BITS).wrapping_add(table_row).wrapping_mul(width);
    (bit / W::BITS, bit.wrapping_add(width).wrapping_sub(1) / W::BITS, bit % W::BITS)
}

/// Extracts a bit-packed value that starts at bit `shift` of the word `low`, and may continue in the word `high`. The value
/// ends up in the lowest bits of the result, and the bits above it are arbitrary. If the value fits in one word, pass that word
/// twice.
#[inline(always)]
fn joined<W: Lane>(low: W, high: W, shift: usize) -> W {
    low.right(shift) | high.left(W::BITS.wrapping_sub(shift))
}

#[inline(always)]
fn low_bits<W: Lane>(width: usize) -> W {
    W::truncate(1_u64.left(width).wrapping_sub(1))
}

#[inline(always)]
fn unpack_one<W: Lane>(words: &[W], width: usize, row: usize) -> W {
    let lanes = BLOCK_VALUES / W::BITS;
    let (low, high, shift) = locate::<W>(width, row);
    let lane = row % lanes;
    joined(words[low.wrapping_mul(lanes) | lane], words[high.wrapping_mul(lanes) | lane], shift) & low_bits(width)
}

#[inline(always)]
fn unpack_segment<W: Lane, const LANES: usize>(words: &[[W; LANES]], width: usize, row: usize) -> [W; LANES] {
    let (low, high, shift) = locate::<W>(width, row);
    let high = &words[high];
    let mask = low_bits::<W>(width);
    let mut values = words[low];
    for lane in 0..LANES {
        values[lane] = joined(values[lane], high[lane], shift) & mask;
    }
    values
}

fn unpack<W: Lane, T: Lane, const LANES: usize>(words: &[W], width: usize, start: usize, add: T, out: &mut [T]) {
    let (words, _) = words.as_chunks::<LANES>();
    let (head, rest) = out.split_at_mut((start.next_multiple_of(LANES) - start).min(out.len()));
    let (segments, tail) = rest.as_chunks_mut::<LANES>();
    let first = start + head.len();
    for (row, part) in [(start, head), (first + segments.len() * LANES, tail)] {
        if !part.is_empty() {
            let mut whole = [[add; LANES]];
            unpack_segments(words, width, row, add, &mut whole);
            part.copy_from_slice(&whole[0][row % LANES..][..part.len()]);
        }
    }
    unpack_segments(words, width, first, add, segments);
}

#[inline(never)]
fn unpack_segments<W: Lane, T: Lane, const LANES: usize>(
    words: &[[W; LANES]],
    width: usize,
    mut row: usize,
    add: T,
    segments: &mut [[T; LANES]],
) {
    vectorized(
        #[inline(always)]
        move || {
            for segment in segments {
                let values = unpack_segment(words, width, row);
                for lane in 0..LANES {
                    segment[lane] = T::truncate(values[lane].widen_unsigned()).plus(add);
                }
                row = row.wrapping_add(LANES);
            }
        },
    );
}
