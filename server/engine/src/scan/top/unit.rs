//! Gets the top-k rows of one row group from the result cache, or computes them.
//!
//! A result holds only row numbers and sort keys, so queries with different output columns can share it. It never depends on
//! dynamic filters or on the rows of other row groups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use flightcache_base::telemetry::meter::add_time;
use flightcache_piece::Chunk;
use flightcache_proto::{Populate, Result};
use flightcache_tiers::memory::Charge;

use super::TopScan;
use super::first_rows::KeyChunks;
use super::leaders::{Leader, Leaders};
use crate::chunks::{Demand, RowGroupRef};
use crate::filter::Conjunct;
use crate::footers::panicked;
use crate::plan::Unit;
use crate::reuse::{Kept, Publisher, ResultKey, ResultKind, Reuse};
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::unit_reader::BegunUnit;

/// Maximum number of rows for which a top-k search of encoded columns runs directly on the async thread. Such a search takes
/// under a millisecond.
const MAX_INLINE_ROWS: usize = 256 << 10;

/// A row group's top rows in sort order, with the object store reads that computing them would need without a cache.
pub(super) type FirstRows = (Vec<Leader>, Demand);

/// The result cache keys of the previous row group, kept to avoid hashing again. The next row group reuses the hashes if it has
/// the same object, the same filter conditions and no deleted rows.
#[derive(Default)]
pub(super) struct LastKeys(Option<((usize, u64), Vec<ResultKey>)>);

impl LastKeys {
    /// Returns the result cache keys of a row group. Reuses the hashes of the previous row group if possible, and calls `make`
    /// otherwise.
    pub(super) fn of(
        &mut self,
        unit: Unit,
        planned: PlannedUnit<'_>,
        make: impl FnOnce() -> Vec<ResultKey>,
    ) -> impl Iterator<Item = ResultKey> {
        let alike = (unit.object, planned.row_group.proven);
        self.0.take_if(|(of, _)| *of != alike || planned.object.deleted.is_some());
        self.0.get_or_insert_with(|| (alike, make())).1.iter().filter_map(move |key| key.in_row_group(unit.row_group))
    }
}

impl TopScan {
    /// Returns a row group's top rows if they are cached. There may be more rows than the limit. This neither parses the footer
    /// nor spawns a task.
    pub(super) fn cached(&self, unit: Unit, last: &mut LastKeys) -> Option<Kept<FirstRows>> {
        let kept = self.find(unit, last)?;
        self.count_reuse(unit, &kept);
        self.reader.count_unopened(unit, &kept.1);
        Some(kept)
    }

    /// Like [`TopScan::cached`], but counts no reuse.
    pub(super) fn find(&self, unit: Unit, last: &mut LastKeys) -> Option<Kept<FirstRows>> {
        let planned = self.reader.planned(unit);
        let keys = || self.sizes.iter().filter_map(|(_, order)| planned.top_key(order, &self.columns)).collect();
        last.of(unit, planned, keys).find_map(|key| self.reader.scanner.results.get(&key, self.reader.request))
    }

    fn count_reuse(&self, unit: Unit, kept: &Kept<FirstRows>) {
        self.reader.meter.row_groups.fetch_add(1, Ordering::Relaxed);
        self.reader.scanner.results.count_reuse(ResultKind::TopRows, &self.reader.meter);
        if kept.mark_reused() {
            self.reader.scanner.selector.settle_inputs(self.reader.planned(unit), &self.columns);
        }
    }

    /// Returns top rows from before a delete, and those of them that are still live, if these are enough or were all the matches.
    fn remaining(&self, unit: Unit) -> Option<(Kept<FirstRows>, Vec<Leader>)> {
        let planned = self.reader.planned(unit);
        planned.has_deletes().then_some(())?;
        self.sizes.iter().find_map(|(size, order)| {
            let (key, deleted) =
                self.reader.before_deletes(&(unit, planned.undeleted().unit().top_key(order, &self.columns)?))?;
            let kept = self.reader.scanner.results.get::<FirstRows>(&key, self.reader.request)?;
            let rows: Vec<Leader> = kept.0.iter().filter(|(.., row)| !deleted.value(*row)).cloned().collect();
            (rows.len() >= self.rows || kept.0.len() < *size).then_some((kept, rows))
        })
    }

    /// Computes and publishes the first rows of a row group, unless another request is doing so. Run it in a task of its own.
    pub(super) async fn compute(self: Arc<Self>, unit: Unit, begun: BegunUnit) -> Result<(FirstRows, Charge)> {
        let scanner = &self.reader.scanner;
        let group = self.reader.open(unit, begun).await?;
        if let Some((kept, rows)) = self.remaining(unit) {
            self.count_reuse(unit, &kept);
            scanner.store.usage.count_reuse(&group.tally, group.record.as_deref(), &kept.1);
            return Ok(((rows, kept.1.clone()), scanner.store.memory().charge(kept.weight_bytes())));
        }
        let planned = self.reader.planned(unit);
        let size = self.sizes.first().filter(|_| group.populate == Populate::Auto);
        let key = size.and_then(|(_, order)| planned.top_key(order, &self.columns));
        let found = match &key {
            Some(key) => scanner.results.look_up::<FirstRows>(key, group.request).await,
            None => Reuse::Compute(Publisher::unwanted()),
        };
        let publisher = match found {
            Reuse::Hit(kept) => {
                self.count_reuse(unit, &kept);
                scanner.store.usage.count_reuse(&group.tally, group.record.as_deref(), &kept.1);
                return Ok((FirstRows::clone(&kept), scanner.store.memory().charge(kept.weight_bytes())));
            }
            Reuse::Compute(publisher) => publisher,
        };
        let places = size.filter(|_| publisher.is_wanted()).map_or(self.rows, |(places, _)| *places);
        let (first, weight_bytes) = self.search(unit, self.reader.planned(unit).exact_conjuncts(), &group, places).await?;
        if publisher.is_wanted() {
            publisher.publish(first.clone(), weight_bytes);
            let name = size.and_then(|(_, order)| planned.undeleted().unit().top_key(order, &self.columns));
            if let Some((name, key)) = name.zip(key).filter(|_| planned.has_deletes()) {
                self.reader.note_coverage(&name, key, &[(unit, name.clone())]);
            }
        }
        Ok((first, scanner.store.memory().charge(weight_bytes)))
    }

    /// Returns the top `places` rows of a row group that match the conditions in `exact`, and their size in bytes. `exact` must
    /// be either all mandatory filter conditions of the row group, or empty.
    pub(super) async fn search(
        self: &Arc<Self>,
        unit: Unit,
        exact: Vec<Arc<Conjunct>>,
        group: &RowGroupRef,
        places: usize,
    ) -> Result<(FirstRows, u64)> {
        let scanner = &self.reader.scanner;
        let planned = self.reader.planned(unit);
        let files = planned.object.file_columns(&self.columns);
        let is_narrow = files.iter().all(|&column| group.footer.field(column).data_type().is_primitive());
        let mut selected = scanner.selector.rows_matching(planned, exact, group).await?;
        let mut leaders = Leaders::new(places);
        while !selected.rows.is_empty() {
            let (chunks, rows) = scanner.store.pages.chunks_of_rows(group, &files, &[], &selected.rows).await?;
            let window = selected.rows.split_front(rows);
            let is_quick = is_narrow && rows <= MAX_INLINE_ROWS && chunks.iter().all(|chunk| matches!(**chunk, Chunk::Pieces(_)));
            let chunks = files.iter().copied().zip(chunks).collect();
            let scan = Arc::clone(self);
            let own = group.clone();
            let offer = move || {
                let started = Instant::now();
                let sources = &scan.reader.plan.objects[unit.object].columns;
                KeyChunks { keys: &scan.keys, sources, group: &own, chunks }.offer(window, places, &mut leaders)?;
                add_time(&own.meter.decode_us, started.elapsed());
                Ok(leaders)
            };
            leaders = if is_quick {
                offer()
            } else {
                let offered = scanner.store.cores.compute(group.meter.payer(), offer).await;
                offered.unwrap_or_else(|panic| Err(panicked(group.footer.object.url(), "finding the top rows", panic)))
            }?;
            scanner.selector.select_more(&mut selected, planned, group).await?;
        }
        let demand = group.tally.demand();
        let weight_bytes = leaders.weight_bytes() + demand.weight_bytes();
        Ok(((leaders.into_sorted(), demand), weight_bytes))
    }
}
