//! Cached states that serve a family of statements, which differ in the filters on their keys, use coarser keys, or need only
//! some of the aggregates.
//!
//! 1. The scanner remembers the layouts of recently published states, a fixed number for each table.
//! 2. A scan whose own states are not cached tries to derive them from the states of these layouts (`derive.rs`, `rollup.rs`).
//! 3. If that fails too, and its filter keeps changing on columns with few values, the scan also groups by these columns
//!    (`widen.rs`).
//!
//! A remembered layout only suggests a key to look up. The key contains everything that determines the states, so a wrong guess
//! is just a miss.
//!
//! Tests: `ci/tests/test_derived_states.py`.

mod derive;
mod rollup;
mod widen;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) use self::rollup::Rollup;
pub(crate) use self::widen::Family;
use super::PlannedUnit;
use crate::plan::{ScanPlan, StateLayout};
use crate::reuse::{Digest, KeyWriter, ResultKey};

/// Number of hash buckets in which recently cached aggregates are remembered. Each table maps to one bucket.
const TABLES: usize = 64;
/// Maximum number of aggregates that one hash bucket remembers. The least recently used is dropped first.
const LAYOUTS: usize = 64;
/// Maximum number of similar aggregates whose cached partial states a scan looks up.
const MAX_TRIED: usize = 8;

/// The group keys and functions of the aggregates whose partial states were cached, the most recently used first. Each lock
/// guards one list, and is never held across an await.
pub(super) struct Layouts([Mutex<VecDeque<Arc<Published>>>; TABLES]);

/// An aggregate whose states were published.
pub(super) struct Published {
    layout: Arc<StateLayout>,
    aggregate: Digest,
    /// The name of each column that the aggregate read, and the column's source in the file.
    columns: Vec<(String, KeyWriter)>,
}

impl Layouts {
    pub(super) fn new() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }

    fn of(&self, plan: &ScanPlan) -> MutexGuard<'_, VecDeque<Arc<Published>>> {
        self.0[table_hash(plan) as usize % TABLES].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers the group keys and functions of a row group's partial aggregate, so that similar statements can find its
    /// cached states.
    pub(super) fn add(&self, unit: PlannedUnit<'_>) -> Option<()> {
        let plan = unit.plan;
        let layout = Arc::clone(&plan.aggregate.as_ref()?.layout()?.0);
        let column = |&column: &usize| Some((plan.table.field(column).name().clone(), unit.source(column)?));
        let columns = plan.output.iter().map(column).collect::<Option<_>>()?;
        self.put_first(plan, Arc::new(Published { layout, aggregate: *unit.aggregate_digest()?, columns }));
        Some(())
    }

    pub(super) fn put_first(&self, plan: &ScanPlan, published: Arc<Published>) {
        let mut list = self.of(plan);
        let has_same_names =
            |other: &Published| other.columns.iter().map(|it| &it.0).eq(published.columns.iter().map(|it| &it.0));
        list.retain(|other| other.aggregate != published.aggregate || !has_same_names(other));
        list.truncate(LAYOUTS - 1);
        list.push_front(published);
    }

    /// Returns the remembered aggregates from which a plan's partial states can be derived. Those that can apply the most
    /// conjuncts of the filter come first, and among them those with the fewest group keys.
    pub(super) fn usable_for(&self, plan: &ScanPlan) -> Vec<(Arc<Published>, Rollup)> {
        let list: Vec<_> = self.of(plan).iter().cloned().collect();
        let with_rollup = |published: Arc<Published>| Rollup::new(plan, &published.layout).map(|rollup| (published, rollup));
        let mut serving: Vec<_> = list.into_iter().filter_map(with_rollup).collect();
        serving.sort_by_key(|(published, rollup)| (std::cmp::Reverse(rollup.filters()), published.layout.keys.len()));
        serving.truncate(MAX_TRIED);
        serving
    }
}

impl Published {
    /// Returns the cache key of this aggregate's states for `unit`, ignoring the row group's conjuncts whose bits are set in
    /// `left_out`.
    pub(super) fn key(&self, unit: PlannedUnit<'_>, left_out: u64) -> Option<ResultKey> {
        // A plan has only the fields that it reads itself. Any other field is likely to be where it was in the earlier file.
        let source = |(name, earlier): &(String, KeyWriter)| match unit.plan.table.fields().find(name) {
            Some((column, _)) => unit.source(column),
            None => Some(earlier.clone()),
        };
        unit.states_key_of(&self.aggregate, self.columns.iter().map(source), left_out)
    }
}

/// Hashes the names of a table's columns. The hash identifies the table, because a partial scan names only some files and the
/// snapshot changes.
fn table_hash(plan: &ScanPlan) -> u64 {
    plan.snapshot.schema.fields().iter().fold(0, |hash, field| xxh3_64_with_seed(field.name().as_bytes(), hash))
}
