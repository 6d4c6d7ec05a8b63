//! The error of reading or filtering encoded rows.

use flightcache_proto::Error;

pub(crate) fn failed(error: &dyn std::fmt::Display) -> Error {
    Error::internal(format!("encoded rows: {error}"))
}
