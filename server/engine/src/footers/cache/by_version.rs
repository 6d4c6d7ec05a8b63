//! Pins the footers of warm rules, and adopts those of written objects. Footers are cached by URL, so each function first checks
//! that the cached version matches.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ByteSegments, ObjectRef};
use flightcache_proto::{Error, ObjectId, Result, Version};
use flightcache_tiers::memory::{LoadGroup, Lookup};
use tokio::time::Instant;

use super::size_hint::ObjectSize;
use super::{FooterCache, FooterLoad, ResidentFooter};
use crate::footers::footer::Footer;
use crate::footers::packed::PackedFooter;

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

    /// Counts a use of an object's cached footer. Returns whether the cached footer has this version.
    pub(crate) fn touch(&self, object: &ObjectId, request: u64) -> bool {
        self.resident.get(&object.url, request).is_some_and(|known| known.footer.id.as_deref() == Some(object))
    }

    /// Caches a footer from the last bytes of a written object. Returns `None` if the object has already been overwritten.
    ///
    /// Notifications of two writes to the same object may arrive in either order. The version is therefore checked with the
    /// store, by a conditional request that transfers no data.
    pub async fn adopt(
        self: &Arc<Self>,
        object: &ObjectRef,
        version: Version,
        size: u64,
        tail: ByteSegments,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<Arc<PackedFooter>>> {
        let (footer, own) = Footer::of_tail(object, version, size, tail).await?;
        let written = Arc::new(PackedFooter::pack(Footer { is_of_peer: false, ..footer }, own, &self.schemas).await?);
        let is_written = |known: &ResidentFooter| known.footer.id == written.id;
        let group = LoadGroup::new();
        let load = match self.resident.lookup_usable(&object.shared_url(), meter.number(), &group, is_written).0 {
            Lookup::Hit { entry, .. } => return Ok(Some(Arc::clone(&entry.footer))),
            Lookup::Wait { load, .. } => load,
            Lookup::Lead(permit, load) => {
                let read = FooterLoad {
                    object: object.clone(),
                    stale: None,
                    written: Some(Arc::clone(&written)),
                    peer_read: None,
                    size: ObjectSize::Unknown,
                    trusts_disk: false,
                    began_at: Instant::now(),
                    meter: Arc::clone(meter),
                };
                group.spawn(Arc::clone(self).load(read, permit));
                load
            }
        };
        drop(group);
        let abandoned = || Error::internal(format!("{}: confirming its footer ended without a result", object.url()));
        let current = load.wait().await.map_err(|error| error.or_abandoned(abandoned))?;
        Ok(is_written(&current).then(|| Arc::clone(&current.footer)))
    }
}
