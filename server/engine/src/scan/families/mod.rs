//! Reuses cached partial aggregates across a *family* of similar statements. The statements may filter the group keys
//! differently, group more coarsely, or need only some of the aggregate functions.
//!
//! 1. For each table, the scanner remembers the *layouts* (group keys and functions) of a fixed number of recently cached
//!    aggregates.
//! 2. If a scan's own aggregate is not cached, the scan tries to roll it up from one of those aggregates (`derive.rs`,
//!    `rollup.rs`).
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
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) use self::rollup::Rollup;
pub(super) use self::widen::Family;
use super::reuse_keys::PlannedUnit;
use crate::plan::ScanPlan;
use crate::reuse::{Digest, KeyWriter, ResultKey, StateLayout};

/// Number of hash buckets in which recently cached aggregates are remembered. Each table maps to one bucket.
const TABLES: usize = 64;
/// Maximum number of aggregates that one hash bucket remembers. The least recently used is dropped first.
const LAYOUTS: usize = 64;
/// Maximum number of similar aggregates whose cached partial states a scan looks up.
const MAX_TRIED: usize = 8;

/// The group keys and functions of the aggregates whose partial states were cached, the most recently used first. Each lock
/// guards one list, and is never held across an await.
pub(super) struct Layouts([Mutex<VecDeque<Arc<Published>>>; TABLES]);

/// Describes an aggregate whose partial results were stored in the result cache.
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
        self.0[table_hash(plan) as usize % TABLES].lock()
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

    /// Returns the recently cached aggregates that can be rolled up into the aggregate of `plan`. They are sorted by how many
    /// of the plan's filter conditions can be applied to their groups (most first), and then by their number of group keys
    /// (fewest first).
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
    /// Returns the cache key of this aggregate's partial result for the row group `unit`. The filter conditions in the bit set
    /// `left_out` are omitted from the key.
    pub(super) fn key(&self, unit: PlannedUnit<'_>, left_out: u64) -> Option<ResultKey> {
        // The key includes each input column's position in the file. The current plan knows that position only for the nested
        // fields that it reads. For any other field, assume the position that was recorded with the aggregate.
        let source = |(name, earlier): &(String, KeyWriter)| match unit.plan.table.fields().find(name) {
            Some((column, _)) => unit.source(column),
            None => Some(earlier.clone()),
        };
        unit.states_key_of(&self.aggregate, self.columns.iter().map(source), left_out)
    }
}

/// Identifies a table by a hash of its column names. Files and snapshots cannot serve as its identity, because a partial scan
/// lists only some files, and the snapshot changes over time.
pub(super) fn table_hash(plan: &ScanPlan) -> u64 {
    plan.snapshot.schema.fields().iter().fold(0, |hash, field| xxh3_64_with_seed(field.name().as_bytes(), hash))
}
