//! Computes a row group's partial aggregate by rolling up a cached aggregate with finer groups, and counts that as a reuse.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_aggregate::Merger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::Populate;
use futures::FutureExt as _;

use super::Published;
use super::rollup::Rollup;
use super::widen::Family;
use crate::reuse::{Reuse, compacted};
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::reused_states::{FEW_STATES, KeptStates, StateCache, count_rows, suits_hints};

impl StateCache {
    /// Derives the partial aggregates of a row group from those cached for a `finer` grouping, if possible. On success, counts
    /// the row group as read.
    pub(in crate::scan) fn derived_states(
        &self,
        unit: PlannedUnit<'_>,
        finer: &[(Arc<Published>, Rollup)],
        request: u64,
        meter: &ScanMeter,
    ) -> Option<KeptStates> {
        let (published, kept, states) = finer.iter().find_map(|(published, rollup)| {
            let kept = |applied: u64| Some((applied, self.results.get::<KeptStates>(&published.key(unit, applied)?, request)?));
            let applied = rollup.applied(unit);
            // First look for a cached aggregate whose groups still need filtering by the conditions in `applied`. If there is
            // none, look for an aggregate that was computed with the whole filter.
            let (applied, kept) = kept(applied).or_else(|| (applied != 0).then(|| kept(0))?)?;
            let states = rollup.derive(unit.plan, &kept.states, applied).filter(|states| suits_hints(unit, states))?;
            Some((published, kept, states))
        })?;
        self.layouts.put_first(unit.plan, Arc::clone(published));
        if let Some(family) = Family::of(unit, &self.results) {
            family.bytes.fetch_add(kept.weight_bytes(), Ordering::Relaxed);
        }
        self.count_states(unit, &kept, &states, meter);
        meter.count_event("states_derived");
        let aggregated = unit.plan.output.iter().filter(|_| !states.is_empty());
        let read: Vec<usize> = unit.conjuncts().flat_map(|conjunct| conjunct.columns()).chain(aggregated).copied().collect();
        let read = unit.object.file_columns(&read);
        let (chunks, unread): (Vec<_>, Vec<_>) = kept.chunks.iter().cloned().partition(|(column, _)| read.contains(column));
        let derived = KeptStates { states, demand: kept.demand.without(&unread), chunks };
        if count_rows(&kept.states) > FEW_STATES && unit.plan.request.populate == Populate::Auto {
            self.publish_if_repeated(unit, &derived, request);
        }
        Some(derived)
    }

    /// Caches a rolled-up partial aggregate the second time that it is computed, so that a repeated query need not roll it up
    /// again.
    fn publish_if_repeated(&self, unit: PlannedUnit<'_>, derived: &KeptStates, request: u64) -> Option<()> {
        let key = self.states_key(unit).filter(|key| self.results.sightings().note(key))?;
        let Reuse::Compute(publisher) = self.results.look_up::<KeptStates>(&key, request).now_or_never()? else { return None };
        let plan = &unit.plan.aggregate.as_ref().filter(|_| publisher.is_wanted())?.plan;
        let copies = Merger::merged(plan, &derived.states).ok()?.iter().map(compacted).collect::<Option<_>>()?;
        KeptStates::publish(publisher, copies, derived.demand.clone(), derived.chunks.clone());
        Some(())
    }
}
