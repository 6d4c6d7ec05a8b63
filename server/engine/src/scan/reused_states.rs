//! The states of a partial aggregate, cached by row group.
//!
//! Cached states never depend on a hint. The planner checks a hint again, so a scan may ignore it. But ignoring a selective hint
//! is expensive if there are many groups. So a scan with hints proceeds in steps:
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
use flightcache_aggregate::{packed, unpacked};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_piece::copied_bytes;
use flightcache_proto::Populate;
use flightcache_proto::cause::Result;

use super::reuse_keys::PlannedUnit;
use super::selection::Selected;
use super::{Scanner, record_batch};
use crate::plan::ScanPlan;
use crate::reuse::{Kept, Publisher, ResultCache, ResultKey, ResultKind, Reuse, compacted};
use crate::store::{Demand, RowGroupRef, Tally};

/// Minimum number of rows of the row group per state for the states to be cached. Merging more states takes about as long as
/// computing them.
pub(super) const ROWS_PER_STATE: usize = 8;
/// Number of states that may be cached regardless of the number of rows in the row group.
pub(super) const FEW_STATES: usize = 1_024;
/// Minimum number of rows per group for caching a partial aggregate that is also grouped by filter columns. It may have more
/// groups than usual, because a filter leaves few of them to merge.
const ROWS_PER_WIDER_STATE: usize = 3;
/// Minimum number of rows per state for a scan to ignore its optional dynamic filters.
const HINTED_ROWS_PER_STATE: usize = 16;

/// All states of one row group.
pub(super) type States = Vec<RecordBatch>;

/// The states of one row group, as they are cached.
pub(super) struct KeptStates {
    /// The batches of states. Their strings may be packed.
    pub(super) states: States,
    /// The reads from the object store that computing the states would take.
    pub(super) demand: Demand,
    /// The chunks that were aggregated, each with its column of the file.
    pub(super) chunks: Vec<(usize, Range<u64>)>,
}

impl KeptStates {
    /// Returns the cache entry for states, and its size in bytes. The states must share no buffer with anything else, and
    /// `weights` holds the size of each batch.
    pub(super) fn new((states, weights): (States, Vec<u64>), demand: Demand, chunks: Vec<(usize, Range<u64>)>) -> (Self, u64) {
        let weight_bytes = weights.iter().sum::<u64>() + demand.weight_bytes() + size_of_val(&*chunks) as u64;
        (Self { states, demand, chunks }, weight_bytes)
    }

    /// Publishes the entry of [`KeptStates::new`].
    pub(super) fn publish(publisher: Publisher, states: (States, Vec<u64>), demand: Demand, chunks: Vec<(usize, Range<u64>)>) {
        let (kept, weight_bytes) = Self::new(states, demand, chunks);
        publisher.publish(kept, weight_bytes);
    }
}

/// Takes the states of one row group once they are complete. Dropping it publishes nothing.
pub(super) struct StatesPublisher {
    step: PublishMode,
    results: Arc<ResultCache>,
    tally: Arc<Tally>,
    max_rows: usize,
    chunks: Vec<(usize, Range<u64>)>,
    packs: bool,
}

enum PublishMode {
    /// Hints are applied, and nothing is kept.
    Unwanted,
    /// Hints are applied. The states are not cached, and only show whether a later scan should cache its states.
    Trial { key: ResultKey, selected_rows: usize },
    /// Hints are ignored, and the states are published.
    Publish(Publisher),
}

impl StatesPublisher {
    /// Configures the publisher for a row group with `rows` rows that is also grouped by filter columns. It then accepts more
    /// states, and packs their strings.
    pub(super) fn for_wider_states(self, rows: usize) -> Self {
        Self { packs: true, max_rows: self.max_rows.max(rows / ROWS_PER_WIDER_STATE), ..self }
    }

    /// Returns whether the publisher needs this row group's states separately from the states of other row groups.
    pub(super) fn is_wanted(&self) -> bool {
        !matches!(self.step, PublishMode::Unwanted)
    }

    /// Returns the maximum number of rows of states that can be cached.
    pub(super) fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// Returns whether [`Scanner::rows_to_aggregate`] selects rows without the scan's optional dynamic filters.
    pub(super) fn ignores_hints(&self) -> bool {
        matches!(self.step, PublishMode::Publish(_))
    }

    /// Publishes all states of the rows that [`Scanner::rows_to_aggregate`] selected, unless they are too large.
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

    /// Records that the states are too large to keep.
    pub(super) fn bypass(self) {
        if let PublishMode::Publish(publisher) = self.step {
            publisher.bypass();
        }
    }
}

impl Scanner {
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

    /// Returns the states of a row group if another request has computed them or is computing them. Otherwise returns a publisher
    /// for the states that the caller computes.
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
                self.store.count_reuse(&group.tally, group.record.as_deref(), &kept.demand);
                Reuse::Hit(states)
            }
            Reuse::Compute(publisher) if publisher.is_wanted() => {
                self.layouts.add(unit);
                compute(PublishMode::Publish(publisher))
            }
            Reuse::Compute(_) => compute(PublishMode::Unwanted),
        }
    }

    /// Selects the rows whose states `publisher` expects, and counts the row group as read.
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
        let selection = self.rows_matching(unit, conjuncts, group).await?;
        if let PublishMode::Trial { selected_rows, .. } = &mut publisher.step {
            *selected_rows = selection.rows.len();
        }
        Ok(selection)
    }

    pub(super) fn states_key(&self, unit: PlannedUnit<'_>) -> Option<ResultKey> {
        self.results.is_on().then(|| unit.states_key()).flatten()
    }

    /// Returns cached partial aggregates with the column names of the plan, or `None` if the scan's dynamic filters are likely
    /// to leave far fewer groups.
    fn reuse(&self, unit: PlannedUnit<'_>, kept: &Kept<KeptStates>, meter: &ScanMeter) -> Option<States> {
        let schema = unit.plan.answer_schema();
        let renamed = |batch: &RecordBatch| {
            let columns = batch.columns().iter().zip(schema.fields()).map(|(column, it)| unpacked(column, it.data_type()).ok());
            record_batch(schema, columns.collect::<Option<_>>()?, batch.num_rows()).ok()
        };
        suits_hints(unit, &kept.states).then_some(())?;
        let states = kept.states.iter().map(renamed).collect::<Option<States>>()?;
        self.count_states(unit, kept, &states, meter);
        Some(states)
    }

    pub(super) fn count_states(&self, unit: PlannedUnit<'_>, kept: &Kept<KeptStates>, states: &[RecordBatch], meter: &ScanMeter) {
        meter.row_groups.fetch_add(1, Ordering::Relaxed);
        self.results.count_reuse(ResultKind::States, meter);
        if kept.mark_reused() {
            self.settle_inputs(unit, if states.is_empty() { &[] } else { &unit.plan.output });
        }
    }
}

/// Returns whether partial aggregates that ignore the scan's dynamic filters have so few groups that reusing them is cheaper
/// than aggregating the row group.
pub(super) fn suits_hints(unit: PlannedUnit<'_>, states: &[RecordBatch]) -> bool {
    !unit.has_hints() || count_rows(states) <= unit.row_group.rows as usize / HINTED_ROWS_PER_STATE
}

pub(super) fn count_rows(states: &[RecordBatch]) -> usize {
    states.iter().map(RecordBatch::num_rows).sum()
}
