//! Chooses each join's build side, whether its inputs are partitioned by key, and whether it spills.
//!
//! `DataFusion` would choose the build side and the partitioning from the statistics of physical operators, which become
//! unreliable after a few joins. So the query planner puts a [`JoinChoice`] above each logical join, and applies it to the
//! operator that `DataFusion` makes of that join. `EXPLAIN` shows the choices with their estimates.

use std::fmt;
use std::sync::Arc;

use datafusion::catalog::Session;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{JoinType, Result};
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Extension, Join, LogicalPlan, UserDefinedLogicalNode, UserDefinedLogicalNodeCore};
use datafusion::physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PartitionMode};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ReplaceChildrenOptions};
use datafusion::physical_planner::{DefaultPhysicalPlanner, ExtensionPlanner, PhysicalPlanner};
use flightcache_corrections::RepeatedPlanner;
use flightcache_datafusion::spread::InStages;
use flightcache_macros::async_impl;

use super::estimate::Estimate;
use super::join_order::build_cost;
use super::repeated::RepeatedPlans;
use super::spill::{JoinBudget, hash_table_bytes, sort_merge_join};
use crate::barrier::BarrierPlanner;

/// Factor by which the other side of an inner join must be cheaper to build before the sides are swapped. This favours the choice
/// of `ReorderJoins`, which accounts for key filters.
const INNER_SWAP_FACTOR: f64 = 3.0;
/// Minimum number of build rows for which partitioning a join pays off. One thread builds a smaller hash table in a few
/// milliseconds.
const MIN_PARTITIONED_ROWS: f64 = 250_000.0;
/// Maximum size of a build side that all partitions share. Its rows are concatenated into one batch, whose strings have 32-bit
/// offsets.
const MAX_SHARED_BYTES: f64 = (512 << 20) as f64;
/// Size up to which a build side is always broadcast to all nodes of a cluster.
const MIN_BROADCAST_BYTES: f64 = (1 << 20) as f64;
/// Bounds on the size of the largest hash table that each node builds from a broadcast. Between them, the table may take the
/// node's spare memory divided by `BROADCAST_SHARE`.
const MAX_BROADCAST_BYTES: [u64; 2] = [16 << 20, 512 << 20];
const BROADCAST_SHARE: u64 = 4;

/// `DataFusion`'s physical planner, with the joins' build sides and partition modes chosen by [`Estimate`]s.
#[derive(Debug)]
pub(crate) struct JoinPlanner;

#[async_impl]
impl QueryPlanner for JoinPlanner {
    async fn create_physical_plan(&self, plan: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let mut extensions: Vec<Arc<dyn ExtensionPlanner + Send + Sync>> =
            vec![Arc::new(RepeatedPlanner::default()), Arc::new(BarrierPlanner)];
        let stages = InStages::of(session.config_options());
        // The copies of a repeated subplan share their rows through the memory of one process. So sharing is off after a
        // statement has run out of memory.
        let may_share = stages.is_none_or(|stages| stages.spare_bytes > 0) && session.config_options().optimizer.prefer_hash_join;
        let repeated = if may_share { RepeatedPlans::of(plan)? } else { RepeatedPlans::default() };
        let plan = repeated.mark(plan.clone())?.data;
        if !super::has_join(&plan)? {
            return DefaultPhysicalPlanner::with_extension_planners(extensions).create_physical_plan(&plan, session).await;
        }
        let partitions = session.config().target_partitions();
        let mut chooser = Chooser { stages, partitions, table_bytes: Vec::new() };
        let (chosen, _) = chooser.choose(plan)?;
        let budget = JoinBudget::new(session.config(), chooser.table_bytes.into_iter().map(|bytes| bytes as f64));
        extensions.push(Arc::new(ApplyChoices(budget)));
        DefaultPhysicalPlanner::with_extension_planners(extensions).create_physical_plan(&chosen, session).await
    }
}

struct Chooser {
    stages: Option<InStages>,
    partitions: usize,
    /// Estimated size of the hash table of each join visited so far.
    table_bytes: Vec<u64>,
}

impl Chooser {
    /// Chooses the build side and partitioning of each join, and records them in a `JoinChoice` node above the join. Returns
    /// the new plan and its estimated output size.
    fn choose(&mut self, plan: LogicalPlan) -> Result<(LogicalPlan, Estimate)> {
        let mut inputs = Vec::new();
        let plan = plan.map_subqueries(|subquery| Ok(Transformed::yes(self.choose(subquery)?.0)))?.data;
        let plan = plan.map_children(|input| {
            let (input, estimate) = self.choose(input)?;
            inputs.push(estimate);
            Ok(Transformed::yes(input))
        });
        let plan = plan?.data;
        let (LogicalPlan::Join(join), [left, right]) = (&plan, &inputs[..]) else {
            let output = Estimate::of_node(&plan, inputs);
            return Ok((plan, output));
        };
        let is_swapped = should_swap(join, left, right);
        let (build, probe) = if is_swapped { (right, left) } else { (left, right) };
        let is_partitioned = !join.on.is_empty() && !join.null_aware && self.should_partition(build, probe);
        let is_sized = build.is_known && !join.on.is_empty();
        let table_bytes = if is_sized { hash_table_bytes(build.rows, build.bytes()) as u64 } else { 0 };
        self.table_bytes.push(table_bytes);
        let input_rows = [left.rows as u64, right.rows as u64];
        let output = Estimate::of_node(&plan, inputs);
        let choice = JoinChoice { join: plan, is_swapped, is_partitioned, table_bytes, input_rows, rows: output.rows as u64 };
        Ok((LogicalPlan::Extension(Extension { node: Arc::new(choice) }), output))
    }

    fn should_partition(&self, build: &Estimate, probe: &Estimate) -> bool {
        if let Some(InStages { nodes, spare_bytes }) = self.stages {
            // A broadcast sends each build row to all nodes, and saves the shuffle of the probe side. A join that emits build
            // rows alone is still partitioned when the plan is cut, and only its keys are broadcast.
            let [table, shuffled] = [build, probe].map(|side| hash_table_bytes(side.rows, side.bytes()));
            let max_bytes = (spare_bytes / BROADCAST_SHARE).clamp(MAX_BROADCAST_BYTES[0], MAX_BROADCAST_BYTES[1]);
            return build.bytes() > MIN_BROADCAST_BYTES && (table * nodes as f64 > shuffled || table > max_bytes as f64);
        }
        // One thread builds a shared hash table while the others wait. Partitioning avoids the wait, but copies each row of both
        // sides.
        let idle = build.rows * self.partitions.saturating_sub(1) as f64;
        build.bytes() > MAX_SHARED_BYTES || (build.rows > MIN_PARTITIONED_ROWS && idle > build.rows + probe.rows)
    }
}

fn should_swap(join: &Join, left: &Estimate, right: &Estimate) -> bool {
    let cost = |side: &Estimate| build_cost(side.rows, side.row_bytes());
    let factor = if join.join_type == JoinType::Inner { INNER_SWAP_FACTOR } else { 1.0 };
    !join.null_aware && cost(left) > factor * cost(right)
}

/// A logical node that records the build side and the partitioning chosen for the join below it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Hash)]
struct JoinChoice {
    join: LogicalPlan,
    /// The right input is the build side.
    is_swapped: bool,
    is_partitioned: bool,
    /// Estimated size of the hash table, including its rows. It is 0 if the join has no keys, or if a table on the build side has
    /// no statistics.
    table_bytes: u64,
    input_rows: [u64; 2],
    rows: u64,
}

impl JoinChoice {
    fn apply(&self, plan: &Arc<dyn ExecutionPlan>, budget: JoinBudget) -> Result<Arc<dyn ExecutionPlan>> {
        if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            // This projection drops the keys that were computed for the join, which is its input.
            let join = self.apply(projection.input(), budget)?;
            return Arc::clone(plan).replace_children(vec![join], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute));
        }
        if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
            if budget.spills(self.table_bytes as f64)
                && let Some(merge) = sort_merge_join(join)?
            {
                return Ok(merge);
            }
            let mode = match join.partition_mode() {
                PartitionMode::Auto if self.is_partitioned => PartitionMode::Partitioned,
                PartitionMode::Auto => PartitionMode::CollectLeft,
                required => *required,
            };
            return if self.is_swapped { join.swap_inputs(mode) } else { join.builder().with_partition_mode(mode).build_exec() };
        }
        match (self.is_swapped, plan.downcast_ref::<NestedLoopJoinExec>(), plan.downcast_ref::<CrossJoinExec>()) {
            (true, Some(join), _) => join.swap_inputs(),
            (true, _, Some(join)) => join.swap_inputs(),
            // A sort-merge join has no build side.
            _ => Ok(Arc::clone(plan)),
        }
    }
}

impl UserDefinedLogicalNodeCore for JoinChoice {
    flightcache_dialect::single_input_node!("JoinChoice", self.join, |old, join| Self { join, ..*old });

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { input_rows: [left, right], rows, .. } = self;
        let build = if self.is_swapped { "right" } else { "left" };
        let partitioned = if self.is_partitioned { ", partitioned" } else { "" };
        write!(f, "JoinChoice: build={build}{partitioned}, estimated rows: left={left}, right={right}, output={rows}")
    }
}

struct ApplyChoices(JoinBudget);

#[async_impl]
impl ExtensionPlanner for ApplyChoices {
    async fn plan_extension(
        &self,
        _: &dyn PhysicalPlanner,
        node: &dyn UserDefinedLogicalNode,
        _: &[&LogicalPlan],
        inputs: &[Arc<dyn ExecutionPlan>],
        _: &dyn Session,
        _: &PhysicalPlanningContext,
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        node.as_any()
            .downcast_ref::<JoinChoice>()
            .zip(inputs.first())
            .map(|(choice, join)| choice.apply(join, self.0))
            .transpose()
    }
}
