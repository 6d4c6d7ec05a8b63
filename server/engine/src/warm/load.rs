//! Loads the footers and row groups of a warm rule, with limits on concurrency and rate. Queries that are waiting for memory
//! take priority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, ObjectId, ObjectShare, Result, Share, Ticket};

use super::listing::{Listing, Turn};
use super::placement::Item;
use super::{Throttle, Warmer, caller};
use crate::chunks::{ChunkKey, RowGroupRef, Tier};
use crate::footers::{FooterPeers as _, PackedFooter};
use crate::plan::MAX_SHARE_OBJECTS;
use crate::read_path::ReadPath;

/// Interval at which a load checks whether readers are still waiting for memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Loader<'a> {
    pub(super) warmer: &'a Warmer,
    pub(super) throttle: &'a Throttle,
    pub(super) turn: &'a Turn,
    pub(super) listing: &'a Listing,
    pub(super) meter: &'a Arc<ScanMeter>,
    /// Whether the disk has refused a write. If so, the rest of this round of warming loads into memory only.
    pub(super) is_disk_refusing: AtomicBool,
}

impl Loader<'_> {
    /// Pins the parts of a footer or row group that are in memory, or marks them as recently used. Returns whether the whole
    /// item is cached in its assigned tiers.
    pub(super) fn keep(&self, item: &Item) -> bool {
        let store = &self.warmer.parts.store;
        if item.row_group.is_none() {
            self.warmer.parts.footers.adopt_table(&item.object, item.table);
        }
        // The cache protects an entry from eviction by large scans once two different requests have used it. Simulate a second
        // request by inverting the id of the request that loaded the entry.
        let request = !self.meter.number();
        for key in item.keys().filter(|_| item.tiers.contains(&Tier::Memory)) {
            store.pins.keep_in_memory(&key, self.turn.rule.pin, request);
        }
        item.is_in_place(store, self.turn.rule.pin)
    }

    /// Loads a footer or row group into its assigned cache tiers. Returns whether all of it is there afterwards.
    pub(super) async fn load(&self, item: &Item) -> Result<bool> {
        let ReadPath { footers, store, .. } = &*self.warmer.parts;
        let _permit = self.throttle.loads.acquire().await.map_err(Error::internal_from)?;
        while store.memory().is_awaited() {
            tokio::time::sleep(MEMORY_PAUSE).await;
        }
        let is_for_disk = item.tiers.contains(&Tier::Disk) && !self.is_disk_refusing.load(Ordering::Relaxed);
        if !is_for_disk && !item.tiers.contains(&Tier::Memory) {
            return Ok(false);
        }
        let packed = self.footer(&item.object).await?;
        let Some(row_group) = item.row_group else {
            if is_for_disk {
                footers.write_reused(&item.object.url);
            }
            return Ok(self.keep(item));
        };
        let footer = packed.open().await?;
        let columns: Vec<usize> = item.columns.iter().copied().map(ChunkKey::column_of).collect();
        if row_group as usize >= footer.metadata.num_row_groups()
            || columns.iter().any(|&column| packed.reading(column).is_none())
        {
            return Err(Error::invalid(format!("{}: a warm rule's listing names a chunk that it lacks", item.object.url)));
        }
        let remote = item
            .keys()
            .zip(&columns)
            .filter(|(key, _)| store.tiers.residency(key).is_none() && !store.disk().has_or_expects(key));
        let remote_bytes = remote.map(|(_, &column)| footer.compressed_bytes(row_group, column)).fold(0, u64::saturating_add);
        self.throttle.rate.take(remote_bytes.min(footer.size)).await;
        let group = RowGroupRef::new(footer, row_group, self.meter.number(), Arc::clone(self.meter));
        store.tiers.expect(&group, &columns);
        let forget_count = store.disk().forget_count();
        let resident: Option<Vec<_>> = store.tiers.resident(&group, &columns).into_iter().collect();
        let chunks = match resident {
            Some(chunks) => chunks,
            None => store.loader.own_chunks(&group, &columns).await.map_err(|error| footers.invalidate_after(error, &packed))?,
        };
        if !self.keep(item) && is_for_disk && !store.pins.keep_on_disk(&group, &columns, &chunks, forget_count).await {
            self.is_disk_refusing.store(true, Ordering::Relaxed);
            let cause = "the disk does not take it: it is failing, too small for its chunks, or at its write limit";
            return Err(group.error(ErrorKind::Unsupported, cause));
        }
        Ok(self.keep(item))
    }

    /// Returns an object's footer from memory, the disk, another node or the store.
    async fn footer(&self, id: &Arc<ObjectId>) -> Result<Arc<PackedFooter>> {
        let footers = &self.warmer.parts.footers;
        let resident = || footers.resident_of(&id.url).map(|(footer, _)| footer);
        let is_listed = |footer: &Arc<PackedFooter>| footer.id.as_ref() == Some(id);
        if let Some(footer) = resident().filter(is_listed) {
            return Ok(footer);
        }
        let footer = match self.warmer.parts.tables.sources().object(&id.url, &caller()) {
            Ok(object) => {
                let of_peers = |query| {
                    if self.turn.leader == self.warmer.cluster().node_id() {
                        // This node is the rule's leader, which normally reads the footers when it lists the table. But it may
                        // have inherited the listing from another node, so request missing footers from peers.
                        Arc::clone(&self.warmer.reads).footer(Arc::clone(&id.url), 0, query, None)
                    } else {
                        self.warmer.reads.footer_of_node(&self.turn.leader, &id.url, query)
                    }
                };
                Some(footers.of_version(&object, &id.version.to_string(), of_peers, self.meter).await?)
            }
            // A table from a catalog may be stored outside the configured sources, so load the footer by opening the table's
            // snapshot.
            Err(_) if self.listing.share.is_some() => {
                self.plan_share(vec![share_of(id, Vec::new())]).await?;
                resident()
            }
            Err(error) => return Err(error),
        };
        footer
            .filter(is_listed)
            .ok_or_else(|| Error::new(ErrorKind::Changed, format!("{}: overwritten since it was listed", id.url)))
    }

    /// For an Iceberg or Delta table, preloads the table metadata and the deleted rows of the files in `items`.
    pub(super) async fn open_files(&self, items: &[Item]) -> Result<()> {
        let placed = items.iter().filter(|item| self.listing.share.is_some() && !item.tiers.is_empty());
        let mut files: Vec<ObjectShare> = placed.filter_map(|item| Some(share_of(&item.object, vec![item.row_group?]))).collect();
        files.dedup_by(|a, b| a.url == b.url);
        for objects in files.chunks(MAX_SHARE_OBJECTS) {
            self.plan_share(objects.to_vec()).await?;
        }
        Ok(())
    }

    async fn plan_share(&self, objects: Vec<ObjectShare>) -> Result<()> {
        let Ticket::Share(empty) = Ticket::parse(self.listing.share.as_deref().unwrap_or_default())? else {
            return Err(Error::invalid("a warm rule's listing has no share"));
        };
        self.warmer.parts.planner.for_peer(&Share { objects, ..empty }, &caller(), self.meter).await.map(drop)
    }
}

fn share_of(object: &ObjectId, row_groups: Vec<u32>) -> ObjectShare {
    ObjectShare { url: object.url.to_string(), version: Some(object.version.to_string()), row_groups: Some(row_groups) }
}
