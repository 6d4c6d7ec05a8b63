//! The receiving side of cache rebalancing. The new owner fetches the offered chunks that it lacks from the node that offered
//! them, and never from the object store.
//!
//! Received chunks are written to disk, bypassing the memory cache. A chunk that the sender had in memory is also cached in
//! memory, if there is room or the disk rejected it. Any other chunk is cached only if it evicts nothing. No lock is held here.
//! After an error or a cancellation, the sender keeps its chunks.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Error, ErrorKind, ObjectId, Part, PeerRequestKind, Result, Slot};
use serde::{Deserialize, Serialize};

use super::hand_over::Mover;
use super::pool::moved;
use crate::chunks::{CHUNK_OVERHEAD_BYTES, ChunkKey, PulledChunk, RowGroupRef};

pub(super) const OFFER_FORMAT: u32 = 1;

/// The body of the `flightcache.move` action, which offers a cached footer or some chunks of one row group to their new owner.
/// The response is the number of bytes that the owner did not already have.
#[derive(Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) format: u32,
    pub(super) holder: String,
    pub(super) url: String,
    pub(super) version: String,
    /// The value of [`ObjectId::footer`].
    pub(super) footer: u64,
    /// The row group of the chunks, or `None` if only the footer is offered.
    pub(super) row_group: Option<u32>,
    /// Values of [`ChunkKey::column`].
    pub(super) columns: Vec<u32>,
    /// Whether the chunks are in the memory of the node that hands them over.
    pub(super) is_hot: bool,
}

impl Mover {
    /// Handles the `flightcache.move` action, by fetching the cached data that another node offers to this node as its new
    /// owner.
    pub async fn take_over(&self, body: &[u8], caller: &Caller, meter: &Arc<ScanMeter>) -> Result<u64> {
        caller.check_server()?;
        let offer: Offer = serde_json::from_slice(body).map_err(|e| Error::invalid(format!("an offer cannot be read: {e}")))?;
        if offer.format != OFFER_FORMAT {
            return Err(Error::new(
                ErrorKind::Unsupported,
                format!("an offer of cached chunks has the unsupported format {}", offer.format),
            ));
        }
        let slot = Slot::of(&offer.url, offer.row_group.map_or(Part::Footer, Part::RowGroup));
        let check_owner = || {
            let map = self.cluster.slot_map();
            if map.owner(slot).id == self.cluster.node_id() { Ok(()) } else { Err(moved(slot, &map)) }
        };
        check_owner()?;
        self.store.disk().restored().await;
        let forget_count = self.store.disk().forget_count();
        self.reads.pool.check_erasures(&offer.holder, &offer.url)?;
        let id = Arc::new(ObjectId { url: offer.url.as_str().into(), version: offer.version.parse()?, footer: offer.footer });
        let changed = || Error::new(ErrorKind::Changed, format!("{}: its owner has another version", offer.url));
        // The disk cache holds only one version of each object. If it already has a different version, reject the offered
        // version, which may be the older of the two.
        if self.store.disk().version_of(&offer.url).is_some_and(|known| known != id) {
            return Err(changed());
        }
        let footers = &self.footers;
        let of_holder = |query| self.reads.footer_of_node(&offer.holder, &offer.url, query);
        let object = self.tables.sources().object(&offer.url, caller)?;
        let footer = footers.of_version(&object, &offer.version, of_holder, meter).await?;
        if footer.id.as_ref() != Some(&id) {
            return Err(changed());
        }
        footers.write_reused(&offer.url);
        let Some(row_group) = offer.row_group else { return Ok(0) };
        let group = RowGroupRef::new(footer.open().await?, row_group, meter.number(), Arc::clone(meter));
        let bytes = self.take_chunks(&offer, &group, &id, forget_count).await?;
        // Check again that this node owns the chunks. If it began to leave the cluster during the transfer, the chunks would be
        // lost with it. The error tells the sender to keep its copy.
        check_owner().map(|()| bytes)
    }

    async fn take_chunks(&self, offer: &Offer, group: &RowGroupRef, id: &Arc<ObjectId>, forget_count: u64) -> Result<u64> {
        let tiers = &self.store.tiers;
        let is_known = |&column: &u32| {
            let in_file = ChunkKey::column_of(column);
            group.footer.file_schema.field(in_file).is_some() && group.key(id, in_file).column == column
        };
        if group.row_group as usize >= group.footer.metadata.num_row_groups() || !offer.columns.iter().all(is_known) {
            return Err(group.error(ErrorKind::InvalidRequest, "its owner knows no such chunks"));
        }
        let columns = offer.columns.iter().map(|&column| ChunkKey::column_of(column));
        let columns: Vec<usize> = columns.filter(|&column| !tiers.has(&group.key(id, column))).collect();
        let Some(first) = columns.first().map(|&column| group.key(id, column)) else { return Ok(0) };
        let no_room = || group.error(ErrorKind::ResourceExhausted, "its owner has no room");
        let mut to_disk = self.store.disk().is_enabled() && (offer.is_hot || self.store.disk().has_room(&first.to_record()));
        if !to_disk && !offer.is_hot && !tiers.may_grow(&first, group.weight_bytes(&columns)) {
            return Err(no_room());
        }
        let not_now = |what: &str| group.error(ErrorKind::Unavailable, what);
        let map = self.cluster.slot_map();
        let holder = map.nodes().iter().filter(|node| node.id == offer.holder).cloned().collect();
        let transit = self.store.memory().try_reserve_free(0).ok_or_else(no_room)?;
        let pulled = self.reads.pull_from_each(group, &columns, (holder, &map), PeerRequestKind::Resident, transit).await;
        let pulled = pulled.or_else(|error| if error.kind == ErrorKind::NotFound { Ok([].into()) } else { Err(error) })?;
        self.store.metrics().moved_chunks.inc_by(pulled.len() as u64);
        let is_complete = pulled.len() == columns.len();
        // An eviction removes the footer first, and increments the invalidation counter last. Check both, so that an eviction
        // in progress is detected too.
        let is_invalidated = || self.store.disk().forget_count() != forget_count || self.footers.residency(id).is_none();
        let mut bytes = 0;
        for (column, PulledChunk { chunk, held }) in pulled {
            let key = group.key(id, column);
            let detached = [tiers.detached(chunk.clone())];
            let weight = chunk.weight_bytes() as u64 + CHUNK_OVERHEAD_BYTES;
            drop(held);
            let is_on_disk =
                to_disk && !is_invalidated() && self.store.pins.keep_on_disk(group, &[column], &detached, forget_count).await;
            drop(detached);
            // Once the disk has rejected a chunk, skip the disk for the remaining chunks, because each rejection takes seconds.
            to_disk = is_on_disk;
            let has_room = tiers.may_grow(&key, weight);
            if if is_on_disk { offer.is_hot && has_room } else { offer.is_hot || has_room } {
                tiers.put(&key, group.request, chunk);
            } else if !is_on_disk {
                return Err(no_room());
            }
            if is_invalidated() {
                tiers.remove(&key);
                return Err(not_now("it may have been invalidated meanwhile"));
            }
            bytes += weight;
        }
        if is_complete { Ok(bytes) } else { Err(not_now("its holder did not send all chunks")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_of_the_first_format_is_read_and_written_alike() {
        let recorded = concat!(
            r#"{"format":1,"holder":"4f1c","url":"s3://lake/a.parquet","version":"etag:\"7\"","footer":9,"#,
            r#""row_group":3,"columns":[0,2],"is_hot":true}"#,
        );
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Offer>(recorded).unwrap()).unwrap(), recorded);
    }
}
