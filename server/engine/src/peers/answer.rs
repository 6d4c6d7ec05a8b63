//! Serves another server's request for column chunks.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::chunks::MAX_SET_BYTES;
use flightcache_proto::{Error, ErrorKind, PeerRequestKind, Result, ScanRequest, Share, Slot, Ticket};
use flightcache_table::Tables;

use super::pool::{PeerPool, moved, slot_of};
use crate::chunks::{ChunkSet, PinnedChunk, RowGroupRef, Store};
use crate::footers::FooterCache;
use crate::plan::{ScanPlan, ScanPlanner};
use crate::scan::Scanner;

/// The response to another server's request for chunks of one row group.
pub struct PeerAnswer {
    /// The plan of the columns that are sent.
    pub plan: Arc<ScanPlan>,
    group: RowGroupRef,
    /// The file columns that are sent, in the plan's order.
    columns: Vec<usize>,
    chunks: AnswerChunks,
}

enum AnswerChunks {
    /// No chunks: the request was to cache them, not to send them.
    Nothing,
    /// The chunks that are in memory or on disk.
    Resident(Vec<PinnedChunk>),
    /// All requested chunks, once they are loaded.
    Loaded,
}

/// Serves the requests of other servers for chunks, footers and listings.
pub struct PeerServer {
    pub(crate) tables: Arc<Tables>,
    pub(crate) footers: Arc<FooterCache>,
    pub(crate) store: Arc<Store>,
    pub(crate) planner: Arc<ScanPlanner>,
    pub(crate) scanner: Arc<Scanner>,
    pub(crate) peers: Arc<PeerPool>,
}

impl PeerServer {
    /// Validates a peer's request for chunks. A request to load chunks is rejected unless this node owns their hash slot, after
    /// unhealthy nodes are excluded.
    fn check_request(&self, share: &Share, kind: PeerRequestKind) -> Result<()> {
        let [object] = &share.objects[..] else {
            return Err(Error::invalid("a request from a peer must be for one object's row groups"));
        };
        let slot: Option<Slot> = slot_of(object).filter(|_| object.row_groups.as_ref().is_some_and(|groups| groups.len() == 1));
        let slot = slot.ok_or_else(|| Error::invalid("a request from a peer must name exactly one row group"))?;
        let ScanRequest { url, columns, populate, .. } = share.scan.clone();
        if columns.is_none() || share.scan != (ScanRequest { columns, populate, ..ScanRequest::new(url) }) {
            return Err(Error::invalid("a request from a peer must name whole columns"));
        }
        let map = self.peers.serving_map();
        if kind != PeerRequestKind::Resident && map.owner(slot).id != self.peers.cluster().node_id() {
            return Err(moved(slot, &map));
        }
        Ok(())
    }

    /// Prepares the response to another server's request for column chunks in their cached encoding.
    ///
    /// The requesting server has validated the version in the ticket, so it is not validated again here.
    pub async fn answer_peer(
        &self,
        ticket: &Ticket,
        kind: PeerRequestKind,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PeerAnswer> {
        caller.check_server()?;
        let Ticket::Share(share) = ticket else {
            return Err(Error::invalid("a request from a peer must be for one row group"));
        };
        self.check_request(share, kind)?;
        let plan = self.planner.for_peer(share, caller, meter).await?;
        let nothing = || Error::new(ErrorKind::NotFound, format!("{}: nothing of it is resident", share.scan.url));
        let object = plan.objects.first().ok_or_else(nothing)?;
        let row_group = object.row_groups.first().ok_or_else(nothing)?.number;
        let columns = plan.output.iter().map(|&column| object.columns[column].file_column());
        let columns: Option<Vec<usize>> = columns.collect();
        let columns = columns.ok_or_else(|| Error::invalid("a request from a peer must name columns of the file"))?;
        let footer = self.footers.open(&object.footer, meter).await?;
        let group = RowGroupRef {
            populate: plan.request.populate,
            is_for_peer: true,
            ..RowGroupRef::new(footer, row_group, self.scanner.next_request().0, Arc::clone(meter))
        };
        match kind {
            PeerRequestKind::Warm => {
                self.store.tiers.expect(&group, &columns);
                self.store
                    .loader
                    .chunks(&group, &columns)
                    .await
                    .map_err(|error| self.footers.invalidate_after(error, &object.footer))?;
                Ok(PeerAnswer { plan, group, columns, chunks: AnswerChunks::Nothing })
            }
            PeerRequestKind::Load => Ok(PeerAnswer { plan, group, columns, chunks: AnswerChunks::Loaded }),
            PeerRequestKind::Resident => {
                let found = plan.output.iter().zip(&columns).zip(self.store.loader.held(&group, &columns).await?);
                let found: Vec<_> = found.filter_map(|((&at, &column), chunk)| Some((at, column, chunk?))).collect();
                if found.is_empty() {
                    return Err(nothing());
                }
                let plan = Arc::new(plan.of_columns(found.iter().map(|(at, ..)| *at).collect())?);
                let columns = found.iter().map(|(_, column, _)| *column).collect();
                let chunks = AnswerChunks::Resident(found.into_iter().map(|(.., chunk)| chunk).collect());
                Ok(PeerAnswer { plan, group, columns, chunks })
            }
        }
    }
}

impl PeerAnswer {
    /// Returns the chunk sets of the response, loading the chunks if necessary.
    pub async fn chunk_sets(self, server: &PeerServer) -> Result<Vec<ChunkSet>> {
        let chunks = match self.chunks {
            AnswerChunks::Nothing => return Ok(Vec::new()),
            AnswerChunks::Resident(chunks) => chunks,
            AnswerChunks::Loaded => {
                let chunks = server.store.loader.chunks(&self.group, &self.columns).await;
                chunks.map_err(|error| server.footers.invalidate_after(error, &self.plan.objects[0].footer))?
            }
        };
        let sets = self.group.chunk_sets(&Arc::new(chunks), MAX_SET_BYTES);
        sets.ok_or_else(|| self.group.error(ErrorKind::Unsupported, "too large to be sent as it is cached"))
    }
}
