//! The footer of an object that a node of this cluster has just written.

use std::sync::Arc;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ByteSegments, ObjectRef};
use flightcache_proto::{Error, ObjectId, Result, Version};
use flightcache_tiers::memory::{LoadGroup, Lookup};
use tokio::time::Instant;

use super::{Footer, FooterCache, FooterLoad, ObjectSize, PackedFooter, ResidentFooter};

impl FooterCache {
    /// Counts a use of an object's cached footer. Returns whether the cached footer has this version.
    pub(crate) fn touch(&self, object: &ObjectId, request: u64) -> bool {
        self.resident.get(&object.url, request).is_some_and(|known| known.footer.id.as_deref() == Some(object))
    }

    /// Caches a footer from the last bytes of a written object. Returns `None` if the object has already been overwritten.
    ///
    /// Notifications of two writes to the same object may arrive in either order. The version is therefore checked with the
    /// store, by a conditional request that transfers no data.
    pub(crate) async fn adopt(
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
