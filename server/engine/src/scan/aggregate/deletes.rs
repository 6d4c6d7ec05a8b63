//! Derives states from those that were cached before more rows were deleted, by aggregating only the newly deleted rows.
//!
//! The same conditions and expressions have been evaluated on those rows before. If they fail now, the error is ignored, and the
//! live rows are aggregated instead.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::BooleanBuffer;
use arrow::compute::concat_batches;
use flightcache_aggregate::{packed, packing};
use flightcache_proto::{Populate, Result};

use super::unit::Run;
use super::{Driver, unless_invalid};
use crate::plan::Unit;
use crate::reuse::{Reuse, compacted};
use crate::scan::coverage::Member;
use crate::scan::reused_states::{KeptStates, suits_hints};

impl Run {
    /// Returns whether a row group has deleted rows, and its states can be subtracted from.
    pub(super) fn may_subtract(&self, unit: Unit) -> bool {
        let planned = self.reader.planned(unit);
        planned.has_deletes() && self.reuses && planned.plan.request.populate == Populate::Auto && self.aggregate.is_counted
    }

    /// Records that the states of a row group with today's deleted rows are about to be cached.
    pub(super) fn note_coverage(&self, unit: Unit) {
        let planned = self.reader.planned(unit);
        if let (Some(name), Some(key)) = (planned.undeleted().states_key(), planned.states_key()) {
            self.reader.note_coverage(&name, key, &[(unit, name.clone())]);
        }
    }

    /// Returns whether states with fewer deleted rows are cached for a row group.
    pub(super) fn has_earlier_states(&self, unit: Unit) -> bool {
        let name = self.may_subtract(unit).then(|| self.reader.planned(unit).undeleted().states_key()).flatten();
        name.is_some_and(|name| self.reader.before_deletes(&(unit, name)).is_some())
    }

    /// Returns and caches the states of a row group, if they follow from states with fewer deleted rows.
    pub(super) async fn after_deletes(&self, unit: Unit) -> Result<Option<Vec<RecordBatch>>> {
        let (reader, results) = (&self.reader, &self.reader.scanner.results);
        let planned = reader.planned(unit);
        let find = || {
            let member: Member = (unit, self.may_subtract(unit).then(|| planned.undeleted().states_key())??);
            let (key, deleted) = reader.before_deletes(&member)?;
            let kept = results.get::<KeptStates>(&key, reader.request).filter(|kept| suits_hints(planned, &kept.states))?;
            Some((KeptStates::clone(&kept), deleted, planned.states_key()?))
        };
        let Some((kept, deleted, key)) = find() else { return Ok(None) };
        let publisher = match results.look_up::<KeptStates>(&key, reader.request).await {
            Reuse::Hit(_) => return Ok(reader.cached_states(unit)),
            Reuse::Compute(publisher) => publisher,
        };
        let Some(earlier) = self.aggregate.named(&kept.states) else { return Ok(None) };
        let Some(states) = self.subtracted(&earlier, vec![(unit, deleted)]).await? else { return Ok(None) };
        let mut columns = kept.states.iter().flat_map(RecordBatch::columns).zip(self.aggregate.schema.fields());
        let was_packed = columns.any(|(column, field)| packing(column, field.data_type()).is_some());
        let copy = |states: &RecordBatch| if was_packed { compacted(&packed(states).ok()?) } else { compacted(states) };
        reader.note_demand(unit, || kept.demand.clone());
        if let Some(copies) = states.iter().map(copy).collect() {
            KeptStates::publish(publisher, copies, kept.demand, kept.chunks);
            self.note_coverage(unit);
        }
        Ok(Some(states))
    }

    /// Returns `states` without the `deleted` rows of some of their row groups, or `None` if the result cannot be known.
    pub(super) async fn subtracted(
        &self,
        states: &[RecordBatch],
        deleted: Vec<(Unit, BooleanBuffer)>,
    ) -> Result<Option<Vec<RecordBatch>>> {
        if states.is_empty() || deleted.is_empty() {
            return Ok(Some(states.to_vec()));
        }
        let count = deleted.len() as u64;
        let hints = |unit| self.reader.planned(unit).hints();
        let plan = self.reader.plan.of_selections(deleted.into_iter().map(|(unit, rows)| (unit, rows, hints(unit))));
        let units = plan.units().collect();
        let run = self.over(self.reader.over(Arc::new(plan)), Arc::clone(&self.aggregate), Arc::default());
        let lost = Driver::new(Arc::new(Run { reuses: false, ..run }), units).collect().await;
        let Some(lost) = unless_invalid(lost)? else { return Ok(None) };
        let joined = |batches: &[RecordBatch]| concat_batches(&self.aggregate.schema, batches).ok();
        let rest = joined(states).zip(joined(&lost)).and_then(|(states, lost)| self.aggregate.plan.subtract(&states, &lost));
        Ok(rest.map(|rest| {
            self.reader.meter.count_events("states_subtracted", count);
            (rest.num_rows() > 0).then_some(rest).into_iter().collect()
        }))
    }
}
