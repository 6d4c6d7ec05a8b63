//! Decides whether a statement runs on one node or on all.
//!
//! By default, the CPU time of operators decides. Scans are left out, because they run at the owners either way, and their time
//! depends on what is cached. The first run of a *shape* follows an estimate, and the second may try the other place. Later runs
//! take place where the busiest node spent less time.

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::physical_expr::ScalarFunctionExpr;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::EmissionType;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::output_size::returns_much;
use flightcache_datafusion::spread;
use flightcache_guard::exempt;
use lru::LruCache;
use parking_lot::Mutex;

use super::Plan;
use super::reports::Reports;
use crate::LARGE_SCAN_BYTES;

const MAX_SHAPES: NonZeroUsize = NonZeroUsize::new(4 << 10).unwrap();
/// The first run of a shape is distributed if a scan is expected to return this many bytes.
const MANY_BYTES: u64 = 32 << 20;
/// CPU time that distribution must be able to save, and the further time for each exchange, which becomes a stage.
const MIN_SAVING: Duration = Duration::from_millis(10);
const MIN_SAVING_PER_STAGE: Duration = Duration::from_millis(3);
/// A smaller scan has few row groups, which spread unevenly. If all scans are that small, `MIN_SAVING_IF_SMALL` applies.
const SMALL_SCAN_BYTES: u64 = 4 << 20;
const MIN_SAVING_IF_SMALL: Duration = Duration::from_secs(1);
/// A scan gets a single task if the statement's largest scan is this many times as large.
const MINOR_SCAN_FACTOR: u64 = 64;
/// A shape is not tried on one node if its stages keep a node busy for longer than this, as that trial would be too slow.
const MAX_TRIAL: Duration = Duration::from_secs(5);
/// A statement that returns rows early cannot run again if it lacks memory. So it is tried on one node only if this multiple of
/// its largest scan fits there.
const TRIAL_MEMORY_FACTOR: u64 = 4;
/// Stages must cut the time to this share, because they also cost time on the threads of the network.
const MAX_SPREAD_SHARE: f64 = 0.9;
/// The time that is recorded for a run that lacked memory.
const LACKED_MEMORY: Duration = Duration::MAX;

/// What the runs of a statement have in common if they differ only in the constants of their filters.
#[derive(Default)]
pub(super) struct Shape {
    hasher: DefaultHasher,
    exchanges: u32,
    /// Bytes that the largest scan reads.
    pub(super) scan_bytes: u64,
    subquery_bytes: u64,
}

impl Shape {
    pub(super) fn of(plan: &Plan) -> Self {
        let mut shape = Self::default();
        shape.add(plan);
        // A day and a year of the same table are different shapes.
        shape.scan_bytes.checked_ilog(4).hash(&mut shape.hasher);
        shape.scan_bytes = shape.scan_bytes.max(shape.subquery_bytes);
        shape
    }

    fn add(&mut self, plan: &Plan) {
        // A run replaces its subqueries by their values, and `EXPLAIN` does not.
        if plan.is::<ScalarSubqueryExec>() {
            self.subquery_bytes =
                plan.children()[1..].iter().map(|it| Self::of(it).scan_bytes).fold(self.subquery_bytes, u64::max);
            return self.add(plan.children()[0]);
        }
        if plan.is::<RepartitionExec>() || plan.is::<CoalescePartitionsExec>() {
            self.exchanges += 1;
        } else {
            (plan.name(), plan.fetch().map(usize::checked_ilog10), spread::shape(&**plan)).hash(&mut self.hasher);
            plan.schema().fields().iter().for_each(|field| field.name().hash(&mut self.hasher));
            let _visited = plan.apply_expressions(&mut |expr| {
                expr.apply(|part| {
                    part.downcast_ref::<ScalarFunctionExpr>().inspect(|call| call.name().hash(&mut self.hasher));
                    Ok(TreeNodeRecursion::Continue)
                })
            });
        }
        self.scan_bytes = self.scan_bytes.max(spread::size(&**plan).map_or(0, |size| size.bytes));
        plan.children().into_iter().for_each(|child| self.add(child));
    }
}

/// The CPU time of the busiest node in earlier runs of a shape.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Times {
    here: Option<Duration>,
    spread: Option<Duration>,
}

impl Times {
    /// Returns whether the next run should use all `nodes`, or `None` before the first run.
    fn favour_stages(self, nodes: u32, min_saving: Duration, is_trial_safe: bool) -> Option<bool> {
        let is_worthwhile = |share: Duration| share.saturating_mul(nodes.saturating_sub(1)) >= min_saving;
        Some(match (self.here, self.spread) {
            (None, None) => return None,
            (Some(LACKED_MEMORY), _) => true,
            (Some(here), None) => is_worthwhile(here / nodes),
            (None, Some(spread)) => (spread > MAX_TRIAL || !is_trial_safe) && spread != LACKED_MEMORY,
            (Some(here), Some(spread)) => spread < here.mul_f64(MAX_SPREAD_SHARE) && is_worthwhile(spread),
        })
    }

    /// Adds a run. Once both times are known, only a change by a factor of two counts, so that noise moves no statement.
    fn add(&mut self, is_spread: bool, time: Duration) {
        let is_settled = self.here.is_some() && self.spread.is_some();
        let known = if is_spread { &mut self.spread } else { &mut self.here };
        if !known.is_some_and(|known| is_settled && time > known / 2 && time / 2 < known) {
            *known = Some(time);
        }
    }

    /// Adds a run that was cut short, unless it shows nothing new. It is assumed to have been half done.
    fn add_unfinished(&mut self, is_spread: bool, time: Duration) {
        let known = if is_spread { &mut self.spread } else { &mut self.here };
        if *known < Some(time) {
            *known = Some(time.saturating_mul(2));
        }
    }
}

/// Why a statement runs where it does. `EXPLAIN` shows it. A number is the value of `sql_one_node`, if that decides.
#[derive(Clone, Copy)]
pub(super) enum Reason {
    ReadsLittle(Option<u64>),
    ReturnsLittle(Option<u64>),
    ReturnsMuch(Option<u64>),
    Measured(Times),
    Other(&'static str),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = |fixed: Option<u64>| match fixed {
            Some(bytes) => format!("sql_one_node ({})", ByteSize(bytes)),
            None => ByteSize(MANY_BYTES).to_string(),
        };
        let took = |time: Option<Duration>| match time {
            None => "have not run".to_owned(),
            Some(LACKED_MEMORY) => "lacked memory".to_owned(),
            Some(time) => format!("took {} ms of CPU time", time.as_millis()),
        };
        match *self {
            Self::ReadsLittle(bytes) => write!(f, "no scan reads as much as {}", limit(bytes)),
            Self::ReturnsLittle(bytes) => write!(f, "no scan is expected to return as much as {}", limit(bytes)),
            Self::ReturnsMuch(bytes) => write!(f, "a scan is expected to return at least {}", limit(bytes)),
            Self::Measured(Times { here, spread }) => {
                let node = if spread.is_some() { "the busiest of " } else { "" };
                write!(f, "its operators {} on one node, and {} on {node}all nodes", took(here), took(spread))
            }
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

/// The times of the recent shapes. The lock guards map operations only, and is taken within `exempt`.
type History = Arc<Mutex<LruCache<u64, Times>>>;

pub(super) struct Chooser {
    /// The value of `sql_one_node`, or `None` for `auto`, under which CPU time decides.
    fixed_bytes: Option<u64>,
    history: History,
}

impl Chooser {
    pub(super) fn new(fixed_bytes: Option<u64>) -> Self {
        Self { fixed_bytes, history: Arc::new(Mutex::new(LruCache::new(MAX_SHAPES))) }
    }

    /// Returns whether a statement should run on all `nodes`, and why. `plan` is its plan for one node.
    pub(super) fn choose(&self, plan: &Plan, shape: &Shape, nodes: usize, memory_bytes: u64) -> (bool, Reason) {
        let times = exempt(|| self.history.lock().get(&shape.hasher.finish()).copied()).unwrap_or_default();
        let is_small = shape.scan_bytes < SMALL_SCAN_BYTES;
        let min_saving = if is_small { MIN_SAVING_IF_SMALL } else { MIN_SAVING + MIN_SAVING_PER_STAGE * shape.exchanges };
        let bytes = self.fixed_bytes.unwrap_or(MANY_BYTES);
        let is_trial_safe =
            plan.properties().emission_type == EmissionType::Final || shape.scan_bytes <= memory_bytes / TRIAL_MEMORY_FACTOR;
        match times.favour_stages(nodes.max(1) as u32, min_saving, is_trial_safe) {
            Some(is_spread) if is_spread || !is_small => (is_spread, Reason::Measured(times)),
            _ if shape.scan_bytes < bytes => (false, Reason::ReadsLittle(self.fixed_bytes)),
            // A threshold of 0 or 1 byte distributes every statement, however little its scans return.
            _ if bytes <= 1 || returns_much(plan, bytes) => (true, Reason::ReturnsMuch(self.fixed_bytes)),
            _ => (false, Reason::ReturnsLittle(self.fixed_bytes)),
        }
    }

    /// Returns the size from which a scan of a distributed statement gets a task on each node.
    pub(super) fn large_scan_bytes(&self, shape: &Shape) -> u64 {
        let minor = (shape.scan_bytes / MINOR_SCAN_FACTOR).clamp(SMALL_SCAN_BYTES, LARGE_SCAN_BYTES);
        self.fixed_bytes.unwrap_or(minor.min(shape.scan_bytes / 2))
    }

    /// Starts to measure a run, if time decides.
    pub(super) fn timed(&self, shape: &Shape, meter: &Arc<ScanMeter>) -> Option<TimedRun> {
        self.fixed_bytes.is_none().then(|| TimedRun {
            history: Arc::clone(&self.history),
            shape: shape.hasher.finish(),
            before: ScanMeter::as_ref(meter).used_by_jobs(),
            meter: Arc::clone(meter),
            reports: None,
            outcome: Outcome::Unfinished,
        })
    }
}

enum Outcome {
    /// The run was cancelled, timed out or failed.
    Unfinished,
    Finished,
    LackedMemory,
}

/// The measurement of one run, which is recorded when it is dropped.
pub(crate) struct TimedRun {
    history: History,
    shape: u64,
    before: Duration,
    meter: Arc<ScanMeter>,
    reports: Option<Arc<Reports>>,
    outcome: Outcome,
}

impl TimedRun {
    pub(super) fn in_stages(mut self, reports: Arc<Reports>) -> Self {
        self.reports = Some(reports);
        self
    }

    pub(crate) fn finish(mut self) {
        self.outcome = Outcome::Finished;
    }

    pub(crate) fn lacked_memory(mut self) {
        self.outcome = Outcome::LackedMemory;
    }
}

impl Drop for TimedRun {
    fn drop(&mut self) {
        let own = ScanMeter::as_ref(&self.meter).used_by_jobs().saturating_sub(self.before);
        let time = own.max(self.reports.as_deref().map_or_default(Reports::longest_time));
        let is_spread = self.reports.is_some();
        exempt(|| {
            let mut history = self.history.lock();
            let times = history.get_or_insert_mut(self.shape, Times::default);
            match self.outcome {
                Outcome::Unfinished if time < MIN_SAVING => {}
                Outcome::Unfinished => times.add_unfinished(is_spread, time),
                Outcome::Finished => times.add(is_spread, time),
                Outcome::LackedMemory => times.add(is_spread, LACKED_MEMORY),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_MEMORY: u64 = u64::MAX;

    /// Returns the number of nodes for each run, given the milliseconds that it would take on one node and on three.
    fn nodes_of(is_estimated_large: bool, runs: &[[u64; 2]]) -> Vec<usize> {
        let mut times = Times::default();
        let run = |millis: &[u64; 2]| {
            let is_spread = times.favour_stages(3, Duration::from_millis(20), true).unwrap_or(is_estimated_large);
            let millis = millis[usize::from(is_spread)];
            times.add(is_spread, if millis == NO_MEMORY { LACKED_MEMORY } else { Duration::from_millis(millis) });
            if is_spread { 3 } else { 1 }
        };
        runs.iter().map(run).collect()
    }

    #[test]
    fn the_choice_settles_within_two_runs() {
        for (is_estimated_large, millis, expected) in [
            (false, [29, 10], [1, 1, 1, 1]),
            (false, [900, 400], [1, 3, 3, 3]),
            (false, [900, 901], [1, 3, 1, 1]),
            (true, [900, 400], [3, 1, 3, 3]),
            (true, [900, 901], [3, 1, 1, 1]),
            (true, [60_000, 20_000], [3, 3, 3, 3]),
            (false, [NO_MEMORY, 5], [1, 3, 3, 3]),
            (true, [900, NO_MEMORY], [3, 1, 1, 1]),
            (true, [NO_MEMORY; 2], [3, 1, 3, 3]),
        ] {
            assert_eq!(nodes_of(is_estimated_large, &[millis; 4]), expected, "{millis:?}");
        }
    }

    #[test]
    fn a_trial_is_neither_risked_nor_repeated_after_a_timeout() {
        let mut times = Times { here: None, spread: Some(Duration::from_millis(400)) };
        assert_eq!([false, true].map(|is_safe| times.favour_stages(3, MIN_SAVING, is_safe)), [Some(true), Some(false)]);
        times.add_unfinished(false, Duration::from_millis(410));
        times.add_unfinished(true, Duration::from_millis(390));
        assert_eq!(times.favour_stages(3, MIN_SAVING, true), Some(true));
    }

    #[test]
    fn a_change_moves_a_statement_and_noise_does_not() {
        assert_eq!(nodes_of(false, &[[500, 400], [500, 400], [500, 600], [500, 900], [500, 900]]), [1, 3, 3, 3, 1]);
        assert_eq!(nodes_of(false, &[[500, 200], [500, 200], [3, 5], [3, 5], [3, 5]]), [1, 3, 3, 1, 1]);
    }
}
