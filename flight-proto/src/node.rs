//! A server of a cluster, as others see it.

use serde::{Deserialize, Serialize};

/// The lifecycle state of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node has started, and owns no slots yet.
    Joining,
    /// The node owns slots.
    #[default]
    Active,
    /// The node has given up its slots, but is still running.
    Draining,
    /// The node has left the cluster, and appears in no slot map.
    Left,
}

impl NodeState {
    /// Every state.
    pub const ALL: [Self; 4] = [Self::Joining, Self::Active, Self::Draining, Self::Left];

    /// Returns the state's name in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Left => "left",
        }
    }

    /// Parses the name of a state.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == name)
    }

    /// Given the states of all nodes, returns the state that qualifies a node to own hash slots. Returns `None` if there are no
    /// nodes.
    ///
    /// The result is normally `Active`. Slots need an owner even if no node is active, so the fallbacks are `Draining`,
    /// `Joining` and `Left`, in this order.
    pub fn that_owns(states: impl Iterator<Item = Self>) -> Option<Self> {
        let preferred = [Self::Active, Self::Draining, Self::Joining, Self::Left];
        states.min_by_key(|state| preferred.iter().position(|owning| owning == state))
    }
}

/// A server of the cluster. Servers and clients of other versions may know more or fewer of its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Stable name.
    pub id: String,
    /// The node's Flight location, such as `grpc+tcp://10.0.0.7:50051`. `None` if the server does not know its own address, in
    /// which case a client uses the connection that the slot map came from.
    pub uri: Option<String>,
    /// The node's relative weight. Its fraction of the slots is this weight divided by the total weight of the active nodes.
    #[serde(default = "one")]
    pub weight: u64,
    /// The node's lifecycle state, which decides whether it owns slots.
    #[serde(default)]
    pub state: NodeState,
    /// The node's start time in milliseconds since 1970, or 0 if it is unknown. It distinguishes two runs with the same id.
    #[serde(default)]
    pub incarnation: u64,
}

const fn one() -> u64 {
    1
}

impl Default for Node {
    fn default() -> Self {
        Self { id: String::new(), uri: None, weight: one(), state: NodeState::default(), incarnation: 0 }
    }
}
