//! The versions of predicates and aggregations that a server tells its clients, and its own SQL.
//!
//! A share goes to the owner of its row groups, which may be any node. While the nodes differ, only version 1 is sure to be read by all.

use flightcache_datafusion::aggregate;
use flightcache_proto::{predicate, relay};

use super::Catalog;

impl Catalog {
    /// The newest version of predicates that every node reads.
    pub(super) fn predicate_version(&self) -> u32 {
        if self.peers.has_other_versions() { 1 } else { predicate::VERSION }
    }

    /// The newest version of aggregations that every node reads.
    pub(super) fn aggregation_version(&self) -> u32 {
        if self.peers.has_other_versions() { 1 } else { aggregate::version() }
    }

    /// The newest version of a ticket's options that every node reads.
    pub(super) fn options_version(&self) -> u32 {
        if self.peers.has_other_versions() { 0 } else { relay::VERSION }
    }
}
