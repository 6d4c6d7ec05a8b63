//! What a plan knows about a table: its schema, its objects and their statistics.

pub(crate) mod file_statistics;
mod prune;
pub(crate) mod snapshot;
pub mod statistics;
