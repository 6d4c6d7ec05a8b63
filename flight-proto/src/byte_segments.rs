//! The byte ranges that were fetched from an object.

use std::ops::Range;

use bytes::Bytes;

/// Byte ranges of an object, ordered by offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ByteSegments {
    parts: Vec<(u64, Bytes)>,
}

impl ByteSegments {
    /// Wraps the bytes of a whole object.
    pub fn whole(bytes: Bytes) -> Self {
        Self::at(0, bytes)
    }

    /// Wraps one byte range that begins at offset `start`.
    pub fn at(start: u64, bytes: Bytes) -> Self {
        Self { parts: vec![(start, bytes)] }
    }

    /// Returns the bytes of `range`, or `None` if they were not all fetched. The bytes are copied only if they span several
    /// segments.
    pub fn get(&self, range: Range<u64>) -> Option<Bytes> {
        let first = self.parts.partition_point(|(start, bytes)| start + bytes.len() as u64 <= range.start);
        let (start, bytes) = self.parts.get(first)?;
        if range.start < *start {
            return None;
        }
        let from = (range.start - start) as usize;
        let len = usize::try_from(range.end.checked_sub(range.start)?).ok()?;
        if from.checked_add(len)? <= bytes.len() {
            return Some(bytes.slice(from..from + len));
        }
        // Return before allocating if the range extends past the available bytes. This is common, because a Parquet page header
        // has an unknown length, so callers request more bytes than they need.
        if self.parts.last().is_some_and(|(start, bytes)| start + (bytes.len() as u64) < range.end) {
            return None;
        }
        let mut joined = Vec::with_capacity(len);
        let mut at = range.start;
        for (start, bytes) in &self.parts[first..] {
            if at < *start {
                return None;
            }
            let from = (at - start) as usize;
            let take = (bytes.len() - from).min((range.end - at) as usize);
            joined.extend_from_slice(&bytes[from..from + take]);
            at += take as u64;
            if at == range.end {
                return Some(joined.into());
            }
        }
        None
    }

    /// Copies `ranges` into new buffers that keep no other bytes alive. Returns `None` if the ranges were not all fetched.
    pub fn copy_of(&self, ranges: &[Range<u64>]) -> Option<Self> {
        let copy = |range: &Range<u64>| Some(Self::at(range.start, Bytes::copy_from_slice(&self.get(range.clone())?)));
        ranges.iter().map(copy).collect()
    }

    /// Returns the offset and the bytes of each segment.
    pub fn pieces(&self) -> &[(u64, Bytes)] {
        &self.parts
    }

    /// Returns the total size of the segments, in bytes.
    pub fn len(&self) -> u64 {
        self.parts.iter().map(|(_, bytes)| bytes.len() as u64).sum()
    }

    /// Returns whether there are no segments.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the bytes from offset `start` to the end of the segment that contains it.
    pub fn tail(&self, start: u64) -> Option<Bytes> {
        let at = self.parts.partition_point(|(from, bytes)| from + bytes.len() as u64 <= start);
        let (from, bytes) = self.parts.get(at)?;
        (start >= *from).then(|| bytes.slice((start - from) as usize..))
    }
}

/// Merges segments, which must not overlap.
impl FromIterator<ByteSegments> for ByteSegments {
    fn from_iter<I: IntoIterator<Item = Self>>(all: I) -> Self {
        let mut parts: Vec<(u64, Bytes)> = all.into_iter().flat_map(|segments| segments.parts).collect();
        parts.sort_by_key(|(start, _)| *start);
        Self { parts }
    }
}
