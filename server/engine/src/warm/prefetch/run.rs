//! Runs the remembered scans of a table over this node's row groups of its new files, and discards the rows.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::compute::SortOptions;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::top::{MAX_TOP_ROWS, Top};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::history::{Remembered, Table, TableRecord};
use super::occurrence::{Order, hash_of};
use super::schedule::{is_abandoned, is_superseded};
use super::window::{Span, Window, ticks};
use super::{Prefetcher, caller};
use crate::chunks::ChunkKey;
use crate::describe::{Described, NeededFiles, OpenTable};
use crate::plan::{ObjectPlan, Purpose, ScanPlan, Unit};
use crate::read_path::ReadPath;
use crate::scan::{Gate, ReadAt};
use crate::warm::recency::{maxima, newest_first};

/// One prefetch of a table.
struct TablePrefetch<'a> {
    prefetcher: &'a Prefetcher,
    table: &'a TableRecord,
    open: OpenTable,
    opened_at: Instant,
    gate: &'a Gate,
    meter: &'a Arc<ScanMeter>,
    /// Hashes of the files that the previous prefetch has covered, and of those that this one has planned.
    done: Arc<HashSet<u64>>,
    planned: HashSet<u64>,
    columns: HashSet<String>,
}

/// Identifies a file's version and its deleted rows.
fn file_hash(object: &ObjectPlan) -> u64 {
    hash_of((&object.footer.id, object.rows()))
}

impl Prefetcher {
    /// Prefetches a table as of `since` or later.
    pub(super) async fn prefetch(&self, table: &TableRecord, since: Instant, gate: &Gate, meter: &Arc<ScanMeter>) -> Result<()> {
        let open = self.parts.opener.open_table(&table.definition, since, &caller(), meter).await?;
        let opened_at = Instant::now();
        if meter.snapshot().stale {
            return Err(Error::new(ErrorKind::Unavailable, "the store does not respond"));
        }
        let state = open.table().state_id();
        let known = self.update(table, |Table { progress, .. }| {
            (std::mem::replace(&mut progress.seen_state, state) != state, std::mem::take(&mut progress.is_restored))
        });
        let Some((has_changed, is_restored)) = known else { return Ok(()) };
        // The state of a large directory covers only some of its folders, and the scans list the others.
        let is_large = open.table().partial_directory().is_some_and(|directory| directory.is_large());
        // A restart may come in the middle of a job, so nobody else may use a listing that shows a change.
        if has_changed && is_restored && !table.is_versioned {
            self.withdraw_listing(table).await;
        } else if has_changed {
            self.announce(table, state, open.table().versioned_listing().map_or(since, |(_, asked_at)| asked_at)).await;
        }
        let outcome = self.run_scans(table, open, opened_at, is_large, gate, meter).await;
        if is_restored && is_large {
            self.withdraw_listing(table).await;
        }
        outcome
    }

    /// Runs the scans that are still in use. A scan that no longer suits the table does not stop the others.
    async fn run_scans(
        &self,
        table: &TableRecord,
        open: OpenTable,
        opened_at: Instant,
        is_large: bool,
        gate: &Gate,
        meter: &Arc<ScanMeter>,
    ) -> Result<()> {
        let state = open.table().state_id();
        let known = self.update(table, |Table { progress, .. }| (progress.done_state, Arc::clone(&progress.done_files)));
        let Some((done_state, done)) = known else { return Ok(()) };
        if state.is_some() && state == done_state && !is_large || !gate.make_room(&self.parts.scanner, 0) {
            return Ok(());
        }
        let mut run = TablePrefetch {
            prefetcher: self,
            table,
            open,
            opened_at,
            gate,
            meter,
            done,
            planned: HashSet::new(),
            columns: HashSet::new(),
        };
        let mut outcome = Ok(());
        let began_ms = self.now_ms();
        for remembered in &table.scans {
            if is_abandoned(remembered.unused, began_ms.saturating_sub(remembered.used_ms)) {
                continue;
            }
            let ended = Box::pin(run.scan(remembered)).await;
            let row_groups = gate.row_groups.swap(0, Ordering::Relaxed);
            self.parts.store.metrics().prefetch_row_groups.inc_by(row_groups);
            self.update(table, |table| {
                table.record.scans.iter_mut().filter(|it| it.scan == remembered.scan).for_each(|it| it.prefetched += row_groups);
            });
            match ended {
                // The request that saw the newer snapshot starts the next prefetch.
                Err(error) if error.kind == ErrorKind::Changed && run.is_superseded() => return outcome,
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Changed) => return Err(error),
                Err(error) if error.kind == ErrorKind::ResourceExhausted => {}
                ended => outcome = outcome.and(ended),
            }
        }
        outcome = outcome.and(Box::pin(run.describe()).await);
        self.update(table, |own| {
            let progress = &mut own.progress;
            let has_new_files = meter.snapshot().chunks_missed > 0 || state != done_state && !run.planned.is_subset(&run.done);
            progress.unused += u32::from(has_new_files && outcome.is_ok() && own.record.used_ms == table.used_ms);
            for scan in own.record.scans.iter_mut().filter(|scan| has_new_files && scan.used_ms < began_ms) {
                scan.unused += u32::from(!is_abandoned(scan.unused, began_ms - scan.used_ms));
            }
            progress.done_state = state;
            progress.done_files = Arc::new(run.planned);
            progress.is_failing &= outcome.is_err();
            progress.sent_at = None;
        });
        outcome
    }
}

impl TablePrefetch<'_> {
    async fn scan(&mut self, remembered: &Remembered) -> Result<()> {
        let Remembered { scan, spared_after, .. } = remembered;
        let windows = &remembered.windows();
        let newest = self.newest(&scan.request, windows).await?;
        let next: Vec<Span> = windows.iter().zip(&newest).map(|(window, newest)| window.next(*newest)).collect();
        let fixed = windows.iter().map(Window::fixed).collect::<Option<Vec<_>>>().filter(|fixed| *fixed != next);
        for spans in fixed.iter().chain([&next]) {
            let plan = self.plan(&scan.request, windows, spans).await?;
            self.planned.extend(plan.objects.iter().filter(|object| !object.row_groups.is_empty()).map(file_hash));
            self.columns.extend(plan.read_columns().into_iter().map(|column| plan.table.field(column).name().clone()));
            let is_new = |unit: &Unit| !self.done.contains(&file_hash(&plan.objects[unit.object]));
            let new = plan.units().filter(is_new).count();
            // The keys of a join are not remembered. Without them, the scan might read far more than its users do.
            if spared_after.is_some_and(|read| new > read.saturating_mul(2)) {
                return Ok(());
            }
            // The top rows of the old files may rule out the new ones.
            self.read(&plan, |unit| is_new(unit) || new > 0 && scan.top.is_some(), scan.top.as_ref()).await?;
        }
        for (at, window) in windows.iter().enumerate() {
            let name = &window.column.name;
            let is_sort_key = scan.top.iter().flat_map(|top| &top.keys).any(|(key, ..)| key == name);
            for edge in window.edges(newest[at]).into_iter().filter(|_| !is_sort_key) {
                let request = ScanRequest { columns: Some(vec![name.clone()]), aggregation: None, ..scan.request.clone() };
                let plan = self.plan(&request, windows, &[&next[..at], &[edge], &next[at + 1..]].concat()).await?;
                let store = &self.prefetcher.parts.store;
                let is_missing = |key: ChunkKey| store.tiers.residency(&key.to_record()).is_none();
                self.read(&plan, |unit| chunks(&plan, *unit, &plan.output).into_iter().any(is_missing), None).await?;
            }
        }
        Ok(())
    }

    /// Returns the time of the newest row for each window.
    async fn newest(&self, request: &ScanRequest, windows: &[Window<'_>]) -> Result<Vec<Option<i64>>> {
        let mut newest = Vec::new();
        let plan = self.plan(request, windows, &windows.iter().map(Window::search).collect::<Vec<_>>()).await?;
        for window in windows {
            let maxima = maxima(&self.prefetcher.parts.footers, &plan, &window.column.name, self.meter).await?;
            let maxima: Vec<_> = maxima.iter().filter_map(|maxima| ticks(maxima)).collect();
            newest.push(window.newest(maxima.iter().flatten().flatten().collect()));
        }
        Ok(newest)
    }

    async fn plan(&self, request: &ScanRequest, windows: &[Window<'_>], spans: &[Span]) -> Result<Arc<ScanPlan>> {
        let conditions: Vec<_> = windows.iter().zip(spans).flat_map(|(window, span)| window.column.conditions(*span)).collect();
        let filter = (!conditions.is_empty()).then(|| conditions.join(" AND "));
        let ticket = Ticket::Scan(ScanRequest { filter, ..request.clone() });
        self.gate.yield_to_users(&self.prefetcher.parts.scanner).await;
        if self.is_superseded() {
            return Err(Error::new(ErrorKind::Changed, "the table has a newer snapshot"));
        }
        Box::pin(self.prefetcher.parts.planner.of_table(&self.open, &ticket, Purpose::Read)).await
    }

    /// Returns whether users have moved on to a newer snapshot. The cache evicts the metadata of older ones, so planning this one
    /// could read a whole log from the store again.
    fn is_superseded(&self) -> bool {
        let seen = self.prefetcher.parts.opener.seen_states.of(&self.table.location);
        self.table.is_versioned && is_superseded(self.open.table().state_id(), self.opened_at, seen)
    }

    /// Runs a plan over the wanted row groups that this node owns, newest first, and then encodes their chunks.
    async fn read(&self, plan: &ScanPlan, is_wanted: impl Fn(&Unit) -> bool, top: Option<&Order>) -> Result<()> {
        let ReadPath { footers, store, scanner, .. } = &*self.prefetcher.parts;
        let units: Vec<_> = plan.units().filter(|unit| scanner.caches(plan, *unit) && is_wanted(unit)).collect();
        if units.is_empty() {
            return Ok(());
        }
        let mut plan = plan.of_units(&units);
        if top.is_none() {
            let ranks: HashMap<_, _> =
                newest_first(footers, &self.open, &plan, self.meter).await?.into_iter().map(file_hash).zip(0..).collect();
            plan.objects.sort_by_cached_key(|object| ranks.get(&file_hash(object)).copied());
        }
        let plan = Arc::new(plan);
        let batches = if let Some(Order { keys, rows }) = top {
            let keys =
                keys.iter().cloned().map(|(column, descending, nulls_first)| (column, SortOptions { descending, nulls_first }));
            // The window is wider than the next one, so some of its top rows will not count. The search must still visit each row
            // group that holds a top row of the next window. With a limit of 5, a tenth more rows would often be too few.
            let top = Arc::new(Top { keys: keys.collect(), rows: rows.saturating_mul(2).min(MAX_TOP_ROWS) });
            // The second run completes the chunks of which the first has read only pages.
            let run = || scanner.top_rows(Arc::clone(&plan), Arc::clone(&top), Arc::clone(self.meter));
            run().chain(run()).err_into().boxed()
        } else {
            scanner.execute(Arc::clone(&plan), Arc::clone(self.meter), ReadAt::Here).boxed()
        };
        batches.map_ok(drop).try_collect::<()>().await?;
        let columns = plan.read_columns();
        for units in plan.units().collect::<Vec<_>>().chunks(flightcache_base::cores::count()) {
            self.gate.yield_to_users(scanner).await;
            let keys = units.iter().flat_map(|unit| chunks(&plan, *unit, &columns)).map(|key| key.to_record()).collect();
            store.encoder.encode_resident(keys).await;
        }
        Ok(())
    }

    /// Loads what a statement needs to be planned. For a partitioned table, that depends on the statement's filter.
    async fn describe(&self) -> Result<()> {
        let describer = &self.prefetcher.parts.describer;
        let table = self.open.table();
        if table.is_versioned() || table.definition().is_declared() {
            return Ok(());
        }
        if table.partial_directory().is_some_and(|directory| !directory.partitions().is_empty()) {
            return describer.describe_needed(&self.open, &NeededFiles::NONE, self.meter).await.map(drop);
        }
        let description = describer.description(&self.open, Described::Objects(None), self.meter).await?;
        let columns: Vec<_> = self.columns.iter().filter_map(|name| description.table_schema().index_of(name).ok()).collect();
        describer.column_statistics(&description, &columns, self.meter).await.map(drop)
    }
}

/// Returns the chunks that may hold these columns of a row group.
fn chunks(plan: &ScanPlan, unit: Unit, columns: &[usize]) -> Vec<ChunkKey> {
    let object = &plan.objects[unit.object];
    let footer = &object.footer;
    let key = |column| Some(ChunkKey::new(footer.id.as_ref()?, unit.row_group, column, footer.reading(column)?));
    object.file_columns(columns).into_iter().flat_map(|column| footer.schema.with_enclosing(column)).filter_map(key).collect()
}
