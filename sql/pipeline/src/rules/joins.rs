//! Rules that make joins yield to the runtime, and keep their results correct when they spill or run in distributed stages.
//!
//! Each rule works around a library. A test in `faults/other_crates.rs` says when to delete it. Upstream:
//!
//! - [`YIELD_IN_JOINS`]: <https://github.com/apache/datafusion/issues/19358>.
//! - [`COALESCE_NESTED_LOOP_INPUT`]: <https://github.com/apache/datafusion/issues/22641>,
//!   <https://github.com/apache/datafusion/issues/24764>.
//! - [`HIDE_LIMITS_FROM_STAGES`]: <https://github.com/datafusion-contrib/datafusion-distributed/issues/708>.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{JoinType, Result};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec, SortMergeJoinExec};
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties as _, ReplaceChildrenOptions};
use flightcache_dialect::PhysicalRule;

/// Makes joins yield to the runtime periodically. By default a plan yields only at its scans, but a join may produce a thousand
/// batches from one input batch.
pub(crate) const YIELD_IN_JOINS: PhysicalRule = PhysicalRule::Whole("yield_in_joins", |plan, _| {
    make_cooperative(plan, |plan| {
        plan.is::<HashJoinExec>()
            || plan.is::<NestedLoopJoinExec>()
            || plan.is::<CrossJoinExec>()
            || plan.is::<SortMergeJoinExec>()
    })
});

/// Hides limits from the distributed planner. That planner would apply a limit on a join's left side after the broadcast, so each
/// node would keep different rows.
pub(crate) const HIDE_LIMITS_FROM_STAGES: PhysicalRule = PhysicalRule::Whole("hide_limits_from_stages", |plan, _| {
    make_cooperative(plan, |plan| plan.is::<CoalescePartitionsExec>() && plan.fetch().is_some())
});

fn make_cooperative(plan: Arc<dyn ExecutionPlan>, is_chosen: fn(&dyn ExecutionPlan) -> bool) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(|plan| {
        Ok(if is_chosen(&*plan) { Transformed::yes(Arc::new(CooperativeExec::new(plan)) as _) } else { Transformed::no(plan) })
    })
    .data()
}

/// Merges the right input of a nested loop join into one partition, if the join tracks which left rows matched. After a spill,
/// each partition knows only its own matches, so several partitions would emit the same left rows.
pub(crate) const COALESCE_NESTED_LOOP_INPUT: PhysicalRule =
    PhysicalRule::BottomUp("coalesce_nested_loop_input", |plan, _| match plan.downcast_ref::<NestedLoopJoinExec>() {
        Some(join) if tells_left_rows(*join.join_type()) && join.right().output_partitioning().partition_count() > 1 => {
            let right = Arc::new(CoalescePartitionsExec::new(Arc::clone(join.right())));
            let children = vec![Arc::clone(join.left()), right as Arc<dyn ExecutionPlan>];
            Arc::clone(plan).replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute)).map(Some)
        }
        _ => Ok(None),
    });

/// Returns whether this join type emits left rows after it has read the whole right side.
fn tells_left_rows(join: JoinType) -> bool {
    matches!(join, JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark | JoinType::Full)
}

#[cfg(test)]
mod tests {
    use datafusion::common::config::ConfigOptions;
    use datafusion::common::tree_node::TreeNodeRecursion;
    use datafusion::physical_optimizer::PhysicalOptimizerRule as _;
    use datafusion::prelude::{SessionConfig, SessionContext};

    use super::*;

    #[tokio::test]
    async fn left_rows_are_told_by_one_partition() {
        let context = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(4));
        context.sql("CREATE TABLE t AS VALUES (1), (2), (3)").await.unwrap();
        for (join, expected) in [("LEFT", 1), ("FULL", 1), ("INNER", 4)] {
            let sql = format!("SELECT * FROM t a {join} JOIN (SELECT column1 FROM t GROUP BY 1) b ON a.column1 < b.column1");
            let plan = context.sql(&sql).await.unwrap().create_physical_plan().await.unwrap();
            let plan = COALESCE_NESTED_LOOP_INPUT.optimize(plan, &ConfigOptions::new()).unwrap();
            let mut partitions = None;
            plan.apply(|plan| {
                partitions = partitions.or(plan
                    .downcast_ref::<NestedLoopJoinExec>()
                    .map(|join| join.right().output_partitioning().partition_count()));
                Ok(TreeNodeRecursion::Continue)
            })
            .unwrap();
            assert_eq!(partitions, Some(expected), "{join}");
        }
    }
}
