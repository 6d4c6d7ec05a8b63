//! Selects the rows of a row group that are not deleted and match the filter, reusing cached masks where possible.
//!
//! A mask covers the conjuncts that have a canonical form. Hints of joins and top-k, and volatile conjuncts, are evaluated on top
//! of the mask. If none of its conjuncts can fail, the mask covers deleted rows too, and so outlasts deletes.
//!
//! | the scan | its mask is published |
//! |---|---|
//! | has only such conjuncts, and neither an aggregate nor a limit | at once, since it is computed anyway |
//! | has other conjuncts | on the second request. It is extra work, since a selective hint would leave few rows to evaluate |
//! | has an aggregate or a limit | on the second request. A repeated aggregate finds its states, and needs no mask |
//! | has an index that leaves few rows | never. Testing those rows is as quick |
//! | has a filter whose columns do not fit in memory | never. Each window is filtered just before it is read |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::buffer::BooleanBuffer;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_piece::Selection;
use flightcache_proto::{Error, ErrorKind, Populate, Result};

use super::filter::Unfiltered;
use super::indexes::Indexes;
use super::reuse_keys::PlannedUnit;
use crate::chunks::{Demand, RowGroupRef, Store};
use crate::filter::{Conjunct, count_pruned};
use crate::footers::FooterCache;
use crate::plan::ScanPlan;
use crate::reuse::{Kept, Mask, Publisher, ResultCache, ResultKind, Reuse};

/// A cached filter mask, with the object store reads that computing it would need without a cache.
type KeptMask = (Mask, Demand);

/// The rows of a row group that are left to read.
pub(super) struct Selected {
    pub(super) rows: Selection,
    /// The later rows that are not filtered yet, if the filter is evaluated one range of rows at a time.
    unfiltered: Option<Unfiltered>,
}

impl Selected {
    pub(super) fn only(rows: Selection) -> Self {
        Self { rows, unfiltered: None }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.rows.is_empty() && self.unfiltered.as_ref().is_none_or(|rest| rest.rows.is_empty())
    }
}

impl<'a> PlannedUnit<'a> {
    /// Finds the row group `group` in the plan's object with the index `object`.
    pub(super) fn find(plan: &'a ScanPlan, object: usize, group: &RowGroupRef) -> Result<Self> {
        let object = &plan.objects[object];
        let planned = &object.row_groups;
        // A ticket may name row groups in any order.
        let at = planned.binary_search_by_key(&group.row_group, |planned| planned.number).ok();
        let at = at.or_else(|| planned.iter().position(|planned| planned.number == group.row_group));
        let at = at.ok_or_else(|| Error::internal("a row group is read that is not in the plan"))?;
        Ok(Self { plan, object, row_group: &planned[at] })
    }
}

/// Finds the rows of a row group that match a filter.
pub(super) struct RowSelector {
    pub(super) indexes: Arc<Indexes>,
    pub(super) footers: Arc<FooterCache>,
    pub(super) store: Arc<Store>,
    pub(super) results: Arc<ResultCache>,
    pub(super) metrics: Arc<Metrics>,
}

impl RowSelector {
    /// Returns the rows of a row group that are not deleted and match the plan's filter. Counts the row group as read.
    pub(super) async fn selected_rows(&self, plan: &ScanPlan, object: usize, group: &RowGroupRef) -> Result<Selected> {
        let unit = PlannedUnit::find(plan, object, group)?;
        self.rows_matching(unit, unit.conjuncts().cloned().collect(), group).await
    }

    /// Returns the rows of a row group that match `conjuncts`. These must be the plan's filter conditions for that row group,
    /// either with or without the optional dynamic filters.
    pub(super) async fn rows_matching(
        &self,
        unit: PlannedUnit<'_>,
        conjuncts: Vec<Arc<Conjunct>>,
        group: &RowGroupRef,
    ) -> Result<Selected> {
        group.meter.row_groups.fetch_add(1, Ordering::Relaxed);
        let columns: Vec<usize> = conjuncts.iter().flat_map(|conjunct| conjunct.columns()).copied().collect();
        let mut selected = Selected::only(Selection::all(0));
        if self.store.pages.needs_windows(group, &unit.object.file_columns(&columns), 0) {
            selected.unfiltered = Some(self.unfiltered(&conjuncts, unit, unit.live(), group).await?);
            self.select_more(&mut selected, unit, group).await?;
        } else {
            let mask = if conjuncts.is_empty() { unit.live() } else { Some(self.mask(unit, &conjuncts, group).await?) };
            selected.rows = mask.map_or_else(|| Selection::all(group.rows()), Selection::matching);
        }
        if selected.rows.is_empty() {
            count_pruned(&self.metrics, 1, &group.meter);
        }
        group.keep_only(&unit.object.file_columns(&unit.plan.output));
        Ok(selected)
    }

    /// Evaluates the filter on further ranges of the row group, until a row matches or the row group ends.
    pub(super) async fn select_more(&self, selected: &mut Selected, unit: PlannedUnit<'_>, group: &RowGroupRef) -> Result<()> {
        while selected.rows.is_empty()
            && let Some(rest) = selected.unfiltered.as_mut().filter(|rest| !rest.rows.is_empty())
        {
            selected.rows = Selection::matching(self.next_matching(rest, unit, group).await?);
        }
        Ok(())
    }

    /// Returns the cached filter mask of a row group if it selects no row. The row group is then counted as pruned, and need
    /// not be opened.
    pub(super) fn empty_mask(&self, unit: PlannedUnit<'_>, request: u64, meter: &ScanMeter) -> Option<Kept<KeptMask>> {
        let key = self.results.is_on().then(|| unit.mask_key()).flatten()?;
        let mask = self.results.get::<KeptMask>(&key, request).filter(|mask| mask.0.is_empty())?;
        self.count_mask(unit, &mask, meter);
        meter.row_groups.fetch_add(1, Ordering::Relaxed);
        count_pruned(&self.metrics, 1, meter);
        Some(mask)
    }

    async fn mask(&self, unit: PlannedUnit<'_>, conjuncts: &[Arc<Conjunct>], group: &RowGroupRef) -> Result<BooleanBuffer> {
        let Some(key) = (self.results.is_on() && !unit.has_few_candidates()).then(|| unit.mask_key()).flatten() else {
            return self.matching(conjuncts, unit, unit.live(), group).await;
        };
        let (keyed, others): (Vec<_>, Vec<_>) = conjuncts.iter().cloned().partition(|conjunct| conjunct.canonical().is_some());
        let is_kept_at_once = others.is_empty() && unit.plan.aggregate.is_none() && unit.plan.request.limit.is_none();
        let found = if group.populate == Populate::Auto && (is_kept_at_once || self.results.sightings().note(&key)) {
            self.results.look_up::<KeptMask>(&key, group.request).await
        } else {
            self.results.get(&key, group.request).map_or(Reuse::Compute(Publisher::unwanted()), Reuse::Hit)
        };
        let live = unit.live();
        let of_live = |bits: BooleanBuffer| live.iter().fold(bits, |bits, live| &bits & live);
        let publisher = match found {
            Reuse::Hit(mask) => {
                self.count_mask(unit, &mask, &group.meter);
                self.store.usage.count_reuse(&group.tally, group.record.as_deref(), &mask.1);
                let bits = mask.0.bits(group.rows());
                // Release the cached mask, so that its memory can be reclaimed. The next step loads more columns, and may have
                // to wait for memory.
                drop(mask);
                return self.narrowed(of_live(bits), &others, unit, group).await;
            }
            Reuse::Compute(publisher) if publisher.is_wanted() => publisher,
            Reuse::Compute(_) => return self.matching(conjuncts, unit, unit.live(), group).await,
        };
        match self.matching(&keyed, unit, unit.live().filter(|_| !unit.has_mask_of_all_rows()), group).await {
            Ok(bits) => {
                let mask = Mask::of(&bits);
                let demand = group.tally.demand();
                let weight_bytes = mask.weight_bytes() + demand.weight_bytes();
                publisher.publish((mask, demand), weight_bytes);
                self.narrowed(of_live(bits), &others, unit, group).await
            }
            // To get a cacheable result, only some of the filter's conditions were evaluated. They may have failed on a row
            // that the other conditions remove. Caching must not make a scan fail, so retry with all conditions.
            Err(error) if error.kind == ErrorKind::InvalidRequest && !others.is_empty() => {
                publisher.bypass();
                self.matching(conjuncts, unit, unit.live(), group).await
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the rows of `bits` that also match `conjuncts`.
    async fn narrowed(
        &self,
        bits: BooleanBuffer,
        conjuncts: &[Arc<Conjunct>],
        unit: PlannedUnit<'_>,
        group: &RowGroupRef,
    ) -> Result<BooleanBuffer> {
        if conjuncts.is_empty() || bits.count_set_bits() == 0 {
            return Ok(bits);
        }
        self.matching(conjuncts, unit, Some(bits), group).await
    }

    fn count_mask(&self, unit: PlannedUnit<'_>, mask: &Kept<KeptMask>, meter: &ScanMeter) {
        self.results.count_reuse(ResultKind::Mask, meter);
        if mask.mark_reused() {
            self.settle_inputs(unit, &[]);
        }
    }

    /// Marks the chunks from which a cached result was computed as reused. These are the chunks of the filter's columns and of
    /// `columns`. Called when the result is first reused.
    ///
    /// A chunk is converted to a faster encoding and written to disk only once it is reused. A cached result avoids reading its
    /// chunks again, so without this call they would stay slow for other queries.
    pub(super) fn settle_inputs(&self, unit: PlannedUnit<'_>, columns: &[usize]) {
        let keyed = unit.conjuncts().filter(|conjunct| conjunct.canonical().is_some());
        let columns: Vec<usize> = keyed.flat_map(|conjunct| conjunct.columns()).chain(columns).copied().collect();
        self.store.encoder.settle_resident(&unit.object.footer, unit.row_group.number, &unit.object.file_columns(&columns));
    }
}
