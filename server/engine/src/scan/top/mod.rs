//! Finds the top-k rows for `ORDER BY … LIMIT`. The rows are returned in plan order, and the reader sorts them.
//!
//! 1. The cached top rows of individual row groups are merged first (`unit.rs`, `leaders.rs`).
//! 2. The other row groups are visited in the order of their lower bounds (`bounds.rs`), until no remaining row group can
//!    contribute. A task either reads the filter and sort columns (`first_rows.rs`), or filters a few rows whose sort keys are
//!    cached (`unfiltered.rs`).
//! 3. The output columns are read only for the final top rows.
//!
//! In a cluster, all row groups that another node owns are visited with one request (`owners.rs`).
//!
//! No task waits for the reader. Dropping the stream aborts the tasks. If another request was waiting for the result of an
//! aborted task, that request computes the result itself.

mod bounds;
mod first_rows;
mod leaders;
mod owners;
mod unfiltered;
mod unit;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use arrow::compute::concat_batches;
use flightcache_base::eager_task::{self, EagerTask};
use flightcache_datafusion::top::{MAX_TOP_ROWS, Top};
use flightcache_guard::scheduled;
use flightcache_piece::{Selection, held_bytes};
use flightcache_proto::{Error, Result};
use flightcache_tiers::memory::Charge;
use futures::{Stream, StreamExt as _, TryFutureExt as _, stream};
use tokio::task::JoinError;

use self::leaders::{Leader, Leaders, SortKey};
use self::owners::OwnerRows;
pub(super) use self::owners::relayed_top_rows;
use self::unit::{FirstRows, LastKeys};
use super::owners::{Owner, by_owner};
use super::row_group::{OpenRowGroup, RowGroupRows};
use super::selection::Selected;
use super::unit_reader::{CurrentRun, UnitReader};
use super::{Batch, Delivery, ReadAt, Scanner};
use crate::chunks::{Demand, RowGroupRef};
use crate::filter::count_pruned;
use crate::footers::task_panicked;
use crate::plan::Unit;
use crate::reuse::{Digest, KeyWriter};

/// The values of k for which top-k results are cached. A cached result serves any `LIMIT` up to its k.
const SIZES: [usize; 3] = [32, 128, MAX_TOP_ROWS];
/// Maximum total bytes of the batches that are concatenated into one. Fewer batches are faster, since the sort builds a new
/// filter for each batch.
const MAX_JOINED_BYTES: usize = 1 << 20;

#[derive(Clone)]
struct TopScan {
    reader: UnitReader,
    top: Arc<Top>,
    read_at: ReadAt,
    keys: Arc<[SortKey]>,
    /// The indexes of the sort columns.
    columns: Vec<usize>,
    rows: usize,
    /// The types and directions of the sort keys, as a part of the cache keys of results.
    order: KeyWriter,
    /// The values of k, in ascending order, whose cached top-k results can serve this scan. Each comes with the hash of the
    /// sort order for its cache key. Empty if result caching is off.
    sizes: Vec<(usize, Digest)>,
}

/// Runs the reader's plan as a top-k scan, with the sort order and the limit given by `top`.
pub(super) fn top_rows(reader: UnitReader, top: Arc<Top>) -> impl Stream<Item = Result<Batch>> + Send + use<> {
    async_stream::try_stream! {
        let scan = Arc::new(TopScan::new(reader, top, ReadAt::Owners)?);
        let winners = scheduled(scan.reader.meter.payer(), scan.winners(None)).await?;
        for await batch in scan.batches(winners) {
            yield batch?;
        }
    }
}

/// The rows of one row group that are among the top rows.
struct Winners {
    unit: Unit,
    /// The rows in their sort order.
    rows: Vec<Leader>,
    values: Values,
}

/// Where to get the output columns for a row group's rows in the top-k result.
enum Values {
    /// The columns are read locally. The value holds the object store reads that the top-k search has already counted, so that
    /// they are not counted twice.
    Here(Demand),
    Owner(Arc<OwnerRows>),
}

/// The state of a top-k search: the best rows so far, and the row groups that have contributed candidates.
struct Contest {
    leaders: Leaders,
    /// The row groups that have contributed candidates, keyed by their index in the plan. Each comes with the number of its
    /// rows that were already merged into the top-k heap.
    entered: BTreeMap<usize, (Winners, usize)>,
    /// Accounts for the memory of `leaders`.
    held: Option<Charge>,
}

/// A row group whose rows may still enter the top rows.
#[derive(Clone)]
struct Candidate {
    /// A lower bound on the sort keys of the row group's rows that have not been examined yet. The key bytes are empty if no
    /// bound is known.
    bound: Leader,
    unit: Unit,
    owner: Option<Owner>,
}

/// One step of a top-k search. It covers either one local row group, or all candidate row groups of one remote node, with the
/// most promising first.
struct Visit(Vec<Candidate>);

/// The result of searching one local row group, or the row groups of another node, for top rows.
enum Found {
    Here(FirstRows, Charge),
    Owner(Vec<(usize, Unit, Arc<OwnerRows>)>),
}

/// The rows of one row group that are among the top rows, ready to be read.
enum OpenWinners {
    Here(Box<RowGroupRows>),
    Received(std::vec::IntoIter<Batch>),
}

impl Contest {
    /// Merges the first rows of the row group at position `at` of the plan into the top rows. Rows that were merged before are
    /// skipped.
    fn enter(&mut self, scanner: &Scanner, at: usize, unit: Unit, rows: &[Leader], values: impl FnOnce() -> Values) {
        let known = self.entered.get(&at).map_or(0, |(_, known)| *known);
        if rows.iter().skip(known).take_while(|(keys, _, row)| self.leaders.add(keys, at, *row)).count() > 0 {
            self.entered.insert(at, (Winners { unit, rows: Vec::new(), values: values() }, rows.len()));
            self.held = Some(scanner.store.memory().charge(self.leaders.weight_bytes()));
        }
    }

    fn admits(&self, Candidate { bound: (keys, at, row), .. }: &Candidate) -> bool {
        self.leaders.admits(keys, *at, *row)
    }

    /// Returns the final top-k rows, grouped by row group in plan order.
    fn finish(mut self) -> Vec<Winners> {
        for leader in self.leaders.into_sorted() {
            self.entered.entry(leader.1).and_modify(|(winners, _)| winners.rows.push(leader));
        }
        self.entered.into_values().map(|(winners, _)| winners).filter(|winners| !winners.rows.is_empty()).collect()
    }
}

impl TopScan {
    fn new(reader: UnitReader, top: Arc<Top>, read_at: ReadAt) -> Result<Self> {
        let plan = &reader.plan;
        let invalid = |cause: &str| Error::invalid(format!("{}: the top rows cannot be found: {cause}", plan.request.url));
        if !(1..=MAX_TOP_ROWS).contains(&top.rows) || top.keys.is_empty() {
            return Err(invalid(&format!("they need a sort key, and a limit between 1 and {MAX_TOP_ROWS}")));
        }
        if plan.aggregate.is_some() || plan.request.limit.is_some() || plan.request.rows.is_some() {
            return Err(invalid("the scan has an aggregate, a limit or row numbers"));
        }
        let mut order = KeyWriter::default();
        let mut keys: Vec<SortKey> = Vec::new();
        for (name, options) in &top.keys {
            let column = plan.schema.index_of(name).ok().and_then(|at| plan.output.get(at)).copied();
            let column = column.filter(|&column| Top::supports_key(plan.table.field(column).data_type()));
            let column = column.ok_or_else(|| invalid(&format!("the scan returns no sortable column {name:?}")))?;
            // Skip a column that already appears earlier in the sort order, because it cannot affect the result.
            if keys.iter().all(|key| key.column != column) {
                let data_type = plan.table.field(column).data_type();
                order.bytes(format!("{data_type} {options:?}").as_bytes());
                keys.push(SortKey::new(column, data_type, *options).map_err(|error| first_rows::failed(&error))?);
            }
        }
        let sizes = SIZES.into_iter().filter(|&size| size >= top.rows && reader.scanner.results.is_on()).map(|size| {
            let mut sized = order.clone();
            sized.number(size as u64);
            (size, sized.digest())
        });
        Ok(Self {
            columns: keys.iter().map(|key| key.column).collect(),
            keys: keys.into(),
            rows: top.rows,
            sizes: sizes.collect(),
            order,
            top,
            read_at,
            reader,
        })
    }

    /// Finds the top rows among those whose keys are not greater than `bound`.
    async fn winners(self: &Arc<Self>, bound: Option<Box<[u8]>>) -> Result<Vec<Winners>> {
        let UnitReader { scanner, plan, meter, .. } = &self.reader;
        let mut contest = Contest { leaders: Leaders::new(self.rows).within(bound), entered: BTreeMap::new(), held: None };
        let mut copies = self.copies();
        let mut candidates = Vec::new();
        let mut unknown = Vec::new();
        let mut last_keys = LastKeys::default();
        for (at, unit) in self.reader.possible_units().into_iter().enumerate() {
            let owner = scanner.owner_of(&plan.objects[unit.object], unit.row_group, self.read_at);
            if let Some(kept) = owner.is_none().then(|| self.cached(unit, &mut last_keys)).flatten() {
                contest.enter(scanner, at, unit, &kept.0, || Values::Here(kept.1.clone()));
            } else if let Some(copy) = owner.is_some().then(|| copies.find(at, unit)).flatten() {
                contest.enter(scanner, at, unit, &copy.rows, || Values::Owner(Arc::clone(&copy)));
                candidates.extend(copy.rest.clone().map(|(keys, _, row)| Candidate { bound: (keys, at, row), unit, owner }));
            } else {
                unknown.push(Candidate { bound: (Box::default(), at, 0), unit, owner });
            }
            tokio::task::coop::consume_budget().await;
        }
        let bounds = self.bounds(&unknown.iter().map(|candidate| candidate.unit).collect::<Vec<_>>()).await?;
        for (mut candidate, bound) in unknown.into_iter().zip(bounds) {
            let unfiltered = candidate.owner.is_some().then(|| copies.unfiltered_bound(candidate.unit)).flatten();
            candidate.bound.0 = unfiltered.unwrap_or_default().max(bound.into());
            candidates.push(candidate);
        }
        candidates.sort_unstable_by(|a, b| a.bound.cmp(&b.bound));
        let (here, elsewhere) = by_owner(candidates, |candidate| candidate.owner.clone());
        let here = here.into_iter().map(|candidate| Visit(vec![candidate]));
        let mut visits: Vec<Visit> = here.chain(elsewhere.into_iter().map(|(_, candidates)| Visit(candidates))).collect();
        visits.sort_by(|a, b| a.0[0].bound.cmp(&b.0[0].bound));

        let mut running = VecDeque::new();
        let mut current_run = None;
        let max_ahead = self.reader.max_ahead();
        for (visited, Visit(candidates)) in visits.iter().enumerate() {
            // Stop once no remaining row group can contribute a top row. Errors from prefetched row groups are discarded, so
            // that the outcome does not depend on how far prefetching got.
            if !contest.admits(&candidates[0]) {
                let unvisited = visits[visited + running.len()..].iter().flat_map(|visit| &visit.0);
                count_pruned(&scanner.metrics, unvisited.filter(|it| !copies.has(it.bound.1)).count() as u64, meter);
                break;
            }
            // Start only a few row groups at first, because they may already contain all top rows. A row group without a known
            // bound must be searched in any case.
            for visit in &visits[visited + running.len()..] {
                let ahead = if visit.0[0].bound.0.is_empty() { max_ahead } else { max_ahead.min(visited + 1) };
                if running.len() >= ahead || !contest.admits(&visit.0[0]) {
                    break;
                }
                running.push_back(match &visit.0[0].owner {
                    Some(owner) => eager_task::begin(copies.request(owner, visit, &contest).map_ok(Found::Owner)),
                    None => self.search_here(&visit.0[0], &contest.leaders, ahead, &mut current_run),
                });
            }
            let task = running
                .pop_front()
                .ok_or_else(|| Error::internal("the search of a candidate for the top rows was not started"))?;
            let Candidate { bound: (_, at, _), unit, .. } = candidates[0];
            match self.outcome(unit, task.await)? {
                Found::Here((rows, demand), _held) => contest.enter(scanner, at, unit, &rows, || Values::Here(demand)),
                Found::Owner(found) => {
                    for (at, unit, rows) in found {
                        contest.enter(scanner, at, unit, &rows.rows, || Values::Owner(Arc::clone(&rows)));
                    }
                }
            }
        }
        copies.count_reuses();
        Ok(contest.finish())
    }

    /// Starts the search of one of this node's row groups. `ahead` is the number of searches that may run at the moment.
    fn search_here(
        self: &Arc<Self>,
        &Candidate { bound: (_, at, _), unit, .. }: &Candidate,
        leaders: &Leaders,
        ahead: usize,
        current_run: &mut CurrentRun,
    ) -> EagerTask<Result<Found>> {
        let begun = self.reader.begin(unit, current_run);
        let payer = self.reader.meter.payer();
        let scan = Arc::clone(self);
        let found = |(rows, held)| Found::Here(rows, held);
        match self.contenders(unit, at, leaders) {
            Some(rows) => eager_task::begin(scheduled(payer, scan.matching(unit, begun, rows)).map_ok(found)),
            None if ahead == 1 || self.reader.planned(unit).has_few_candidates() => {
                eager_task::begin(scheduled(payer, scan.compute(unit, begun)).map_ok(found))
            }
            None => eager_task::spawn(scheduled(payer, scan.compute(unit, begun)).map_ok(found)),
        }
    }

    /// Returns the output columns for `winners`. The rows of each row group come in the order of their row numbers.
    fn batches(self: &Arc<Self>, winners: Vec<Winners>) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        let scan = Arc::clone(self);
        async_stream::try_stream! {
            let payer = || scan.reader.meter.payer();
            let open = |winners: Winners| {
                let unit = winners.unit;
                let task = eager_task::begin(scheduled(payer(), Arc::clone(&scan).open(winners)));
                async move { (unit, task.await) }
            };
            let mut opening = stream::iter(winners).map(open).buffered(scan.reader.max_ahead());
            let mut batches = Vec::new();
            let mut bytes = 0;
            while let Some((unit, opened)) = opening.next().await {
                let mut rows = scan.outcome(unit, opened)?;
                while let Some(batch) = scan.outcome(unit, Ok(scheduled(payer(), rows.next_batch()).await))? {
                    bytes += held_bytes(batch.rows.columns());
                    batches.push(batch);
                    if bytes > MAX_JOINED_BYTES {
                        bytes = 0;
                        for batch in std::mem::take(&mut batches) {
                            yield batch;
                        }
                    }
                }
            }
            // Concatenation can fail if the combined dictionaries have too many values.
            match concat_batches(&scan.reader.plan.schema, batches.iter().map(|batch| &batch.rows)) {
                Ok(rows) => yield Batch { rows, held: Some(Arc::new(batches)) },
                Err(_) => for batch in batches {
                    yield batch;
                },
            }
        }
    }

    async fn open(self: Arc<Self>, Winners { unit, rows, values }: Winners) -> Result<OpenWinners> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let demand = match values {
            Values::Here(demand) => demand,
            Values::Owner(found) => return Ok(OpenWinners::Received(found.first(rows.len(), &plan.schema)?.into_iter())),
        };
        let group = self.reader.open(unit, self.reader.begin_alone(unit)).await?;
        group.tally.continue_from(&demand);
        self.complete_chunks(unit, &group).await?;
        let rows = Selected::only(Selection::of_rows(rows.into_iter().map(|(.., row)| row), group.rows()));
        Ok(match Arc::clone(scanner).open_selected(Arc::clone(plan), unit.object, group, rows, Delivery::default()).await? {
            OpenRowGroup::Rows(rows) => OpenWinners::Here(rows),
            OpenRowGroup::NoMatch | OpenRowGroup::Chunks(_) => OpenWinners::Received(Vec::new().into_iter()),
        })
    }

    /// Loads and encodes the whole chunks of the output columns that were so far read only page by page. Does nothing if memory
    /// is short.
    ///
    /// Top-k queries tend to request the same rows again. Without encoded chunks, reading each such row would decode a whole
    /// Parquet page.
    async fn complete_chunks(&self, unit: Unit, group: &RowGroupRef) -> Result<()> {
        let store = &self.reader.scanner.store;
        let planned = self.reader.planned(unit);
        let is_searched =
            |column: &usize| self.columns.contains(column) || planned.conjuncts().any(|own| own.columns().contains(column));
        let others: Vec<usize> = planned.plan.output.iter().copied().filter(|column| !is_searched(column)).collect();
        let mut files = planned.object.file_columns(&others);
        files.retain(|&column| store.pages.has_pages(group, &[column]));
        let has_room = || {
            store.memory().usage().resident.saturating_add(planned.row_group.compressed_bytes) <= store.memory().capacity_bytes()
        };
        if !files.is_empty() && has_room() && !store.pages.needs_windows(group, &files, 0) {
            let _loaded = store.loader.chunks(group, &files).await?;
            store.encoder.settle_resident(&planned.object.footer, unit.row_group, &files);
        }
        Ok(())
    }

    fn outcome<T>(&self, unit: Unit, ended: Result<Result<T>, JoinError>) -> Result<T> {
        let ended = ended.map_err(|panic| task_panicked(&self.reader.plan.request.url, "finding the top rows", panic))?;
        ended.map_err(|error| self.reader.failed(unit, error))
    }
}

impl OpenWinners {
    async fn next_batch(&mut self) -> Result<Option<Batch>> {
        match self {
            Self::Here(rows) => rows.next_batch().await,
            Self::Received(batches) => Ok(batches.next()),
        }
    }
}
