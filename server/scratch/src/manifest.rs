//! What nodes know of one name, and how two nodes' knowledge merges.
//!
//! Each write has an id, and a merged manifest is the result of applying all writes in the order of their ids:
//!
//! | write | effect |
//! |---|---|
//! | append | adds a part |
//! | replace, create | adds a part, and raises the floor to its id |
//! | delete | raises the floor to its id. Without parts, the manifest is a tombstone |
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

/// Far above any quota. Keeps sums of sizes from overflowing.
const MAX_PART_BYTES: u64 = 1 << 46;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) name: DatasetName,
    /// Parts with lower ids were replaced or deleted.
    pub(crate) floor: Id,
    /// By this time every part below the floor has expired on every node, so the tombstone can go.
    pub(crate) keep_until_ms: u64,
    /// Sorted by id.
    pub(crate) parts: Vec<Part>,
}

/// The bytes of one put.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    /// Chosen at the commit.
    pub(crate) id: Id,
    /// Chosen before the first shard is written. Shards refer to their part by it.
    pub(crate) content: Id,
    pub(crate) size_bytes: u64,
    pub(crate) rows: u64,
    pub(crate) owner: String,
    /// A dataset expires as a whole, at the latest time that one of its parts states.
    pub(crate) expires_ms: u64,
    pub(crate) schema_tag: u64,
    /// A hash of the append's token.
    pub(crate) token: Option<String>,
    /// The writer named no redundancy, so repair may choose another.
    pub(crate) is_adaptive: bool,
    pub(crate) layout: Layout,
}

/// One encoding of a part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    pub(crate) id: Id,
    pub(crate) redundancy: Redundancy,
    /// Data shards, then parity shards.
    pub(crate) shards: Vec<Placement>,
}

/// Where a shard is. The greater of two placements wins a merge, so the order of the fields matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Placement {
    pub(crate) stamp: Id,
    /// The holder found it missing or damaged.
    pub(crate) is_lost: bool,
    pub(crate) holder: String,
    /// Each stored instance of a shard has its own id.
    pub(crate) shard: Id,
    /// Of the checksums of its blocks.
    pub(crate) checksum: u64,
}

impl Manifest {
    pub(crate) fn empty(name: DatasetName) -> Self {
        Self { name, floor: Id::default(), keep_until_ms: 0, parts: Vec::new() }
    }

    /// Checks what other code relies on, for a manifest from a file or a peer.
    pub(crate) fn check(&self) -> Result<()> {
        let is_valid =
            |part: &Part| part.layout.shards.len() == part.layout.redundancy.shards() && part.size_bytes <= MAX_PART_BYTES;
        if self.parts.iter().all(is_valid) && self.parts.is_sorted_by(|a, b| a.id < b.id) {
            return Ok(());
        }
        Err(self.name.error(ErrorKind::Corrupt, "its manifest is inconsistent"))
    }

    /// The id of the last write.
    pub(crate) fn latest(&self) -> Id {
        self.parts.last().map_or(self.floor, |part| part.id)
    }

    /// `None` for a tombstone.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.parts.iter().map(|part| part.expires_ms).max()
    }

    pub(crate) fn part(&self, id: Id) -> Option<&Part> {
        self.parts.binary_search_by_key(&id, |part| part.id).ok().map(|at| &self.parts[at])
    }

    pub(crate) fn part_with(&self, content: Id) -> Option<&Part> {
        self.parts.iter().rfind(|part| part.content == content)
    }

    /// The parts that readers see. An append that was retried across a partition has two, and the first counts.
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

    /// Changes nothing if the part is gone.
    pub(crate) fn merge_layout(&mut self, part: Id, layout: &Layout) {
        if let Ok(at) = self.parts.binary_search_by_key(&part, |part| part.id) {
            self.parts[at].layout.merge(layout);
        }
    }

    /// Removes the parts that have expired: now, or before a later append began the dataset anew.
    ///
    /// The floor stays. A node that missed an append with a longer TTL must not delete the dataset for the others.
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

impl Layout {
    fn merge(&mut self, other: &Self) {
        if other.id > self.id {
            self.clone_from(other);
        } else if other.id == self.id {
            for (ours, theirs) in self.shards.iter_mut().zip(&other.shards).filter(|(ours, theirs)| **theirs > **ours) {
                ours.clone_from(theirs);
            }
        }
    }

    /// The number of intact shards on a node.
    pub(crate) fn held_by(&self, node: &str) -> usize {
        self.shards.iter().filter(|placement| !placement.is_lost && placement.holder == node).count()
    }
}
