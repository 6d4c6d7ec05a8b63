//! Scanning: a plan becomes record batches, with its filter, limit and aggregate applied.
//!
//! ```text
//!  ScanPlan --stream.rs--> row groups, opened ahead of the reader and answered in order
//!                |            |
//!                |         row_group.rs: filter.rs finds the matching rows, then the answer's columns are read for those
//!                |            |
//!                |            +--> batches, or column chunks as they are cached --> the answer
//!                |                    |
//!                |                    +--aggregate.rs--> states of partial aggregates, if the request asks for them
//!                +--rows.rs--> batches of single rows, if the request names row numbers
//! ```
//!
//! Reading order: `stream`, `row_group`, `filter`, then `rows` and `aggregate`.

mod aggregate;
mod filter;
mod row_group;
mod rows;
mod stream;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arrow::array::{ArrayRef, RecordBatch};
use datafusion::common::ScalarValue;
use flightcache_proto::{Error, ErrorKind, Result, Slot};
use futures::future::Either;
use futures::{Stream, StreamExt as _};

pub use self::rows::{PickedRows, RowReader};
use crate::catalog::{Catalog, ObjectPlan, ScanPlan};
use crate::meter::ScanMeter;
use crate::metrics::Metrics;
use crate::record::{Recorder, RequestRecord};
use crate::store::{ChunkSet, Store};

/// Times that a scan starts objects over before it fails.
const MAX_RESTARTS: usize = 5;

/// A batch of an answer.
pub struct Batch {
    /// The rows, of the announced schema.
    pub rows: RecordBatch,
    /// Keeps the memory of the rows accounted until it is dropped.
    pub held: Option<Arc<dyn Any + Send + Sync>>,
}

/// A part of an answer.
pub enum AnswerPart {
    /// Rows.
    Batch(Batch),
    /// Column chunks in the form in which they are cached. The client decodes them.
    Chunks(ChunkSet),
}

/// Where row groups are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAt {
    /// On this server, which whoever asks has chosen for them.
    Here,
    /// On a server that owns their slot.
    Owners,
}

/// Reads what plans say, from a store.
pub struct Scanner {
    catalog: Arc<Catalog>,
    store: Arc<Store>,
    metrics: Arc<Metrics>,
    /// Bytes that the groups of all partial aggregates take now.
    aggregates: Arc<AtomicUsize>,
    read_ahead_bytes: u64,
    recorder: Option<Arc<Recorder>>,
    requests: AtomicU64,
}

impl Scanner {
    /// Reads up to `read_ahead_bytes` of compressed row groups ahead of each reader.
    pub(crate) fn new(
        catalog: &Arc<Catalog>,
        store: &Arc<Store>,
        metrics: Arc<Metrics>,
        read_ahead_bytes: u64,
        recorder: Option<Arc<Recorder>>,
    ) -> Arc<Self> {
        let (catalog, store, aggregates) = (Arc::clone(catalog), Arc::clone(store), Arc::default());
        Arc::new(Self { catalog, store, metrics, aggregates, read_ahead_bytes, recorder, requests: AtomicU64::new(0) })
    }

    /// What writes the access trace, if anything does.
    pub(crate) fn recorder(&self) -> Option<&Arc<Recorder>> {
        self.recorder.as_ref()
    }

    /// The number of a new request, and its record in the access trace, if there is a trace.
    pub(crate) fn next_request(&self) -> (u64, Option<Arc<RequestRecord>>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        (number, self.recorder.as_ref().map(|recorder| recorder.request(number)))
    }

    /// The batches of a scan, in order. Dropping the stream stops the work.
    pub fn execute(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        self.answer(plan, meter, 0, read_at).map(|part| match part? {
            AnswerPart::Batch(batch) => Ok(batch),
            AnswerPart::Chunks(_) => Err(Error::internal("chunks were not asked for")),
        })
    }

    /// The same for a client that may take column chunks as well, in sets of up to so many bytes.
    pub fn answer(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        max_set_bytes: u64,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<AnswerPart>> + Send + use<> {
        match plan.aggregate.clone() {
            Some(aggregate) => Either::Left(self.states_of_all(plan, aggregate, meter, read_at)),
            None => Either::Right(self.parts(plan, meter, max_set_bytes, read_at)),
        }
    }

    /// The preferred owner of a row group and its slot, if this server is none of the slot's owners. What has no version is read here: another
    /// server could not tell whether it is the same.
    fn other_owner(&self, object: &ObjectPlan, row_group: u32) -> Option<(String, Slot)> {
        object.footer.version()?;
        self.store.peers().other_owner(object.footer.object.url(), row_group)
    }
}

/// Whether another server did not answer, or knows no such source: then this one reads for itself.
fn is_refusal(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Denied)
}

/// A column that has one value in all of its rows.
fn constant(value: &ScalarValue, rows: usize) -> Result<ArrayRef> {
    value.to_array_of_size(rows).map_err(|e| Error::internal(e.to_string()))
}
