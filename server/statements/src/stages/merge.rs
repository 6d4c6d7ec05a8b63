//! Sorted rows of all nodes, merged so that no node waits for another for ever.
//!
//! All partitions that a task sends to another one share a connection, and a bounded number of bytes may wait at its end. If a merge read several
//! partitions from one connection, a statement could hang:
//!
//! 1. The merge needs the next row of partition 0, such as the first half of a sorted file.
//! 2. Rows of partition 1 come in between, and fill what may wait. The merge takes none of them before it has seen the end of partition 0.
//! 3. The connection brings nothing more until some of them are taken.
//!
//! So each node merges its own partitions, and sends one. What waits at the end of a connection is then what the merge asks it for next:
//!
//! ```text
//! SortPreservingMergeExec             SortPreservingMergeExec
//!   NetworkCoalesceExec        ->       NetworkCoalesceExec
//!     SortExec                            SortPreservingMergeExec
//!                                           SortExec
//! ```
//!
//! The merge of a node waits for no connection in this way. Rows that come from other nodes have no order (`one_node.rs` sees to it). So they are
//! sorted where they arrive, and a sort has read all of them before its first row is merged. Where that is not so, the statement runs on one node
//! ([`merges_as_they_come`]).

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

/// Whether rows of other nodes would be merged as they come. Nothing sorts them where each partition holds a single value:
/// `SELECT 'a' AS k … UNION ALL SELECT 'b' … ORDER BY k`.
pub(super) fn merges_as_they_come(plan: &Arc<dyn ExecutionPlan>) -> Result<bool> {
    plan.exists(|plan| Ok(plan.downcast_ref::<SortPreservingMergeExec>().is_some_and(|merge| comes_from_nodes(&**merge.input()))))
}

fn comes_from_nodes(plan: &dyn ExecutionPlan) -> bool {
    if plan.is::<NetworkShuffleExec>() {
        return true;
    }
    // These read all of their input first, or all partitions at once.
    if plan.is::<SortExec>() || plan.is::<AggregateExec>() || plan.is::<CoalescePartitionsExec>() {
        return false;
    }
    let children = plan.children();
    // Joins read their left side first.
    let from = if plan.is::<UnionExec>() { 0 } else { children.len().saturating_sub(1) };
    children[from..].iter().any(|child| comes_from_nodes(&***child))
}

/// Has each node merge its sorted partitions before it sends them. `plan` is cut into stages already.
pub(super) fn merge_on_each_node(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(merged_on_each_node).data()
}

/// If `plan` merges the rows of other nodes, the same merge, of one partition of each node.
fn merged_on_each_node(plan: Arc<dyn ExecutionPlan>) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(merge) = plan.downcast_ref::<SortPreservingMergeExec>() else { return Ok(Transformed::no(plan)) };
    let boundary = merge.input().downcast_ref::<NetworkCoalesceExec>();
    let Some(Stage::Local(stage)) = boundary.map(NetworkBoundary::input_stage) else { return Ok(Transformed::no(plan)) };
    let merged = |input: Arc<dyn ExecutionPlan>| -> Arc<dyn ExecutionPlan> {
        Arc::new(SortPreservingMergeExec::new(merge.expr().clone(), input).with_fetch(merge.fetch()))
    };
    let mut stage = stage.clone();
    stage.plan = merged(Arc::clone(&stage.plan));
    // One task reads those of all nodes, as a merge has to see all rows.
    let boundary = NetworkCoalesceExec::try_new(Arc::clone(&stage.plan), stage.tasks, 1)?;
    // It keeps the number by which its tasks are known.
    Ok(Transformed::yes(merged(boundary.with_input_stage(Stage::Local(stage))?)))
}
