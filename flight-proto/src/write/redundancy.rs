//! The redundancy of a scratch dataset: full copies, or Reed-Solomon coding.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::{Error, Result};

/// How many shards a dataset has: `"3"` copies, or `"4+2"` data and parity shards. Full copies are represented as an erasure
/// code with one data shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Redundancy {
    data: u8,
    parity: u8,
}

impl Redundancy {
    /// Maximum number of data and parity shards together.
    pub const MAX_SHARDS: usize = 16;
    /// Maximum number of full copies.
    pub const MAX_COPIES: usize = 3;

    /// Creates a redundancy of `data` data shards and `parity` parity shards. Returns `None` if the counts are outside the
    /// limits, or if there are several data shards without parity.
    pub fn new(data: usize, parity: usize) -> Option<Self> {
        let is_valid = match data {
            0 => false,
            1 => parity < Self::MAX_COPIES,
            _ => parity > 0 && data.saturating_add(parity) <= Self::MAX_SHARDS,
        };
        is_valid.then_some(Self { data: data as u8, parity: parity as u8 })
    }

    /// Returns the cheapest redundancy that survives the loss of one of `nodes` nodes. A single node gets one copy.
    pub fn cheapest_for(nodes: usize) -> Self {
        Self { data: nodes.clamp(2, Self::MAX_SHARDS) as u8 - 1, parity: u8::from(nodes > 1) }
    }

    /// Returns the number of data shards, which is the number of shards that a read needs.
    pub const fn data(self) -> usize {
        self.data as usize
    }

    /// Returns the number of parity shards, which is the number of shards that may be lost.
    pub const fn parity(self) -> usize {
        self.parity as usize
    }

    /// Returns the total number of shards. Each shard needs its own node.
    pub const fn shards(self) -> usize {
        self.data() + self.parity()
    }

    /// Returns whether each shard is a full copy of the data.
    pub const fn is_copies(self) -> bool {
        self.data == 1
    }
}

impl fmt::Display for Redundancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_copies() { write!(f, "{}", self.shards()) } else { write!(f, "{}+{}", self.data, self.parity) }
    }
}

impl FromStr for Redundancy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let number = |text: &str| text.trim().parse::<usize>().ok().filter(|_| !text.contains('+'));
        let parse = || match text.split_once('+') {
            Some((data, parity)) => Self::new(number(data)?, number(parity)?),
            None => Self::new(1, number(text)?.checked_sub(1)?),
        };
        parse().ok_or_else(|| {
            let text: String = text.chars().take(40).collect();
            Error::invalid(format!(
                "redundancy is {text:?}; it has to be 1, 2 or 3 copies, or data and parity shards such as 4+2, at most {} in all",
                Self::MAX_SHARDS
            ))
        })
    }
}

impl Serialize for Redundancy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Redundancy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        value.as_str().map_or_else(|| value.to_string().parse(), str::parse).map_err(serde::de::Error::custom)
    }
}
