//! What warm rules do with footers. A footer is cached by its URL, so each function first checks that it is of the version.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_proto::ObjectId;

use super::{FooterCache, PackedFooter};

impl FooterCache {
    /// The weight of a resident footer, and whether it is pinned.
    pub(crate) fn residency(&self, object: &ObjectId) -> Option<(u64, bool)> {
        self.of_id(object)?;
        self.resident.residency(&object.url)
    }

    /// The Iceberg or Delta table whose file a resident footer's version is known to be; 0 for none.
    pub(crate) fn table_of(&self, object: &ObjectId) -> u64 {
        self.of_id(object).map_or(0, |footer| footer.table.load(Ordering::Relaxed))
    }

    /// Takes over another node's [`FooterCache::table_of`], which saves asking the store for it.
    pub(crate) fn adopt_table(&self, object: &ObjectId, table: u64) {
        if let Some(footer) = self.of_id(object).filter(|_| table != 0) {
            footer.table.store(table, Ordering::Relaxed);
        }
    }

    fn of_id(&self, object: &ObjectId) -> Option<Arc<PackedFooter>> {
        self.resident_of(&object.url).map(|(footer, _)| footer).filter(|footer| footer.id.as_deref() == Some(object))
    }

    /// Returns whether the footer is pinned.
    pub(crate) fn pin(&self, object: &ObjectId) -> bool {
        self.of_id(object).is_some() && self.resident.pin(&object.url)
    }

    pub(crate) fn unpin(&self, object: &ObjectId) {
        if self.of_id(object).is_some() {
            self.resident.unpin(&object.url);
        }
    }
}
