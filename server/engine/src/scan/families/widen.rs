//! Decides when the columns of a filter become group keys.
//!
//! A conjunct *varies* if the same aggregate was requested with another conjunct on the same columns. A row group is then
//! aggregated without that conjunct, and is also grouped by the conjunct's columns, provided that:
//!
//! - the footer promises few enough groups;
//! - all remaining conjuncts were requested before. Otherwise the wider states would not be requested again either;
//! - if a remaining conjunct varies too, an earlier statement has wanted the same wider states. A constant may recur by chance;
//! - no attempt at these states has found too many groups, and the statement's states leave room for other results.

use std::sync::atomic::{AtomicIsize, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::table_hash;
use crate::plan::{Aggregate, Conjunct, Footer, ScanPlan, distinct_values};
use crate::reuse::ResultCache;
use crate::scan::aggregate::MAX_EXCESS_BYPASSES;
use crate::scan::reused_states::ROWS_PER_STATE;
use crate::scan::{PlannedUnit, Scanner};

/// Maximum ratio of the product of the keys' distinct counts to the number of rows. It exceeds 1 because most combinations are
/// rare and the estimates are too high.
const SPARSENESS: u64 = 2;
/// One statement's partial aggregates that are also grouped by filter columns may take the result cache's capacity divided by
/// this number. Larger states would evict each other whenever a dashboard's filter changes.
const SHARE_DIVISOR: u64 = 2;

/// The state that the scans of one statement share: the history of its filter, and the counters of the partial aggregates that
/// it also groups by filter columns.
#[derive(Default)]
pub(crate) struct Family {
    /// A hash of the statement without its filter.
    statement: u64,
    /// The history of each conjunct of the filter.
    conjuncts: Vec<History>,
    /// The wider aggregates by the hash of their added columns and remaining conjuncts. `None` marks an aggregate that is not to
    /// be computed. The lock is held during planning, so that a statement records each aggregate once.
    wider: Mutex<Vec<(u64, Option<Arc<Aggregate>>)>>,
    /// Number of row groups that had too many groups to cache when also grouped by filter columns, minus the number that were
    /// cached.
    pub(in crate::scan) excess_bypasses: Arc<AtomicIsize>,
    /// Bytes of the computed or reused partial aggregates that are also grouped by filter columns.
    pub(in crate::scan) bytes: AtomicU64,
    /// Number of rows for which the statement has wanted to add filter columns to the group keys.
    pub(in crate::scan) rows: AtomicU64,
}

#[derive(Clone, Copy, Default)]
struct History {
    is_new: bool,
    varies: bool,
}

impl Family {
    /// Returns the state that all scans of the statement of `unit` share. The first call records that the statement's filter
    /// was seen.
    pub(in crate::scan) fn of<'a>(unit: PlannedUnit<'a>, results: &ResultCache) -> Option<&'a Arc<Self>> {
        let plan = unit.plan;
        let predicate = plan.predicate.as_ref()?;
        let conjuncts = predicate.conjuncts();
        let digest = unit.aggregate_digest()?;
        Some(predicate.family.get_or_init(|| {
            let statement = with_names(plan, xxh3_64_with_seed(digest, table_hash(plan)), &plan.output);
            let sightings = results.sightings();
            let filtered = conjuncts.iter().map(|conjunct| with_names(plan, statement, conjunct.columns()));
            // Two conjuncts of this filter may have the same columns, so all are looked up before any is noted.
            let filtered: Vec<_> = filtered.map(|hash| (hash, sightings.contains(hash))).collect();
            let history = |(conjunct, (columns, were_filtered)): (&Arc<Conjunct>, (u64, bool))| {
                let Some(canonical) = conjunct.canonical() else { return History { is_new: true, varies: false } };
                sightings.note(columns);
                let is_new = !sightings.note(xxh3_64_with_seed(canonical, columns));
                let varied = xxh3_64_with_seed(&[], columns);
                if is_new && were_filtered {
                    sightings.note(varied);
                }
                History { is_new, varies: sightings.contains(varied) }
            };
            let conjuncts = conjuncts.iter().zip(filtered).map(history).collect();
            Arc::new(Self { statement, conjuncts, ..Self::default() })
        }))
    }

    /// Returns whether the statement has a conjunct that was not requested before.
    pub(in crate::scan) fn has_new_conjunct(&self) -> bool {
        self.conjuncts.iter().any(|history| history.is_new)
    }

    /// Returns whether further row groups of the statement should be widened.
    pub(in crate::scan) fn is_hopeful(&self, results: &ResultCache) -> bool {
        self.excess_bypasses.load(Ordering::Relaxed) < MAX_EXCESS_BYPASSES
            && self.bytes.load(Ordering::Relaxed) <= results.capacity_bytes() / SHARE_DIVISOR
    }

    /// Records the groupings by filter columns that this statement has abandoned, so that later statements do not attempt them.
    pub(in crate::scan) fn note_failures(&self, results: &ResultCache) {
        if self.excess_bypasses.load(Ordering::Relaxed) >= MAX_EXCESS_BYPASSES {
            for (hash, _) in self.wider.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                results.sightings().note(failure(*hash));
            }
        }
    }

    /// Returns a row group's aggregate with filter columns added to its group keys, and the table columns that it reads.
    /// Returns `None` if the row group should be aggregated as requested.
    pub(in crate::scan) fn widen(
        &self,
        unit: PlannedUnit<'_>,
        footer: &Footer,
        scanner: &Scanner,
    ) -> Option<(Arc<Aggregate>, Vec<usize>)> {
        let plan = unit.plan;
        let keys = plain_keys(plan)?;
        let added = self.added_keys(unit, footer, &keys)?;
        let columns: Vec<usize> =
            plan.output.iter().chain(added.iter().filter(|it| !plan.output.contains(it))).copied().collect();
        let mut hash = with_names(plan, xxh3_64_with_seed(plan.request.url.as_bytes(), self.statement), &added);
        let mut may_recur_by_chance = false;
        for (at, conjunct) in unit.numbered_conjuncts().filter(|(_, conjunct)| !conjunct.is_hint()) {
            if !conjunct.columns().iter().all(|column| added.contains(column) || keys.contains(column)) {
                hash ^= xxh3_64_with_seed(conjunct.canonical()?, self.statement);
                may_recur_by_chance |= self.conjuncts.get(at)?.varies;
            }
        }
        let mut wider = self.wider.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, known)) = wider.iter().find(|(other, _)| *other == hash) {
            return Some((known.clone()?, columns));
        }
        let sightings = scanner.results.sightings();
        let is_wanted = (!may_recur_by_chance || sightings.note(hash)) && !sightings.contains(failure(hash));
        let names = added.iter().map(|&column| plan.table.field(column).name());
        let planned =
            || plan.aggregate.as_ref()?.with_keys(names, &plan.table.project(&columns).ok()?, &scanner.catalog.aggregates);
        let aggregate = is_wanted.then(planned).flatten();
        wider.push((hash, aggregate.clone()));
        Some((aggregate?, columns))
    }

    /// Returns the additional columns to group by, sorted by name. The list is empty if the varying conjuncts read only key
    /// columns.
    fn added_keys(&self, unit: PlannedUnit<'_>, footer: &Footer, keys: &[usize]) -> Option<Vec<usize>> {
        let plan = unit.plan;
        let mut varying = Vec::new();
        for (at, conjunct) in unit.numbered_conjuncts().filter(|(_, conjunct)| !conjunct.is_hint()) {
            let history = self.conjuncts.get(at)?;
            if history.varies && conjunct.uses().is_some() {
                varying.push((history.is_new, conjunct.columns()));
            } else if history.is_new {
                return None;
            }
        }
        let max_values = unit.row_group.file_rows / ROWS_PER_STATE as u64;
        let max_groups = SPARSENESS * unit.row_group.file_rows;
        let values = |&column: &usize| distinct_values(footer, &unit.object.columns[column], unit.row_group.number);
        let few_values = |column: &usize| values(column).filter(|values| *values <= max_values);
        let groups_of = |columns: &[usize]| columns.iter().try_fold(1_u64, |groups, it| groups.checked_mul(few_values(it)?));
        // The footer cannot count the values of computed keys. If they make too many groups, the attempt shows that.
        let mut groups = groups_of(&keys.iter().copied().filter(|key| values(key).is_some()).collect::<Vec<_>>())?;
        varying.sort_by_cached_key(|(is_new, columns)| (!is_new, groups_of(columns)));
        let mut added = None::<Vec<usize>>;
        for (is_new, columns) in varying {
            let is_known = |column: &usize| keys.contains(column) || added.iter().flatten().any(|it| it == column);
            let more: Vec<usize> = columns.iter().copied().filter(|column| !is_known(column)).collect();
            match groups_of(&more).and_then(|more| groups.checked_mul(more)).filter(|all| *all <= max_groups) {
                Some(all) => {
                    groups = all;
                    added.get_or_insert_default().extend(more);
                }
                None if is_new => return None,
                None => {}
            }
        }
        added.as_mut()?.sort_unstable_by_key(|&column| plan.table.field(column).name());
        added
    }
}

fn with_names(plan: &ScanPlan, seed: u64, columns: &[usize]) -> u64 {
    columns.iter().fold(seed, |hash, &column| xxh3_64_with_seed(plan.table.field(column).name().as_bytes(), hash))
}

/// Returns the hash under which the cache records that the aggregate `wider`, which also groups by filter columns, has too many
/// groups.
fn failure(wider: u64) -> u64 {
    xxh3_64_with_seed(b"failed", wider)
}

/// Returns the table columns that a plan's aggregate groups by directly, without truncating their values.
fn plain_keys(plan: &ScanPlan) -> Option<Vec<usize>> {
    let held = plan.aggregate.as_ref()?.layout()?.0.keys.iter().filter_map(|(_, holds)| holds.as_ref());
    held.filter(|it| it.grain.is_none()).map(|it| plan.table.index_of(&it.name).ok()).collect()
}
