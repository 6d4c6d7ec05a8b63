//! This module holds the metadata from which a scan is planned: a table's schema, its objects and their statistics.

pub(crate) mod file_statistics;
mod prune;
pub(crate) mod snapshot;
pub mod statistics;
