//! Indexes that are built in response to repeated look-ups. Each index is a cached result for one chunk, with values in the
//! table's type.
//!
//! 1. A search by `=` or `IN` that keeps few rows credits its chunk with the work that an index would have saved.
//! 2. Once the credit equals the cost of an index, a task builds an index from the whole chunk, if the chunk is in memory. The
//!    index includes deleted rows, so all snapshots share it.
//! 3. Before a scan opens any row group, it drops those that an index rules out. In the other row groups, the filter is
//!    evaluated only on the index's candidate rows.
//!
//! No request waits for a build. A build that fails or panics is recorded as bypassed, and is not retried while that record is
//! cached.
//!
//! Tests: `ci/tests/test_indexes.py`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_piece::{Chunk, ChunkIndex, ColumnReader, Selection, SoughtValues, is_integer_like};
use flightcache_proto::Populate;
use flightcache_table::ColumnSource;
use lru::LruCache;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Semaphore;

use super::reuse_keys::PlannedUnit;
use super::unit_reader::UnitReader;
use crate::chunks::{Demand, RowGroupRef, Store};
use crate::filter::{Conjunct, count_pruned};
use crate::plan::{ObjectPlan, ScanPlan, Unit};
use crate::reuse::{Kept, ResultCache, ResultKey, ResultKind, Reuse};

/// Relative cost of building an index, where one search of an integer column with as many rows costs 1. `TEXT_COST` is the cost
/// of searching a text column, on the same scale.
const BUILD_COST: usize = 64;
const TEXT_COST: usize = 4;
/// An index on an integer column is worthwhile if a search matches at most one in this many rows. For a text column,
/// [`TEXT_COST`] times as many rows may match.
const ROWS_PER_MATCH: usize = 1 << 10;
/// An index lookup counts as selective if it leaves at most `1 / FEW_CANDIDATES_SHARE` of the chunk's rows as candidates.
const FEW_CANDIDATES_SHARE: usize = 8;
/// Maximum number of column chunks for which the potential benefit of an index is tracked. `MAX_WAITING` is the maximum number
/// of queued index builds.
const MAX_CREDITS: usize = 64 << 10;
const MAX_WAITING: usize = 4 << 10;
/// Approximate number of bytes that are decoded at a time while an index is built.
const STEP_BYTES: u64 = 1 << 20;

/// Decides when indexes are built.
pub(super) struct IndexBuilds {
    /// The work that each index would have saved so far if it existed, keyed by the hash of the index's cache key. The lock
    /// guards map operations only.
    credits: Mutex<LruCache<u64, usize>>,
    waiting: Arc<Semaphore>,
    /// A semaphore with one permit, so that only one index is built at a time. The permit is held across awaits.
    turn: Arc<Semaphore>,
}

impl IndexBuilds {
    pub(super) fn new() -> Self {
        let credits = Mutex::new(LruCache::unbounded());
        Self { credits, waiting: Arc::new(Semaphore::new(MAX_WAITING)), turn: Arc::new(Semaphore::new(1)) }
    }

    /// Adds `saved` to the total work that the index `key` would have saved. Once the total reaches the cost of building the
    /// index, resets the total and returns `true`.
    fn credit(&self, key: u64, saved: usize) -> bool {
        let mut credits = self.credits.lock();
        let credit = credits.pop(&key).unwrap_or(0) + saved;
        if credit < BUILD_COST && credits.put(key, credit).is_none() && credits.len() > MAX_CREDITS {
            credits.pop_lru();
        }
        credit >= BUILD_COST
    }
}

/// One evaluation of a conjunct on a chunk.
pub(super) struct Search {
    pub(super) conjunct: Arc<Conjunct>,
    pub(super) tested: usize,
    pub(super) matched: usize,
}

/// Estimates how much work an index would have saved in one search of a column chunk with `rows` rows.
fn saved_work(data_type: &DataType, rows: usize, tested: usize, matched: usize) -> usize {
    let cost = if is_integer_like(data_type) { 1 } else { TEXT_COST };
    let is_worthwhile = (ROWS_PER_MATCH..=ChunkIndex::MAX_ROWS).contains(&rows)
        && tested >= rows / 2
        && matched * ROWS_PER_MATCH <= tested * cost
        // A single match suggests a column of unique values. The index of such a column stores no row positions, so it would
        // not have sped up this search.
        && matched != 1;
    if is_worthwhile { cost } else { 0 }
}

pub(super) struct KeptIndex {
    pub(super) index: ChunkIndex,
    /// The reads from the object store that searching the chunk would take.
    pub(super) demand: Demand,
    /// The gauge of the total bytes of all indexes.
    gauge: IntGauge,
}

impl KeptIndex {
    /// Returns the cache's entry for an index, and its size in bytes.
    pub(super) fn new(index: ChunkIndex, demand: Demand, metrics: &Metrics) -> (Self, u64) {
        let weight_bytes = index.weight_bytes() as u64 + demand.weight_bytes();
        let gauge = metrics.index_bytes.clone();
        gauge.add(index.weight_bytes() as i64);
        (Self { index, demand, gauge }, weight_bytes)
    }
}

impl Drop for KeptIndex {
    fn drop(&mut self) {
        self.gauge.sub(self.index.weight_bytes() as i64);
    }
}

/// Returns the filter conditions that can use an index, each with the values to look up. These conditions cannot fail, so they
/// are evaluated first even without an index.
fn lookups(conjuncts: &[Arc<Conjunct>]) -> impl Iterator<Item = (&Conjunct, &SoughtValues)> {
    conjuncts.iter().filter(|it| !it.shape().can_fail()).filter_map(|conjunct| Some((&**conjunct, conjunct.sought()?)))
}

/// The index lookups that a plan's filter can make in one object. The cache keys of the indexes are hashed once for all row
/// groups.
pub(crate) struct ObjectLookups<'a> {
    indexes: &'a Indexes,
    keys: Vec<(ResultKey, &'a SoughtValues)>,
}

impl ObjectLookups<'_> {
    fn ruling_out(&self, row_group: u32, request: u64) -> Option<Kept<KeptIndex>> {
        self.keys.iter().find_map(|(key, sought)| {
            let kept = self.indexes.results.get::<KeptIndex>(&key.in_row_group(row_group)?, request)?;
            kept.index.rules_out(sought).then_some(kept)
        })
    }

    /// Returns the keys of the indexes that could rule out a row group.
    pub(super) fn keys(&self, row_group: u32) -> impl Iterator<Item = ResultKey> {
        self.keys.iter().filter_map(move |(key, _)| key.in_row_group(row_group))
    }

    /// Returns whether `index`, which is cached under `key`, shows that no row of its row group matches.
    pub(super) fn is_ruled_out_by(&self, key: &ResultKey, index: &ChunkIndex) -> bool {
        self.keys.iter().any(|(own, sought)| own.digest() == key.digest() && index.rules_out(sought))
    }

    /// Returns whether an index rules out a row group, so that a scan would read none of its chunks.
    pub(crate) fn rule_out(&self, row_group: u32) -> bool {
        self.ruling_out(row_group, 0).is_some()
    }
}

impl PlannedUnit<'_> {
    /// Returns whether the filter appears very selective: in an earlier row group of this plan, an index lookup returned only a
    /// few candidate rows.
    pub(super) fn has_few_candidates(self) -> bool {
        self.conjuncts().any(|conjunct| !conjunct.is_hint() && conjunct.has_few_candidates.load(Ordering::Relaxed))
    }
}

impl UnitReader {
    /// Returns the plan's row groups that no index rules out, and counts the other row groups as pruned.
    pub(super) fn possible_units(&self) -> Vec<Unit> {
        let Self { scanner, plan, meter, .. } = self;
        let mut units = Vec::new();
        let mut ruled_out = Vec::new();
        for of_object in plan.units().collect::<Vec<_>>().chunk_by(|a, b| a.object == b.object) {
            let lookups = scanner.indexes.lookups_in(plan, &plan.objects[of_object[0].object]);
            for &unit in of_object {
                match lookups.ruling_out(unit.row_group, self.request) {
                    Some(kept) => ruled_out.push((unit, kept)),
                    None => units.push(unit),
                }
            }
        }
        if let count @ 1.. = ruled_out.len() as u64 {
            count_pruned(&scanner.metrics, count, meter);
            scanner.indexes.count_indexes(count, ruled_out.iter().map(|(_, kept)| kept.index.weight_bytes()).sum(), meter);
            scanner.store.usage.count_unopened(meter, ruled_out.iter().map(|(unit, kept)| (self.line(*unit), &kept.demand)));
        }
        units
    }
}

/// Builds and searches the indexes of chunks.
pub(crate) struct Indexes {
    pub(super) store: Arc<Store>,
    pub(super) results: Arc<ResultCache>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) index_builds: IndexBuilds,
}

impl Indexes {
    pub(crate) fn lookups_in<'a>(&'a self, plan: &'a ScanPlan, object: &ObjectPlan) -> ObjectLookups<'a> {
        if self.has_indexes() {
            self.possible_lookups_in(plan, object)
        } else {
            ObjectLookups { indexes: self, keys: Vec::new() }
        }
    }

    /// Returns the index lookups that the filter of `plan` could make in `object`, whether or not this node has any index.
    pub(super) fn possible_lookups_in<'a>(&'a self, plan: &'a ScanPlan, object: &ObjectPlan) -> ObjectLookups<'a> {
        let unit = object.row_groups.first().map(|row_group| PlannedUnit { plan, object, row_group });
        let all = plan.predicate.iter().flat_map(|predicate| lookups(predicate.conjuncts()));
        ObjectLookups {
            indexes: self,
            keys: all.filter_map(|(conjunct, sought)| Some((unit?.index_key(conjunct.columns()[0])?, sought))).collect(),
        }
    }

    /// Returns the `live` rows of a row group without the rows that indexes rule out.
    pub(super) fn rows_by_indexes(
        &self,
        conjuncts: &[Arc<Conjunct>],
        unit: PlannedUnit<'_>,
        mut live: Option<BooleanBuffer>,
        group: &RowGroupRef,
    ) -> Option<BooleanBuffer> {
        for (conjunct, sought) in lookups(if self.has_indexes() { conjuncts } else { &[] }) {
            if let Some(kept) =
                unit.index_key(conjunct.columns()[0]).and_then(|key| self.results.get::<KeptIndex>(&key, group.request))
                && let Some(rows) = kept.index.candidates(sought)
            {
                self.count_indexes(1, kept.index.weight_bytes(), &group.meter);
                conjunct.has_few_candidates.store(rows.count_set_bits() <= rows.len() / FEW_CANDIDATES_SHARE, Ordering::Relaxed);
                live = Some(live.map_or_else(|| rows.clone(), |live| &live & &rows));
            }
        }
        live
    }

    /// Records the work that an index would have saved in this search. Starts building the chunk's index once the accumulated
    /// savings reach the cost of the build.
    pub(super) fn note_search(&self, unit: PlannedUnit<'_>, group: &RowGroupRef, search: &Search) {
        let &[column] = search.conjunct.columns() else { return };
        let saved = saved_work(unit.plan.table.field(column).data_type(), group.rows(), search.tested, search.matched);
        if saved > 0
            && self.results.is_on()
            && group.populate == Populate::Auto
            && search.conjunct.sought().is_some()
            && let Some(key) = unit.index_key(column)
            && self.index_builds.credit((&key).into(), saved)
        {
            self.spawn_build(key, unit.object.columns[column].clone(), group);
        }
    }

    fn spawn_build(&self, key: ResultKey, source: ColumnSource, group: &RowGroupRef) -> Option<()> {
        let place = Arc::clone(&self.index_builds.waiting).try_acquire_owned().ok()?;
        let column = source.file_column()?;
        let turn = Arc::clone(&self.index_builds.turn);
        let store = Arc::clone(&self.store);
        let results = Arc::clone(&self.results);
        let demand = group.tally.demand();
        let RowGroupRef { footer, row_group, request, .. } = group.clone();
        tokio::spawn(async move {
            let _held = (place, turn.acquire().await);
            // Register the index as pending before reading the chunk, in case the data is being erased concurrently. An earlier
            // erase has already removed the chunk, and a later erase cancels the pending index. Either way, no index of erased
            // data is cached.
            let Reuse::Compute(publisher) = results.look_up::<KeptIndex>(&key, request).await else { return };
            let Some(chunk) = store.tiers.whole_in_memory(&footer, row_group, column).filter(|_| publisher.is_wanted()) else {
                return;
            };
            let _entries = store.memory().charge(8 * chunk.rows() as u64);
            let work = move || build(&chunk, footer.field(column).data_type(), &source);
            let Ok(Some(index)) = store.cores.compute(Arc::<ScanMeter>::default().payer(), work).await else {
                return publisher.bypass();
            };
            let (kept, weight_bytes) = KeptIndex::new(index, demand, store.metrics());
            publisher.publish(kept, weight_bytes);
        });
        Some(())
    }

    fn has_indexes(&self) -> bool {
        self.metrics.index_bytes.get() > 0
    }

    fn count_indexes(&self, count: u64, bytes: usize, meter: &ScanMeter) {
        self.results.count_reuses(ResultKind::Index, count, meter);
        meter.count_events("index_bytes", bytes as u64);
    }
}

/// Builds the index of a chunk. Returns `None` if a value cannot be read or converted to the table's type.
fn build(chunk: &Chunk, stored_as: &DataType, source: &ColumnSource) -> Option<ChunkIndex> {
    let mut rest = Selection::all(chunk.rows());
    let step_rows = (STEP_BYTES / chunk.row_bytes().max(1)).max(1) as usize;
    let mut reader = ColumnReader::open(chunk, &rest, step_rows, stored_as).ok()?;
    let mut arrays = std::iter::from_fn(|| {
        let rows = Some(rest.split_front(step_rows.min(reader.max_rows()))).filter(|rows| !rows.is_empty())?;
        source.values(rows.len(), |_| reader.read(&rows)).ok()
    });
    ChunkIndex::build(chunk.rows(), &mut arrays)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many times the same search must be repeated before it triggers building an index.
    fn searches(data_type: &DataType, rows: usize, tested: usize, matched: usize) -> Option<usize> {
        let builds = IndexBuilds::new();
        (1..1_000).find(|_| builds.credit(7, saved_work(data_type, rows, tested, matched)))
    }

    #[test]
    fn only_repeated_searches_for_few_rows_pay_for_an_index() {
        assert_eq!(searches(&DataType::Utf8, 100_000, 100_000, 0), Some(16));
        assert_eq!(searches(&DataType::Utf8, 100_000, 100_000, 300), Some(16));
        assert_eq!(searches(&DataType::Int32, 100_000, 100_000, 20), Some(64));
        for (rows, tested, matched) in [(100_000, 100_000, 300), (100_000, 100_000, 1), (100_000, 9_000, 0), (500, 500, 0)] {
            assert_eq!(searches(&DataType::Int32, rows, tested, matched), None);
        }
    }
}
