//! Unique ids that are ordered by time.

use std::fmt;

use rand::RngExt;
use serde::{Deserialize, Serialize};

const RANDOM_BITS: u32 = 80;
const DIGITS: usize = 32;

/// A 128-bit id. The upper 48 bits are milliseconds since the Unix epoch, and the lower 80 bits are random.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Id(u128);

impl Id {
    /// Returns a new id that is greater than `self`, even if `now_ms` is earlier than the time in `self`.
    pub(crate) fn successor(self, now_ms: u64, random: &mut impl RngExt) -> Self {
        let by_clock = u128::from(now_ms) << RANDOM_BITS | random.random::<u128>() >> (u128::BITS - RANDOM_BITS);
        Self(by_clock.max(self.0.saturating_add(1 + u128::from(random.random::<u64>()))))
    }

    pub(crate) fn time_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }

    pub(crate) fn low_bits(self) -> u64 {
        self.0 as u64
    }

    /// Parses an id. Accepts only the form that [`fmt::Display`] writes: 32 lowercase hexadecimal digits.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let is_canonical = text.len() == DIGITS && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        u128::from_str_radix(text, 16).ok().filter(|_| is_canonical).map(Self)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("an id has 32 hexadecimal digits")
    }
}
