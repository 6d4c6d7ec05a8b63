//! Generic plans: physical plans that are built once and reused for all constants of a statement's filters.
//!
//! 1. `split.rs` removes the comparisons of columns with constants from a statement's plan. In that plan, views are inlined with
//!    their barriers, and the caller's roles and claims are values. So the remaining plan, the *rest*, determines the operators.
//! 2. If the recent runs of the same rest were small, the rest is planned once more as a [`GenericPlan`], in one partition.
//! 3. Each later run opens its table as usual, and binds the generic plan to a scan with its own files and comparisons.
//!
//! Any other run is planned for its specific values, as is every statement with more than one scan.
//!
//! Tests: `ci/tests/test_shapes.py`.

mod split;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::DataType;
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::{CachedTable, GenericPlan, OnlyScan, to_datafusion};
use flightcache_dialect::walk::for_each_subexpression;
use flightcache_guard::exempt;
use parking_lot::Mutex;

use self::split::Split;
use super::PlannedStatement;
use super::analysed::{plan_bytes, with_sources};
use super::cache::PlanCache;
use super::sessions::{Spilling, StatementState};

/// Maximum number of rows or partial aggregates that a scan may return for its execution to count as *small*. Small executions
/// can use a cached single-threaded plan, because one thread processes this many rows in milliseconds.
const MAX_SMALL_ROWS: usize = 32 << 10;
/// Limits how much a statement's input may grow before its cached physical plan is no longer used. That plan suits only scans
/// that return few rows. It is reused while the input is less than this many times the largest input that has returned few rows
/// so far.
const MAX_GROWTH: u64 = 8;
/// Number of row groups per scan partition. The scan's number of row groups is estimated from recent executions. Within a
/// partition, the cache reads eight row groups in parallel.
const ROW_GROUPS_PER_PARTITION: u64 = 16;
/// After a statement's scan has returned many rows, its cached physical plan is not used until this many executions have
/// returned few rows.
const RUNS_AFTER_LARGE: u32 = 8;

pub(super) type GenericPlans = PlanCache<Key, Arc<Mutex<Entry>>>;

#[derive(PartialEq, Eq, Hash)]
pub(super) struct Key {
    rest: LogicalPlan,
    /// The types of the literals in `rest`. They are part of the key because the equality of literals ignores time zones.
    literal_types: Vec<DataType>,
    compared_columns: BTreeSet<usize>,
    urls: Vec<String>,
    context: String,
}

/// A cache entry for statements that differ only in filter constants: their execution history and their reusable physical plan.
/// The entry's lock guards only these fields, and is taken within `exempt`.
#[derive(Clone, Default)]
pub(super) struct Entry {
    history: History,
    plan: Option<Arc<GenericPlan>>,
    /// Whether building a reusable physical plan was tried and given up, because the plan cannot be copied or would be slower
    /// than planning for the actual constants.
    is_refused: bool,
}

#[derive(Clone, Copy, Default)]
struct History {
    /// The largest input, in bytes of files, for which the statement's scan has returned only a few rows. It is 0 if no
    /// execution has returned that few rows yet.
    small_bytes: u64,
    runs_to_wait: u32,
    /// A decaying maximum of the number of row groups that an execution reads. The previous value is halved after each
    /// execution.
    row_groups: u64,
    reads_states: bool,
}

impl History {
    fn add(&mut self, file_bytes: u64, output_rows: usize) {
        if output_rows <= MAX_SMALL_ROWS {
            self.small_bytes = self.small_bytes.max(file_bytes);
            self.runs_to_wait = self.runs_to_wait.saturating_sub(1);
        } else {
            self.runs_to_wait = RUNS_AFTER_LARGE;
        }
    }

    fn expects_small_run(self, file_bytes: u64) -> bool {
        self.runs_to_wait == 0 && file_bytes / MAX_GROWTH < self.small_bytes
    }
}

/// A handle for recording an execution's statistics in the plan cache, where they decide whether a plan is reused. A failed or
/// cancelled execution drops the handle, and records nothing.
pub(crate) struct RunReport {
    entry: Arc<Mutex<Entry>>,
    file_bytes: u64,
}

impl RunReport {
    /// Returns this report with the total size of the files that `plan` scans, or `None` unless the plan has exactly one scan.
    /// Call this before the scan's files are grouped for execution.
    pub(super) fn of(self, plan: &Arc<dyn ExecutionPlan>) -> Option<Self> {
        Some(Self { file_bytes: OnlyScan::of(plan)?.file_bytes(), ..self })
    }

    /// Records the statistics of an execution that has completed on this node in the plan cache.
    pub(crate) fn finish(self, scan: &OnlyScan, meter: &ScanMeter) {
        let output_rows = scan.output_rows();
        exempt(|| {
            let history = &mut self.entry.lock().history;
            history.add(self.file_bytes, output_rows);
            history.row_groups = meter.row_groups.load(Ordering::Relaxed).max(history.row_groups / 2);
            history.reads_states = scan.reads_states();
        });
    }
}

impl PlannedStatement {
    /// Builds the physical plan from a *generic plan*, which is cached for all statements that differ only in filter constants,
    /// if such a plan suits this execution.
    ///
    /// Also returns a handle for recording the execution's statistics, or `None` if the statement can never have a generic plan.
    pub(super) async fn generic_operators(
        &self,
        plan: &LogicalPlan,
        state: &StatementState,
    ) -> Result<(Option<Arc<dyn ExecutionPlan>>, Option<RunReport>)> {
        let Some(split) = Split::of(plan) else { return Ok((None, None)) };
        let Some(table) = split.table.downcast_ref::<CachedTable>() else { return Ok((None, None)) };
        let shared = self.entry(&split)?;
        let Entry { history, plan: mut generic, is_refused } = exempt(|| shared.lock().clone());
        let report = Some(RunReport { entry: Arc::clone(&shared), file_bytes: 0 });
        let Some(filters) = (!is_refused && history.expects_small_run(0)).then(|| split.filters(state)).flatten() else {
            return Ok((None, report));
        };
        if generic.is_none() {
            let planned = Box::pin(self.plan_hiding(&split.rest, table, &filters)).await?;
            // These filter constants pruned the whole scan, so this plan cannot be reused. Other constants may leave files to
            // scan, so a later execution may try again.
            if planned.as_ref().is_some_and(|planned| OnlyScan::of(planned).is_none()) {
                return Ok((None, report));
            }
            let planned = planned.as_ref().and_then(GenericPlan::of);
            generic = planned.filter(|generic| generic.reads_states() || !history.reads_states).map(Arc::new);
            exempt(|| *shared.lock() = Entry { history, plan: generic.clone(), is_refused: generic.is_none() });
        }
        let Some(generic) = generic else { return Ok((None, report)) };
        let partitions =
            (history.row_groups.div_ceil(ROW_GROUPS_PER_PARTITION) as usize).clamp(1, state.config().target_partitions());
        let bound = generic.bind(table, &**state, &filters, partitions).await?;
        let bound = bound.filter(|bound| OnlyScan::of(bound).is_none_or(|scan| history.expects_small_run(scan.file_bytes())));
        Ok((bound.inspect(|_| self.scope.planner.operators_reused.inc()), report))
    }

    fn entry(&self, split: &Split) -> Result<Arc<Mutex<Entry>>> {
        let mut literal_types = Vec::new();
        for_each_subexpression(&split.rest, |part| literal_types.extend(part.as_literal().map(ScalarValue::data_type)));
        let key = Key {
            rest: split.rest.clone(),
            literal_types,
            compared_columns: split.compared_columns(),
            urls: self.scope.urls(),
            context: self.scope.caller().plan_context().map_err(to_datafusion)?,
        };
        let plans = &self.scope.planner.generic_plans;
        Ok(plans.get(&key).unwrap_or_else(|| {
            let entry = Arc::default();
            // Estimate the entry's size as twice that of the logical plan in its key, because the physical plan takes about as
            // much memory.
            plans.put(key, Arc::clone(&entry), 2 * plan_bytes(&split.rest));
            entry
        }))
    }

    /// Builds a single-partition physical plan for `rest`, a logical plan from which `filters` were removed. The filters select
    /// the files on which size estimates are based. Errors from reading the table are returned, and any other planning failure
    /// gives `None`.
    async fn plan_hiding(
        &self,
        rest: &LogicalPlan,
        table: &CachedTable,
        filters: &[Arc<dyn PhysicalExpr>],
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        let mut state = self.scope.state(Spilling::AsEstimated, self.now, 1).map_err(to_datafusion)?;
        state.config_mut().options_mut().execution.target_partitions = 1;
        let source = provider_as_source(Arc::new(table.hiding(filters.to_vec())));
        let plan = with_sources(rest.clone(), |_| Ok(Some(Arc::clone(&source))))?;
        let Ok(plan) = state.optimizer().optimize(plan, &*state, |_, _| {}) else { return Ok(None) };
        match state.query_planner().create_physical_plan(&plan, &*state).await {
            Err(error) if matches!(error.find_root(), DataFusionError::External(_)) => Err(error),
            planned => Ok(planned.ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_expected_to_be_small_after_small_ones_of_similar_files() {
        let mut history = History::default();
        assert!(!history.expects_small_run(0));
        history.add(1_000, MAX_SMALL_ROWS);
        assert!(history.expects_small_run(7_999) && !history.expects_small_run(8_000));
        history.add(1_000_000, MAX_SMALL_ROWS + 1);
        for _ in 0..RUNS_AFTER_LARGE {
            assert!(!history.expects_small_run(1));
            history.add(10, 1);
        }
        assert!(history.expects_small_run(7_999) && !history.expects_small_run(8_000));
    }
}
