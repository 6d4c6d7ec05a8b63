//! What a client of `DoGet` takes besides Arrow in the announced types: it says so in a header, and the server answers as it sees fit.

/// The request header. A client that says nothing gets Arrow.
pub const ACCEPT_HEADER: &str = "flightcache-accept";

/// An answer may hold chunk sets of this version: see [`crate::chunks`]. Who reads another version gets Arrow, or reads the store.
pub const CHUNKS: &str = "chunks=2";

/// With `GetFlightInfo` or `GetSchema` of a SQL statement: the answer keeps types that drivers do not know, and gets no metadata for drivers.
pub const EXACT_TYPES: &str = "exact-types";

/// With `GetFlightInfo` of a SQL statement: the flight may have an endpoint for each node of a cluster, in no order.
pub const PARTITIONS: &str = "partitions";

/// The request header of a client that takes only chunk sets of up to so many bytes. Rows of larger ones come as Arrow.
pub const MAX_SET_HEADER: &str = "flightcache-max-set-bytes";
