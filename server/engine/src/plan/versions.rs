//! The versions of predicates and aggregations that a server advertises to its clients and to its own SQL.
//!
//! Each part of a scan is sent to the node that owns its row groups, which may be any node. While the nodes run different
//! releases, only version 1 is known to be supported by all of them.

use flightcache_datafusion::aggregate;
use flightcache_proto::{predicate, relay};

use super::ScanPlanner;

impl ScanPlanner {
    /// Returns the newest version of predicates that every node supports.
    pub(super) fn predicate_version(&self) -> u32 {
        if self.peers.has_other_versions() { 1 } else { predicate::VERSION }
    }

    /// Returns the newest version of aggregations that every node supports.
    pub(super) fn aggregation_version(&self) -> u32 {
        if self.peers.has_other_versions() { 1 } else { aggregate::version() }
    }

    /// Returns the newest version of a ticket's options that every node supports.
    pub(super) fn options_version(&self) -> u32 {
        if self.peers.has_other_versions() { 0 } else { relay::VERSION }
    }
}
