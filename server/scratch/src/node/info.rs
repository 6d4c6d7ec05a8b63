//! Reports on the datasets and on this node's usage. Nothing in this module calls another node or checks access rights.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_proto::write::{DatasetHealth, DatasetInfo};

use super::{Members, Scratch};
use crate::manifest::{Manifest, Part, ShardPlacement};
use crate::name::DatasetName;

/// The fraction of the nodes' quotas that datasets should fill at most. The rest is headroom for puts and repairs.
const TARGET_FILL: f64 = 0.7;

/// The storage that one node's shards use, and the node's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Maximum number of bytes of shards that the node stores.
    pub capacity_bytes: u64,
    /// Bytes of data shards, which excludes parity. For a part that is stored as copies, only the first copy counts.
    pub data_bytes: u64,
    /// Bytes of all shards, including unfinished uploads.
    pub stored_bytes: u64,
    /// Bytes of shards that this node has rebuilt or moved.
    pub repaired_bytes: u64,
    /// Number of its own shards that this node has found damaged or missing.
    pub damaged_shards: u64,
    /// Number of stripes in which this node had to reconstruct a block with Reed-Solomon decoding.
    pub decoded_stripes: u64,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) repaired_bytes: AtomicU64,
    pub(super) damaged_shards: AtomicU64,
    pub(super) decoded_stripes: AtomicU64,
}

impl Scratch {
    /// Returns a description of the dataset, or `None` if it does not exist.
    pub fn dataset(&self, name: &DatasetName) -> Option<DatasetInfo> {
        describe(&*self.names.live(name, self.host.now_ms()).filter(|_| !self.awaits_peer())?, &self.members())
    }

    /// Returns descriptions of the datasets whose names start with `name_prefix`, sorted by name.
    pub fn datasets(&self, name_prefix: &str) -> Vec<DatasetInfo> {
        let members = self.members();
        self.listed(name_prefix).iter().filter_map(|manifest| describe(manifest, &members)).collect()
    }

    /// Returns the names of the datasets that start with `name_prefix`, sorted.
    pub fn names(&self, name_prefix: &str) -> Vec<DatasetName> {
        self.listed(name_prefix).iter().map(|manifest| manifest.name.clone()).collect()
    }

    fn listed(&self, name_prefix: &str) -> Vec<Arc<Manifest>> {
        if self.awaits_peer() { Vec::new() } else { self.names.all_live(name_prefix, self.host.now_ms()) }
    }

    /// Returns the [`crate::PutOptions::schema_tag`] that an append to the dataset must have, or `None` if the dataset does
    /// not exist.
    pub fn schema_tag(&self, name: &DatasetName) -> Option<u64> {
        Some(self.names.live(name, self.host.now_ms())?.parts.first()?.schema_tag)
    }

    /// Returns this node's storage usage and counters.
    pub fn usage(&self) -> Usage {
        let (data_bytes, stored_bytes) = self.shards.usage();
        Usage {
            capacity_bytes: self.config.capacity_bytes,
            data_bytes,
            stored_bytes,
            repaired_bytes: self.counters.repaired_bytes.load(Ordering::Relaxed),
            damaged_shards: self.counters.damaged_shards.load(Ordering::Relaxed),
            decoded_stripes: self.counters.decoded_stripes.load(Ordering::Relaxed),
        }
    }

    /// Returns the minimum number of nodes needed to store all datasets with their redundancy, assuming that every node has
    /// this node's quota. Returns 0 if there are no datasets.
    pub fn nodes_needed(&self) -> usize {
        let manifests = self.names.all_live("", self.host.now_ms());
        let mut fewest = 0;
        let mut fixed_bytes = 0.0;
        let mut adaptive_bytes = 0.0;
        for part in manifests.iter().flat_map(|manifest| &manifest.parts) {
            let shards = part.layout.shards.len();
            fewest = fewest.max(if part.is_adaptive { shards.min(2) } else { shards });
            if part.is_adaptive && shards > 2 {
                adaptive_bytes += part.size_bytes as f64;
            } else {
                fixed_bytes += part.geometry().stored_bytes() as f64;
            }
        }
        let nodes = ((fixed_bytes + adaptive_bytes) / (self.config.capacity_bytes.max(1) as f64 * TARGET_FILL)).ceil() as usize;
        // Add one node for parity if any data uses the default redundancy. Such data has exactly one parity shard in a cluster
        // of any size, so its parity takes at most one node's worth of space.
        fewest.max(nodes.saturating_add(usize::from(adaptive_bytes > 0.0)))
    }
}

fn describe(manifest: &Manifest, members: &Members) -> Option<DatasetInfo> {
    let parts: Vec<&Part> = manifest.visible_parts().collect();
    let sum = |of: fn(&Part) -> u64| parts.iter().map(|part| of(part)).fold(0, u64::saturating_add);
    let weakest = parts.iter().min_by_key(|part| (part.layout.redundancy.parity(), std::cmp::Reverse(part.size_bytes)))?;
    Some(DatasetInfo {
        url: manifest.name.url(),
        owner: parts.first()?.owner.clone(),
        rows: sum(|part| part.rows),
        size_bytes: sum(|part| part.size_bytes),
        stored_bytes: sum(|part| part.geometry().stored_bytes()),
        parts: parts.len() as u64,
        redundancy: weakest.layout.redundancy,
        modified_ms: manifest.latest().time_ms(),
        expires_ms: manifest.expires_ms()?,
        health: parts.iter().map(|part| health(&part.layout, members)).max()?,
    })
}

pub(super) fn health(layout: &ShardPlacement, members: &Members) -> DatasetHealth {
    let available = layout.shards.iter().filter(|placement| members.can_serve(placement)).count();
    if available < layout.redundancy.data() {
        DatasetHealth::Unavailable
    } else if available < layout.shards.len() || layout.shards.iter().any(|placement| layout.held_by(&placement.holder) > 1) {
        DatasetHealth::Degraded
    } else {
        DatasetHealth::Healthy
    }
}
