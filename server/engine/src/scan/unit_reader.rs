//! The context that all row groups of one scan share: the request id, the usage meter, and the request's record in the access
//! trace.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::record::{RequestRecord, RowGroupRecord};
use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::UNCOUNTED_REQUEST;
use parking_lot::Mutex;

use super::Scanner;
use super::families::{Published, Rollup};
use super::gate::{self, Gate};
use super::reuse_keys::PlannedUnit;
use super::runs::run_from;
use crate::chunks::{Demand, RowGroupRef, Run};
use crate::plan::{ScanPlan, Unit};

/// Maximum number of row groups that one scan opens ahead of its reader.
pub(super) const MAX_AHEAD: usize = 8;
/// One scan may use at most `1 / AHEAD_SHARE` of the memory limit for read-ahead.
const AHEAD_SHARE: u64 = 8;

/// The most recent read that fetches several consecutive small row groups at once, as
/// `(object index, row groups covered, read)`. Row groups are counted backwards here: 1 is the object's last planned row group.
pub(super) type CurrentRun = Option<(usize, Range<usize>, Arc<Run>)>;

/// The cached aggregates with finer groups that can be rolled up into a plan's aggregate. `None` until the first cache miss,
/// when they are looked up.
pub(super) type FinerStates = Option<Vec<(Arc<Published>, Rollup)>>;

/// A row group's line in the access trace, and the coalesced store read that covers it. Both are assigned in reading order,
/// before the row group's task begins.
pub(super) struct BegunUnit {
    pub(super) record: Option<Arc<RowGroupRecord>>,
    run: Option<Arc<Run>>,
}

/// Opens the row groups of a plan that are read on this server.
#[derive(Clone)]
pub(super) struct UnitReader {
    pub(super) scanner: Arc<Scanner>,
    pub(super) plan: Arc<ScanPlan>,
    pub(super) meter: Arc<ScanMeter>,
    pub(super) request: u64,
    record: Option<Arc<RequestRecord>>,
    /// The demand of each row group so far, if their states are being merged. The lock guards map operations only.
    demands: Option<Arc<Mutex<HashMap<Unit, Demand>>>>,
}

impl UnitReader {
    pub(super) fn new(scanner: Arc<Scanner>, plan: Arc<ScanPlan>, meter: Arc<ScanMeter>) -> Self {
        // All scans of a prefetch are one request, so that they do not protect their own chunks from eviction.
        let (request, record) =
            if meter.is_speculative() { (UNCOUNTED_REQUEST | meter.number(), None) } else { scanner.next_request() };
        Self { scanner, plan, meter, request, record, demands: None }
    }

    /// Returns a reader of another plan for the same request.
    pub(super) fn over(&self, plan: Arc<ScanPlan>) -> Self {
        Self { plan, demands: None, ..self.clone() }
    }

    /// Returns a reader that remembers the demand of each row group.
    pub(super) fn collecting_demands(&self) -> Self {
        Self { demands: Some(Arc::default()), ..self.clone() }
    }

    pub(super) fn note_demand(&self, unit: Unit, demand: impl FnOnce() -> Demand) {
        self.demands.as_ref().map(|demands| demands.lock().insert(unit, demand()));
    }

    pub(super) fn demand(&self, unit: Unit) -> Demand {
        self.demands.as_ref().and_then(|demands| demands.lock().get(&unit).cloned()).unwrap_or_default()
    }

    /// Returns a copy without a user's meter and trace record, for work that outlives the request.
    pub(super) fn detached(&self) -> Self {
        let meter = if self.meter.is_speculative() { Arc::clone(&self.meter) } else { Arc::default() };
        Self { meter, record: None, ..self.clone() }
    }

    /// Returns the maximum number of row groups that may be open at a time.
    pub(super) fn max_ahead(&self) -> usize {
        let bytes = self.plan.row_groups().map(|group| group.compressed_bytes).fold(0, u64::saturating_add);
        let mean_bytes = bytes / (self.plan.row_groups().count() as u64).max(1);
        let memory = self.scanner.store.memory();
        let room_bytes = if self.meter.is_speculative() {
            memory.capacity_bytes() / gate::AHEAD_SHARE
        } else {
            memory.limit_bytes() / AHEAD_SHARE
        };
        let ahead_bytes = self.scanner.read_ahead_bytes.min(room_bytes);
        // One request may aggregate a whole table, and then needs a row group for each core.
        let max_ahead =
            if self.plan.aggregate.is_some() { MAX_AHEAD.max(2 * flightcache_base::cores::count()) } else { MAX_AHEAD };
        (ahead_bytes / mean_bytes.max(1)).clamp(1, max_ahead as u64) as usize
    }

    /// Orders row groups for a reader that takes them in any order. Cached row groups come first, before loading the others can
    /// evict them.
    pub(super) fn cached_first(&self, units: Vec<Unit>) -> VecDeque<Unit> {
        let Self { scanner, plan, .. } = self;
        let memory = scanner.store.memory();
        let bytes = plan.row_groups().map(|group| group.compressed_bytes).fold(memory.usage().resident, u64::saturating_add);
        if bytes <= memory.capacity_bytes() {
            return units.into();
        }
        let columns = plan.read_columns();
        let is_cached = |unit: &Unit| {
            let object = &plan.objects[unit.object];
            object
                .file_columns(&columns)
                .into_iter()
                .all(|column| scanner.store.tiers.has_any_of(&object.footer, unit.row_group, column))
        };
        let (mut cached, others): (VecDeque<Unit>, VecDeque<Unit>) = units.into_iter().partition(is_cached);
        cached.extend(others);
        cached
    }

    /// Prepares to read a row group: creates its entry in the access trace, and decides whether to fetch it together with its
    /// neighbours. Must be called in the order in which the row groups are read.
    pub(super) fn begin(&self, unit: Unit, current: &mut CurrentRun) -> BegunUnit {
        if !self.meter.is_speculative() {
            self.scanner.idle.note_unit();
        }
        let left = self.plan.row_groups_from(unit);
        if !current.as_ref().is_some_and(|(object, places, _)| *object == unit.object && places.contains(&left.len())) {
            let run = run_from(&self.plan, unit, self.scanner.owners.cluster().slot_map().nodes().len() > 1);
            *current = run.map(|run| (unit.object, left.len() + 1 - run.count()..left.len() + 1, Arc::new(run)));
        }
        BegunUnit { record: self.line(unit), run: current.as_ref().map(|(.., run)| Arc::clone(run)) }
    }

    /// Starts a row group's entry in the access trace, without coalescing its read with the reads of neighbouring row groups.
    pub(super) fn begin_alone(&self, unit: Unit) -> BegunUnit {
        BegunUnit { record: self.line(unit), run: None }
    }

    pub(super) fn line(&self, unit: Unit) -> Option<Arc<RowGroupRecord>> {
        self.record.as_ref().map(|record| record.row_group(&self.plan.objects[unit.object].footer.traced(unit.row_group)))
    }

    /// Opens the footer of a row group. Loads no chunk.
    pub(super) async fn open(&self, unit: Unit, BegunUnit { record, run }: BegunUnit) -> Result<RowGroupRef> {
        let footer = self.scanner.footers.open(&self.plan.objects[unit.object].footer, &self.meter).await?;
        let group = RowGroupRef::new(footer, unit.row_group, self.request, Arc::clone(&self.meter));
        if let Some(gate) = self.meter.gate::<Gate>() {
            Box::pin(gate.pass(&self.scanner, self.planned(unit), &group)).await?;
        }
        Ok(RowGroupRef { populate: self.plan.request.populate, record, run, ..group.keeping(self.scanner.store.memory()) })
    }

    /// Handles a failure to read a row group: invalidates any cached metadata that the error shows to be outdated, and returns
    /// the error.
    pub(super) fn failed(&self, unit: Unit, error: Error) -> Error {
        self.scanner.footers.invalidate_after(error, &self.plan.objects[unit.object].footer)
    }

    /// Returns whether the plan's partial aggregates are eligible for caching.
    pub(super) fn reuses_states(&self) -> bool {
        self.scanner.results.is_on() && self.plan.aggregate.as_ref().is_some_and(|aggregate| aggregate.canonical().is_some())
    }

    /// Returns the partial aggregates of a row group if they are cached. This neither parses the footer nor spawns a task.
    pub(super) fn cached_states(&self, unit: Unit) -> Option<Vec<RecordBatch>> {
        let (states, kept) = self.scanner.states.cached_states(self.planned(unit), self.request, &self.meter)?;
        self.count_unopened(unit, &kept.demand);
        Some(states)
    }

    /// Returns the partial aggregates of a row group if they can be derived from the cached states of a similar statement.
    pub(super) fn derived_states(&self, unit: Unit, finer: &mut FinerStates) -> Option<Vec<RecordBatch>> {
        let finer = finer.get_or_insert_with(|| {
            if self.reuses_states() { self.scanner.states.layouts.usable_for(&self.plan) } else { Vec::new() }
        });
        let derived = self.scanner.states.derived_states(self.planned(unit), finer, self.request, &self.meter)?;
        self.count_unopened(unit, &derived.demand);
        Some(derived.states)
    }

    /// Returns whether a cached filter mask shows that a row group has no matching row. This neither parses the footer nor
    /// spawns a task.
    pub(super) fn skips(&self, unit: Unit) -> bool {
        let mask = self.scanner.selector.empty_mask(self.planned(unit), self.request, &self.meter);
        mask.inspect(|mask| self.count_unopened(unit, &mask.1)).is_some()
    }

    /// Counts the store reads that were saved because a row group's result was reused.
    pub(super) fn count_unopened(&self, unit: Unit, demand: &Demand) {
        self.note_demand(unit, || demand.clone());
        self.scanner.store.usage.count_unopened(&self.meter, std::iter::once((self.line(unit), demand)));
    }

    pub(super) fn planned(&self, unit: Unit) -> PlannedUnit<'_> {
        PlannedUnit { plan: &self.plan, object: &self.plan.objects[unit.object], row_group: self.plan.row_group(unit) }
    }
}
