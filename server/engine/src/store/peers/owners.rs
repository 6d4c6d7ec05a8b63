//! What other owners read for this server's users: whole row groups of a scan, aggregates over them, single rows. Nothing of it is kept here.
//!
//! The owners are asked as the client library asks them: another one where one fails, and on from where an answer broke off.

use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use flightcache::peer::OwnerReader;
use flightcache::receive::{Frame, HeldBytes, Payload, ReceiveMemory, SETS_AHEAD};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_piece::held_bytes;
use flightcache_proto::action::StoreReads;
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind, ScanStats, Slot, Ticket};
use flightcache_tiers::memory::{Charge, Memory};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::OwnedSemaphorePermit;

use super::PeerPool;

/// Bytes of an answer that may be on their way here while nobody reads them.
pub(super) const UNREAD_BYTES: u32 = 2 << 20;
/// Answers that are asked for ahead of their readers, by all scans together. The one that a reader needs next is asked for in any case.
pub(super) const ANSWERS_AHEAD: usize = 32;

/// An answer of another server. Dropping it stops the work there.
pub(crate) struct OwnerAnswer {
    frames: BoxStream<'static, Result<Frame>>,
    schema: SchemaRef,
    /// The first batch, which came already.
    first: Option<(RecordBatch, Charge)>,
    counted: CountedStats,
    _ahead: Option<OwnedSemaphorePermit>,
}

/// What another server tells of its answer. Added to the reader's figures when it is dropped.
struct CountedStats {
    meter: Arc<ScanMeter>,
    told: ScanStats,
    /// The lock guards the value only.
    demand: Arc<Mutex<StoreReads>>,
}

impl Drop for CountedStats {
    fn drop(&mut self) {
        self.meter.add(&self.told);
        self.meter.add_demand(*self.demand.lock().unwrap_or_else(PoisonError::into_inner), None);
    }
}

impl PeerPool {
    /// Tries to acquire a permit to prefetch a remote row group.
    pub(crate) fn ahead(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.answers_ahead).try_acquire_owned().ok()
    }

    /// Asks an owner of a slot, and waits for the first rows.
    pub(crate) async fn ask_owner(
        &self,
        ticket: &Ticket,
        slot: Slot,
        schema: &SchemaRef,
        ahead: Option<OwnedSemaphorePermit>,
        meter: &Arc<ScanMeter>,
    ) -> Result<OwnerAnswer> {
        let counted = CountedStats { meter: Arc::clone(meter), told: ScanStats::default(), demand: Arc::default() };
        let reader =
            self.owner_reader()?.on_behalf_of(meter.user_header().as_deref()).reporting_demand(Arc::clone(&counted.demand));
        let frames = reader.read_caused(ticket, slot, meter.span()).boxed();
        let mut answer = OwnerAnswer { frames, schema: Arc::clone(schema), first: None, counted, _ahead: ahead };
        let charged = |rows: RecordBatch| {
            let bytes = held_bytes(rows.columns()) as u64;
            (rows, self.memory.charge(bytes))
        };
        answer.first = answer.next().await?.map(charged);
        self.metrics.owner_answers.inc();
        Ok(answer)
    }

    fn owner_reader(&self) -> Result<OwnerReader> {
        let mut reader = self.owner_reader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reader) = &*reader {
            return Ok(reader.clone());
        }
        let map = self.cluster.slot_map();
        let me = map.nodes().iter().find(|node| node.id == self.cluster.node_id()).or(map.nodes().first());
        let location = me.and_then(|node| node.uri.as_deref());
        let location = location.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the cluster's nodes have no locations"))?;
        let cluster = Arc::downgrade(&self.cluster);
        let last = map.clone();
        let map = move || cluster.upgrade().map_or_else(|| Arc::clone(&last), |cluster| cluster.slot_map());
        let options = self.connect.clone().unread_bytes(UNREAD_BYTES);
        let memory = Arc::new(Received(Arc::clone(&self.memory)));
        Ok(reader.insert(OwnerReader::new(location, &options, memory, map)?).clone())
    }
}

/// Charges what is received from owners to the server's memory.
#[derive(Debug)]
struct Received(Arc<Memory>);

impl ReceiveMemory for Received {
    /// All answers that are asked for ahead take at most half of the memory, and less where loads and readers hold much of it.
    fn max_set_bytes(&self) -> u64 {
        let usage = self.0.usage();
        let left = (self.0.limit_bytes() / 2).saturating_sub(usage.in_flight + usage.streaming);
        left / (ANSWERS_AHEAD * SETS_AHEAD) as u64
    }

    fn hold(&self, bytes: u64) -> HeldBytes {
        Box::new(self.0.charge(bytes))
    }
}

impl OwnerAnswer {
    /// The next rows; `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        if let Some((first, _)) = self.first.take() {
            return Ok(Some(first));
        }
        while let Some(frame) = self.frames.next().await {
            let Frame { payload, stats } = frame?;
            self.counted.told = stats.unwrap_or(self.counted.told);
            if let Payload::Batch(batch) = payload
                && batch.num_rows() > 0
            {
                let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
                let batch = RecordBatch::try_new_with_options(Arc::clone(&self.schema), batch.columns().to_vec(), &options);
                let other = |e| {
                    Error::new(ErrorKind::Changed, format!("an owner answers with another schema than was planned: {e}")).into()
                };
                return batch.map(Some).map_err(other);
            }
        }
        Ok(None)
    }
}
