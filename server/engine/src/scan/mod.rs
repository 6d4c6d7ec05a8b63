//! Scanning: a plan becomes record batches, with its filter, limit and aggregate applied.
//!
//! ```text
//!  ScanPlan --execution.rs: starts over after an overwrite--+--stream.rs--> units, opened ahead of the reader and answered in order
//!                                                           +--rows.rs--> single rows, if the request names row numbers
//!                                                           +--aggregate.rs--> states of a partial aggregate over stream.rs
//!                                                           +--top/--> the first rows of an order
//!  each unit --owners.rs--> read at its owner, or here: selection.rs finds the rows (filter.rs), then row_group.rs reads the answer's columns
//!  another node's request --relay.rs--> the same, with notes of progress, and copies of small results (copies.rs)
//!  masks (selection.rs), states (reused_states.rs) and values (values.rs) are kept in `reuse/`, under the keys of reuse_keys.rs
//!  coverage.rs finds the results from before a delete, and aggregate/ subtracts the deleted rows
//!  families/ derives states from those of similar statements, and indexes.rs spares look-ups most row groups and rows
//! ```
//!
//! Reading order: `execution`, `stream`, `unit_reader`, `owners`, `relay`, `row_group`, `selection`, `filter`, then
//! `rows`, `aggregate` and `reused_states`.

mod aggregate;
mod copies;
mod coverage;
mod execution;
mod families;
mod filter;
mod gate;
mod idle;
mod indexes;
mod list_values;
mod owners;
mod piece_slices;
mod relay;
mod reuse_keys;
mod reused_states;
mod row_group;
mod rows;
mod runs;
mod selection;
mod stream;
mod top;
mod unit_reader;
mod values;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::telemetry::record::{Recorder, RequestRecord};
use flightcache_proto::{Error, Part, Result, Slot};
use flightcache_table::Tables;
use futures::{Stream, StreamExt as _};

use self::aggregate::CoreShares;
use self::copies::CopyExchange;
use self::families::Layouts;
pub(crate) use self::gate::Gate;
use self::idle::IdleWork;
use self::indexes::{IndexBuilds, Indexes};
use self::owners::Owner;
pub(crate) use self::owners::{Owners, Received, UNREAD_BYTES};
pub use self::relay::ResponsePart;
pub(crate) use self::reuse_keys::PlannedUnit;
use self::reused_states::StateCache;
pub use self::rows::{PickedRows, RowReader};
use self::selection::RowSelector;
use crate::chunks::{ChunkSet, Store};
use crate::describe::Opener;
use crate::footers::FooterCache;
use crate::plan::{ObjectPlan, ScanPlan, ScanPlanner, Unit};
use crate::reuse::ResultCache;

/// A record batch of a response.
pub struct Batch {
    /// The rows, in the schema that the response declared.
    pub rows: RecordBatch,
    /// Keeps the memory of the rows accounted until it is dropped.
    pub held: Option<Arc<dyn Any + Send + Sync>>,
}

/// A part of a response.
pub enum AnswerPart {
    /// A batch of decoded rows.
    Batch(Batch),
    /// Column chunks in the form in which they are cached. The client decodes them.
    Chunks(ChunkSet),
}

/// The forms of output that the reader of a scan accepts, in addition to batches that own their memory.
#[derive(Clone, Copy, Debug, Default)]
struct Delivery {
    /// Maximum size in bytes of a set of encoded column chunks that the reader accepts, or 0 if it accepts only record batches.
    max_set_bytes: u64,
    /// Whether the reader accepts slices of cached arrays. Slices suit a reader that sends each batch and drops it, but not a
    /// reader that keeps batches.
    takes_slices: bool,
    /// Whether a [`ScanEvent::Unit`] precedes the rows of each row group.
    reports_units: bool,
    /// Whether this scan feeds another scan of the same request. The outer scan then counts the rows in the request's
    /// statistics.
    is_inner: bool,
}

/// An item of a running scan.
enum ScanEvent {
    Part(AnswerPart),
    /// All earlier row groups are finished, and the next rows belong to this row group.
    Unit(Unit),
}

/// Where row groups are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAt {
    /// Read the row groups on this server, because the caller has already routed them here.
    Here,
    /// Read each row group on a server that owns the row group's hash slot.
    Owners,
}

/// Executes scan plans against a chunk store.
pub struct Scanner {
    planner: Arc<ScanPlanner>,
    store: Arc<Store>,
    results: Arc<ResultCache>,
    tables: Arc<Tables>,
    footers: Arc<FooterCache>,
    owners: Arc<dyn Owners>,
    pub(crate) indexes: Arc<Indexes>,
    selector: Arc<RowSelector>,
    pub(crate) states: Arc<StateCache>,
    copies: CopyExchange,
    idle: Arc<IdleWork>,
    metrics: Arc<Metrics>,
    /// Bytes of memory currently used by the groups of all running partial aggregations.
    aggregates: Arc<AtomicUsize>,
    aggregate_cores: CoreShares,
    read_ahead_bytes: u64,
    recorder: Option<Arc<Recorder>>,
    requests: AtomicU64,
}

impl Scanner {
    /// Creates a scanner that reads up to `read_ahead_bytes` of compressed row groups ahead of each reader.
    pub(crate) fn new(
        (opener, planner): (&Opener, &Arc<ScanPlanner>),
        store: &Arc<Store>,
        results: &Arc<ResultCache>,
        owners: Arc<dyn Owners>,
        read_ahead_bytes: u64,
        recorder: Option<Arc<Recorder>>,
    ) -> Arc<Self> {
        let (metrics, footers) = (Arc::clone(store.metrics()), Arc::clone(&opener.footers));
        let indexes = Arc::new(Indexes {
            store: store.clone(),
            results: results.clone(),
            metrics: metrics.clone(),
            index_builds: IndexBuilds::new(),
        });
        let selector = Arc::new(RowSelector {
            indexes: indexes.clone(),
            footers: footers.clone(),
            store: store.clone(),
            results: results.clone(),
            metrics: metrics.clone(),
        });
        let states =
            StateCache { selector: selector.clone(), store: store.clone(), results: results.clone(), layouts: Layouts::new() };
        Arc::new(Self {
            copies: CopyExchange { indexes: indexes.clone(), owners: owners.clone(), results: results.clone() },
            tables: Arc::clone(&opener.tables),
            footers,
            owners,
            indexes,
            selector,
            states: Arc::new(states),
            planner: Arc::clone(planner),
            store: Arc::clone(store),
            results: Arc::clone(results),
            idle: IdleWork::new(flightcache_base::cores::count()),
            metrics,
            aggregates: Arc::default(),
            aggregate_cores: CoreShares::default(),
            read_ahead_bytes,
            recorder,
            requests: AtomicU64::new(0),
        })
    }

    /// Charges the memory of `rows` for as long as the returned batch holds them.
    fn charged(&self, rows: RecordBatch) -> Batch {
        let held = self.store.memory().charge(flightcache_piece::held_bytes(rows.columns()) as u64);
        Batch { rows, held: Some(Arc::new(held)) }
    }

    /// Returns the recorder of the access trace, if tracing is on.
    pub fn recorder(&self) -> Option<&Arc<Recorder>> {
        self.recorder.as_ref()
    }

    /// Returns the number of a new request, and the request's record in the access trace if tracing is on.
    pub(crate) fn next_request(&self) -> (u64, Option<Arc<RequestRecord>>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        (number, self.recorder.as_ref().map(|recorder| recorder.request(number)))
    }

    /// Returns the batches of a scan, in order. Dropping the stream stops the work.
    pub fn execute(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        self.deliver(plan, meter, Delivery::default(), read_at).map(|event| event?.into_part()?.into_batch())
    }

    /// Returns the owner at which a row group is read, or `None` if it is read here. An object without a version is always read
    /// here, because another server could not tell whether it sees the same object.
    pub(super) fn owner_of(&self, object: &ObjectPlan, row_group: u32, read_at: ReadAt) -> Option<Owner> {
        object.footer.version().filter(|_| read_at == ReadAt::Owners)?;
        let cluster = self.owners.cluster();
        let map = Some(self.owners.serving_map()).filter(|map| map.nodes().len() > 1)?;
        let slot = Slot::of(object.footer.object.url(), Part::RowGroup(row_group));
        let is_own = map.owners(slot).any(|owner| owner.id == cluster.node_id());
        (!is_own).then(|| Owner { node: map.owner(slot).id.clone(), slot })
    }

    /// Returns whether this node owns a row group that can be cached.
    pub(crate) fn caches(&self, plan: &ScanPlan, unit: Unit) -> bool {
        let object = &plan.objects[unit.object];
        object.footer.id.is_some() && self.owner_of(object, unit.row_group, ReadAt::Owners).is_none()
    }

    /// Returns whether scan requests to other nodes may include ticket options. Nodes of a different release might ignore or
    /// misinterpret the options.
    pub(super) fn may_relay(&self) -> bool {
        !self.owners.cluster().has_other_versions()
    }

    /// Notes that a user's statement has run, even if it opened no row group.
    pub(crate) fn note_activity(&self) {
        self.idle.note_unit();
    }
}

impl ScanEvent {
    fn into_part(self) -> Result<AnswerPart> {
        match self {
            Self::Part(part) => Ok(part),
            Self::Unit(_) => Err(Error::internal("a scan reported its units without being asked to")),
        }
    }
}

impl AnswerPart {
    fn into_batch(self) -> Result<Batch> {
        match self {
            Self::Batch(batch) => Ok(batch),
            Self::Chunks(_) => Err(Error::internal("chunks were not asked for")),
        }
    }
}

fn record_batch(schema: &SchemaRef, arrays: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(Arc::clone(schema), arrays, &options)
        .map_err(|e| Error::internal(format!("assembling a batch: {e}")))
}
