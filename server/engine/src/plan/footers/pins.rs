//! Footer operations for warm rules. Footers are cached by URL, so each function first checks that the cached version matches.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_proto::ObjectId;

use super::{FooterCache, PackedFooter};

impl FooterCache {
    /// Returns the weight in bytes of a resident footer, and whether it is pinned.
    pub(crate) fn residency(&self, object: &ObjectId) -> Option<(u64, bool)> {
        self.of_id(object)?;
        self.resident.residency(&object.url)
    }

    /// Returns the id of the Iceberg or Delta table that this object version belongs to, according to its cached footer.
    /// Returns 0 if the table is unknown.
    pub(crate) fn table_of(&self, object: &ObjectId) -> u64 {
        self.of_id(object).map_or(0, |footer| footer.table.load(Ordering::Relaxed))
    }

    /// Marks a cached footer as belonging to the Iceberg or Delta table with the id `table`. The id comes from
    /// [`FooterCache::table_of`] on another node. Without the mark, the table's first read would have to check the footer with
    /// the store.
    pub(crate) fn adopt_table(&self, object: &ObjectId, table: u64) {
        if let Some(footer) = self.of_id(object).filter(|_| table != 0) {
            footer.table.store(table, Ordering::Relaxed);
        }
    }

    fn of_id(&self, object: &ObjectId) -> Option<Arc<PackedFooter>> {
        self.resident_of(&object.url).map(|(footer, _)| footer).filter(|footer| footer.id.as_deref() == Some(object))
    }

    /// Pins a resident footer. Returns whether the footer is now pinned.
    pub(crate) fn pin(&self, object: &ObjectId) -> bool {
        self.of_id(object).is_some() && self.resident.pin(&object.url)
    }

    pub(crate) fn unpin(&self, object: &ObjectId) {
        if self.of_id(object).is_some() {
            self.resident.unpin(&object.url);
        }
    }
}
