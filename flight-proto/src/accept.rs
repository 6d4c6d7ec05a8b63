//! Request headers with which a client lists the response formats that it accepts besides plain Arrow. The server chooses the
//! format.

/// The request header that lists the accepted formats. A client that omits the header receives Arrow.
pub const ACCEPT_HEADER: &str = "flightcache-accept";

/// Accept value that allows the response to contain chunk sets of this version (see [`crate::chunks`]). A reader of another
/// version receives Arrow, or reads from the store.
pub const CHUNKS: &str = "chunks=2";

/// Accept value for `GetFlightInfo` or `GetSchema` of a SQL statement. The response keeps types that drivers do not support, and
/// omits the metadata for drivers.
pub const EXACT_TYPES: &str = "exact-types";

/// Accept value for `GetFlightInfo` of a SQL statement. It allows the flight to have an unordered endpoint for each node of a
/// cluster.
pub const PARTITIONS: &str = "partitions";

/// The request header that sets the maximum size of a chunk set, in bytes. The rows of larger sets are sent as Arrow.
pub const MAX_SET_HEADER: &str = "flightcache-max-set-bytes";
