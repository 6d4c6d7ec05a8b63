//! The root of each task, which applies the same rewrites as a statement on one node.
//!
//! The rewrites wait until the task runs. By then its scans hold only its own row groups, and the stages below it are leaves.

use std::sync::{Arc, OnceLock};

use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::metrics::MetricsSet;
use datafusion_distributed::{DistributedExec, NetworkBoundaryExt as _};
use flightcache_pipeline::{Memory, rewrite_task};

use super::Plan;
use super::boundaries::{rows_of, with_rows};
use super::reports::{Reporter, outline};

/// The number of the last stage, which returns the statement's rows.
pub(super) const HEAD_STAGE: usize = 0;

/// Puts a [`TaskExec`] at the root of each stage of `plan`. The tasks report their operators if there is a `reporter`.
pub(super) fn as_tasks(plan: Plan, memory: Memory, reporter: Option<&Reporter>) -> Result<Plan> {
    plan.transform_up(|plan| {
        let stage = plan.as_network_boundary().map(|boundary| boundary.input_stage().num());
        let Some(stage) = stage.or(plan.is::<DistributedExec>().then_some(HEAD_STAGE)) else { return Ok(Transformed::no(plan)) };
        let task = TaskExec::plan(Arc::clone(rows_of(&plan)), memory, reporter.map(|reporter| (stage, reporter.clone())));
        with_rows(&plan, task).map(Transformed::yes)
    })
    .data()
}

#[derive(Debug)]
pub(super) struct TaskExec {
    input: Plan,
    pub(super) memory: Memory,
    /// The number of the stage and its reporter, under `EXPLAIN ANALYZE`. Other nodes report through their metrics instead.
    pub(super) analysis: Option<(usize, Reporter)>,
    /// The plan that runs. The first partition rewrites it while the others wait, and an error reaches all of them.
    rewritten: OnceLock<Result<Plan, Arc<DataFusionError>>>,
}

impl TaskExec {
    pub(super) fn plan(input: Plan, memory: Memory, analysis: Option<(usize, Reporter)>) -> Plan {
        Arc::new(Self { input, memory, analysis, rewritten: OnceLock::new() })
    }
}

flightcache_dialect::shown_by_name!(TaskExec);

impl ExecutionPlan for TaskExec {
    flightcache_dialect::single_input_operator!("TaskExec", |old, input| Self::plan(input, old.memory, old.analysis.clone()));

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let rewritten = self.rewritten.get_or_init(|| {
            let plan = rewrite_task(Arc::clone(&self.input), self.memory, true, context.session_config().options())?;
            if let Some((stage, reporter)) = &self.analysis {
                reporter.add_plan(*stage, &plan);
            }
            Ok(plan)
        });
        rewritten.as_ref()?.execute(partition, context)
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(outline(self.analysis.as_ref().and(self.rewritten.get())?.as_deref().ok()?))
    }
}
