//! Prepares a statement to run on this node, or plans it again for all nodes and cuts it into stages.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::execution::{SessionState, TaskContext};
use datafusion::logical_expr::{LogicalPlan, PlanType, StringifiedPlan};
use datafusion::physical_plan::analyze::AnalyzeExec;
use datafusion::physical_plan::explain::ExplainExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use datafusion::physical_plan::{ExecutionPlan, displayable};
use datafusion_distributed::{
    DistributedExec, DistributedExt as _, MaybeEncoded, NetworkShuffleExec, SessionStateBuilderExt as _, display_plan_ascii,
};
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_corrections::RepeatedExec;
use flightcache_datafusion::rules::skip_sorted_row_groups;
use flightcache_datafusion::spread::InStages;
use flightcache_macros::async_impl;

use super::analyze::Analysis;
use super::boundaries::{compact_broadcasts, merge_joined_states, prepare_cuts};
use super::choice::{Reason, Shape, TimedRun};
use super::drain::drain_shuffles;
use super::join_keys::send_join_keys;
use super::merge::{merge_on_each_node, merges_as_they_come};
use super::one_node::{garbles_rows, needs_one_node, stays_here};
use super::placement::{self, Placement};
use super::reports::Reports;
use super::task::as_tasks;
use super::task_plans::share_garbage;
use super::{Plan, Stages};
use crate::plan::Spilling;

/// Maximum size of an encoded plan that is sent to other nodes. A larger plan, such as one over tens of thousands of files, runs
/// on one node.
const MAX_PLAN_BYTES: usize = 16 << 20;
/// Maximum size of a task's receive buffer for each sending node.
const MAX_BUFFER_BYTES: usize = 2 << 20;

/// An attempt at a statement that may run on all nodes.
pub(crate) struct Candidate<'a> {
    /// The optimised plan.
    pub(crate) logical: &'a LogicalPlan,
    pub(crate) state: &'a SessionState,
    pub(crate) spilling: Spilling,
    /// The nodes that get no tasks.
    pub(crate) lost: &'a BTreeSet<String>,
    /// Counts what the nodes read.
    pub(crate) meter: &'a Arc<ScanMeter>,
}

/// A plan, ready to run.
pub(crate) struct ReadyPlan {
    pub(crate) plan: Plan,
    pub(crate) context: Arc<TaskContext>,
    /// Ids of the nodes that run the plan. Empty if only this node runs it.
    pub(crate) nodes: Vec<String>,
    /// Whether the stages hold rows that a second attempt could do without.
    pub(crate) trades_memory: bool,
    /// Set for an `EXPLAIN ANALYZE` of a distributed plan, which returns metrics instead of rows.
    pub(crate) analysis: Option<Analysis>,
    pub(crate) timed: Option<TimedRun>,
}

impl ReadyPlan {
    /// Prepares a plan to run on this node alone.
    pub(crate) fn here(plan: Plan, state: &SessionState) -> Self {
        Self { plan, context: state.task_ctx(), nodes: Vec::new(), trades_memory: false, analysis: None, timed: None }
    }
}

/// A plan in stages.
struct Cut {
    plan: Plan,
    context: Arc<TaskContext>,
    nodes: Vec<String>,
    reports: Arc<Reports>,
}

impl Cut {
    /// Says why the plan runs in stages, and which node runs each task.
    fn footer(&self, reason: Reason) -> String {
        let nodes: Vec<_> = self.nodes.iter().enumerate().map(|(task, node)| format!("t{task}: {node}")).collect();
        format!("The statement runs on all nodes, as {reason}.\nNodes: {}", nodes.join(", "))
    }
}

impl Stages {
    /// Decides where a statement runs. `plan` is its plan for one node.
    pub(crate) async fn ready(&self, plan: Plan, candidate: &Candidate<'_>) -> Result<ReadyPlan> {
        let is_analyzed = plan.is::<AnalyzeExec>();
        let shape = Shape::of(analyzed(&plan));
        let is_timed = candidate.spilling == Spilling::AsEstimated && !is_analyzed;
        let timed = if is_timed { self.chooser.timed(&shape, candidate.meter) } else { None };
        let (cut, reason) = self.placed(&plan, &shape, candidate, stays_here).await?;
        let Some(cut) = cut else { return Ok(ReadyPlan { timed, ..ReadyPlan::here(plan, candidate.state) }) };
        share_garbage();
        Ok(ReadyPlan {
            analysis: is_analyzed.then(|| Analysis { reports: Arc::clone(&cut.reports), footer: cut.footer(reason) }),
            // Broadcasts, codes and shared rows all need an operator with several inputs.
            trades_memory: cut.plan.exists(|plan| Ok(plan.children().len() > 1))?,
            plan: as_tasks(cut.plan, candidate.spilling.memory(), is_analyzed.then(|| cut.reports.reporter()).as_ref())?,
            context: cut.context,
            nodes: cut.nodes,
            timed: timed.map(|timed| timed.in_stages(cut.reports)),
        })
    }

    /// Returns the `EXPLAIN` output for a statement as it would run, with its stages and their nodes if it is distributed.
    pub(crate) async fn explain(&self, told: &ExplainExec, candidate: &Candidate<'_>) -> Result<Plan> {
        let plan = physical(candidate.logical, candidate.state).await?;
        // In a real run, subqueries have become constants by now, unless the statement shares rows.
        let stays_here = if plan.exists(|plan| Ok(plan.is::<RepeatedExec>()))? { stays_here } else { |_: &Plan| false };
        let (cut, reason) = self.placed(&plan, &Shape::of(&plan), candidate, stays_here).await?;
        let (last, mut plans): (Vec<_>, Vec<_>) =
            told.stringified_plans().iter().cloned().partition(|told| told.plan_type == PlanType::FinalPhysicalPlan);
        let shown = if let Some(cut) = cut {
            display_plan_ascii(&*cut.plan, false) + &cut.footer(reason)
        } else {
            // The text from `DataFusion`'s `EXPLAIN` is in the format that the user requested.
            let operators =
                last.first().map_or_else(|| displayable(&*plan).indent(told.verbose()).to_string(), |told| told.plan.to_string());
            format!("{operators}Nodes: this one, as {reason}. Row groups are read at their owners.")
        };
        let has_subqueries = plan.exists(|plan| Ok(plan.is::<ScalarSubqueryExec>()))?;
        let caveat = if has_subqueries {
            "The nodes may depend on the values of the subqueries, which EXPLAIN does not run.\n"
        } else {
            ""
        };
        let (operators, nodes) = shown.split_at(shown.rfind("Nodes: ").unwrap_or(shown.len()));
        plans.push(StringifiedPlan::new(PlanType::FinalPhysicalPlan, [operators, caveat, nodes].concat()));
        Ok(Arc::new(ExplainExec::new(told.schema(), plans, told.verbose())))
    }

    /// Returns the stages of a statement unless it stays on this node, and the reason in either case.
    async fn placed(
        &self,
        plan: &Plan,
        shape: &Shape,
        candidate: &Candidate<'_>,
        stays_here: fn(&Plan) -> bool,
    ) -> Result<(Option<Cut>, Reason)> {
        let (is_spread, reason) = match candidate.spilling {
            Spilling::AsEstimated => self.chooser.choose(plan, shape, self.engine.slot_map().nodes().len(), self.memory_bytes),
            spilling => (spilling != Spilling::InFewPartitions, Reason::Other("it has run out of memory")),
        };
        if !is_spread {
            return Ok((None, reason));
        }
        let Some(placement) = Placement::new(&self.engine, candidate.lost) else {
            return Ok((None, Reason::Other("no other node has its version and its sources")));
        };
        let cut = Box::pin(self.cut(candidate, placement, self.chooser.large_scan_bytes(shape), stays_here)).await?;
        let reason = if cut.is_some() { reason } else { Reason::Other("this plan cannot be cut into stages") };
        Ok((cut, reason))
    }

    async fn cut(
        &self,
        candidate: &Candidate<'_>,
        placement: Placement,
        large_scan_bytes: u64,
        stays_here: fn(&Plan) -> bool,
    ) -> Result<Option<Cut>> {
        let is_first = candidate.spilling == Spilling::AsEstimated;
        let nodes = placement.nodes.len();
        let mut state = candidate.state.clone();
        let spare_bytes = if is_first { self.memory_bytes } else { 0 };
        state.config_mut().options_mut().extensions.insert(InStages { nodes, spare_bytes });
        let whole = prepare_cuts(Arc::clone(analyzed(&physical(candidate.logical, &state).await?)))?;
        let whole = if is_first { merge_joined_states(whole)? } else { whole };
        // The first attempt finds out whether the rows that a join holds fit in memory, however much is scanned for them.
        if needs_one_node(&*whole, &|held| !is_first && Shape::of(held).scan_bytes >= large_scan_bytes) {
            return Ok(None);
        }
        let reports = Arc::<Reports>::default();
        let config = state.config_mut();
        self.sessions.connect(config, candidate.meter, reports.reporter());
        let url = placement::url(self.engine.cluster().node_id())?;
        config.set_distributed_local_worker_context(self.worker.to_local_worker_context(url));
        // With a budget of zero bytes, no rows could arrive.
        config.set_distributed_worker_connection_buffer_budget_bytes((self.buffer_bytes / nodes).clamp(1, MAX_BUFFER_BYTES))?;
        config.set_distributed_compression(None)?;
        // Every child of a union runs on all nodes, so that each node reads its own row groups.
        config.set_distributed_children_isolator_unions(false)?;
        placement.place(config, if is_first { large_scan_bytes } else { 0 }, stays_here);
        let builder = SessionStateBuilder::new_from_existing(state).with_query_planner(Arc::new(Planned(Arc::clone(&whole))));
        let state = builder.with_distributed_planner().build();
        let context = state.task_ctx();
        if !can_be_sent(&whole, &context)? {
            return Ok(None);
        }
        let mut plan = state.query_planner().create_physical_plan(&LogicalPlan::default(), &state).await?;
        // The keys of a shuffle are encoded even if its rows come from this node.
        let has_local_keys = plan.exists(|plan| Ok(plan.is::<NetworkShuffleExec>() && stays_here(plan.children()[0])))?;
        if !plan.is::<DistributedExec>() || has_local_keys || merges_as_they_come(&plan)? || garbles_rows(&plan)? {
            return Ok(None);
        }
        if is_first {
            plan = send_join_keys(&whole, plan, state.config_options())?;
        }
        let plan = drain_shuffles(compact_broadcasts(merge_on_each_node(plan)?)?)?;
        Ok(Some(Cut { plan, context, nodes: placement.nodes, reports }))
    }
}

async fn physical(logical: &LogicalPlan, state: &SessionState) -> Result<Plan> {
    skip_sorted_row_groups(state.query_planner().create_physical_plan(logical, state).await?).await
}

/// Returns the input of an `EXPLAIN ANALYZE`, and any other plan itself.
fn analyzed(plan: &Plan) -> &Plan {
    plan.downcast_ref().map_or(plan, AnalyzeExec::input)
}

/// Returns whether a plan can be encoded for other nodes, and logs the cause if it cannot.
fn can_be_sent(plan: &Plan, context: &Arc<TaskContext>) -> Result<bool> {
    let sent = Arc::clone(plan).transform_up(|plan| {
        Ok(if plan.is::<RepeatedExec>() { Transformed::yes(Arc::clone(plan.children()[0])) } else { Transformed::no(plan) })
    })?;
    let cause = match MaybeEncoded::Decoded(sent.data).encode(context) {
        Ok(bytes) if bytes.len() <= MAX_PLAN_BYTES => return Ok(true),
        Ok(bytes) => format!("a plan of {} bytes", bytes.len()),
        Err(error) => error.strip_backtrace(),
    };
    flightcache_base::log!(
        info,
        cause = excerpt(&cause),
        "a statement runs on one node: it cannot be sent to the others, as its plan is too large or cannot be encoded"
    );
    Ok(false)
}

/// A query planner that returns an existing physical plan.
#[derive(Debug)]
struct Planned(Arc<dyn ExecutionPlan>);

#[async_impl]
impl QueryPlanner for Planned {
    async fn create_physical_plan(&self, _: &LogicalPlan, _: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(Arc::clone(&self.0))
    }
}
