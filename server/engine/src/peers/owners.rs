//! Receives the results of reads that this server has forwarded to the nodes that own the data: scanned rows, partial
//! aggregates, and rows fetched by number.
//!
//! Requests work as in the client library: if an owner fails, another one is asked, and a broken response is resumed.

use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use flightcache::peer::{OwnerReader, OwnerRequest};
use flightcache::receive::{Frame, HeldBytes, Payload, ReceiveMemory, SETS_AHEAD};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_proto::action::StoreReads;
use flightcache_proto::{Error, ErrorKind, Result, ScanStats, SlotMap};
use flightcache_tiers::memory::Memory;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::pull::PeerReads;
use crate::scan::{Owners, Received, UNREAD_BYTES};

/// Assumed number of concurrent responses from other nodes. The memory for receiving encoded chunks is divided by this number
/// to get the limit per response.
const CONCURRENT_RESPONSES: usize = 32;

/// The statistics that another server reports with its response. They are added to the reader's meter on drop.
struct CountedStats {
    meter: Arc<ScanMeter>,
    told: ScanStats,
    /// The object store reads that the response would have needed without a cache. The lock guards only this value.
    demand: Arc<Mutex<StoreReads>>,
}

impl Drop for CountedStats {
    fn drop(&mut self) {
        self.meter.add(&self.told);
        self.meter.add_demand(*self.demand.lock().unwrap_or_else(PoisonError::into_inner), None);
    }
}

impl Owners for PeerReads {
    fn cluster(&self) -> &Arc<Cluster> {
        &self.pool.cluster
    }

    fn serving_map(&self) -> Arc<SlotMap> {
        self.pool.serving_map()
    }

    /// If the object was erased, every node must have applied the same erasures as this node.
    fn may_copy(&self, url: &str) -> bool {
        self.pool.cluster.slot_map().nodes().iter().all(|node| self.pool.check_erasures(&node.id, url).is_ok())
    }

    fn read(
        &self,
        request: OwnerRequest,
        schema: &SchemaRef,
        meter: &Arc<ScanMeter>,
    ) -> Result<BoxStream<'static, Result<Received>>> {
        let mut counted = CountedStats { meter: Arc::clone(meter), told: ScanStats::default(), demand: Arc::default() };
        let reader =
            self.owner_reader()?.on_behalf_of(meter.user_header().as_deref()).reporting_demand(Arc::clone(&counted.demand));
        let mut unanswered = Some(self.pool.metrics.owner_answers.clone());
        let schema = Arc::clone(schema);
        let received = reader.read(request, meter.span()).try_filter_map(move |frame| {
            if let Some(answers) = unanswered.take() {
                answers.inc();
            }
            std::future::ready(counted.receive(frame, &schema))
        });
        Ok(received.boxed())
    }
}

impl CountedStats {
    /// Notes the statistics of a frame, and returns its control message or its rows, if it has any.
    fn receive(&mut self, Frame { payload, stats, note }: Frame, schema: &SchemaRef) -> Result<Option<Received>> {
        self.told = stats.unwrap_or(self.told);
        match (note, payload) {
            (Some(note), _) => Ok(Some(Received::Note(*note))),
            (None, Payload::Batch(batch)) if batch.num_rows() > 0 => {
                let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
                let batch = RecordBatch::try_new_with_options(Arc::clone(schema), batch.columns().to_vec(), &options);
                let other =
                    |e| Error::new(ErrorKind::Changed, format!("an owner answers with another schema than was planned: {e}"));
                batch.map(|batch| Some(Received::Rows(batch))).map_err(other)
            }
            _ => Ok(None),
        }
    }
}

impl PeerReads {
    fn owner_reader(&self) -> Result<OwnerReader> {
        let mut reader = self.pool.owner_reader.lock();
        if let Some(reader) = &*reader {
            return Ok(reader.clone());
        }
        let map = self.pool.cluster.slot_map();
        let me = map.nodes().iter().find(|node| node.id == self.pool.cluster.node_id()).or(map.nodes().first());
        let location = me.and_then(|node| node.uri.as_deref());
        let location = location.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the cluster's nodes have no locations"))?;
        let cluster = Arc::downgrade(&self.pool.cluster);
        let last = map.clone();
        let map = move || cluster.upgrade().map_or_else(|| Arc::clone(&last), |cluster| cluster.slot_map());
        let options = self.pool.connect.clone().unread_bytes(UNREAD_BYTES);
        let memory = Arc::new(ReceivedMemory(Arc::clone(&self.memory)));
        Ok(reader.insert(OwnerReader::new(location, &options, memory, map)?).clone())
    }
}

/// Counts the data received from other nodes against this server's memory budget.
#[derive(Debug)]
struct ReceivedMemory(Arc<Memory>);

impl ReceiveMemory for ReceivedMemory {
    /// Returns the maximum size in bytes of one set of encoded chunks from another node. It is chosen so that all responses
    /// together take at most half of the memory, and less if loads and readers already hold much of it.
    fn max_set_bytes(&self) -> u64 {
        let usage = self.0.usage();
        let left = (self.0.limit_bytes() / 2).saturating_sub(usage.in_flight + usage.streaming);
        left / (CONCURRENT_RESPONSES * SETS_AHEAD) as u64
    }

    fn hold(&self, bytes: u64) -> HeldBytes {
        Box::new(self.0.charge(bytes))
    }
}
