//! How a request says why it was sent to this server of a cluster and not to another.

/// Header of a `DoGet` that was sent where a slot map says: the map's epoch. A server that knows a newer one, by which the ticket's
/// slot is not its own, answers [`crate::ErrorKind::Moved`].
///
/// Whoever sends it asks for what this server reads itself. For all others, row groups of other owners are read there.
pub const EPOCH_HEADER: &str = "flightcache-epoch";

/// The epoch that is sent where no map says who should be asked, because the owners cannot be reached.
pub const NO_EPOCH: u64 = 0;

/// Header of the answer to a `DoGet` by a server of several: the number of other answers it is sending. Of two owners, the one that has
/// fewer is the one to ask.
pub const ANSWERS_HEADER: &str = "flightcache-answers";

/// Header of a `DoGet` of one server by another, for column chunks as they rest: a [`PeerRequestKind`]. They come as
/// [`crate::chunks`].
pub const PEER_HEADER: &str = "flightcache-peer";

/// Header of one server's request to another: the user to charge, their weight, their limit on memory in bytes or 0, whether the
/// request reads a granted view, and the tables, each followed by a comma, and then `-`. Spaces separate them, and the texts are
/// percent-encoded. Servers ignore it in the requests of authenticated clients.
pub const USER_HEADER: &str = "flightcache-user";

/// What a server that is asked for column chunks does about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRequestKind {
    /// Sends those that are resident, and loads none.
    Resident,
    /// Sends all, and loads what is missing, if it is their slot's preferred owner.
    Load,
    /// Loads what is missing, and sends nothing.
    Warm,
}

impl PeerRequestKind {
    /// Every ask.
    pub const ALL: [Self; 3] = [Self::Resident, Self::Load, Self::Warm];

    /// As the header has it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Resident => "resident",
            Self::Load => "load",
            Self::Warm => "warm",
        }
    }
}
