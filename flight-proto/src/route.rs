//! The headers that route requests between the servers of a cluster.

/// Request header of a `DoGet` that was routed by a slot map. Its value is the map's epoch. If the server has a newer map in
/// which it does not own the ticket's slot, it responds with [`crate::ErrorKind::Moved`].
///
/// With this header, the server reads all requested row groups itself. Without the header, it forwards the reads of row groups
/// that it does not own to their owners.
pub const EPOCH_HEADER: &str = "flightcache-epoch";

/// The placeholder for the slot map's version (epoch) in a request to a fallback server. A client sends it when it cannot reach
/// the servers that own the data.
pub const NO_EPOCH: u64 = 0;

/// Response header of a `DoGet` in a cluster: the number of other responses that the server is sending. A client should prefer
/// the owner with the lower number.
pub const ANSWERS_HEADER: &str = "flightcache-answers";
/// Response header of a `DoGet`: the estimated bytes of the response, if its plan determines them. A client should send further
/// requests over its other connections.
pub const PLANNED_BYTES_HEADER: &str = "flightcache-planned-bytes";

/// Request header with which a server fetches column chunks from a peer in their cached encoding. Its value is a
/// [`PeerRequestKind`], and the response has the format of [`crate::chunks`].
pub const PEER_HEADER: &str = "flightcache-peer";

/// Request header with which one server tells another which user a request is for. The value has five fields, separated by
/// spaces: the user name, the user's scheduling weight, the user's memory limit in bytes (or 0), whether the request reads a
/// view through a grant, and a list of tables. Each table is followed by a comma, and the list ends with `-`. Names are
/// percent-encoded. Servers ignore this header in requests from authenticated clients.
pub const USER_HEADER: &str = "flightcache-user";

/// The way in which a server handles a peer's request for column chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRequestKind {
    /// Sends the chunks that are in memory, and loads nothing.
    Resident,
    /// Sends all chunks, and loads missing chunks if the server is their primary owner.
    Load,
    /// Loads the missing chunks into the cache, but does not send them.
    Warm,
}

impl PeerRequestKind {
    /// All kinds of peer requests.
    pub const ALL: [Self; 3] = [Self::Resident, Self::Load, Self::Warm];

    /// Returns the header value for this kind.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Resident => "resident",
            Self::Load => "load",
            Self::Warm => "warm",
        }
    }
}
