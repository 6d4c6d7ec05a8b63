//! Patterns of `LIKE` and `ILIKE`.
//!
//! If a pattern has a text between two `%`, that text is searched for in the bytes of many rows at once. Only rows with a hit are
//! then matched one by one. Matching bytes instead of characters is correct, because no UTF-8 character begins inside another.

use arrow::array::Array;
use arrow::buffer::BooleanBuffer;
use memchr::memmem::{self, Finder};

use crate::assembly::text_parts;
use crate::bits;
use crate::instructions::vectorized;

/// The byte that stands for `_` in a parsed pattern. UTF-8 never has this byte.
const ANY: u8 = 0xff;
/// Maximum length of a pattern that has a `_`. Matching such a pattern may take this many steps for each byte of a row.
const MAX_WILDCARD_PATTERN_BYTES: usize = 128;
/// Number of rows that are converted to lower case and searched at a time, so that they stay in the L1 cache.
const BLOCK_ROWS: usize = 128;
/// The only characters outside ASCII that Unicode's simple case folding maps to ASCII letters: the Kelvin sign and the long s.
const FOLDED_TO_ASCII: [(char, &str); 2] = [('k', "\u{212a}"), ('s', "\u{17f}")];

/// A parsed pattern of the form `prefix%inner%inner%suffix`, with any number of inner parts.
pub struct LikePattern {
    prefix: Vec<u8>,
    /// For each inner part, the text before its first `_`, which is never empty, and the rest of the part.
    inner: Vec<(Finder<'static>, Vec<u8>)>,
    suffix: Vec<u8>,
    ignores_case: bool,
    /// The characters outside ASCII that match a letter of the pattern, if case is ignored.
    other_cases: Vec<&'static str>,
}

impl LikePattern {
    /// Parses a pattern whose escape character is `\`. Returns `None` if the pattern has no `%`, if it is long and has a `_`, or
    /// if it ignores case and is not ASCII.
    pub fn parse(pattern: &str, ignores_case: bool) -> Option<Self> {
        let pattern = if ignores_case { &pattern.is_ascii().then(|| pattern.to_ascii_lowercase())? } else { pattern };
        let mut parts: Vec<Vec<u8>> = Vec::new();
        let mut part = Vec::new();
        let mut bytes = pattern.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b'%' if part.is_empty() && !parts.is_empty() => {}
                b'%' => parts.push(std::mem::take(&mut part)),
                b'_' if pattern.len() > MAX_WILDCARD_PATTERN_BYTES => return None,
                // `%_` is read as the equivalent `_%`, so that each inner part begins with a text to search for.
                b'_' => parts.last_mut().filter(|_| part.is_empty()).unwrap_or(&mut part).push(ANY),
                b'\\' => part.push(bytes.next()?),
                _ => part.push(byte),
            }
        }
        let mut parts = parts.into_iter();
        let prefix = parts.next()?;
        let inner = parts.map(|mut text| {
            let rest = text.split_off(memchr::memchr(ANY, &text).unwrap_or(text.len()));
            (Finder::new(&text).into_owned(), rest)
        });
        let other_cases = FOLDED_TO_ASCII.iter().filter(|(letter, _)| pattern.contains(*letter)).map(|(_, other)| *other);
        Some(Self { prefix, inner: inner.collect(), suffix: part, ignores_case, other_cases: other_cases.collect() })
    }

    /// Returns a mask of the matching rows, in which the bits of NULL rows are arbitrary. Returns `None` if the array is neither
    /// `Utf8` nor `Binary`, or if a row needs Unicode's rules for letter case.
    pub fn matching(&self, array: &dyn Array) -> Option<BooleanBuffer> {
        let (offsets, bytes) = text_parts(array)?;
        let mut words = vec![0_u64; array.len().div_ceil(64)];
        let mut lowered = Vec::new();
        for (start, words) in (0..).step_by(BLOCK_ROWS).zip(words.chunks_mut(BLOCK_ROWS / 64)) {
            let end = array.len().min(start + BLOCK_ROWS);
            let mut bytes = &bytes[offsets[start] as usize..offsets[end] as usize];
            if self.ignores_case {
                lowered.resize(bytes.len(), 0);
                let is_ascii = lower_ascii(bytes, &mut lowered);
                if !is_ascii && self.other_cases.iter().any(|other| memmem::find(bytes, other.as_bytes()).is_some()) {
                    return None;
                }
                bytes = &lowered;
            }
            self.search(&offsets[start..=end], bytes, words);
        }
        Some(bits::mask_of(words, array.len()))
    }

    /// Sets the bits in `words` of the matching rows. `bytes` has only the bytes from the first offset to the last.
    fn search(&self, offsets: &[i32], bytes: &[u8], words: &mut [u64]) {
        let start = |row: usize| (offsets[row] - offsets[0]) as usize;
        let matches = |row: usize| self.find_in(&bytes[start(row)..start(row + 1)]).is_some();
        let Some((longest, rest)) = self.inner.iter().max_by_key(|(finder, _)| finder.needle().len()) else {
            return (0..offsets.len() - 1).for_each(|row| words[row / 64] |= u64::from(matches(row)) << (row % 64));
        };
        let is_contains = self.inner.len() == 1 && rest.is_empty() && self.prefix.is_empty() && self.suffix.is_empty();
        let mut row = 0;
        while let Some(distance) = longest.find(&bytes[start(row)..]) {
            let hit = start(row) + distance;
            while start(row + 1) <= hit {
                row += 1;
            }
            // The search runs over the concatenated bytes of the rows, so a match may cross into the next row. Such a match
            // does not count. Any later match that starts in this row would cross too, so only the first is checked.
            let is_inside = hit + longest.needle().len() <= start(row + 1);
            words[row / 64] |= u64::from(is_inside && (is_contains || matches(row))) << (row % 64);
            row += 1;
        }
    }

    /// Returns the bytes that the last `%` matches, or `None` if `text` does not match the pattern.
    #[inline]
    fn find_in<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        let between = strip_suffix(strip_prefix(text, &self.prefix)?, &self.suffix)?;
        self.inner.iter().try_fold(between, |mut text, (finder, rest)| {
            loop {
                text = &text[finder.find(text)?..];
                if let Some(after) = strip_prefix(&text[finder.needle().len()..], rest) {
                    return Some(after);
                }
                text = &text[1..];
            }
        })
    }
}

/// Removes a part of a pattern from the start of `text`. Most rows differ in the first byte, so `memcmp` would be slower.
#[inline]
fn strip_prefix<'a>(text: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    part.iter().try_fold(text, |text, &wanted| match text.split_first()? {
        (&first, rest) if first == wanted => Some(rest),
        (first, _) if wanted == ANY => text.get(first.leading_ones().max(1) as usize..),
        _ => None,
    })
}

#[inline]
fn strip_suffix<'a>(text: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    part.iter().try_rfold(text, |text, &wanted| match text.split_last()? {
        (&last, rest) if last == wanted => Some(rest),
        _ if wanted == ANY => text.get(..text.iter().rposition(|byte| byte.leading_ones() != 1)?),
        _ => None,
    })
}

/// Copies `bytes` to `lowered` with ASCII letters in lower case. Returns whether all bytes are ASCII.
fn lower_ascii(bytes: &[u8], lowered: &mut [u8]) -> bool {
    vectorized(
        #[inline(always)]
        move || {
            let mut all = 0_u8;
            for (lowered, byte) in lowered.iter_mut().zip(bytes) {
                *lowered = byte.to_ascii_lowercase();
                all |= byte;
            }
            all.is_ascii()
        },
    )
}
