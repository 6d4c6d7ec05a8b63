//! The wire format of a key set.
//!
//! ```text
//! version (1)   form   least key   greatest key   body
//!    u8          u8       i64          i64               all little-endian
//! ```
//!
//! An empty set ends after the form byte. In the bitmap form, the body is the bitmap's words, from the word of the least key to
//! the word of the greatest key. In the gaps form, the body is the distance of each further key from the previous key, as LEB128.

use flightcache_proto::{Error, ErrorKind, Result};

use super::{KeySet, insert, words_between};

const VERSION: u8 = 1;
const EMPTY: u8 = 0;
const BITMAP: u8 = 1;
const GAPS: u8 = 2;

impl KeySet {
    /// Serializes the set as a bitmap or as gaps between keys, whichever is smaller.
    pub fn to_bytes(&self) -> Vec<u8> {
        let Some((min, max)) = self.bounds else { return vec![VERSION, EMPTY] };
        let header = |form: u8| [&[VERSION, form][..], &min.to_le_bytes(), &max.to_le_bytes()].concat();
        let words = &self.words[..self.words.len() - 1];
        let mut bitmap = header(BITMAP);
        // Try to encode the keys as gaps (differences between neighbours) instead of as a bitmap. Each gap takes at least one
        // byte, so skip the attempt if there are more keys than bytes in the bitmap.
        if self.len <= size_of_val(words) {
            let mut gaps = header(GAPS);
            let mut last = min;
            for key in self.keys().skip(1) {
                let mut gap = key.abs_diff(last);
                while gap >= 0x80 {
                    gaps.push(gap as u8 | 0x80);
                    gap >>= 7;
                }
                gaps.push(gap as u8);
                last = key;
            }
            if gaps.len() < bitmap.len() + size_of_val(words) {
                return gaps;
            }
        }
        bitmap.reserve_exact(size_of_val(words));
        bitmap.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        bitmap
    }

    /// Reads and checks what [`KeySet::to_bytes`] wrote. Allocates at most [`KeySet::MAX_BYTES`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        Self::from_bytes_within(bytes, Self::MAX_BYTES)
    }

    /// Reads and validates a set. If its bitmap would take more than `max_bytes`, fails before allocating the bitmap.
    pub fn from_bytes_within(bytes: &[u8], max_bytes: usize) -> Result<Self> {
        let (form, rest) = match bytes {
            [VERSION, EMPTY] => return Ok(Self::empty()),
            [VERSION, form @ (BITMAP | GAPS), rest @ ..] => (*form, rest),
            _ => return Err(refused("has an unknown version or form")),
        };
        let (min, rest) = rest.split_first_chunk().ok_or_else(|| refused("is cut short"))?;
        let (max, body) = rest.split_first_chunk().ok_or_else(|| refused("is cut short"))?;
        let min = i64::from_le_bytes(*min);
        let max = i64::from_le_bytes(*max);
        if min > max {
            return Err(refused("ends before it begins"));
        }
        let len = words_between(min, max, max_bytes).ok_or_else(|| refused("spans too many keys"))?;
        let words = if form == BITMAP { read_bitmap(body, len, min, max) } else { read_gaps(body, len, min, max) };
        Ok(Self::of_words(words.ok_or_else(|| refused("does not agree with its bounds"))?, min, max))
    }
}

fn read_bitmap(body: &[u8], len: usize, min: i64, max: i64) -> Option<Vec<u64>> {
    if body.len() != len * 8 {
        return None;
    }
    let words: Vec<u64> = body.as_chunks().0.iter().map(|&word| u64::from_le_bytes(word)).chain([0]).collect();
    (i64::from(words[0].trailing_zeros()) == min & 63 && i64::from(words[len - 1].leading_zeros()) == 63 - (max & 63))
        .then_some(words)
}

fn read_gaps(body: &[u8], len: usize, min: i64, max: i64) -> Option<Vec<u64>> {
    let mut words = vec![0; len + 1];
    let mut key = min;
    insert(&mut words, min >> 6, key);
    for gap in body.split_inclusive(|byte| byte & 0x80 == 0) {
        // Even in the largest allowed set, the distance between two keys fits in four LEB128 bytes.
        if gap.len() > 4 || gap.last()? & 0x80 != 0 {
            return None;
        }
        let gap = gap.iter().rev().fold(0, |gap, byte| gap << 7 | i64::from(byte & 0x7f));
        key = key.checked_add(gap).filter(|&key| gap > 0 && key <= max)?;
        insert(&mut words, min >> 6, key);
    }
    (key == max).then_some(words)
}

fn refused(why: &str) -> Error {
    Error::new(ErrorKind::InvalidRequest, format!("the key set {why}"))
}
