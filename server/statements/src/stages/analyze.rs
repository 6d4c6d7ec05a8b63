//! `EXPLAIN ANALYZE` for statements that run on several nodes.
//!
//! Tasks rewrite their plans, so `datafusion-distributed` cannot match their metrics to the operators that it has sent. This module
//! shows the operators that really ran, in the same layout.

use std::sync::Arc;

use arrow::array::{RecordBatch, StringArray};
use arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::physical_plan::metrics::{Metric, MetricsSet};
use datafusion::physical_plan::{ExecutionPlanProperties as _, displayable};
use datafusion_distributed::NetworkBoundaryExt as _;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;

use super::Plan;
use super::reports::{Reports, operator_of};
use super::task::{HEAD_STAGE, TaskExec};

pub(crate) struct Analysis {
    pub(super) reports: Arc<Reports>,
    /// The last line, which names the nodes.
    pub(super) footer: String,
}

impl Analysis {
    /// Discards the `rows` of a distributed plan, and returns one row that shows its stages with their metrics.
    pub(crate) async fn of(
        self,
        plan: Plan,
        mut rows: BoxStream<'_, Result<RecordBatch>>,
        schema: SchemaRef,
    ) -> Result<RecordBatch> {
        while rows.try_next().await?.is_some() {}
        let outlines = self.reports.outlines();
        let title = with_metrics(plan.name(), &plan.metrics().unwrap_or_default());
        let mut lines = framed(&title, operators(HEAD_STAGE, &outlines));
        lines.extend(stages_below(&plan, &outlines));
        lines.push(self.footer);
        let column = |value: &str| Arc::new(StringArray::from(vec![value])) as _;
        Ok(RecordBatch::try_new(schema, vec![column("Plan with Metrics"), column(&lines.join("\n"))])?)
    }
}

fn stages_below(plan: &Plan, outlines: &[(usize, MetricsSet)]) -> Vec<String> {
    let below = plan.children().into_iter().flat_map(|child| stages_below(child, outlines));
    let Some(boundary) = plan.as_network_boundary() else { return below.collect() };
    let (stage, root) = (boundary.input_stage(), plan.children()[0]);
    let mut lines = operators(stage.num(), outlines);
    if !root.is::<TaskExec>() {
        let exchange = displayable(&**root).one_line().to_string().trim_end().to_owned();
        lines = [exchange].into_iter().chain(indented(lines)).collect();
    }
    let partitions = root.output_partitioning().partition_count();
    let title = format!("Stage {} ── tasks={}, partitions={partitions}", stage.num(), stage.task_count());
    indented(framed(&title, lines).into_iter().chain(below)).collect()
}

/// Returns a line for each operator of a stage. The metrics of tasks are summed if the tasks have the same operators.
fn operators(stage: usize, outlines: &[(usize, MetricsSet)]) -> Vec<String> {
    let mut plans: Vec<Vec<(&Metric, MetricsSet)>> = Vec::new();
    for (_, outline) in outlines.iter().filter(|(number, _)| *number == stage) {
        let metrics: Vec<&Arc<Metric>> = outline.iter().collect();
        let operators = || metrics.chunk_by(|_, next| operator_of(next).is_none());
        let names = || operators().map(|operator| operator[0].value().name());
        let at =
            plans.iter().position(|plan| plan.iter().map(|(first, _)| first.value().name()).eq(names())).unwrap_or_else(|| {
                plans.push(operators().map(|operator| (&**operator[0], MetricsSet::new())).collect());
                plans.len() - 1
            });
        for ((_, all), operator) in plans[at].iter_mut().zip(operators()) {
            operator[1..].iter().for_each(|metric| all.push(Arc::clone(metric)));
        }
    }
    if plans.is_empty() {
        return vec!["This stage did not run.".to_owned()];
    }
    plans.iter().flatten().map(|(first, metrics)| with_metrics(operator_of(first).unwrap_or_default(), metrics)).collect()
}

fn with_metrics(line: &str, metrics: &MetricsSet) -> String {
    format!("{line}, metrics=[{}]", metrics.aggregate_by_name().sorted_for_display().timestamps_removed())
}

fn framed(title: &str, lines: Vec<String>) -> Vec<String> {
    let lines = lines.into_iter().map(|line| format!("│ {line}"));
    [format!("┌───── {title}")].into_iter().chain(lines).chain([format!("└{}", "─".repeat(50))]).collect()
}

fn indented(lines: impl IntoIterator<Item = String>) -> impl Iterator<Item = String> {
    lines.into_iter().map(|line| format!("  {line}"))
}
