//! Request headers with which a client lists the response formats that it accepts besides plain Arrow. The server chooses the
//! format.

/// The request header that lists the accepted formats. A client that omits the header receives Arrow.
pub const ACCEPT_HEADER: &str = "flightcache-accept";

/// The values of the accept header that together let the server send encoded column chunks (see [`crate::chunks`]). A reader
/// that omits one of them receives Arrow batches, or reads from the object store itself.
pub const CHUNKS: &str = "chunks=2, chunks=3";

/// The value of the accept header that a client must send in addition to [`CHUNKS`]. It says that the client also decodes the
/// chunks of nested fields, such as `device.os`.
pub const FIELD_CHUNKS: &str = "field-chunks";

/// A value of the accept header for `GetFlightInfo` or `GetSchema` of a SQL statement. The server then returns the exact Arrow
/// types instead of converting them for Flight SQL drivers, and omits the metadata meant for drivers.
pub const EXACT_TYPES: &str = "exact-types";

/// A value of the accept header for `GetFlightInfo` of a SQL statement. It lets the server split the result into one Flight
/// endpoint per cluster node, in no particular order.
pub const PARTITIONS: &str = "partitions";

/// A value of the accept header for `GetFlightInfo` of a scan that its client expects to be small. The server may then read the
/// whole object together with its footer.
pub const SMALL_SCAN: &str = "small-scan";

/// The request header that limits the bytes of encoded column chunks that are sent as one set. If a set would be larger, its
/// rows are sent as Arrow batches instead.
pub const MAX_SET_HEADER: &str = "flightcache-max-set-bytes";
