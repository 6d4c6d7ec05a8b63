//! Finds the delimiters and quotes of a line, 64 bytes at a time. Most cells are so short that a call of `memchr` for each would
//! cost several times as much.

const BLOCK_BYTES: usize = 64;

/// A cursor over the offsets of two bytes in a text, which may grow between calls.
pub(crate) struct Marks {
    sought: [u8; 2],
    /// The range of the block that was searched last.
    start: usize,
    end: usize,
    /// A bit for each mark in that block that has not been returned.
    bits: u64,
}

impl Marks {
    pub(crate) fn new(sought: [u8; 2], start: usize) -> Self {
        Self { sought, start, end: start, bits: 0 }
    }

    #[inline]
    pub(crate) fn next(&mut self, text: &[u8]) -> Option<usize> {
        while self.bits == 0 {
            if self.end == text.len() {
                return None;
            }
            self.start = self.end;
            self.end = text.len().min(self.start + BLOCK_BYTES);
            self.bits = search(&text[..self.end], self.sought) >> (BLOCK_BYTES - (self.end - self.start));
        }
        let offset = self.start + self.bits.trailing_zeros() as usize;
        self.bits &= self.bits - 1;
        Some(offset)
    }
}

/// Returns a bit for each of the last 64 bytes of `text` that is one of the `sought`. The last byte has the highest bit.
#[expect(clippy::needless_bitwise_bool, reason = "the comparisons are vectorised only without branches")]
#[inline(never)]
fn search(text: &[u8], sought: [u8; 2]) -> u64 {
    let Some(block) = text.last_chunk::<BLOCK_BYTES>() else {
        return text.iter().fold(0, |bits, byte| bits >> 1 | u64::from(sought.contains(byte)) << 63);
    };
    let found = block.map(|byte| u8::from((byte == sought[0]) | (byte == sought[1])));
    // The product has the lowest bits of the word's eight bytes in its highest byte.
    let packed = |word: &[u8; 8]| u64::from_le_bytes(*word).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    found.as_chunks().0.iter().rfold(0, |bits, word| bits << 8 | packed(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_marks_are_found_from_any_start_while_the_text_grows() {
        let text: Vec<u8> = (0..300_usize).map(|at| b",\"a\xac-b\xa2"[at * at % 23 % 7]).collect();
        for (start, cut) in (0..100).flat_map(|start| (start..=text.len()).map(move |cut| (start, cut))) {
            let mut marks = Marks::new(*b",\"", start);
            let mut found: Vec<usize> = std::iter::from_fn(|| marks.next(&text[..cut])).collect();
            found.extend(std::iter::from_fn(|| marks.next(&text)));
            assert!(found.into_iter().eq((start..text.len()).filter(|at| b",\"".contains(&text[*at]))), "{start}, {cut}");
        }
    }
}
