//! Holds small objects that were downloaded whole when their footers were read. An object is kept until its row groups are
//! loaded, so those loads need no further request. A tiny object that was read in part stays until it is evicted, because the
//! next statement may need other columns of it.
//!
//! In a cluster, the node that read the footer keeps the object until it has sent both to every node that owns one of the row
//! groups.

use std::sync::Arc;

use bytes::Bytes;
use flightcache_cluster::Cluster;
use flightcache_proto::{Error, ObjectId, Part, Slot};
use flightcache_tiers::memory::{Cache, Memory, Pinned};
use parking_lot::Mutex;

use super::row_group::RowGroupRef;
use crate::footers::{Footer, PackedFooter};

const TINY_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct WholeObjects {
    objects: Arc<Cache<Arc<ObjectId>, WholeObject, Error>>,
    cluster: Arc<Cluster>,
}

pub(super) struct WholeObject {
    bytes: Bytes,
    /// The row groups for which the object is kept. The lock is taken before a partition's lock, and is never held across an
    /// await.
    waiting: Mutex<Vec<u32>>,
}

impl WholeObjects {
    pub(super) fn new(memory: &Arc<Memory>, cluster: &Arc<Cluster>) -> Self {
        Self { objects: Cache::new(memory, 1), cluster: Arc::clone(cluster) }
    }

    pub(super) fn put(&self, object: &Arc<ObjectId>, footer: &PackedFooter, bytes: Bytes, request: u64) {
        let is_kept_for = |row_group: &u32| !footer.is_of_peer || self.owns(self.cluster.node_id(), object, *row_group);
        let waiting = Mutex::new((0..footer.row_groups).filter(is_kept_for).collect());
        let weight_bytes = bytes.len() as u64;
        self.objects.put(object, request, WholeObject { bytes, waiting }, weight_bytes);
    }

    fn owns(&self, node: &str, object: &ObjectId, row_group: u32) -> bool {
        self.cluster.slot_map().owner(Slot::of(&object.url, Part::RowGroup(row_group))).id == node
    }

    /// Marks the row groups for which `is_served` returns `true` as no longer needing the buffered object. Drops the object
    /// once no row group needs it. Returns whether any row group was marked.
    fn release(&self, id: &Arc<ObjectId>, whole: &WholeObject, is_partly_read: bool, is_served: impl Fn(u32) -> bool) -> bool {
        let mut waiting = whole.waiting.lock();
        let before = waiting.len();
        waiting.retain(|&row_group| !is_served(row_group));
        if waiting.is_empty() && (whole.bytes.len() > TINY_BYTES || !is_partly_read) {
            self.objects.remove(id);
        }
        waiting.len() < before
    }

    /// Returns the bytes of a buffered small object, if `node` owns a row group that still needs them. That node's row groups
    /// are then marked as served.
    pub(crate) fn pass_on(&self, footer: &PackedFooter, node: &str) -> Option<Bytes> {
        let id = footer.id.as_ref()?;
        let whole = self.objects.peek(id)?;
        self.release(
            id,
            &whole,
            (0..footer.row_groups).any(|number| self.owns(self.cluster.node_id(), id, number)),
            |row_group| self.owns(node, id, row_group),
        )
        .then(|| whole.bytes.clone())
    }

    /// Returns whether this node owns a row group, and can load it without the store.
    pub(crate) fn serves(&self, id: &Arc<ObjectId>, row_group: u32) -> bool {
        self.objects.peek(id).is_some() && self.owns(self.cluster.node_id(), id, row_group)
    }

    pub(super) fn has(&self, footer: &Footer) -> bool {
        footer.id.as_ref().is_some_and(|id| self.objects.peek(id).is_some())
    }

    /// Returns the bytes of a small object that was downloaded whole, so that so many `columns` of `group` can be loaded from them.
    ///
    /// The object leaves this cache once all its row groups have been served. The request keeps its own reference, so it can
    /// call this method again.
    pub(super) fn take(&self, group: &RowGroupRef, columns: usize) -> Option<Bytes> {
        let take = || -> Option<Pinned<WholeObject>> {
            let id = group.footer.id.as_ref()?;
            let whole = self.objects.peek(id)?;
            let is_partly_read = columns < group.footer.schema.fields().len();
            self.release(id, &whole, is_partly_read, |number| {
                number == group.row_group && self.owns(self.cluster.node_id(), id, number)
            });
            group.with_kept(|kept| kept.whole_object = Some(Arc::clone(&whole)));
            Some(whole)
        };
        group.with_kept(|kept| kept.whole_object.clone()).flatten().or_else(take).map(|whole| whole.bytes.clone())
    }

    pub(super) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.objects.remove_if(|id| matches(id));
    }
}
