//! What nodes know of one name, and how two nodes' knowledge merges.
//!
//! Each write has an id, and a merged manifest is the result of applying all writes in the order of their ids:
//!
//! | write | effect |
//! |---|---|
//! | append | adds a part |
//! | replace, create | adds a part, and raises the floor (the lowest id of a part that is kept) to the write's id |
//! | delete | raises the floor to the write's id. Without parts, the manifest is a tombstone |
//!
//! A merge takes the higher floor and the union of the parts from there on. If one side of a partition appends 5 and 9 to the part 2, and the
//! other replaces it with 7, the result has 7 and 9.
//!
//! A part's layout, and each placement within it, is a last-writer-wins register. Repair changes those.
//!
//! Tests: `server/scratch/tests/cluster/model.rs`, `ci/tests/test_lab_datasets.py`.

use std::collections::{BTreeMap, HashSet};

use flightcache_proto::write::Redundancy;
use flightcache_proto::{ErrorKind, Result};
use serde::{Deserialize, Serialize};

use crate::id::Id;
use crate::name::DatasetName;
use crate::stripe::Geometry;

/// Maximum size of a dataset part (the data of one put) in bytes. It is far above any quota, and keeps sums of part sizes from
/// overflowing.
const MAX_PART_BYTES: u64 = 1 << 46;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) name: DatasetName,
    /// The lowest id that a live part of the dataset may have. Each put writes one part, and parts with lower ids were replaced
    /// or deleted.
    pub(crate) floor: Id,
    /// Unix time in milliseconds until which the tombstone of a deleted dataset is kept. By then, the deleted data has expired
    /// on every node.
    pub(crate) keep_until_ms: u64,
    /// The parts of the dataset, one for each put, sorted by id.
    pub(crate) parts: Vec<Part>,
}

/// An immutable part of a dataset: describes the bytes that one put wrote, and where they are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The id that orders this part among the dataset's writes. It is assigned when the put commits.
    pub(crate) id: Id,
    /// The id by which shards refer to this part. Unlike `id`, it is assigned before the first shard is written.
    pub(crate) content: Id,
    pub(crate) size_bytes: u64,
    pub(crate) rows: u64,
    pub(crate) owner: String,
    /// The expiry of this part, as Unix time in milliseconds. A dataset expires as a whole, at the latest expiry among its
    /// parts.
    pub(crate) expires_ms: u64,
    pub(crate) schema_tag: u64,
    /// A hash of the put's idempotency token, if it had one. It is used to detect a retried append.
    pub(crate) token: Option<String>,
    /// Whether the writer left the redundancy unspecified, which allows repair to re-encode the part with a different
    /// redundancy.
    pub(crate) is_adaptive: bool,
    pub(crate) layout: ShardPlacement,
}

/// One encoding of a dataset part (the data of one put): its redundancy scheme and the location of each shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardPlacement {
    pub(crate) id: Id,
    pub(crate) redundancy: Redundancy,
    /// The placement of each shard. Data shards come first, followed by parity shards.
    pub(crate) shards: Vec<Placement>,
}

/// The location of one shard.
///
/// When manifests merge, the greater of two placements wins. `Ord` is derived, so the order of the fields matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Placement {
    pub(crate) stamp: Id,
    /// Whether the node that holds the shard has found it missing or damaged.
    pub(crate) is_lost: bool,
    pub(crate) holder: String,
    /// The id of the stored shard. A shard that is rebuilt or moved gets a new id.
    pub(crate) shard: Id,
    /// The checksum of the whole shard, computed from the checksums of its blocks.
    pub(crate) checksum: u64,
}

impl Manifest {
    pub(crate) fn empty(name: DatasetName) -> Self {
        Self { name, floor: Id::default(), keep_until_ms: 0, parts: Vec::new() }
    }

    /// Validates the invariants that other code relies on. Call this on every manifest read from a file or received from a
    /// peer.
    pub(crate) fn check(&self) -> Result<()> {
        let is_valid =
            |part: &Part| part.layout.shards.len() == part.layout.redundancy.shards() && part.size_bytes <= MAX_PART_BYTES;
        if self.parts.iter().all(is_valid) && self.parts.is_sorted_by(|a, b| a.id < b.id) {
            return Ok(());
        }
        Err(self.name.error(ErrorKind::Corrupt, "its manifest is inconsistent"))
    }

    /// Returns the id of the most recent write, which may be a delete.
    pub(crate) fn latest(&self) -> Id {
        self.parts.last().map_or(self.floor, |part| part.id)
    }

    /// Returns when the dataset expires, as Unix time in milliseconds, or `None` if the manifest is a tombstone.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.parts.iter().map(|part| part.expires_ms).max()
    }

    pub(crate) fn part(&self, id: Id) -> Option<&Part> {
        self.parts.binary_search_by_key(&id, |part| part.id).ok().map(|at| &self.parts[at])
    }

    pub(crate) fn part_with(&self, content: Id) -> Option<&Part> {
        self.parts.iter().rfind(|part| part.content == content)
    }

    /// Returns the parts of the dataset that readers see. Each put adds one part.
    ///
    /// An append that was retried across a network partition can add two parts with the same idempotency token. Only the first
    /// is visible.
    pub(crate) fn visible_parts(&self) -> impl Iterator<Item = &Part> {
        let mut tokens = HashSet::new();
        self.parts.iter().filter(move |part| part.token.as_deref().is_none_or(|token| tokens.insert(token)))
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.floor = self.floor.max(other.floor);
        self.keep_until_ms = self.keep_until_ms.max(other.keep_until_ms);
        let mut parts: BTreeMap<Id, Part> = self.parts.drain(..).map(|part| (part.id, part)).collect();
        for part in &other.parts {
            parts.entry(part.id).and_modify(|known| known.layout.merge(&part.layout)).or_insert_with(|| part.clone());
        }
        self.parts = parts.split_off(&self.floor).into_values().collect();
    }

    /// Merges `layout` into the shard placement of the given part. Does nothing if the manifest no longer has that part.
    pub(crate) fn merge_layout(&mut self, part: Id, layout: &ShardPlacement) {
        if let Ok(at) = self.parts.binary_search_by_key(&part, |part| part.id) {
            self.parts[at].layout.merge(layout);
        }
    }

    /// Removes the expired parts of the dataset. If the dataset has expired by `now_ms`, all parts are removed. If it expired
    /// earlier and an append has since recreated it, only the parts from before that expiry are removed.
    ///
    /// Expiry does not raise `floor`, which would replicate as a delete. This node may have missed an append that extended the
    /// TTL, and must not delete the dataset on other nodes.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        let mut deadline_ms = 0;
        let mut expired = 0;
        for (at, part) in self.parts.iter().enumerate() {
            if deadline_ms <= part.id.time_ms() {
                expired = at;
            }
            deadline_ms = deadline_ms.max(part.expires_ms);
        }
        self.parts.drain(..if deadline_ms <= now_ms { self.parts.len() } else { expired });
    }
}

impl Part {
    pub(crate) fn geometry(&self) -> Geometry {
        Geometry { redundancy: self.layout.redundancy, size_bytes: self.size_bytes }
    }
}

impl ShardPlacement {
    fn merge(&mut self, other: &Self) {
        if other.id > self.id {
            self.clone_from(other);
        } else if other.id == self.id {
            for (ours, theirs) in self.shards.iter_mut().zip(&other.shards).filter(|(ours, theirs)| **theirs > **ours) {
                ours.clone_from(theirs);
            }
        }
    }

    /// Returns the number of shards that are placed on `node` and not marked as lost.
    pub(crate) fn held_by(&self, node: &str) -> usize {
        self.shards.iter().filter(|placement| !placement.is_lost && placement.holder == node).count()
    }
}
