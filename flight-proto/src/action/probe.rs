//! Probes of a node's health, and what they can find.

use serde::{Deserialize, Serialize};

/// Number of padding bytes that follow a [`ProbeResponse`]. Their transfer time reveals a slow link.
pub const PROBE_BYTES: usize = 256 << 10;

/// Input of [`PROBE`](super::PROBE).
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeRequest {
    /// The id of a node that the sender suspects to be unhealthy. The receiver probes that node too, so all nodes reach a verdict
    /// at the same time.
    pub doubted: Option<String>,
    /// The root URL of a data source whose reachability the receiver should check. Only servers set this field. The action then
    /// returns no results, and fails if the receiver cannot reach that object store.
    pub source: Option<String>,
    /// The URL of an object with which to measure the store's latency. Only servers set this field. The receiver reads a sample
    /// of the object from its store, and then returns one result, `true`. The sender compares the time with that of its own
    /// read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample: Option<String>,
}

/// The first result of [`PROBE`](super::PROBE).
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeResponse {
    /// Whether the node cannot reach a store that another node can reach.
    pub lacks_store: bool,
    /// Whether the node reads from a store far more slowly than other nodes do.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_slow_store: bool,
}

/// The reason why a node is considered unhealthy and avoided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sickness {
    /// The node refuses or closes connections.
    Unreachable,
    /// The node accepts connections, but does not respond.
    Silent,
    /// The node responds, or reads from its store, far more slowly than the other nodes.
    Slow,
    /// The node cannot reach an object store that other nodes can reach. See [`ProbeResponse::lacks_store`].
    LacksStore,
}

impl Sickness {
    /// Returns the name that metrics and JSON use.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Silent => "silent",
            Self::Slow => "slow",
            Self::LacksStore => "lacks_store",
        }
    }

    /// Returns the words that follow a node's name in a message, such as "does not respond".
    pub const fn symptom(self) -> &'static str {
        match self {
            Self::Unreachable => "cannot be reached",
            Self::Silent => "does not respond",
            Self::Slow => "is far slower than the others",
            Self::LacksStore => "cannot reach a store that others can",
        }
    }

    /// Returns true if requests to a node with this health problem hang or are slow, and false if they fail immediately.
    pub const fn is_lag(self) -> bool {
        matches!(self, Self::Silent | Self::Slow)
    }
}
