//! `LIKE` patterns whose only wildcard is `%`.
//!
//! If a pattern has a text between two `%`, that text is searched for in the bytes of all rows at once. Only rows with a hit are
//! then matched one by one. Matching bytes instead of characters is correct, because no UTF-8 character begins inside another.

use arrow::array::Array;
use arrow::buffer::BooleanBuffer;
use memchr::memmem::Finder;

use crate::assembly::text_parts;
use crate::bits;

/// A parsed pattern of the form `prefix%inner%inner%suffix`, with any number of inner texts.
pub(super) struct Pattern<'a> {
    prefix: &'a [u8],
    inner: Vec<Finder<'a>>,
    suffix: &'a [u8],
}

impl<'a> Pattern<'a> {
    /// Parses a pattern. Returns `None` if it has no `%`, or if it has a `_` or an escape character.
    pub(super) fn parse(pattern: &'a str) -> Option<Self> {
        if pattern.contains(['_', '\\']) {
            return None;
        }
        let (prefix, rest) = pattern.split_once('%')?;
        let (inner, suffix) = rest.rsplit_once('%').unwrap_or(("", rest));
        let inner = inner.split('%').filter(|text| !text.is_empty()).map(Finder::new).collect();
        Some(Self { prefix: prefix.as_bytes(), inner, suffix: suffix.as_bytes() })
    }

    /// Returns a mask of the matching rows, in which the bits of NULL rows are arbitrary. Returns `None` unless the array is
    /// `Utf8` or `Binary`.
    pub(super) fn matching(&self, array: &dyn Array) -> Option<BooleanBuffer> {
        let (offsets, bytes) = text_parts(array)?;
        let text = |row: usize| &bytes[offsets[row] as usize..offsets[row + 1] as usize];
        let Some(longest) = self.inner.iter().max_by_key(|finder| finder.needle().len()) else {
            return Some(BooleanBuffer::collect_bool(array.len(), |row| self.matches(text(row))));
        };
        let is_contains = self.inner.len() == 1 && self.prefix.is_empty() && self.suffix.is_empty();
        let end = offsets[array.len()] as usize;
        let mut words = vec![0_u64; array.len().div_ceil(64)];
        let mut row = 0;
        while let Some(distance) = longest.find(&bytes[offsets[row] as usize..end]) {
            let hit = offsets[row] as usize + distance;
            while offsets[row + 1] as usize <= hit {
                row += 1;
            }
            // The search runs over the concatenated bytes of all rows, so a match may cross into the next row. Such a match
            // does not count. Any later match that starts in this row would cross too, so only the first is checked.
            let is_inside = hit + longest.needle().len() <= offsets[row + 1] as usize;
            words[row / 64] |= u64::from(is_inside && (is_contains || self.matches(text(row)))) << (row % 64);
            row += 1;
        }
        Some(bits::mask_of(words, array.len()))
    }

    #[inline]
    fn matches(&self, text: &[u8]) -> bool {
        let Some(len) = text.len().checked_sub(self.prefix.len() + self.suffix.len()) else { return false };
        let (prefix, rest) = text.split_at(self.prefix.len());
        let (inner, suffix) = rest.split_at(len);
        // Compare byte by byte instead of calling `memcmp`. Most rows already differ in the first byte, so the call would cost
        // more than the comparison.
        prefix.iter().zip(self.prefix).all(|(a, b)| a == b)
            && suffix.iter().zip(self.suffix).all(|(a, b)| a == b)
            && self
                .inner
                .iter()
                .try_fold(inner, |rest, finder| Some(&rest[finder.find(rest)? + finder.needle().len()..]))
                .is_some()
    }
}
