//! Caches the partial aggregate (the accumulator *states*) of each row group.
//!
//! Cached states never depend on a *hint*, which is an optional dynamic filter from a join or a top-k. The query checks the
//! rows again, so a scan may ignore its hints. But ignoring a selective hint is expensive if there are many groups, so a scan
//! with hints proceeds in steps:
//!
//! 1. The first time, the scan applies its hints and caches nothing. If many rows fell into few groups, it records the key.
//! 2. If the key is recorded, the scan ignores its hints and publishes the states.
//! 3. Later scans reuse the states, whatever their hints.
//!
//! Example: events are summed by country below a join with some countries. The states of all countries are cached, and the join
//! drops the other countries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::RecordBatch;
use flightcache_aggregate::packed;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_piece::copied_bytes;
use flightcache_proto::{Populate, Result};

use super::families::Layouts;
use super::reuse_keys::PlannedUnit;
use super::selection::{RowSelector, Selected};
use crate::chunks::{Demand, RowGroupRef, Store, Tally};
use crate::plan::ScanPlan;
use crate::reuse::{Kept, Publisher, ResultCache, ResultKey, ResultKind, Reuse, compacted};

/// A row group's partial aggregate is cached only if it has at least this many input rows per group. With more groups, merging
/// the cached result would take about as long as recomputing it.
pub(super) const ROWS_PER_STATE: usize = 8;
/// A partial aggregate with at most this many groups may be cached regardless of how many rows its row group has.
pub(super) const FEW_STATES: usize = 1_024;
/// Minimum number of input rows per group for caching a partial aggregate that has filter columns as extra group keys. The
/// minimum is lower than usual, because a query filters out most of these groups before merging them.
const ROWS_PER_WIDER_STATE: usize = 3;
/// Minimum number of input rows per group at which a scan ignores its optional dynamic filters, so that its partial aggregate
/// can be cached and reused.
const HINTED_ROWS_PER_STATE: usize = 16;

/// The complete partial aggregate of one row group.
pub(super) type States = Vec<RecordBatch>;

/// The cached partial aggregate of one row group.
#[derive(Clone)]
pub(super) struct KeptStates {
    /// The batches of the partial aggregate. Their string columns may be stored in a compact encoding.
    pub(super) states: States,
    /// The object store reads that computing this result would need without a cache.
    pub(super) demand: Demand,
    /// The column chunks that were aggregated, as pairs of column index and byte range in the file.
    pub(super) chunks: Vec<(usize, Range<u64>)>,
}

impl KeptStates {
    /// Creates the cache entry for a partial aggregate, and returns it with its size in bytes. The batches in `states` must not
    /// share buffers with other data. `weights` holds the size of each batch.
    pub(super) fn new((states, weights): (States, Vec<u64>), demand: Demand, chunks: Vec<(usize, Range<u64>)>) -> (Self, u64) {
        let weight_bytes = weights.iter().sum::<u64>() + demand.weight_bytes() + size_of_val(&*chunks) as u64;
        (Self { states, demand, chunks }, weight_bytes)
    }

    /// Builds an entry with [`KeptStates::new`], and stores it in the result cache.
    pub(super) fn publish(publisher: Publisher, states: (States, Vec<u64>), demand: Demand, chunks: Vec<(usize, Range<u64>)>) {
        let (kept, weight_bytes) = Self::new(states, demand, chunks);
        publisher.publish(kept, weight_bytes);
    }
}

/// A handle that caches the partial aggregate of one row group once it is complete. Dropping the handle caches nothing.
pub(super) struct StatesPublisher {
    step: PublishMode,
    results: Arc<ResultCache>,
    tally: Arc<Tally>,
    max_rows: usize,
    chunks: Vec<(usize, Range<u64>)>,
    packs: bool,
}

enum PublishMode {
    /// The scan applies its optional dynamic filters, and does not cache the partial aggregate.
    Unwanted,
    /// The scan applies its optional dynamic filters, and does not cache the partial aggregate. The number of groups decides
    /// whether a later scan should cache it.
    Trial { key: ResultKey, selected_rows: usize },
    /// The scan ignores its optional dynamic filters, and caches the partial aggregate.
    Publish(Publisher),
}

impl StatesPublisher {
    /// Configures this handle for an aggregate that has filter columns as extra group keys. The handle then accepts more
    /// groups, and stores their strings compactly. `rows` is the number of rows in the row group.
    pub(super) fn for_wider_states(self, rows: usize) -> Self {
        Self { packs: true, max_rows: self.max_rows.max(rows / ROWS_PER_WIDER_STATE), ..self }
    }

    /// Returns whether this row group must be aggregated separately from other row groups, because its result is a candidate
    /// for caching.
    pub(super) fn is_wanted(&self) -> bool {
        !matches!(self.step, PublishMode::Unwanted)
    }

    /// Returns the maximum number of groups that the partial aggregate may have to be cached.
    pub(super) fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// Returns whether `rows_to_aggregate` selects rows without the scan's optional dynamic filters.
    pub(super) fn ignores_hints(&self) -> bool {
        matches!(self.step, PublishMode::Publish(_))
    }

    /// Caches a row group's partial aggregate, unless it is too large. `states` must cover all rows that
    /// `rows_to_aggregate` selected.
    pub(super) fn publish(self, states: &[RecordBatch]) {
        let rows = count_rows(states);
        match self.step {
            PublishMode::Trial { key, selected_rows } if rows.max(1) <= selected_rows / HINTED_ROWS_PER_STATE => {
                self.results.sightings().note(&key);
            }
            PublishMode::Unwanted | PublishMode::Trial { .. } => {}
            PublishMode::Publish(publisher) => {
                let bytes =
                    || states.iter().flat_map(RecordBatch::columns).map(|column| copied_bytes(column) as u64).sum::<u64>();
                let is_small = rows <= self.max_rows && bytes() <= self.results.max_result_bytes();
                let copy = |states: &RecordBatch| if self.packs { compacted(&packed(states).ok()?) } else { compacted(states) };
                let copies: Option<(States, Vec<u64>)> = if is_small { states.iter().map(copy).collect() } else { None };
                match copies {
                    Some(copies) => KeptStates::publish(publisher, copies, self.tally.demand(), self.chunks),
                    None => publisher.bypass(),
                }
            }
        }
    }

    /// Records that the partial aggregate is too large to cache.
    pub(super) fn bypass(self) {
        if let PublishMode::Publish(publisher) = self.step {
            publisher.bypass();
        }
    }
}

/// Reuses the states of partial aggregates.
pub(crate) struct StateCache {
    pub(super) selector: Arc<RowSelector>,
    pub(super) store: Arc<Store>,
    pub(super) results: Arc<ResultCache>,
    pub(super) layouts: Layouts,
}

impl StateCache {
    /// Returns whether the partial aggregates of a row group are cached and a scan would use them. Does not count as a cache
    /// access.
    pub(crate) fn has_states(&self, unit: PlannedUnit<'_>) -> bool {
        unit.plan.aggregate.is_some() && !unit.has_hints() && self.states_key(unit).is_some_and(|key| self.results.contains(&key))
    }

    /// Returns the partial aggregates of a row group if they are cached, and then counts the row group as read.
    pub(super) fn cached_states(
        &self,
        unit: PlannedUnit<'_>,
        request: u64,
        meter: &ScanMeter,
    ) -> Option<(States, Kept<KeptStates>)> {
        let kept = self.results.get(&self.states_key(unit)?, request)?;
        Some((self.reuse(unit, &kept, meter)?, kept))
    }

    /// Returns the size in bytes of a row group's cached partial aggregates, or 0 if there are none.
    pub(super) fn states_bytes(&self, unit: PlannedUnit<'_>) -> u64 {
        self.states_key(unit).and_then(|key| self.results.weight_bytes(&key)).unwrap_or(0)
    }

    /// Returns a row group's partial aggregate from the cache, waiting if another request is computing it. On a miss, returns a
    /// handle through which the caller caches its own result.
    pub(super) async fn reused_states(
        &self,
        plan: &ScanPlan,
        object: usize,
        group: &RowGroupRef,
    ) -> Reuse<States, StatesPublisher> {
        let max_rows = (group.rows() / ROWS_PER_STATE).max(FEW_STATES);
        let compute = |step: PublishMode| {
            let columns =
                plan.objects[object].file_columns(&plan.output).into_iter().filter(|_| matches!(step, PublishMode::Publish(_)));
            let chunks =
                columns.flat_map(|column| group.footer.chunk_ranges(group.row_group, column).map(move |it| (column, it)));
            let chunks = chunks.collect();
            Reuse::Compute(StatesPublisher {
                step,
                results: Arc::clone(&self.results),
                tally: Arc::clone(&group.tally),
                max_rows,
                chunks,
                packs: false,
            })
        };
        let unit = PlannedUnit::find(plan, object, group).ok().filter(|_| group.populate == Populate::Auto);
        let Some((unit, key)) = unit.and_then(|unit| Some((unit, self.states_key(unit)?))) else {
            return compute(PublishMode::Unwanted);
        };
        if unit.has_hints() && !self.results.sightings().contains(&key) {
            return compute(PublishMode::Trial { key, selected_rows: 0 });
        }
        match self.results.look_up::<KeptStates>(&key, group.request).await {
            Reuse::Hit(kept) => {
                let Some(states) = self.reuse(unit, &kept, &group.meter) else { return compute(PublishMode::Unwanted) };
                self.store.usage.count_reuse(&group.tally, group.record.as_deref(), &kept.demand);
                Reuse::Hit(states)
            }
            Reuse::Compute(publisher) if publisher.is_wanted() => {
                self.layouts.add(unit);
                compute(PublishMode::Publish(publisher))
            }
            Reuse::Compute(_) => compute(PublishMode::Unwanted),
        }
    }

    /// Selects the rows of a row group to aggregate, and counts the row group as read. `publisher` determines whether optional
    /// dynamic filters are applied.
    pub(super) async fn rows_to_aggregate(
        &self,
        plan: &ScanPlan,
        object: usize,
        group: &RowGroupRef,
        publisher: &mut StatesPublisher,
    ) -> Result<Selected> {
        let unit = PlannedUnit::find(plan, object, group)?;
        let applies_hints = !publisher.ignores_hints();
        let conjuncts = unit.conjuncts().filter(|conjunct| applies_hints || !conjunct.is_hint()).cloned().collect();
        let selection = self.selector.rows_matching(unit, conjuncts, group).await?;
        if let PublishMode::Trial { selected_rows, .. } = &mut publisher.step {
            *selected_rows = selection.rows.len();
        }
        Ok(selection)
    }

    pub(super) fn states_key(&self, unit: PlannedUnit<'_>) -> Option<ResultKey> {
        self.results.is_on().then(|| unit.states_key()).flatten()
    }

    /// Returns a cached partial aggregate, with its columns renamed for the current plan. Returns `None` if recomputing it with
    /// the scan's dynamic filters would likely produce far fewer groups.
    fn reuse(&self, unit: PlannedUnit<'_>, kept: &Kept<KeptStates>, meter: &ScanMeter) -> Option<States> {
        suits_hints(unit, &kept.states).then_some(())?;
        let states = unit.plan.aggregate.as_ref()?.named(&kept.states)?;
        self.count_states(unit, kept, &states, meter);
        Some(states)
    }

    pub(super) fn count_states(&self, unit: PlannedUnit<'_>, kept: &Kept<KeptStates>, states: &[RecordBatch], meter: &ScanMeter) {
        meter.row_groups.fetch_add(1, Ordering::Relaxed);
        self.results.count_reuse(ResultKind::States, meter);
        if kept.mark_reused() {
            self.selector.settle_inputs(unit, if states.is_empty() { &[] } else { &unit.plan.output });
        }
    }
}

/// Returns whether a cached partial aggregate is worth reusing although it ignores the scan's dynamic filters. That is the case
/// if it has few groups, so that merging them is cheaper than aggregating the row group again.
pub(super) fn suits_hints(unit: PlannedUnit<'_>, states: &[RecordBatch]) -> bool {
    !unit.has_hints() || count_rows(states) <= unit.row_group.rows as usize / HINTED_ROWS_PER_STATE
}

pub(super) fn count_rows(states: &[RecordBatch]) -> usize {
    states.iter().map(RecordBatch::num_rows).sum()
}
