//! The headers that route requests between the servers of a cluster.

/// Request header of a `DoGet` that was routed by a slot map. Its value is the map's epoch. If the server has a newer map in
/// which it does not own the ticket's slot, it responds with [`crate::ErrorKind::Moved`].
///
/// With this header, the server reads all requested row groups itself. Without it, row groups of other owners are read at those
/// owners.
pub const EPOCH_HEADER: &str = "flightcache-epoch";

/// The epoch that a client sends when it cannot reach the owners, and so chooses a server without a slot map.
pub const NO_EPOCH: u64 = 0;

/// Response header of a `DoGet` in a cluster: the number of other responses that the server is sending. A client should prefer
/// the owner with the lower number.
pub const ANSWERS_HEADER: &str = "flightcache-answers";

/// Request header with which a server fetches column chunks from a peer in their cached encoding. Its value is a
/// [`PeerRequestKind`], and the response has the format of [`crate::chunks`].
pub const PEER_HEADER: &str = "flightcache-peer";

/// Header of one server's request to another: the user to charge, their weight, their limit on memory in bytes or 0, whether the
/// request reads a granted view, and the tables, each followed by a comma, and then `-`. Spaces separate them, and the texts are
/// percent-encoded. Servers ignore it in the requests of authenticated clients.
pub const USER_HEADER: &str = "flightcache-user";

/// The way in which a server handles a peer's request for column chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRequestKind {
    /// Sends the chunks that are in memory, and loads nothing.
    Resident,
    /// Sends all chunks, and loads missing chunks if the server is their slot's preferred owner.
    Load,
    /// Loads what is missing, and sends nothing.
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
