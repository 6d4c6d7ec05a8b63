//! Merges the sorted rows of all nodes without a deadlock between the nodes.
//!
//! All partitions that one task sends to another task share a connection, whose receive buffer is bounded. If a merge read
//! several partitions from one connection, a statement could hang:
//!
//! 1. The merge needs the next row of partition 0, such as the first half of a sorted file.
//! 2. Rows of partition 1 arrive in between, and fill the buffer. The merge takes none of them before it has seen the end of
//!    partition 0.
//! 3. The connection delivers nothing more until some of the buffered rows are taken.
//!
//! So each node merges its own partitions, and sends a single partition. A connection's buffer then holds exactly the rows that
//! the merge needs next from that connection:
//!
//! ```text
//! SortPreservingMergeExec             SortPreservingMergeExec
//!   NetworkCoalesceExec        ->       NetworkCoalesceExec
//!     SortExec                            SortPreservingMergeExec
//!                                           SortExec
//! ```
//!
//! A node's own merge cannot deadlock in this way. Rows that are shuffled from other nodes have no order. So they are sorted
//! where they arrive (`boundaries.rs`), and a sort reads all of them before its first row is merged. If a plan has no such sort,
//! the statement runs on one node ([`merges_as_they_come`]).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::union::UnionExec;
use datafusion_distributed::{NetworkBoundary, NetworkCoalesceExec, NetworkShuffleExec, Stage};

/// Returns whether the plan merges shuffled rows without sorting them first.
///
/// The planner omits the sort if each partition holds a single value of the sort key:
/// `SELECT 'a' AS k … UNION ALL SELECT 'b' … ORDER BY k`.
pub(super) fn merges_as_they_come(plan: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    plan.exists(|plan| Ok(plan.downcast_ref::<SortPreservingMergeExec>().is_some_and(|merge| comes_from_nodes(&**merge.input()))))
}

fn comes_from_nodes(plan: &dyn ExecutionPlan) -> bool {
    if plan.is::<NetworkShuffleExec>() {
        return true;
    }
    // These operators read all of their input first, or all partitions at once.
    if plan.is::<SortExec>() || plan.is::<AggregateExec>() || plan.is::<CoalescePartitionsExec>() {
        return false;
    }
    let children = plan.children();
    // Check only the last input of a join, because a join consumes its left input completely before it emits rows.
    let from = if plan.is::<UnionExec>() { 0 } else { children.len().saturating_sub(1) };
    children[from..].iter().any(|child| comes_from_nodes(&***child))
}

/// Makes each node merge its sorted partitions before it sends them. `plan` is cut into stages already.
pub(super) fn merge_on_each_node(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(merged_on_each_node).data()
}

/// If `plan` merges the rows of other nodes, rewrites it so that each node first merges its own partitions into one.
fn merged_on_each_node(plan: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(merge) = plan.downcast_ref::<SortPreservingMergeExec>() else { return Ok(Transformed::no(plan)) };
    let boundary = merge.input().downcast_ref::<NetworkCoalesceExec>();
    let Some(Stage::Local(stage)) = boundary.map(NetworkBoundary::input_stage) else { return Ok(Transformed::no(plan)) };
    let merged = |input: Arc<dyn ExecutionPlan>| -> Arc<dyn ExecutionPlan> {
        Arc::new(SortPreservingMergeExec::new(merge.expr().clone(), input).with_fetch(merge.fetch()))
    };
    let mut stage = stage.clone();
    stage.plan = merged(Arc::clone(&stage.plan));
    // A single task reads the partitions of all nodes, because a merge has to see all rows.
    let boundary = NetworkCoalesceExec::try_new(Arc::clone(&stage.plan), stage.tasks, 1)?;
    // Reusing the stage keeps the stage number that identifies its tasks.
    Ok(Transformed::yes(merged(boundary.with_input_stage(Stage::Local(stage))?)))
}
