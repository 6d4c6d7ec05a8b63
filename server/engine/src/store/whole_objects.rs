//! Small objects that arrived whole with their footers. They are kept until their row groups are loaded, which then takes no request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flightcache_proto::{Error, ObjectId};
use flightcache_tiers::memory::{Cache, Memory, Pinned};

use super::RowGroupRef;
use crate::plan::Footer;

#[derive(Clone)]
pub(super) struct WholeObjects(Arc<Cache<Arc<ObjectId>, WholeObject, Error>>);

pub(super) struct WholeObject {
    bytes: Bytes,
    /// Row groups that were loaded from it.
    taken: AtomicUsize,
}

impl WholeObjects {
    pub(super) fn new(memory: &Arc<Memory>) -> Self {
        Self(Cache::new(memory, 1))
    }

    pub(super) fn put(&self, object: &Arc<ObjectId>, bytes: Bytes, request: u64) {
        let weight_bytes = bytes.len() as u64;
        self.0.put(object, request, WholeObject { bytes, taken: 0.into() }, weight_bytes);
    }

    pub(super) fn has(&self, footer: &Footer) -> bool {
        footer.id.as_ref().is_some_and(|id| self.0.peek(id).is_some())
    }

    /// The object's bytes, for the loads of one row group. They leave the cache with the last row group's first load, and the
    /// request keeps them for its further ones.
    pub(super) fn take(&self, group: &RowGroupRef) -> Option<Bytes> {
        let take = || -> Option<Pinned<WholeObject>> {
            let id = group.footer.id.as_ref()?;
            let whole = self.0.peek(id)?;
            if whole.taken.fetch_add(1, Ordering::Relaxed) + 1 >= group.footer.metadata.num_row_groups() {
                self.0.remove(id);
            }
            group.with_kept(|kept| kept.whole_object = Some(Arc::clone(&whole)));
            Some(whole)
        };
        group.with_kept(|kept| kept.whole_object.clone()).flatten().or_else(take).map(|whole| whole.bytes.clone())
    }

    pub(super) fn invalidate_if(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.0.remove_if(|id| matches(id));
    }
}
