//! The task that aggregates one row group.
//!
//! If the row group's states may be reused, the task has an aggregator to itself. Otherwise the task borrows an aggregator that
//! holds the groups of earlier row groups, and returns it afterwards. An error, a panic or an abort drops the aggregator, but
//! then the response has failed or was dropped too.
//!
//! The task never waits for the consumer of the response. When it has states to send, it ends and leaves its column chunks in a
//! lease, which lets the cache reclaim their memory if the consumer pauses.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, RecordBatch};
use datafusion::common::DataFusionError;
use flightcache_aggregate::{Aggregator, ChunkColumn, Column, Conversion, Cursor};
use flightcache_base::telemetry::meter::add_time;
use flightcache_piece::{Chunk, Selection, held_bytes};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::ColumnSource;
use flightcache_tiers::memory::Lease;
use parking_lot::Mutex;

use super::cores::{CORES, CoreShare};
use super::failed;
use super::memory::{ResponseMemory, Share};
use super::merged::{ROWS_PER_VALUE, count_values};
use crate::chunks::{PinnedChunk, RowGroupRef};
use crate::filter::on_deep_stack;
use crate::footers::panicked;
use crate::plan::{Aggregate, Unit};
use crate::reuse::Reuse;
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::reused_states::StatesPublisher;
use crate::scan::selection::Selected;
use crate::scan::unit_reader::{BegunUnit, UnitReader};
use crate::scan::values::Loaded;

/// Time after which a task that aggregates encoded chunks yields its async thread to other tasks.
const ASYNC_SLICE: Duration = Duration::from_millis(1);
/// Time after which a blocking thread that decodes and aggregates Parquet pages yields its core to other work.
const BLOCKING_SLICE: Duration = Duration::from_millis(5);
/// Number of complete groups that triggers sending the partial states at the end of a row group. A group counts as complete if
/// later rows are unlikely to belong to it.
const COMPLETE_GROUPS: usize = 4 << 10;
/// Number of complete groups (those unlikely to get more rows) that triggers sending the partial states in the middle of a row
/// group.
const MAX_COMPLETE_GROUPS: usize = 128 << 10;
/// A scan stops trying to cache partial aggregates once its failed attempts outnumber its successful attempts by this many. An
/// attempt fails if a row group produces too many groups.
pub(in crate::scan) const MAX_EXCESS_BYPASSES: isize = 3;
/// A row group's aggregate is hopeless to cache if it has more than this many times the allowed number of groups. Such a row
/// group counts as `MAX_EXCESS_BYPASSES` failed attempts instead of one, so the scan stops trying to cache sooner.
const HOPELESS_STATES: usize = 2;

/// The state that the tasks of one response share.
pub(in crate::scan) struct Run {
    pub(super) reader: UnitReader,
    pub(super) aggregate: Arc<Aggregate>,
    pub(super) memory: ResponseMemory,
    /// Whether states are looked up and cached.
    pub(super) reuses: bool,
    /// The aggregators that no task is using. The lock is held only to push or pop.
    pub(super) idle: Mutex<Vec<Table>>,
    /// Limits the number of tasks that compute at once, and thus the number of aggregators. A permit is held across awaits. It is
    /// acquired only after the row group's chunks are loaded, so its holder waits for nothing but a CPU core.
    pub(super) computing: Arc<CoreShare>,
    pub(super) excess_bypasses: Arc<AtomicIsize>,
}

/// An aggregator with its memory accounting.
pub(super) struct Table {
    pub(super) aggregator: Aggregator,
    /// Whether the aggregator has seen rows since it last emitted its states.
    pub(super) has_rows: bool,
    memory: Share,
}

/// The result of an aggregation task.
pub(super) enum Progress {
    /// The row group is finished, and these are its partial aggregates. The list is empty if the results were left in a shared
    /// hash table, to be combined with later row groups.
    Mergeable(Vec<RecordBatch>),
    /// States to send without merging, and the rows of the row group that remain.
    Emitted { states: RecordBatch, memory: Share, rest: Option<Box<Rest>> },
}

/// The rows of a row group that have not been aggregated yet. If the consumer pauses, their column chunks may be released to free
/// memory, and are loaded again later.
pub(super) struct Rest {
    object: usize,
    group: RowGroupRef,
    selection: Selected,
    lease: Lease<OpenChunks>,
}

struct OpenChunks {
    cursor: Cursor,
    has_parquet: bool,
    _pinned: Vec<PinnedChunk>,
}

/// The state that moves to a blocking thread and back.
struct Work {
    table: Table,
    chunks: OpenChunks,
    /// Whether the partial states are to be cached. If so, they are emitted before the row group ends only if memory runs short.
    is_wanted: bool,
}

impl Run {
    pub(in crate::scan) fn new(reader: UnitReader, aggregate: Arc<Aggregate>) -> Self {
        let memory = ResponseMemory::new(Arc::clone(&reader.scanner.aggregates));
        let statement = Arc::as_ptr(&reader.meter.payer()).addr();
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((statement, &reader.plan.request.aggregation));
        let computing = Arc::new(reader.scanner.aggregate_cores.join(key, *CORES));
        Self {
            reuses: reader.reuses_states(),
            reader,
            aggregate,
            memory,
            idle: Mutex::default(),
            computing,
            excess_bypasses: Arc::default(),
        }
    }

    /// Creates the shared task state for computing a different aggregate within the same response. It shares the memory limit and
    /// the CPU cores of `self`.
    pub(super) fn over(&self, reader: UnitReader, aggregate: Arc<Aggregate>, excess_bypasses: Arc<AtomicIsize>) -> Self {
        let (memory, computing) = (self.memory.clone(), Arc::clone(&self.computing));
        Self { reuses: self.reuses, reader, aggregate, memory, idle: Mutex::default(), computing, excess_bypasses }
    }

    pub(super) fn url(&self) -> &str {
        &self.reader.plan.request.url
    }

    pub(super) fn take_idle(&self) -> Option<Table> {
        self.idle.lock().pop()
    }

    /// Adds `table` to the idle tables, or returns it if there is already an idle table for each core.
    fn give_back(&self, table: Table) -> Option<Table> {
        let mut idle = self.idle.lock();
        if idle.len() >= *CORES {
            return Some(table);
        }
        idle.push(table);
        None
    }

    /// Aggregates a row group. `begun` is `None` if the states may follow from those before a delete.
    pub(super) async fn aggregate(self: Arc<Self>, unit: Unit, begun: Option<BegunUnit>) -> Result<Progress> {
        if begun.is_none()
            && let Some(states) = Box::pin(self.after_deletes(unit)).await?
        {
            return Ok(Progress::Mergeable(states));
        }
        let group = self.reader.open(unit, begun.unwrap_or_else(|| self.reader.begin_alone(unit))).await?;
        let progress = self.aggregate_rows(unit, &group).await;
        self.reader.note_demand(unit, || group.tally.demand());
        progress
    }

    async fn aggregate_rows(self: &Arc<Self>, unit: Unit, group: &RowGroupRef) -> Result<Progress> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let reuses_states = self.reuses && !self.is_new_lookup(unit);
        if reuses_states && let Some(states) = self.widened(unit, group).await? {
            return Ok(Progress::Mergeable(states));
        }
        let meter = &self.reader.meter;
        let mut cause = if self.reuses { &meter.states_too_large } else { &meter.states_uncacheable };
        if self.reuses && !reuses_states {
            cause = &meter.states_new;
        }
        if reuses_states && self.states_may_fit() {
            let publisher = match scanner.states.reused_states(plan, unit.object, group).await {
                Reuse::Hit(states) => return Ok(Progress::Mergeable(states)),
                Reuse::Compute(publisher) => publisher,
            };
            cause = if publisher.is_wanted() { &meter.states_new } else { cause };
            let ignores_hints = publisher.ignores_hints() && plan.predicate.as_ref().is_some_and(|filter| filter.has_hints());
            match self.select_and_compute(unit, group.clone(), Some(publisher)).await {
                // This attempt ignored the optional dynamic filters, so that its result could be cached. It may have failed on
                // a row that those filters remove. Caching must not make a statement fail, so retry with the filters.
                Err(error) if ignores_hints && error.kind == ErrorKind::InvalidRequest => {}
                progress => return progress.inspect(|_| _ = cause.fetch_add(1, Ordering::Relaxed)),
            }
        }
        // A scan of newly deleted rows is part of a reuse.
        cause.fetch_add(u64::from(self.reuses || !self.reader.reuses_states()), Ordering::Relaxed);
        self.select_and_compute(unit, group.clone(), None).await
    }

    pub(super) fn states_may_fit(&self) -> bool {
        self.excess_bypasses.load(Ordering::Relaxed) < MAX_EXCESS_BYPASSES
    }

    pub(super) async fn select_and_compute(
        self: &Arc<Self>,
        unit: Unit,
        group: RowGroupRef,
        mut publisher: Option<StatesPublisher>,
    ) -> Result<Progress> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let selection = match &mut publisher {
            Some(publisher) => scanner.states.rows_to_aggregate(plan, unit.object, &group, publisher).await?,
            None => scanner.selector.selected_rows(plan, unit.object, &group).await?,
        };
        let publisher = publisher.filter(StatesPublisher::is_wanted);
        if publisher.as_ref().is_some_and(StatesPublisher::ignores_hints) && self.may_subtract(unit) {
            self.note_coverage(unit);
        }
        if selection.rows.is_empty() {
            if let Some(publisher) = publisher {
                publisher.publish(&[]);
            }
            return Ok(Progress::Mergeable(Vec::new()));
        }
        let chunks = self.open(unit.object, &group, &selection.rows).await?;
        if let Some(record) = &group.record {
            record.rows(selection.rows.len() as u64);
        }
        self.compute(unit.object, group, selection, chunks, publisher).await
    }

    pub(super) async fn resume(self: Arc<Self>, rest: Rest) -> Result<Progress> {
        let Rest { object, group, mut selection, lease } = rest;
        let chunks = match lease.take() {
            Some(chunks) => Some(chunks),
            None => self.open_next(object, &group, &mut selection).await?,
        };
        let Some(chunks) = chunks else { return Ok(Progress::Mergeable(Vec::new())) };
        self.compute(object, group, selection, chunks, None).await
    }

    /// Opens the column chunks for the next rows of `selection`, or returns `None` if no rows are left.
    async fn open_next(&self, object: usize, group: &RowGroupRef, selection: &mut Selected) -> Result<Option<OpenChunks>> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        if selection.rows.is_empty() {
            scanner.selector.select_more(selection, PlannedUnit::find(plan, object, group)?, group).await?;
            if let Some(record) = &group.record {
                record.rows(selection.rows.len() as u64);
            }
        }
        if selection.rows.is_empty() { Ok(None) } else { self.open(object, group, &selection.rows).await.map(Some) }
    }

    /// Opens the column chunks for the selected rows. If the columns do not fit in memory, opens only the first range of rows.
    async fn open(&self, object: usize, group: &RowGroupRef, selection: &Selection) -> Result<OpenChunks> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let unit = PlannedUnit::find(plan, object, group)?;
        let Loaded { chunks: pinned, stored_as, columns, rows } =
            scanner.selector.load(unit, group, &plan.output, &[], selection).await?;
        group.keep_only(&[]);
        let selection = selection.clone().split_front(rows);
        let of_file = |at: Option<usize>, conversion: Option<Conversion>| {
            let at = at.ok_or_else(|| Error::internal("a column was not loaded"))?;
            let (file, data_type) = stored_as[at].clone();
            let group = group.clone();
            let name_error = Box::new(move |error: Error| group.column_error(file, &error));
            Ok(Column::Chunk(ChunkColumn { chunk: &pinned[at], data_type, conversion, name_error }))
        };
        let column = |(source, at): &(ColumnSource, Option<usize>)| match source {
            ColumnSource::File(_) => of_file(*at, None),
            ColumnSource::Converted(_, conversion) => {
                let conversion = Arc::clone(conversion);
                of_file(*at, Some(Box::new(move |array: &ArrayRef| conversion.apply(array))))
            }
            // The column is not read from the file. Either it has a constant value, or it is unreadable and this returns its
            // error.
            source => group.values(source, 1, |_| Err(Error::internal("it is not in the file"))).map(Column::Constant),
        };
        let columns = columns.iter().map(column).collect::<Result<Vec<_>, Error>>()?;
        let cursor = Cursor::open(&self.aggregate.plan, columns, selection).map_err(|error| failed(self.url(), &error))?;
        let parquet_chunks = pinned.iter().filter(|chunk| matches!(***chunk, Chunk::Parquet(_))).count();
        scanner.store.metrics().decoded_chunks.inc_by(parquet_chunks as u64);
        Ok(OpenChunks { cursor, has_parquet: parquet_chunks > 0, _pinned: pinned })
    }

    /// Aggregates the rows of `selection` until they end or states must be sent. `chunks` must be open for the first of these
    /// rows.
    async fn compute(
        self: &Arc<Self>,
        object: usize,
        group: RowGroupRef,
        mut selection: Selected,
        mut chunks: OpenChunks,
        publisher: Option<StatesPublisher>,
    ) -> Result<Progress> {
        let mut computing = self.computing.acquire().await?;
        // Check again whether the result is likely to be small enough to cache. While this task waited, other row groups may
        // have turned out to have too many groups.
        let publisher = publisher.filter(|_| self.states_may_fit());
        let is_wanted = publisher.is_some();
        let new = || Table {
            aggregator: Aggregator::new(Arc::clone(&self.aggregate.plan)),
            has_rows: false,
            memory: self.memory.share(),
        };
        let mut table = if is_wanted { new() } else { self.take_idle().unwrap_or_else(new) };
        let unfinished = loop {
            let rows = chunks.cursor.rows_left();
            Work { table, chunks, .. } = self.advance(Work { table, chunks, is_wanted }, &group).await?;
            table.aggregator.release_chunks();
            let _aggregated = selection.rows.split_front(rows - chunks.cursor.rows_left());
            if chunks.cursor.rows_left() > 0 || selection.is_finished() || table.is_full(is_wanted) {
                break Some((chunks, computing));
            }
            // Release the chunks and the CPU permit first, because opening the next range of rows may wait for memory.
            drop((chunks, computing));
            let Some(next) = self.open_next(object, &group, &mut selection).await? else { break None };
            chunks = next;
            computing = self.computing.acquire().await?;
        };
        let (chunks, _computing) = unfinished.unzip();
        table.has_rows = true;
        let is_finished = selection.is_finished();
        if let Some(publisher) = publisher {
            if is_finished && table.aggregator.groups() <= publisher.max_rows() && !table.memory.is_too_large() {
                let states = vec![self.emit(&mut table)?];
                // Few groups may hold many distinct values, which are then better merged with those of other row groups.
                if count_values(&states[0]) > publisher.max_rows().max(group.rows() / ROWS_PER_VALUE as usize) {
                    self.excess_bypasses.fetch_add(MAX_EXCESS_BYPASSES, Ordering::Relaxed);
                    publisher.bypass();
                } else {
                    self.excess_bypasses.fetch_sub(1, Ordering::Relaxed);
                    publisher.publish(&states);
                }
                return Ok(Progress::Mergeable(states));
            }
            let is_hopeless = table.aggregator.groups() > publisher.max_rows() * HOPELESS_STATES;
            self.excess_bypasses.fetch_add(if is_hopeless { MAX_EXCESS_BYPASSES } else { 1 }, Ordering::Relaxed);
            publisher.bypass();
        }
        if is_finished && !table.has_to_emit(COMPLETE_GROUPS) {
            let surplus = self.give_back(table).map(|mut table| self.emit(&mut table)).transpose()?;
            return Ok(Progress::Mergeable(surplus.into_iter().collect()));
        }
        let states = self.emit(&mut table)?;
        let mut memory = self.memory.share();
        memory.resize(held_bytes(states.columns()));
        // Reuse the emptied hash table instead of creating a new one. It remembers whether grouping has been worthwhile on this
        // data.
        self.give_back(table);
        let rest = (!is_finished).then(|| {
            let lease = self.reader.scanner.store.memory().lease();
            if let Some(chunks) = chunks.filter(|chunks| chunks.cursor.rows_left() > 0) {
                lease.put(chunks);
            }
            Box::new(Rest { object, group, selection, lease })
        });
        Ok(Progress::Emitted { states, memory, rest })
    }

    async fn advance(self: &Arc<Self>, mut work: Work, group: &RowGroupRef) -> Result<Work> {
        loop {
            let has_ended;
            if self.aggregate.is_open_ended {
                let run = Arc::clone(self);
                let slice = move || run.slice(&mut work, BLOCKING_SLICE).map(|has_ended| (work, has_ended));
                (work, has_ended) = crate::guard::offload(&self.reader.meter, "the aggregate", slice).await?;
            } else if work.chunks.has_parquet {
                let run = Arc::clone(self);
                let slice = move || run.slice(&mut work, BLOCKING_SLICE).map(|has_ended| (work, has_ended));
                let slice = self.reader.scanner.store.cores.compute(self.reader.meter.payer(), slice);
                let named = |panic| Err(panicked(group.footer.object.url(), &format!("row group {}", group.row_group), panic));
                (work, has_ended) = slice.await.unwrap_or_else(named)?;
            } else {
                has_ended = self.slice(&mut work, ASYNC_SLICE)?;
            }
            if has_ended {
                return Ok(work);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Aggregates rows for about `time`. Returns `true` if no rows are left, or if the hash table is full and its partial
    /// results must be sent.
    fn slice(&self, work: &mut Work, time: Duration) -> Result<bool> {
        let Work { table, chunks, is_wanted } = work;
        let started = Instant::now();
        let mut steps = || -> Result<bool, DataFusionError> {
            loop {
                table.aggregator.step(&mut chunks.cursor)?;
                table.memory.resize(table.aggregator.weight_bytes());
                let has_ended = chunks.cursor.rows_left() == 0 || table.is_full(*is_wanted);
                if has_ended || started.elapsed() >= time {
                    return Ok(has_ended);
                }
            }
        };
        let has_ended = if self.aggregate.is_deep { on_deep_stack(steps) } else { steps() };
        let decoding = chunks.cursor.take_decoding_time();
        add_time(&self.reader.meter.decode_us, decoding);
        add_time(&self.reader.meter.aggregate_us, started.elapsed().saturating_sub(decoding));
        if chunks.has_parquet {
            self.reader.scanner.store.metrics().decode_seconds.observe(decoding.as_secs_f64());
        }
        has_ended.map_err(|error| failed(self.url(), &error))
    }

    pub(super) fn emit(&self, table: &mut Table) -> Result<RecordBatch> {
        let started = Instant::now();
        let states = table.aggregator.emit();
        table.has_rows = false;
        table.memory.resize(table.aggregator.weight_bytes());
        add_time(&self.reader.meter.aggregate_us, started.elapsed());
        states.map_err(|error| failed(self.url(), &error))
    }
}

impl Table {
    /// Returns whether this hash table is so large that its partial aggregates must be sent now, in the middle of a row group.
    fn is_full(&self, is_wanted: bool) -> bool {
        self.has_to_emit(if is_wanted { usize::MAX } else { MAX_COMPLETE_GROUPS })
    }

    fn has_to_emit(&self, complete_groups: usize) -> bool {
        self.memory.is_too_large() || (self.aggregator.are_groups_complete() && self.aggregator.groups() >= complete_groups)
    }
}
