//! What a scan asks the cache to compute, in the form that travels on the wire.

pub(crate) mod aggregate;
pub mod predicate;
pub(crate) mod top;
