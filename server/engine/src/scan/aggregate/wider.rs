//! Aggregates a row group by more keys than were requested, so that its states also serve other filters (`scan/families/`).
//!
//! Grouping by the extra keys costs two or three times as much as aggregating only the rows that pass a selective filter. So the
//! first statement that needs these wider states defers most of the work until the server is idle. A later statement computes
//! those that are still missing.
//!
//! The aggregate with extra keys also processes rows that the filter would drop. If it fails, its error is ignored, and the row
//! group is aggregated as originally requested.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::RecordBatch;
use flightcache_proto::{Populate, Result};

use super::unit::{Progress, Run};
use super::unless_invalid;
use crate::chunks::RowGroupRef;
use crate::plan::{ScanPlan, Unit};
use crate::reuse::Reuse;
use crate::scan::families::{Family, Rollup};
use crate::scan::unit_reader::UnitReader;

/// Number of rows per statement for which wider aggregates are computed immediately. A wider aggregate also groups by the
/// filter's columns, so that other filters can reuse it. Beyond this number, the work is postponed until the server is idle.
const ROWS_AT_ONCE: u64 = 1 << 18;

impl Run {
    /// Computes a row group's partial aggregate in a way that other filters can reuse. For `sum(x) WHERE city = 'Oslo'`, it
    /// caches `sum(x) GROUP BY city`, and returns the group for Oslo.
    ///
    /// Returns `None` if this is not worthwhile, is postponed until the server is idle, or fails.
    pub(super) async fn widened(&self, unit: Unit, group: &RowGroupRef) -> Result<Option<Vec<RecordBatch>>> {
        let planned = self.reader.planned(unit);
        let results = &self.reader.scanner.results;
        let Some(family) = Family::of(planned, results) else { return Ok(None) };
        let widen = || {
            (family.is_hopeful(results) && group.populate == Populate::Auto).then_some(())?;
            let (aggregate, columns) = family.widen(planned, &group.footer, &self.reader.scanner)?;
            // This aggregate also processes rows that the filter removes. If the filter belongs to a view that hides rows from
            // the caller, an error in an expression could leak those rows. In that case, allow only aggregates of plain
            // columns.
            let (layout, _) = aggregate.layout().filter(|(layout, _)| layout.is_plain || !group.meter.is_concealed())?;
            let rollup = Rollup::new(planned.plan, layout)?;
            let applied = Some(rollup.applied(planned)).filter(|applied| *applied != 0)?;
            let plan = planned.plan.regrouped(unit, Arc::clone(&aggregate), columns, applied | planned.hints()).ok()?;
            Some((self.over(self.reader.over(Arc::new(plan)), aggregate, Arc::clone(&family.excess_bypasses)), rollup, applied))
        };
        let Some((run, rollup, applied)) = widen() else { return Ok(None) };
        if let Some(own) = run.reader.plan.units().next()
            && let Some(states) = Box::pin(run.after_deletes(own)).await?
            && let Some(derived) = rollup.derive(planned.plan, &states, applied)
        {
            return Ok(Some(derived));
        }
        if family.rows.fetch_add(group.rows() as u64, Ordering::Relaxed) >= ROWS_AT_ONCE && run.defer(group, family).is_some() {
            return Ok(None);
        }
        let states = unless_invalid(Arc::new(run).all_states(group, family).await)?.flatten();
        let derived = states.and_then(|states| rollup.derive(planned.plan, &states, applied));
        if derived.is_none() {
            family.excess_bypasses.fetch_add(1, Ordering::Relaxed);
        }
        family.note_failures(results);
        Ok(derived)
    }

    /// Returns whether this looks like a one-off point lookup, whose aggregate is cheaper to compute than to cache.
    ///
    /// Three things must hold. The filter has not been seen before. An index narrows the search to a few rows. And the
    /// statement has not begun to build aggregates for other filters to reuse.
    pub(super) fn is_new_lookup(&self, unit: Unit) -> bool {
        let planned = self.reader.planned(unit);
        planned.has_few_candidates()
            && Family::of(planned, &self.reader.scanner.results)
                .is_some_and(|family| family.has_new_conjunct() && family.rows.load(Ordering::Relaxed) == 0)
    }

    /// Postpones the aggregation of `group` until the server is idle. It then runs only if the columns are cached.
    ///
    /// Returns `None` without scheduling anything if the same aggregate was requested before. The caller should then compute it
    /// now.
    fn defer(&self, group: &RowGroupRef, family: &Arc<Family>) -> Option<()> {
        let UnitReader { scanner, plan, .. } = &self.reader;
        let unit = plan.units().next()?;
        scanner.states.states_key(self.reader.planned(unit)).filter(|key| !scanner.results.sightings().note(key))?;
        let run = Arc::new(self.over(self.reader.detached(), Arc::clone(&self.aggregate), Arc::clone(&family.excess_bypasses)));
        let group = RowGroupRef::new(Arc::clone(&group.footer), group.row_group, group.request, Arc::clone(&run.reader.meter));
        let family = Arc::clone(family);
        scanner.idle.spawn(async move {
            let (scanner, planned) = (&run.reader.scanner, run.reader.planned(unit));
            let read = planned.conjuncts().flat_map(|conjunct| conjunct.columns()).chain(&planned.plan.output);
            let columns = planned.object.file_columns(&read.copied().collect::<Vec<_>>());
            let is_cached =
                columns.iter().all(|&column| scanner.store.tiers.has_whole(&planned.object.footer, unit.row_group, column));
            if is_cached && family.is_hopeful(&scanner.results) && !scanner.states.has_states(planned) {
                if !matches!(Arc::clone(&run).all_states(&group, &family).await, Ok(Some(_))) {
                    family.excess_bypasses.fetch_add(1, Ordering::Relaxed);
                }
                family.note_failures(&scanner.results);
                group.tally.save_nothing();
            }
        });
        self.reader.meter.count_event("states_deferred");
        Some(())
    }

    /// Returns the complete partial aggregate of `group`, which is the plan's only row group. Returns `None` if the aggregate
    /// is known to be too large to cache, or does not fit in memory.
    async fn all_states(self: Arc<Self>, group: &RowGroupRef, family: &Family) -> Result<Option<Vec<RecordBatch>>> {
        let plan: &ScanPlan = &self.reader.plan;
        let Some(unit) = plan.units().next() else { return Ok(None) };
        let publisher = match self.reader.scanner.states.reused_states(plan, unit.object, group).await {
            Reuse::Hit(states) => return Ok(Some(states)),
            Reuse::Compute(publisher) if publisher.is_wanted() => publisher.for_wider_states(group.rows()),
            Reuse::Compute(_) => return Ok(None),
        };
        let mut states = match self.select_and_compute(unit, group.clone(), Some(publisher)).await? {
            Progress::Mergeable(states) => states,
            Progress::Emitted { states, rest: None, .. } => vec![states],
            Progress::Emitted { .. } => return Ok(None),
        };
        // States that were not written to the result cache are still in the aggregator, so collect them from there.
        if let Some(mut table) = self.take_idle().filter(|table| table.has_rows) {
            states.push(self.emit(&mut table)?);
        }
        let bytes = self.reader.scanner.states.states_bytes(self.reader.planned(unit));
        family.bytes.fetch_add(bytes, Ordering::Relaxed);
        group.meter.count_event("states_widened");
        Ok(Some(states))
    }
}
