//! Partial aggregates over the rows of a scan. The response holds their states, and the client merges them.
//!
//! 1. Each owner aggregates its own units, except the units whose states this node has copied (`copies.rs`).
//! 2. A unit's states come from the result cache, or a task computes them (`unit.rs`, `deletes.rs`). Several tasks run ahead of the
//!    reader. The states of an aggregate with many groups are cached for many units together (`merged.rs`).
//! 3. Small batches of states are merged with the states of other units, and sent at the end. Large batches, and states that
//!    exceed their memory limit (`memory.rs`), are sent at once. So a group may appear several times in the response.
//!
//! No task waits for the reader: a task that has states to send ends, and a new task continues with the rest of its row group.

mod cores;
mod deletes;
mod memory;
mod merged;
mod unit;
mod wider;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use flightcache_aggregate::{Aggregator, Merger};
use flightcache_base::eager_task::{self, EagerTask};
use flightcache_base::telemetry::meter::{ScanMeter, add_time};
use flightcache_datafusion::error::sources;
use flightcache_guard::scheduled;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::BoxFuture;
use futures::stream::SelectAll;
use futures::{Stream, StreamExt as _};

pub(super) use self::cores::CoreShares;
use self::memory::Share;
use self::merged::count_values;
pub(super) use self::unit::MAX_EXCESS_BYPASSES;
use self::unit::{Progress, Run};
use super::owners::{OwnerRead, by_owner};
use super::unit_reader::{CurrentRun, FinerStates, UnitReader};
use super::{Batch, ReadAt, Scanner, record_batch};
use crate::filter::of_expression;
use crate::footers::task_panicked;
use crate::plan::{Aggregate, MAX_SHARE_OBJECTS, ScanPlan, Unit};

/// Maximum number of rows in a batch of the response.
const BATCH_ROWS: usize = 8 << 10;
/// Maximum number of rows in a batch of states that is merged here. Merging more would delay the task that sends the response.
const MAX_MERGED_ROWS: usize = 32 << 10;

/// Streams the partial aggregate states of a scan, in no particular order. Each server aggregates the row groups that it
/// owns. Dropping the stream stops the work.
pub(super) fn partial_states(
    scanner: &Arc<Scanner>,
    plan: &Arc<ScanPlan>,
    aggregate: &Arc<Aggregate>,
    meter: &Arc<ScanMeter>,
    read_at: ReadAt,
) -> impl Stream<Item = Result<Batch>> + Send + use<> {
    let reader = UnitReader::new(Arc::clone(scanner), Arc::clone(plan), Arc::clone(meter));
    let owner_of = |unit: &Unit| scanner.owner_of(&plan.objects[unit.object], unit.row_group, read_at);
    let (here, elsewhere) = by_owner(reader.possible_units(), owner_of);
    let has_other_owners = !elsewhere.is_empty();
    let mut copied = VecDeque::new();
    let mut finer = None;
    let mut states = SelectAll::new();
    for (owner, mut units) in elsewhere {
        units.retain(|&unit| {
            let found = reader.cached_states(unit).or_else(|| reader.derived_states(unit, &mut finer));
            found.map(|found| copied.extend(found.into_iter().map(|rows| scanner.charged(rows)))).is_none()
        });
        for units in units.chunks(MAX_SHARE_OBJECTS) {
            let mut read = OwnerRead::new(scanner, plan.of_units(units), owner.clone(), meter);
            let of_owner = async_stream::try_stream! {
                while let Some(batch) = read.next_of(0).await? {
                    yield batch;
                }
            };
            states.push(of_owner.boxed());
        }
    }
    // Run the aggregate locally if no other server contributes, because even an empty input can produce a row of states.
    if states.is_empty() || !here.is_empty() || !copied.is_empty() {
        let (reader, units) = if has_other_owners {
            let own = Arc::new(plan.of_units(&here));
            let units = own.units().collect();
            (reader.over(own), units)
        } else {
            (reader, here)
        };
        states.push(states_here(reader, Arc::clone(aggregate), units, copied).boxed());
    }
    states
}

/// Aggregates the row groups `units` on this server, and merges the partial states with `copied`, the local copies of other
/// servers' states. Dropping the stream stops the work.
fn states_here(
    reader: UnitReader,
    aggregate: Arc<Aggregate>,
    mut units: Vec<Unit>,
    mut copied: VecDeque<Batch>,
) -> impl Stream<Item = Result<Batch>> + Send + use<> {
    async_stream::try_stream! {
        let run = Arc::new(Run::new(reader, aggregate));
        let (recurring, others): (Vec<_>, Vec<_>) = run.spans(&units).into_iter().partition(|span| run.recurs(span));
        for span in recurring {
            let merged = eager_task::spawn(scheduled(run.reader.meter.payer(), Arc::clone(&run).merged(span))).await;
            let (states, covered) = merged.map_err(|panic| task_panicked(run.url(), "aggregating", panic))??;
            let covered: HashSet<Unit> = covered.into_iter().collect();
            units.retain(|unit| !covered.contains(unit));
            copied.extend(states.into_iter().map(|rows| run.reader.scanner.charged(rows)));
        }
        let mut driver = Driver { copied, ..Driver::new(Arc::clone(&run), units) };
        while let Some(Batch { rows, held }) = driver.next().await? {
            let answer = &run.aggregate.answer;
            let rows = record_batch(answer, rows.columns()[..answer.fields().len()].to_vec(), rows.num_rows())?;
            for first in (0..rows.num_rows()).step_by(BATCH_ROWS) {
                yield Batch { rows: rows.slice(first, BATCH_ROWS.min(rows.num_rows() - first)), held: held.clone() };
            }
        }
        run.note_spans(&others, driver.values);
    }
}

/// The remaining work of an aggregate on this server.
struct Driver {
    run: Arc<Run>,
    queue: VecDeque<Unit>,
    /// Local copies of partial aggregate states from other servers, waiting to be merged.
    copied: VecDeque<Batch>,
    running: VecDeque<(Unit, EagerTask<Result<Progress>>)>,
    max_ahead: usize,
    current_run: CurrentRun,
    finer: FinerStates,
    merger: Merger,
    merger_memory: Share,
    /// Batches of partial aggregate states that are ready to be sent.
    ready: VecDeque<Batch>,
    has_states: bool,
    /// Whether small batches of states are merged before they are sent.
    merges: bool,
    /// Number of values in the states so far, before they were merged.
    values: usize,
}

impl Driver {
    fn new(run: Arc<Run>, units: Vec<Unit>) -> Self {
        let merger = Merger::new(Arc::clone(&run.aggregate.plan));
        Self {
            queue: run.reader.cached_first(units),
            copied: VecDeque::new(),
            running: VecDeque::new(),
            max_ahead: run.reader.max_ahead(),
            current_run: None,
            finer: None,
            merger,
            merger_memory: run.memory.share(),
            ready: VecDeque::new(),
            has_states: false,
            merges: true,
            values: 0,
            run,
        }
    }

    /// Makes the driver pass all states on, for a caller that merges them.
    fn unmerged(self) -> Self {
        Self { merges: false, ..self }
    }

    /// Returns all states. The future is boxed, because a task of one driver may run another.
    fn collect(mut self) -> BoxFuture<'static, Result<Vec<RecordBatch>>> {
        Box::pin(async move {
            let mut states = Vec::new();
            while let Some(batch) = self.next().await? {
                states.push(batch.rows);
            }
            Ok(states)
        })
    }

    /// Returns the next batch of states, or `None` after the last batch.
    async fn next(&mut self) -> Result<Option<Batch>> {
        loop {
            // Limit both the running tasks and the batches that wait to be sent. A row group with a cached result needs no
            // task, so the task limit alone would let batches pile up.
            if self.running.len() < self.max_ahead
                && self.ready.len() <= self.max_ahead
                && let Some(unit) = self.queue.pop_front()
            {
                self.start(unit)?;
                tokio::task::coop::consume_budget().await;
            } else if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            } else if let Some(copy) = self.copied.pop_front() {
                self.merge(copy.rows)?;
                tokio::task::coop::consume_budget().await;
            } else if let Some((unit, task)) = self.running.pop_front() {
                let progress = task.await.unwrap_or_else(|panic| Err(task_panicked(self.run.url(), "aggregating", panic)));
                self.take(unit, progress.map_err(|error| self.run.reader.failed(unit, error))?)?;
            } else if let Some(mut idle) = self.run.take_idle() {
                if idle.has_rows {
                    let states = self.timed(|_| idle.aggregator.emit())?;
                    self.merge(states)?;
                }
            } else {
                return self.last();
            }
        }
    }

    fn start(&mut self, unit: Unit) -> Result<()> {
        let reader = &self.run.reader;
        let reused = || reader.cached_states(unit).or_else(|| reader.derived_states(unit, &mut self.finer));
        if let Some(states) = self.run.reuses.then(reused).flatten() {
            return states.into_iter().try_for_each(|states| self.merge(states));
        }
        let begun = (!self.run.has_earlier_states(unit)).then(|| reader.begin(unit, &mut self.current_run));
        let work = scheduled(reader.meter.payer(), Arc::clone(&self.run).aggregate(unit, begun));
        // Start on the current thread if this is the only row group left, or if it has few rows to read. Spawning would gain
        // nothing.
        let begins_here = self.queue.is_empty() && self.running.is_empty() || reader.planned(unit).has_few_candidates();
        self.running.push_back((unit, if begins_here { eager_task::begin(work) } else { eager_task::spawn(work) }));
        Ok(())
    }

    fn take(&mut self, unit: Unit, progress: Progress) -> Result<()> {
        match progress {
            Progress::Mergeable(states) => states.into_iter().try_for_each(|states| self.merge(states))?,
            Progress::Emitted { states, memory, rest } => {
                if let Some(rest) = rest {
                    let task = eager_task::spawn(scheduled(self.run.reader.meter.payer(), Arc::clone(&self.run).resume(*rest)));
                    self.running.push_front((unit, task));
                }
                self.values += count_values(&states);
                self.send(states);
                drop(memory);
            }
        }
        Ok(())
    }

    fn merge(&mut self, states: RecordBatch) -> Result<()> {
        self.values += count_values(&states);
        if !self.merges || states.num_rows() > MAX_MERGED_ROWS || !self.merger.is_worthwhile() {
            self.send(states);
            return Ok(());
        }
        self.timed(|merger| merger.push(states))?;
        self.merger_memory.resize(self.merger.weight_bytes());
        if self.merger_memory.is_too_large() { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        if let Some(states) = self.timed(Merger::emit)? {
            self.send(states);
        }
        self.merger_memory.resize(0);
        Ok(())
    }

    fn last(&mut self) -> Result<Option<Batch>> {
        self.flush()?;
        // An aggregate without group keys produces one row of states even for an empty input.
        if !self.has_states && !self.run.aggregate.plan.has_keys() {
            let mut empty = Aggregator::new(Arc::clone(&self.run.aggregate.plan));
            let states = self.timed(|_| empty.emit())?;
            self.send(states);
        }
        Ok(self.ready.pop_front())
    }

    fn send(&mut self, rows: RecordBatch) {
        self.has_states = true;
        self.ready.push_back(self.run.reader.scanner.charged(rows));
    }

    fn timed<T>(&mut self, work: impl FnOnce(&mut Merger) -> Result<T, DataFusionError>) -> Result<T> {
        let started = Instant::now();
        let result = work(&mut self.merger);
        add_time(&self.run.reader.meter.aggregate_us, started.elapsed());
        result.map_err(|error| failed(self.run.url(), &error))
    }
}

/// Returns `None` if work that the request did not need has failed because of its expressions or its rows. The requested work then
/// runs instead, and reports its own errors.
fn unless_invalid<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Changed | ErrorKind::Cancelled) => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns the scan error that caused `error`, or else converts `error` to an error of the aggregation.
fn failed(url: &str, error: &DataFusionError) -> Error {
    let of_rows = sources(error).find_map(|source| source.downcast_ref::<Error>());
    of_rows.map_or_else(|| of_expression(error).about(format!("{url}: aggregating")), Error::clone)
}
