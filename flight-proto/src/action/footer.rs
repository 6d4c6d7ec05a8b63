//! A cached footer that one server sends to another, with a hash that detects damage.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use crate::error::{Error, Result};

/// Input of [`FOOTER`](super::FOOTER).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FooterRequest {
    /// The object's canonical URL.
    pub url: String,
    /// The required version of the object, in display form. `None` accepts any version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Maximum time since the store last confirmed the version, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_ms: Option<u64>,
}

/// Output of [`FOOTER`](super::FOOTER): the header that describes the footer bytes in the following results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FooterAnswerHead {
    /// The version of the object that the footer belongs to, in display form.
    pub version: String,
    /// Size of the object, in bytes.
    pub size: u64,
    /// Upper bound on the time since the object's version was last validated against the store, in milliseconds. It is measured
    /// from the start of that request.
    pub age_ms: u64,
    /// The offset in the object and the length of each byte range that follows.
    pub pieces: Vec<(u64, u64)>,
    /// A checksum of the footer bytes, the URL, the version, the size and the byte ranges.
    pub hash: u64,
}

/// Maximum size of a footer that is sent between servers, in bytes. Each server reads larger footers from the store itself.
pub const MAX_FOOTER_ANSWER_BYTES: u64 = 4 << 20;

impl FooterAnswerHead {
    /// Creates the header for the footer bytes in `parts`, each given with its offset in the object.
    pub fn new(url: &str, version: String, size: u64, age_ms: u64, parts: &[(u64, &[u8])]) -> Self {
        let pieces = parts.iter().map(|(start, bytes)| (*start, bytes.len() as u64)).collect();
        let mut head = Self { version, size, age_ms, pieces, hash: 0 };
        head.hash = head.hash_of(url, parts.iter().map(|(_, bytes)| *bytes));
        head
    }

    /// Computes the checksum of the footer bytes, the URL, the version, the size and the byte ranges.
    fn hash_of<'a>(&self, url: &str, parts: impl Iterator<Item = &'a [u8]>) -> u64 {
        let mut hasher = Xxh3Default::new();
        hasher.update(format!("{url} {} {} {:?}", self.version, self.size, self.pieces).as_bytes());
        parts.for_each(|part| hasher.update(part));
        hasher.digest()
    }

    /// Returns the number of footer bytes that follow. Fails if the byte ranges are empty, too large or outside the object.
    pub fn total_bytes(&self) -> Result<u64> {
        let is_inside = |&(start, len): &(u64, u64)| len > 0 && start.checked_add(len).is_some_and(|end| end <= self.size);
        let total = self.pieces.iter().fold(0, |sum: u64, (_, len)| sum.saturating_add(*len));
        if !self.pieces.iter().all(is_inside) || total == 0 || total > MAX_FOOTER_ANSWER_BYTES {
            return Err(Error::internal("a peer sent a footer with invalid byte ranges"));
        }
        Ok(total)
    }

    /// Verifies that `bytes` have the length and the checksum that this header states.
    pub fn check(&self, url: &str, bytes: &[u8]) -> Result<()> {
        if bytes.len() as u64 != self.total_bytes()? || self.hash_of(url, std::iter::once(bytes)) != self.hash {
            return Err(Error::internal(format!("{url}: a footer was garbled in transit")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_footer_that_was_changed_on_its_way_is_refused(
            bytes in proptest::collection::vec(any::<u8>(), 2..200),
            at in any::<prop::sample::Index>(),
            bit in 0_u32..8,
            what in 0..6,
        ) {
            let url = "s3://lake/t.parquet";
            let (first, second) = bytes.split_at(bytes.len() / 2);
            let parts = [(900, first), (2_000 - second.len() as u64, second)];
            let mut head = FooterAnswerHead::new(url, "etag:1".to_owned(), 2_000, 7, &parts);
            prop_assert!(head.check(url, &bytes).is_ok());
            let mut sent = bytes.clone();
            match what {
                0 => sent[at.index(bytes.len())] ^= 1_u8 << bit,
                1 => sent.push(0),
                2 => drop(sent.pop()),
                3 => head.size += 1,
                4 => head.pieces[0].0 -= 1,
                _ => head.version = "etag:2".to_owned(),
            }
            prop_assert!(head.check(url, &sent).is_err());
        }

        #[test]
        fn pieces_that_cannot_be_are_refused(pieces in proptest::collection::vec((any::<u64>(), any::<u64>()), 0..4), size in any::<u64>()) {
            let is_inside = |&(start, len): &(u64, u64)| len > 0 && u128::from(start) + u128::from(len) <= u128::from(size);
            let total: u128 = pieces.iter().map(|(_, len)| u128::from(*len)).sum();
            let may_be = !pieces.is_empty() && pieces.iter().all(is_inside) && total <= u128::from(MAX_FOOTER_ANSWER_BYTES);
            let head = FooterAnswerHead { version: String::new(), size, age_ms: 0, pieces, hash: 0 };
            prop_assert_eq!(head.total_bytes().is_ok(), may_be);
        }
    }
}
