//! The first rows of an order, for `ORDER BY … LIMIT`. They come in the order of the plan, and the reader sorts them.
//!
//! 1. Units whose first rows are cached compete at once (`unit.rs`, `leaders.rs`).
//! 2. The others are visited in the order of their bounds (`bounds.rs`), until a bound cannot win. Tasks read their filter's
//!    columns and their keys (`first_rows.rs`), or test a few rows whose keys are known (`unfiltered.rs`).
//! 3. The answer's columns are read for the winners only.
//!
//! No task waits for the reader. Dropping the stream aborts the tasks, and a request that waited for one's result takes over.

mod bounds;
mod first_rows;
mod leaders;
mod unfiltered;
mod unit;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use arrow::compute::concat_batches;
use flightcache_base::eager_task;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::top::{MAX_TOP_ROWS, Top};
use flightcache_guard::scheduled;
use flightcache_piece::{Selection, held_bytes};
use flightcache_proto::Error;
use flightcache_proto::cause::Result;
use futures::{Stream, StreamExt as _, stream};
use tokio::task::JoinError;

use self::leaders::{Leaders, SortKey};
use self::unit::FirstRows;
use super::row_group::OpenRowGroup;
use super::selection::Selected;
use super::unit_reader::UnitReader;
use super::{Batch, Delivery, Scanner};
use crate::plan::{ScanPlan, Unit, task_panicked};
use crate::reuse::{Digest, KeyWriter};
use crate::store::{Demand, RowGroupRef};

/// A cached result has one of these numbers of rows, and serves every limit up to it.
const SIZES: [usize; 3] = [32, 128, MAX_TOP_ROWS];
/// Batches are joined up to so many bytes, since the sort builds a new filter for each.
const MAX_JOINED_BYTES: usize = 1 << 20;

#[derive(Clone)]
struct TopScan {
    reader: UnitReader,
    keys: Arc<[SortKey]>,
    /// The keys' columns.
    columns: Vec<usize>,
    rows: usize,
    /// The sizes that serve this scan, ascending, each with the digest of the order. Empty if reuse is off.
    sizes: Vec<(usize, Digest)>,
}

impl Scanner {
    /// The rows of a plan that are among its `top`. All of its units are read on this server.
    #[doc(hidden)]
    pub fn top_rows(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        top: Arc<Top>,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        let reader = UnitReader::new(Arc::clone(self), plan, meter);
        async_stream::try_stream! {
            let scan = Arc::new(TopScan::new(reader, &top)?);
            let payer = || scan.reader.meter.payer();
            let winners = scheduled(payer(), scan.winners()).await?;
            let open = |winners: Winners| {
                let unit = winners.unit;
                let task = eager_task::begin(scheduled(payer(), Arc::clone(&scan).open(winners)));
                async move { (unit, task.await) }
            };
            let mut opening = stream::iter(winners).map(open).buffered(scan.reader.max_ahead());
            let mut batches = Vec::new();
            let mut bytes = 0;
            while let Some((unit, opened)) = opening.next().await {
                let OpenRowGroup::Rows(mut rows) = scan.outcome(unit, opened)? else { continue };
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
            // Dictionaries may have too many values to be joined.
            match concat_batches(&scan.reader.plan.schema, batches.iter().map(|batch| &batch.rows)) {
                Ok(rows) => yield Batch { rows, held: Some(Arc::new(batches)) },
                Err(_) => for batch in batches {
                    yield batch;
                },
            }
        }
    }
}

/// The rows of one unit that have a place.
struct Winners {
    unit: Unit,
    rows: Vec<usize>,
    /// The reads that were counted when they were found.
    demand: Demand,
}

impl TopScan {
    fn new(reader: UnitReader, top: &Top) -> Result<Self> {
        let plan = &reader.plan;
        let mut order = KeyWriter::default();
        let mut keys = Vec::new();
        for (name, options) in &top.keys {
            let column = plan.output[plan.schema.index_of(name).map_err(|error| first_rows::failed(&error))?];
            let data_type = plan.table.field(column).data_type();
            order.bytes(format!("{data_type} {options:?}").as_bytes());
            keys.push(SortKey::new(column, data_type, *options).map_err(|error| first_rows::failed(&error))?);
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
            reader,
        })
    }

    async fn winners(self: &Arc<Self>) -> Result<Vec<Winners>> {
        let UnitReader { scanner, meter, .. } = &self.reader;
        let mut leaders = Leaders::new(self.rows);
        let mut entered = BTreeMap::new();
        let mut _held = None;
        let mut compete = |leaders: &mut Leaders, at: usize, unit: Unit, (rows, demand): &FirstRows| {
            if rows.iter().take_while(|(keys, _, row)| leaders.add(keys, at, *row)).count() > 0 {
                entered.insert(at, Winners { unit, rows: Vec::new(), demand: demand.clone() });
                _held = Some(scanner.store.memory().charge(leaders.weight_bytes()));
            }
        };
        let mut places = Vec::new();
        let mut units = Vec::new();
        let mut last_keys = None;
        for (at, unit) in self.reader.possible_units().into_iter().enumerate() {
            if let Some(kept) = self.cached(unit, &mut last_keys) {
                compete(&mut leaders, at, unit, &kept);
            } else {
                places.push(at);
                units.push(unit);
            }
            tokio::task::coop::consume_budget().await;
        }
        let mut queue: Vec<_> = self.bounds(&units).await?.into_iter().zip(places).zip(units).collect();
        queue.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut running = VecDeque::new();
        let mut current_run = None;
        let max_ahead = self.reader.max_ahead();
        for (visited, ((bound, at), unit)) in queue.iter().enumerate() {
            // This also drops the errors of later units that were begun, so that timing does not decide whether the scan fails.
            if !leaders.admits(bound, *at, 0) {
                scanner.catalog.count_pruned((queue.len() - visited - running.len()) as u64, meter);
                break;
            }
            // The first units may be enough, so few are begun at first. A unit without a bound is needed in any case.
            for ((bound, at), unit) in &queue[visited + running.len()..] {
                let ahead = if bound.is_empty() { max_ahead } else { max_ahead.min(visited + 1) };
                if running.len() >= ahead || !leaders.admits(bound, *at, 0) {
                    break;
                }
                let begun = self.reader.begin(*unit, &mut current_run);
                let scan = Arc::clone(self);
                running.push_back(match self.contenders(*unit, *at, &leaders) {
                    Some(rows) => eager_task::begin(scheduled(meter.payer(), scan.matching(*unit, begun, rows))),
                    None if ahead == 1 || self.reader.planned(*unit).has_few_candidates() => {
                        eager_task::begin(scheduled(meter.payer(), scan.compute(*unit, begun)))
                    }
                    None => eager_task::spawn(scheduled(meter.payer(), scan.compute(*unit, begun))),
                });
            }
            let task = running.pop_front().ok_or_else(|| Error::internal("a unit that may win was not begun"))?;
            compete(&mut leaders, *at, *unit, &self.outcome(*unit, task.await)?.0);
        }
        for (_, at, row) in leaders.into_sorted() {
            entered.entry(at).and_modify(|winners| winners.rows.push(row));
        }
        Ok(entered.into_values().filter(|winners| !winners.rows.is_empty()).collect())
    }

    async fn open(self: Arc<Self>, Winners { unit, rows, demand }: Winners) -> Result<OpenRowGroup> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let group = self.reader.open(unit, self.reader.begin_alone(unit)).await?;
        group.tally.continue_from(&demand);
        self.complete_chunks(unit, &group).await?;
        let rows = Selected::only(Selection::of_rows(rows, group.rows()));
        Arc::clone(scanner).open_selected(Arc::clone(plan), unit.object, group, rows, Delivery::default()).await
    }

    /// Winners tend to win again, and a page is decoded whole for one row. So if an earlier request has read pages of the
    /// answer's columns, and memory is free, their chunks are loaded and encoded.
    async fn complete_chunks(&self, unit: Unit, group: &RowGroupRef) -> Result<()> {
        let store = &self.reader.scanner.store;
        let planned = self.reader.planned(unit);
        let is_searched =
            |column: &usize| self.columns.contains(column) || planned.conjuncts().any(|own| own.columns().contains(column));
        let others: Vec<usize> = planned.plan.output.iter().copied().filter(|column| !is_searched(column)).collect();
        let mut files = planned.object.file_columns(&others);
        files.retain(|&column| store.has_pages(group, &[column]));
        let has_room = || {
            store.memory().usage().resident.saturating_add(planned.row_group.compressed_bytes) <= store.memory().capacity_bytes()
        };
        if !files.is_empty() && has_room() && !store.needs_windows(group, &files, 0) {
            let _loaded = store.chunks(group, &files).await?;
            store.settle_resident(&planned.object.footer, unit.row_group, &files);
        }
        Ok(())
    }

    fn outcome<T>(&self, unit: Unit, ended: Result<Result<T>, JoinError>) -> Result<T> {
        let ended = ended.map_err(|panic| task_panicked(&self.reader.plan.request.url, "finding the top rows", panic))?;
        ended.map_err(|error| self.reader.failed(unit, error))
    }
}
