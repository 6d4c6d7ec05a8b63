//! Operations on row masks that are stored as 64-bit words, with one bit per row. The bits after the last row are zero.

use arrow::buffer::{BooleanBuffer, Buffer};

use crate::instructions::vectorized;

/// For each byte, the positions of its set bits.
static SET_BITS: [[u32; 8]; 256] = {
    let mut table = [[0; 8]; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut left = byte;
        let mut at = 0;
        while left != 0 {
            table[byte][at] = usize::trailing_zeros(left);
            left &= left - 1;
            at += 1;
        }
        byte += 1;
    }
    table
};

pub(crate) fn words_of(mask: &BooleanBuffer) -> Vec<u64> {
    let chunks = mask.bit_chunks();
    let mut words = Vec::with_capacity(mask.len().div_ceil(64));
    if mask.offset().is_multiple_of(8) {
        let (bytes, _) = mask.values()[mask.offset() / 8..].as_chunks();
        words.extend(bytes[..mask.len() / 64].iter().map(|&word| u64::from_le_bytes(word)));
    } else {
        words.extend(chunks.iter());
    }
    if chunks.remainder_len() > 0 {
        words.push(chunks.remainder_bits());
    }
    words
}

pub(crate) fn mask_of(words: Vec<u64>, rows: usize) -> BooleanBuffer {
    BooleanBuffer::new(Buffer::from_vec(words), 0, rows)
}

pub(crate) fn ones(rows: usize) -> Vec<u64> {
    let mut words = vec![u64::MAX; rows.div_ceil(64)];
    if let Some(last) = words.last_mut() {
        *last >>= rows.next_multiple_of(64) - rows;
    }
    words
}

pub(crate) fn count(words: &[u64]) -> usize {
    vectorized(
        #[inline(always)]
        || {
            let mut count = 0_usize;
            for word in words {
                count = count.wrapping_add(word.count_ones() as usize);
            }
            count
        },
    )
}

pub(crate) fn is_zero(words: &[u64]) -> bool {
    words.iter().all(|&word| word == 0)
}

pub(crate) fn intersect(words: &mut [u64], other: &[u64]) {
    for (word, other) in words.iter_mut().zip(other) {
        *word &= other;
    }
}

pub(crate) fn subtract(words: &mut [u64], other: &[u64]) {
    for (word, other) in words.iter_mut().zip(other) {
        *word &= !other;
    }
}

/// Copies `words` into `all`, starting at bit `start`. All bits of `all` from `start` on must be zero.
pub(crate) fn place(words: &[u64], start: usize, all: &mut [u64]) {
    let all = &mut all[start / 64..];
    let shift = start % 64;
    for (out, word) in all.iter_mut().zip(words) {
        *out |= word << shift;
    }
    if shift > 0 {
        for (out, word) in all[1..].iter_mut().zip(words) {
            *out |= word >> (64 - shift);
        }
    }
}

/// Returns the positions of the set bits, where the first bit of `words` has the position `first`.
///
/// Both loops write a fixed number of positions at a time, and then discard the excess. This avoids a mispredicted branch for
/// each word.
pub(crate) fn positions(words: &[u64], first: usize) -> Vec<u32> {
    let count = count(words);
    let mut positions = vec![0_u32; count + 72];
    let out = positions.as_mut_slice();
    vectorized(
        #[inline(always)]
        move || {
            let mut at = 0_usize;
            let mut base = first as u32;
            if count < 4 * words.len() {
                for &(mut word) in words {
                    while word != 0 {
                        let found = word.count_ones().min(4) as usize;
                        for position in &mut out[at..][..4] {
                            *position = base.wrapping_add(word.trailing_zeros());
                            word &= word.wrapping_sub(1);
                        }
                        at = at.wrapping_add(found);
                    }
                    base = base.wrapping_add(64);
                }
            } else {
                for &(mut word) in words {
                    // This slice has room for a whole word's positions, so the compiler omits the bounds check for each byte.
                    let room = &mut out[at..][..72];
                    let mut used = 0_usize;
                    for _ in 0..8 {
                        let byte = word as u8;
                        room[used % 64..][..8].copy_from_slice(&SET_BITS[usize::from(byte)].map(|bit| base.wrapping_add(bit)));
                        used = used.wrapping_add(byte.count_ones() as usize);
                        word >>= 8;
                        base = base.wrapping_add(8);
                    }
                    at = at.wrapping_add(used);
                }
            }
        },
    );
    positions.truncate(count);
    positions
}

/// Clears each bit whose flag is 0. `flags` has a byte of 0 or 1 for each bit of `words`.
pub(crate) fn keep_flagged(words: &mut [u64], flags: &[u8]) {
    for (word, flags) in words.iter_mut().zip(flags.as_chunks::<64>().0) {
        let mut found = 0;
        for (at, &eight) in flags.as_chunks::<8>().0.iter().enumerate() {
            // The multiplication gathers the lowest bit of each of the eight bytes in the product's highest byte.
            found |= (u64::from_le_bytes(eight).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * at);
        }
        *word &= found;
    }
}

/// Overwrites the row bitmask `words` so that only the matching candidates are set. `candidates` holds row numbers, and bit `i`
/// of `found` says whether `candidates[i]` matched. Bit 0 of `words` stands for row `first`.
pub(crate) fn keep_found(words: &mut [u64], first: usize, candidates: &[u32], found: &[u64]) {
    words.fill(0);
    for at in positions(found, 0) {
        let row = candidates[at as usize] as usize - first;
        words[row / 64] |= 1 << (row % 64);
    }
}

/// Returns a copy of `mask` in which the n-th set bit stays set only if bit n of `found` is set.
pub fn expand_mask(mask: &BooleanBuffer, found: &BooleanBuffer) -> BooleanBuffer {
    let mut words = words_of(mask);
    let candidates = positions(&words, 0);
    keep_found(&mut words, 0, &candidates, &words_of(&found.slice(0, found.len().min(candidates.len()))));
    mask_of(words, mask.len())
}

/// Returns the position just after the first `rows` set bits, or the mask's length if fewer bits are set. `rows` must be at least
/// 1.
pub(crate) fn end_of_first(mask: &BooleanBuffer, mut rows: usize) -> usize {
    vectorized(
        #[inline(always)]
        || {
            for (at, mut word) in mask.bit_chunks().iter_padded().enumerate() {
                let here = word.count_ones() as usize;
                if here >= rows {
                    for _ in 1..rows {
                        word &= word - 1;
                    }
                    return at * 64 + word.trailing_zeros() as usize + 1;
                }
                rows -= here;
            }
            mask.len()
        },
    )
}
