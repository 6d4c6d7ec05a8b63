//! Spreads a part's shards over zones. This module does no I/O. All nodes without a zone count as one zone, so a cluster
//! without zones is unaffected.

use std::collections::HashMap;

use super::Members;
use super::upload::Candidate;
use crate::manifest::ShardPlacement;

impl Members {
    pub(super) fn zone_of(&self, node: &str) -> Option<&str> {
        self.zones.get(node).map(String::as_str)
    }

    /// Returns how many of `holders` are in the same zone as `node`.
    pub(super) fn in_zone_of(&self, node: &str, holders: &[&str]) -> usize {
        holders.iter().filter(|holder| self.zone_of(holder) == self.zone_of(node)).count()
    }

    /// Reorders `candidates` round-robin by zone. Candidates with fewer than `least_bytes` free bytes come last.
    pub(super) fn alternate_zones(&self, candidates: &mut [Candidate], least_bytes: u64) {
        let mut counts = HashMap::new();
        let mut turns = HashMap::new();
        for Candidate { node, .. } in &*candidates {
            turns.insert(node.clone(), *counts.entry(self.zone_of(node)).and_modify(|count| *count += 1).or_insert(0_usize));
        }
        candidates.sort_by_key(|candidate| (candidate.free_bytes < least_bytes, turns[&candidate.node]));
    }

    /// Finds a zone that holds so many shards that the part would not survive the loss of the zone.
    ///
    /// Returns the index of one shard in that zone, and the nodes to which moving the shard would improve the spread.
    /// Returns `None` if there is no such zone or no such node, or if any shard is unavailable.
    pub(super) fn crowded_shard(&self, layout: &ShardPlacement) -> Option<(usize, Vec<&str>)> {
        if self.zones.is_empty() || !layout.shards.iter().all(|shard| self.can_serve(shard)) {
            return None;
        }
        let holders: Vec<&str> = layout.shards.iter().map(|shard| shard.holder.as_str()).collect();
        let counts = holders.iter().map(|holder| self.in_zone_of(holder, &holders));
        let (index, most) = counts.enumerate().max_by_key(|(_, count)| *count)?;
        let is_better = |node: &&str| !holders.contains(node) && self.in_zone_of(node, &holders) + 1 < most;
        let better: Vec<&str> = self.active().filter(is_better).collect();
        (holders.len() - most < layout.redundancy.data() && !better.is_empty()).then_some((index, better))
    }
}
