//! Strings that are compressed with FSST (Boncz, Neumann and Leis, VLDB 2020).
//!
//! Each byte of a compressed string is the code of a symbol of up to eight bytes, or an escape followed by one literal byte. The
//! codes of all requested rows are decompressed as one string, because a loop per row would mispredict the branch at each row's
//! end.

use flightcache_proto::Result;
use vortex_fsst::FSSTArray;

use super::numbers::Numbers;
use super::tree::Tree;
use crate::assembly::{Assembly, copy_ranges};
use crate::bits;
use crate::error::failed;
use crate::instructions::vectorized;
use crate::rows::{RowBlock, Rows, STEP_ROWS};

const ESCAPE: u8 = 255;
const MAX_SYMBOL_BYTES: usize = 8;
/// Size of an output window into which eight symbols can be written without a bounds check for each symbol.
const WINDOW_BYTES: usize = 64 + MAX_SYMBOL_BYTES;

pub(crate) struct Fsst {
    pub(super) array: FSSTArray,
    /// The offset at which each row's codes begin, followed by the offset at which the last row's codes end.
    pub(super) offsets: Tree,
    /// The decompressed length of each row in bytes. This field also holds the column's NULLs.
    pub(crate) lengths: Numbers,
}

/// The symbol table, indexed by code.
struct Symbols {
    bytes: [[u8; MAX_SYMBOL_BYTES]; 256],
    lengths: [u8; 256],
}

impl Fsst {
    /// Decompresses `rows`, and appends them to the array builder `assembly`, whose type must be `Utf8` or `Binary`.
    pub(super) fn append(&self, rows: &Rows, assembly: &mut Assembly<'_>) -> Result<()> {
        let symbols = self.symbols();
        let texts = assembly.extend_texts(rows.len(), rows.nulls(self.lengths.nulls()?).as_ref())?;
        let mut row = texts.offsets.len() - 1;
        let bytes = texts.push_lengths(self.lengths.tree.select::<u32>(rows, 0).into_iter())?;
        // The stored lengths may be corrupt, so the reservation is limited to what the codes can expand to.
        texts.bytes.reserve(bytes.min(self.array.codes_bytes().len() * MAX_SYMBOL_BYTES) + WINDOW_BYTES);
        let mut gathered = Vec::new();
        for step in rows.steps() {
            let codes = self.codes(step, &mut gathered).ok_or_else(|| failed(&"offsets of strings are out of range"))?;
            row += step.len();
            let start = texts.bytes.len();
            let len = texts.offsets[row] as usize - start;
            texts.bytes.resize(start + len.min(codes.len() * MAX_SYMBOL_BYTES) + WINDOW_BYTES, 0);
            if symbols.decompress(codes, &mut texts.bytes[start..]) != Some(len) {
                return Err(failed(&"strings do not have their recorded lengths"));
            }
            texts.bytes.truncate(start + len);
        }
        Ok(())
    }

    /// Clears the bits in `words` of the rows that equal none of `texts`, without decompressing any row.
    ///
    /// The same text can be encoded by many code sequences, so comparing compressed bytes would miss matches. Instead, a row's
    /// first and last code rule out most rows, and the remaining rows are compared symbol by symbol.
    pub(crate) fn keep_equal(&self, texts: &[&[u8]], words: &mut [u64]) -> Result<()> {
        let symbols = self.symbols();
        let table = |fits: &dyn Fn(&[u8], u8) -> bool| -> [bool; 256] {
            std::array::from_fn(|code| texts.iter().any(|text| fits(text, code as u8)))
        };
        let may_begin = table(&|text, code| code == ESCAPE || text.starts_with(symbols.get(code)));
        // Find the bytes with which a matching compressed string can end. Such a byte is either the code of a symbol that ends
        // the text, or the text's own last byte, stored as an escaped literal.
        let may_end = table(&|text, code| text.last() == Some(&code) || text.ends_with(symbols.get(code)));
        let all = self.array.codes_bytes().as_slice();
        let rows = self.lengths.rows();
        let mut offsets = [0_u32; STEP_ROWS + 1];
        for (start, words) in (0..rows).step_by(STEP_ROWS).zip(words.chunks_mut(STEP_ROWS / 64)) {
            if bits::is_zero(words) {
                continue;
            }
            let len = STEP_ROWS.min(rows - start);
            self.offsets.fill(RowBlock::Range { start, len }, 0, &mut offsets[..len]);
            offsets[len] = self.offsets.get(start + len) as u32;
            for (at, word) in words.iter_mut().enumerate() {
                let mut rest = std::mem::take(word);
                while rest != 0 {
                    let row = 64 * at + rest.trailing_zeros() as usize;
                    let codes = all.get(offsets[row] as usize..offsets[row + 1] as usize);
                    let codes = codes.ok_or_else(|| failed(&"offsets of strings are out of range"))?;
                    let may_equal = match *codes {
                        [first, .., last] => may_begin[usize::from(first)] & may_end[usize::from(last)],
                        _ => true,
                    };
                    if may_equal && texts.iter().any(|text| symbols.spell(codes, text)) {
                        *word |= 1 << (row % 64);
                    }
                    rest &= rest - 1;
                }
            }
        }
        Ok(())
    }

    fn symbols(&self) -> Symbols {
        let mut symbols = Symbols { bytes: [[0; MAX_SYMBOL_BYTES]; 256], lengths: [0; 256] };
        for (bytes, symbol) in symbols.bytes.iter_mut().zip(self.array.symbols()) {
            *bytes = symbol.to_u64().to_le_bytes();
        }
        for (length, &stored) in symbols.lengths.iter_mut().zip(self.array.symbol_lengths()) {
            *length = stored.min(MAX_SYMBOL_BYTES as u8);
        }
        symbols
    }

    /// Returns the compressed bytes (FSST codes) of the rows in `step`, concatenated. `gathered` is scratch space for rows that
    /// are not consecutive. Returns `None` if the stored offsets are out of range.
    fn codes<'a>(&'a self, step: RowBlock<'_>, gathered: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        let all = self.array.codes_bytes().as_slice();
        let rows = match step {
            RowBlock::Range { start, len } => {
                return all.get(self.offsets.get(start) as usize..self.offsets.get(start + len) as usize);
            }
            RowBlock::Ascending(rows) | RowBlock::Unordered(rows) => rows,
        };
        let next: Vec<u32> = rows.iter().map(|row| row.wrapping_add(1)).collect();
        let mut starts = vec![0_u32; rows.len()];
        let mut ends = vec![0_u32; rows.len()];
        self.offsets.fill(step, 0, &mut starts);
        self.offsets.fill(
            if matches!(step, RowBlock::Ascending(_)) { RowBlock::Ascending(&next) } else { RowBlock::Unordered(&next) },
            0,
            &mut ends,
        );
        let ranges = starts.iter().zip(&ends).map(|(&start, &end)| (start, end.wrapping_sub(start)));
        let len = ranges.clone().map(|(_, len)| len as usize).sum();
        // Reject byte ranges that are out of bounds. Also limit their total length: the same row may be requested many times,
        // so even valid ranges can add up to more than `i32::MAX`.
        if starts.iter().zip(&ends).any(|(&start, &end)| start > end || end as usize > all.len()) || len > i32::MAX as usize {
            return None;
        }
        gathered.resize(len, 0);
        copy_ranges(all, ranges, gathered);
        Some(gathered)
    }
}

impl Symbols {
    fn get(&self, code: u8) -> &[u8] {
        &self.bytes[usize::from(code)][..usize::from(self.lengths[usize::from(code)])]
    }

    /// Returns whether `codes` decompress to exactly `text`.
    fn spell(&self, mut codes: &[u8], mut text: &[u8]) -> bool {
        loop {
            let (symbol, rest) = match codes {
                [] => return text.is_empty(),
                [ESCAPE, byte, rest @ ..] => (std::slice::from_ref(byte), rest),
                [code, rest @ ..] => (self.get(*code), rest),
            };
            // A call of `memcmp` would take longer than comparing these few bytes in a loop.
            if symbol.len() > text.len() || symbol.iter().zip(text).any(|(own, other)| own != other) {
                return false;
            }
            codes = rest;
            text = &text[symbol.len()..];
        }
    }

    /// Decompresses `codes` into `out`, and returns the number of bytes written. Returns `None` if `out` lacks room for those
    /// bytes plus one window, or if the codes end with an escape.
    fn decompress(&self, mut codes: &[u8], out: &mut [u8]) -> Option<usize> {
        vectorized(
            #[inline(always)]
            move || {
                let mut at = 0_usize;
                while let Some(&first) = codes.first() {
                    let window = out.get_mut(at..)?.first_chunk_mut::<WINDOW_BYTES>()?;
                    let (written, read) = match codes.first_chunk::<8>() {
                        _ if first == ESCAPE => {
                            window[0] = *codes.get(1)?;
                            (1, 2)
                        }
                        Some(eight) => match first_escape(*eight) {
                            8 => (self.write(eight, window), 8),
                            before => (self.write(&eight[..before], window), before),
                        },
                        None => (self.write(&[first], window), 1),
                    };
                    at = at.wrapping_add(written);
                    codes = &codes[read..];
                }
                Some(at)
            },
        )
    }

    /// Writes up to eight symbols, and returns their total length. Each write copies eight bytes, however long the symbol is.
    #[inline(always)]
    fn write(&self, codes: &[u8], window: &mut [u8; WINDOW_BYTES]) -> usize {
        let mut at = 0_usize;
        for &code in codes {
            window[at % 64..][..MAX_SYMBOL_BYTES].copy_from_slice(&self.bytes[usize::from(code)]);
            at = at.wrapping_add(usize::from(self.lengths[usize::from(code)]));
        }
        at
    }
}

/// Returns the index of the first FSST escape byte (0xff) in `codes`, or 8 if there is none.
#[inline(always)]
fn first_escape(codes: [u8; 8]) -> usize {
    let word = u64::from_le_bytes(codes);
    // Find the escape bytes (0xff). Adding 1 to a byte's low seven bits sets its high bit only if all seven are set, and the
    // byte's own high bit must be set too.
    let escapes = (word & 0x7f7f_7f7f_7f7f_7f7f).wrapping_add(0x0101_0101_0101_0101) & word & 0x8080_8080_8080_8080;
    escapes.trailing_zeros() as usize / 8
}
