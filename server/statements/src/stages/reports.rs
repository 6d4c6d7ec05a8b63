//! What the tasks of a statement report to the node that coordinates it: their CPU time, and the metrics of their operators.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use datafusion::physical_plan::metrics::{Count, Label, Metric, MetricValue, MetricsSet};
use datafusion::physical_plan::{ExecutionPlan, displayable};
use flightcache_guard::exempt;
use parking_lot::Mutex;

/// The trailer in which a node reports the CPU time of the operators that it ran for a call, in microseconds.
pub(super) const TIME_TRAILER: &str = "flightcache-operators-us";
/// The label of the metric that begins each operator of an [`outline`]. Its value is the operator's line in `EXPLAIN`.
const OPERATOR_LABEL: &str = "flightcache_operator";

/// The reports of one statement. They are complete when its stream of rows has ended.
///
/// Each lock guards only its field, and is taken within `exempt`.
#[derive(Debug, Default)]
pub(super) struct Reports {
    times: Mutex<HashMap<String, Duration>>,
    /// The outlines of the tasks on other nodes, each with the number of its stage.
    outlines: Mutex<Vec<(usize, MetricsSet)>>,
    /// The plans of the tasks on this node, for `EXPLAIN ANALYZE`.
    plans: Mutex<Vec<(usize, Arc<dyn ExecutionPlan>)>>,
}

/// The handle through which tasks report. It is weak, because the reports hold the plans of tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Reporter(Weak<Reports>);

impl Reporter {
    fn report(&self, add: impl FnOnce(&Reports)) {
        exempt(|| self.0.upgrade().as_deref().map(add));
    }

    pub(super) fn add_time(&self, node: &str, time: Duration) {
        self.report(|reports| *reports.times.lock().entry(node.to_owned()).or_default() += time);
    }

    /// Keeps the outline among the metrics that a task has sent, if there is one.
    pub(super) fn add_metrics(&self, stage: usize, metrics: &[MetricsSet]) {
        if let Some(outline) = metrics.iter().find(|set| set.iter().next().is_some_and(|first| operator_of(first).is_some())) {
            self.report(|reports| reports.outlines.lock().push((stage, outline.clone())));
        }
    }

    pub(super) fn add_plan(&self, stage: usize, plan: &Arc<dyn ExecutionPlan>) {
        self.report(|reports| reports.plans.lock().push((stage, Arc::clone(plan))));
    }
}

impl Reports {
    pub(super) fn reporter(self: &Arc<Self>) -> Reporter {
        Reporter(Arc::downgrade(self))
    }

    /// Returns the CPU time of the busiest other node.
    pub(super) fn longest_time(&self) -> Duration {
        exempt(|| self.times.lock().values().max().copied().unwrap_or_default())
    }

    /// Takes the outlines of all tasks that ran, each with the number of its stage.
    pub(super) fn outlines(&self) -> Vec<(usize, MetricsSet)> {
        let (plans, others) = exempt(|| (std::mem::take(&mut *self.plans.lock()), std::mem::take(&mut *self.outlines.lock())));
        plans.into_iter().map(|(stage, plan)| (stage, outline(&*plan))).chain(others).collect()
    }
}

/// Flattens a plan and its metrics into one set of metrics, which is all that `datafusion-distributed` lets a task send back.
pub(super) fn outline(plan: &dyn ExecutionPlan) -> MetricsSet {
    let mut outline = MetricsSet::new();
    let mut left = vec![(plan, 0)];
    while let Some((plan, depth)) = left.pop() {
        let line = "  ".repeat(depth) + displayable(plan).one_line().to_string().trim_end();
        let name = MetricValue::Count { name: plan.name().to_owned().into(), count: Count::new() };
        outline.push(Arc::new(Metric::new_with_labels(name, None, vec![Label::new(OPERATOR_LABEL, line)])));
        plan.metrics().iter().flat_map(MetricsSet::iter).for_each(|metric| outline.push(Arc::clone(metric)));
        left.extend(plan.children().into_iter().rev().map(|child| (&**child, depth + 1)));
    }
    outline
}

/// Returns the line of the operator that `metric` begins in an outline.
pub(super) fn operator_of(metric: &Metric) -> Option<&str> {
    metric.labels().first().filter(|label| label.name() == OPERATOR_LABEL).map(Label::value)
}
