//! Decides when to *widen* an aggregate by adding the filter's columns to its group keys, so that the cached result can serve
//! other filter values.
//!
//! A conjunct *varies* if the same aggregate was requested with another conjunct on the same columns. A row group is then
//! aggregated without that conjunct, and is also grouped by the conjunct's columns, provided that:
//!
//! - the footer's statistics suggest that there will be few enough groups;
//! - all remaining conjuncts were requested before. Otherwise the wider states would not be requested again either;
//! - if a remaining conjunct varies too, an earlier statement has wanted the same wider states. A constant may recur by chance;
//! - no attempt at these states has found too many groups, and the statement's states leave room for other results.

use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicU64, Ordering};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::table_hash;
use crate::describe::distinct_values;
use crate::filter::Conjunct;
use crate::footers::Footer;
use crate::plan::{Aggregate, ScanPlan};
use crate::reuse::ResultCache;
use crate::scan::Scanner;
use crate::scan::aggregate::MAX_EXCESS_BYPASSES;
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::reused_states::ROWS_PER_STATE;

/// Limits when a row group is also grouped by the filter's columns: the estimated number of groups must be at most this many
/// times the number of rows.
///
/// The factor exceeds 1 because the estimate is too high. It multiplies the distinct counts of all keys, but most combinations
/// of values are rare.
const SPARSENESS: u64 = 2;
/// A statement stops adding filter columns to its group keys once the resulting aggregates exceed `1 / SHARE_DIVISOR` of the
/// result cache. Larger aggregates would evict each other whenever a dashboard's filter changes.
const SHARE_DIVISOR: u64 = 2;

/// Per-statement state for deciding whether to add filter columns to the group keys. It records which filter conditions were
/// seen before, and the outcome for the row groups so far. All scans of the statement share it.
#[derive(Default)]
pub(crate) struct Family {
    /// A hash of the statement without its filter.
    statement: u64,
    /// For each condition of the filter, how it compares with the conditions of earlier statements.
    conjuncts: Vec<History>,
    /// Variants of the statement's aggregate that also group by filter columns, keyed by a hash of the added columns and the
    /// remaining filter. `None` marks a variant that should not be computed. The lock is held while a variant is planned, so
    /// that each is recorded only once.
    wider: Mutex<Vec<(u64, Option<Arc<Aggregate>>)>>,
    /// A score that rises when a row group's wider aggregate cannot be cached or used, and falls by one when it is cached. An
    /// aggregate with far too many groups adds `MAX_EXCESS_BYPASSES` at once. A wider aggregate also groups by the filter's
    /// columns.
    pub(in crate::scan) excess_bypasses: Arc<AtomicIsize>,
    /// Total size in bytes of this statement's partial aggregates that have filter columns as extra group keys, whether they
    /// were computed or reused.
    pub(in crate::scan) bytes: AtomicU64,
    /// Total number of rows in the row groups that were chosen for a wider aggregate. A wider aggregate also groups by the
    /// filter's columns, so that other filters can reuse it.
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
        let family = predicate.family.get_or_init(|| {
            let statement = with_names(plan, xxh3_64_with_seed(digest, table_hash(plan)), &plan.output);
            let sightings = results.sightings();
            let filtered = conjuncts.iter().map(|conjunct| with_names(plan, statement, conjunct.columns()));
            // Check which columns earlier statements filtered on, before recording any column of this statement. Otherwise, in
            // `a > 1 AND a < 5`, the second condition would mistake the first for an earlier statement's filter on `a`.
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
            Box::new(Arc::new(Self { statement, conjuncts, ..Self::default() }))
        });
        family.downcast_ref()
    }

    /// Returns whether the statement's filter has a condition that no earlier statement used.
    pub(in crate::scan) fn has_new_conjunct(&self) -> bool {
        self.conjuncts.iter().any(|history| history.is_new)
    }

    /// Returns whether it is still worthwhile to add filter columns to the group keys for the statement's remaining row groups.
    pub(in crate::scan) fn is_hopeful(&self, results: &ResultCache) -> bool {
        self.excess_bypasses.load(Ordering::Relaxed) < MAX_EXCESS_BYPASSES
            && self.bytes.load(Ordering::Relaxed) <= results.capacity_bytes() / SHARE_DIVISOR
    }

    /// Records that this statement gave up on adding filter columns to its group keys, so that later statements do not try the
    /// same groupings.
    pub(in crate::scan) fn note_failures(&self, results: &ResultCache) {
        if self.excess_bypasses.load(Ordering::Relaxed) >= MAX_EXCESS_BYPASSES {
            for (hash, _) in self.wider.lock().iter() {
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
        let mut wider = self.wider.lock();
        if let Some((_, known)) = wider.iter().find(|(other, _)| *other == hash) {
            return Some((known.clone()?, columns));
        }
        let sightings = scanner.results.sightings();
        let is_wanted = (!may_recur_by_chance || sightings.note(hash)) && !sightings.contains(failure(hash));
        let names = added.iter().map(|&column| plan.table.field(column).name());
        let planned =
            || plan.aggregate.as_ref()?.with_keys(names, &plan.table.project(&columns).ok()?, &scanner.planner.aggregates);
        let aggregate = is_wanted.then(planned).flatten();
        wider.push((hash, aggregate.clone()));
        Some((aggregate?, columns))
    }

    /// Returns the filter columns to add to the group keys, sorted by name. Only conditions that vary between statements are
    /// considered. The list is empty if all their columns are group keys already.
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
        // Leave computed keys out of the estimate, because the footer has no distinct counts for them. If they produce too many
        // groups, that is detected during aggregation.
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

/// Returns the marker hash that records that an aggregate produced too many groups to cache. `wider` is the hash of that
/// aggregate.
fn failure(wider: u64) -> u64 {
    xxh3_64_with_seed(b"failed", wider)
}

/// Returns the table columns that a plan's aggregate groups by directly, without truncating their values.
fn plain_keys(plan: &ScanPlan) -> Option<Vec<usize>> {
    let held = plan.aggregate.as_ref()?.layout()?.0.keys.iter().filter_map(|(_, holds)| holds.as_ref());
    held.filter(|it| it.grain.is_none()).map(|it| plan.table.index_of(&it.name).ok()).collect()
}
