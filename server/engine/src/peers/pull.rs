//! Requests column chunks from another server.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use arrow::buffer::{Buffer, MutableBuffer};
use arrow::datatypes::{DataType, Field, Schema};
use flightcache::receive::PeerPayload;
use flightcache_datafusion::fields::FieldPath;
use flightcache_piece::{Chunk, Piece, PieceList, read_chunks};
use flightcache_proto::action::StoreReads;
use flightcache_proto::chunks::{ChunkSetPart, MAX_SET_BYTES};
use flightcache_proto::{
    Error, ErrorKind, Node, ObjectShare, PeerRequestKind, Populate, Result, ScanRequest, ScanStats, Share, SlotMap, Ticket,
};
use flightcache_tiers::memory::{Memory, Reservation};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use super::hand_over::WARM_PATIENCE;
use super::pool::{PeerConnection, PeerPool, STALL, moved};
use crate::chunks::{CHUNK_OVERHEAD_BYTES, ChunkPeers, PulledChunk, PulledChunks, RowGroupRef};
use crate::footers::Footer;
use crate::plan::schema_hash;
use crate::rate::Rate;

/// Maximum time to wait for the first chunk from a peer that may have to load it.
const LOAD_STALL: Duration = Duration::from_secs(30);
/// Maximum time that a request for a peer's chunks waits for the `peer_bandwidth` rate limit. Rather than waiting longer, it is
/// faster to read from the object store.
const RATE_PATIENCE: Duration = Duration::from_secs(2);
/// Time for which the slot maps of a healthy cluster may differ: a few rounds of gossip.
const MAPS_DIFFER: Duration = Duration::from_millis(500);

/// Reads footers, listings, chunks and the results of scans from other servers.
pub(crate) struct PeerReads {
    pub(super) pool: Arc<PeerPool>,
    /// Limits the total bandwidth of footers, listings and chunks.
    pub(super) rate: Rate,
    /// Accounts for the memory of other owners' responses.
    pub(super) memory: Arc<Memory>,
}

impl ChunkPeers for PeerReads {
    /// `transit` is grown to cover the chunks, if enough memory is free.
    fn pull<'a>(&'a self, group: &'a RowGroupRef, columns: &'a [usize], mut transit: Reservation) -> BoxFuture<'a, PulledChunks> {
        Box::pin(async move {
            match self.try_to_pull(group, columns, transit.split(0)).await {
                // The two nodes disagree about who owns the slot, but will soon agree. Wait and retry, so that only the owner
                // reads these chunks from the store.
                Err(error) if error.kind == ErrorKind::Moved => {
                    tokio::time::sleep(MAPS_DIFFER).await;
                    self.try_to_pull(group, columns, transit).await.unwrap_or_default()
                }
                pulled => pulled.unwrap_or_default(),
            }
        })
    }
}

impl PeerReads {
    pub(crate) fn new(pool: &Arc<PeerPool>, bytes_per_second: Option<u64>, memory: &Arc<Memory>) -> Arc<Self> {
        let (pool, memory) = (Arc::clone(pool), Arc::clone(memory));
        Arc::new(Self { pool, rate: Rate::new(bytes_per_second), memory })
    }

    async fn try_to_pull(&self, group: &RowGroupRef, columns: &[usize], transit: Reservation) -> Result<PulledChunks> {
        let (slot, map) = (group.slot(), self.pool.serving_map());
        let (nodes, kind) = self.pool.owners_to_ask(slot, &map);
        // A node serving a peer never forwards a load, so requests cannot cycle.
        if kind != PeerRequestKind::Resident && group.is_for_peer {
            return Ok(HashMap::new());
        }
        self.pull_from_each(group, columns, (nodes, &map), kind, transit).await
    }

    /// Requests the columns that are still missing from one node after the other.
    pub(super) async fn pull_from_each(
        &self,
        group: &RowGroupRef,
        columns: &[usize],
        (nodes, map): (Vec<Node>, &SlotMap),
        kind: PeerRequestKind,
        mut transit: Reservation,
    ) -> Result<PulledChunks> {
        let (mut left, mut chunks, mut failed) = (columns.to_vec(), HashMap::new(), None);
        let began = Instant::now();
        for node in nodes {
            // After one stalled peer, reading the store is faster than trying further peers.
            if began.elapsed() >= STALL {
                break;
            }
            let Some(ticket) = ticket(group, &left, kind, map.epoch()).filter(|_| !left.is_empty()) else { break };
            let pulled = self.pull_from(group, &left, (&node, map), kind, ticket, transit.split(0));
            // Decoders trust the encoded bytes. If a decoder panics, the chunks are read from the store instead.
            let pulled = AssertUnwindSafe(pulled).catch_unwind().map(|pulled| pulled.unwrap_or_else(|_| Err(panicked())));
            let pulled = self.pool.unless_sick(&node, pulled).await;
            let outcome = pulled.as_ref().err().map_or("ok", |error| error.kind.as_str());
            self.pool.metrics.peer_pulls.with_label_values(&[kind.as_str(), outcome]).inc();
            match pulled {
                Ok(pulled) => {
                    self.pool.metrics.peer_chunks.inc_by(group.meter.as_demand(pulled.len() as u64));
                    group.meter.pulled(pulled.len() as u64);
                    left.retain(|column| !pulled.contains_key(column));
                    chunks.extend(pulled);
                }
                Err(error) => {
                    let (url, row_group) = (group.footer.object.url(), group.row_group);
                    flightcache_base::log!(debug, url, row_group, node = node.id, cause = %error, "cannot fetch chunks from a peer");
                    failed = Some(error);
                }
            }
        }
        failed.filter(|_| chunks.is_empty()).map_or(Ok(chunks), Err)
    }

    async fn pull_from(
        &self,
        group: &RowGroupRef,
        columns: &[usize],
        (node, map): (&Node, &SlotMap),
        kind: PeerRequestKind,
        ticket: Ticket,
        transit: Reservation,
    ) -> Result<PulledChunks> {
        self.pool.check_erasures(&node.id, group.footer.object.url())?;
        let PeerConnection { peer, pulls, .. } = self.pool.connection(node, map)?;
        let peer = peer.within(group.meter.span()).on_behalf_of(group.meter.user_header().as_deref());
        let stalled = |what: &str| Error::new(ErrorKind::Unavailable, format!("node {}: {what}", node.id));
        let permit =
            timeout(STALL, pulls.acquire()).await.map_err(|_| stalled("too many requests to it are already in flight"))?;
        let _permit = permit.map_err(Error::internal_from)?;
        let expected = columns.iter().map(|&column| group.footer.compressed_bytes(group.row_group, column));
        let withdrawal = self.rate.withdraw(expected.fold(0, u64::saturating_add), RATE_PATIENCE).await;
        let (mut withdrawal, waited) = withdrawal.inspect_err(|_| self.pool.metrics.peer_refusals.inc())?;
        self.pool.metrics.peer_wait_seconds.observe(waited.as_secs_f64());
        let first = Instant::now() + if kind == PeerRequestKind::Resident { STALL } else { LOAD_STALL };
        let mut answer =
            timeout_at(first, peer.chunks(ticket.encode().into(), kind)).await.map_err(|_| stalled("no answer"))??;
        let mut received = ReceivedChunks::new(group, columns, transit);
        let mut stats = ScanStats::default();
        loop {
            let deadline = if received.has_begun() { Instant::now() + STALL } else { first };
            let frame = timeout_at(deadline, answer.next()).await.map_err(|_| stalled("its response has stalled"))??;
            let Some(frame) = frame else { break };
            stats = frame.stats.unwrap_or(stats);
            withdrawal.received(frame.bytes);
            self.pool.metrics.peer_bytes.inc_by(frame.bytes);
            let pushed = match frame.payload {
                PeerPayload::Schema(schema) => received.begin(&schema),
                PeerPayload::Chunks(part, body) => received.push(&part, &body),
                PeerPayload::Nothing => Ok(()),
            };
            pushed.map_err(|error| Error { message: format!("node {}: {}", node.id, error.message), ..error })?;
        }
        drop(answer);
        // Record the store reads that the peer made for this request, so that they are not counted as avoided by the cache.
        group.tally.fetched(StoreReads { requests: stats.store_requests, bytes: stats.store_bytes });
        received.finish()
    }

    /// Requests the preferred owner of a row group to load `columns`, and adds the owner's statistics to the meter.
    ///
    /// Fails with `Moved` if this server is the owner, or if the owner does not know yet that it owns the row group.
    pub(crate) async fn warm_at_owner(&self, group: &RowGroupRef, columns: &[usize]) -> Result<()> {
        let (slot, map) = (group.slot(), self.pool.serving_map());
        let owner = map.owner(slot);
        if map.nodes().len() < 2 || owner.id == self.pool.cluster.node_id() {
            return Err(moved(slot, &map));
        }
        let ticket = ticket(group, columns, PeerRequestKind::Warm, map.epoch());
        let ticket = ticket.ok_or_else(|| Error::new(ErrorKind::Unsupported, "its columns cannot be requested from a peer"))?;
        let warm = async {
            let peer = self
                .pool
                .connection(owner, &map)?
                .peer
                .within(group.meter.span())
                .on_behalf_of(group.meter.user_header().as_deref());
            let mut answer = peer.chunks(ticket.encode().into(), PeerRequestKind::Warm).await?;
            let mut stats = ScanStats::default();
            while let Some(frame) = answer.next().await? {
                stats = frame.stats.unwrap_or(stats);
            }
            Ok(stats)
        };
        let late = |_| Error::new(ErrorKind::Unavailable, format!("node {} did not load it within {WARM_PATIENCE:?}", owner.id));
        let stats = timeout(WARM_PATIENCE, self.pool.unless_sick(owner, warm)).await.map_err(late)??;
        group.meter.add(&stats);
        Ok(())
    }
}

fn panicked() -> Error {
    Error::internal("its chunks made a decoder panic; the log says why")
}

/// Builds the ticket that requests columns of a row group. Returns `None` if the object has no version, or the columns' names are
/// ambiguous.
pub(super) fn ticket(group: &RowGroupRef, columns: &[usize], kind: PeerRequestKind, epoch: u64) -> Option<Ticket> {
    let footer = &group.footer;
    let roots = footer.schema.fields();
    let fields: Vec<Field> = columns.iter().map(|&column| footer.field(column).clone()).collect();
    let is_named = |(&column, field): (&usize, &Field)| match footer.field_chunk(column) {
        Some(own) => {
            FieldPath::parse(roots, field.name()) == Some(FieldPath { steps: own.steps.clone(), ..FieldPath::whole(own.root) })
        }
        None => roots.iter().filter(|other| other.name() == field.name()).count() == 1,
    };
    let version = footer.version().filter(|_| columns.iter().zip(&fields).all(is_named))?.to_string();
    let names = fields.iter().map(|field| field.name().clone()).collect();
    let populate = if kind == PeerRequestKind::Resident { Populate::Never } else { group.populate };
    let url = footer.object.url().to_owned();
    let object = ObjectShare { url: url.clone(), version: Some(version), row_groups: Some(vec![group.row_group]) };
    Some(Ticket::Share(Share {
        scan: ScanRequest { columns: Some(names), populate, ..ScanRequest::new(url) },
        objects: vec![object],
        epoch,
        schema: None,
        // The hash lets the peer reject the request if it would decode these columns as different types.
        schema_hash: schema_hash(&Schema::new(fields)),
        asked_at_us: 0,
    }))
}

/// The chunks of a row group that have been received so far.
struct ReceivedChunks<'a> {
    group: &'a RowGroupRef,
    /// The file columns that were requested.
    columns: &'a [usize],
    /// The file columns that the peer sends, in order. `types` holds their types.
    sent: Vec<usize>,
    types: Vec<DataType>,
    /// The chunk set that is partly received.
    partial: Option<(ChunkSetPart, MutableBuffer)>,
    rows: usize,
    parquet: Vec<Option<Chunk>>,
    pieces: Vec<Vec<Piece>>,
    transit: Reservation,
}

impl<'a> ReceivedChunks<'a> {
    fn new(group: &'a RowGroupRef, columns: &'a [usize], transit: Reservation) -> Self {
        let (sent, types, parquet, pieces) = Default::default();
        Self { group, columns, sent, types, partial: None, rows: 0, parquet, pieces, transit }
    }

    /// Returns whether any chunk data has arrived.
    fn has_begun(&self) -> bool {
        self.rows > 0 || self.partial.is_some()
    }

    fn begin(&mut self, schema: &Schema) -> Result<()> {
        let footer = &self.group.footer;
        if !self.sent.is_empty() {
            return Err(Error::internal("the peer sent a second schema"));
        }
        self.sent = columns_of(footer, self.columns, schema)?;
        self.types = self.sent.iter().map(|&column| footer.field(column).data_type().clone()).collect();
        self.parquet = vec![None; self.sent.len()];
        self.pieces = vec![Vec::new(); self.sent.len()];
        Ok(())
    }

    /// Adds a part of a chunk set. Reserves memory when a set starts, and fails if more data arrives than was requested or
    /// announced.
    fn push(&mut self, part: &ChunkSetPart, body: &Buffer) -> Result<()> {
        if part.is_abandoned {
            return Err(Error::new(
                ErrorKind::ResourceExhausted,
                "the peer abandoned the transfer to free memory for other requests",
            ));
        }
        let rows = self.group.rows();
        let (announced, mut bytes) = match self.partial.take() {
            Some(partial) => partial,
            None if part.total_bytes > MAX_SET_BYTES || self.rows as u64 + part.rows > rows as u64 => {
                return Err(Error::internal("the peer sent more than was asked for"));
            }
            None => {
                if !self.transit.try_grow(part.total_bytes) {
                    let message = format!("there is no room in memory for chunks of {} bytes or more", self.transit.bytes());
                    return Err(Error::new(ErrorKind::ResourceExhausted, message));
                }
                (part.clone(), MutableBuffer::with_capacity(part.total_bytes as usize))
            }
        };
        let is_next = part.offset == bytes.len() as u64 && (ChunkSetPart { offset: 0, ..part.clone() }) == announced;
        if !is_next || body.len() as u64 > announced.total_bytes - part.offset {
            return Err(Error::internal("the peer sent other bytes than were announced"));
        }
        bytes.extend_from_slice(body);
        if (bytes.len() as u64) < announced.total_bytes {
            self.partial = Some((announced, bytes));
            return Ok(());
        }
        let rows = announced.rows as usize;
        self.rows += rows;
        for (at, chunk) in read_chunks(&bytes.into(), rows, &self.types)?.into_iter().enumerate() {
            match chunk {
                Chunk::Parquet(_) => self.parquet[at] = Some(chunk),
                Chunk::Pieces(pieces) => self.pieces[at].extend(pieces.as_slice().iter().cloned()),
            }
        }
        Ok(())
    }

    /// Returns the chunks, or fails if they are incomplete. Each chunk is copied to its own memory, so that it does not keep the
    /// other chunks alive.
    fn finish(mut self) -> Result<PulledChunks> {
        if self.rows != self.group.rows() && !self.sent.is_empty() || self.partial.is_some() {
            return Err(Error::internal(format!("received {} of {} rows", self.rows, self.group.rows())));
        }
        let mut chunks = HashMap::new();
        for ((column, parquet), pieces) in self.sent.into_iter().zip(self.parquet).zip(self.pieces) {
            let chunk = match parquet {
                Some(chunk) if pieces.is_empty() => chunk,
                None => Chunk::Pieces(pieces.into_iter().collect::<PieceList>()),
                Some(_) => return Err(Error::internal("the peer sent a chunk in two forms")),
            };
            let chunk = chunk.into_own_memory()?;
            let held = self.transit.split(chunk.weight_bytes() as u64 + CHUNK_OVERHEAD_BYTES);
            chunks.insert(column, PulledChunk { chunk, held });
        }
        Ok(chunks)
    }
}

/// Returns the file column of each field of `schema`. Fails unless all of them are in `wanted`.
fn columns_of(footer: &Arc<Footer>, wanted: &[usize], schema: &Schema) -> Result<Vec<usize>> {
    let mut left = wanted.to_vec();
    let column = |name: &String| {
        let at = left.iter().position(|&column| footer.field(column).name() == name)?;
        Some(left.swap_remove(at))
    };
    let columns: Option<Vec<usize>> = schema.fields().iter().map(|field| field.name()).map(column).collect();
    columns
        .filter(|columns| !columns.is_empty())
        .ok_or_else(|| Error::internal("the peer sent other columns than were asked for"))
}
