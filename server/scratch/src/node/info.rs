//! What a node reports of the datasets and of itself. Nothing here makes a call or checks rights.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_proto::write::{DatasetHealth, DatasetInfo};

use super::{Members, Scratch};
use crate::manifest::{Layout, Manifest, Part};
use crate::name::DatasetName;

/// The share of the quotas that datasets should fill at most. The rest is for puts and repairs.
const TARGET_FILL: f64 = 0.7;

/// The shards of one node, and its counts since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The quota.
    pub capacity_bytes: u64,
    /// Data shards and first copies.
    pub data_bytes: u64,
    /// All shards, unfinished ones too.
    pub stored_bytes: u64,
    /// Shards that it rebuilt or moved.
    pub repaired_bytes: u64,
    /// Its shards that it found damaged or missing.
    pub damaged_shards: u64,
    /// Stripes of which it had to compute a block.
    pub decoded_stripes: u64,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) repaired_bytes: AtomicU64,
    pub(super) damaged_shards: AtomicU64,
    pub(super) decoded_stripes: AtomicU64,
}

impl Scratch {
    /// `None` if it does not exist.
    pub fn dataset(&self, name: &DatasetName) -> Option<DatasetInfo> {
        describe(&*self.names.live(name, self.host.now_ms()).filter(|_| !self.awaits_peer())?, &self.members())
    }

    /// The datasets whose names begin so, sorted.
    pub fn datasets(&self, name_prefix: &str) -> Vec<DatasetInfo> {
        let members = self.members();
        self.listed(name_prefix).iter().filter_map(|manifest| describe(manifest, &members)).collect()
    }

    /// The names that begin so, sorted.
    pub fn names(&self, name_prefix: &str) -> Vec<DatasetName> {
        self.listed(name_prefix).iter().map(|manifest| manifest.name.clone()).collect()
    }

    fn listed(&self, name_prefix: &str) -> Vec<Arc<Manifest>> {
        if self.awaits_peer() { Vec::new() } else { self.names.all_live(name_prefix, self.host.now_ms()) }
    }

    /// The [`crate::PutOptions::schema_tag`] that an append needs; `None` if the dataset does not exist.
    pub fn schema_tag(&self, name: &DatasetName) -> Option<u64> {
        Some(self.names.live(name, self.host.now_ms())?.parts.first()?.schema_tag)
    }

    /// This node's bytes and counts.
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

    /// The fewest nodes with this one's quota that hold all datasets with their redundancy. 0 without datasets.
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
        // However narrow the adaptive codes become, their parity fits one more node.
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

pub(super) fn health(layout: &Layout, members: &Members) -> DatasetHealth {
    let available = layout.shards.iter().filter(|placement| members.can_serve(placement)).count();
    if available < layout.redundancy.data() {
        DatasetHealth::Unavailable
    } else if available < layout.shards.len() || layout.shards.iter().any(|placement| layout.held_by(&placement.holder) > 1) {
        DatasetHealth::Degraded
    } else {
        DatasetHealth::Healthy
    }
}
