//! Joins that let others run, can be cancelled, and answer the same when they spill.
//!
//! Each item works around a library. A test in `sql/corrections/src/faults/other_crates.rs` says when to delete it. Upstream:
//!
//! - [`YieldInJoins`] and [`end_joins_with`]: <https://github.com/apache/datafusion/issues/19358>.
//! - [`CoalesceNestedLoopInput`]: <https://github.com/apache/datafusion/issues/22641>, <https://github.com/apache/datafusion/issues/24764>.
//! - [`HideLimitsFromStages`]: <https://github.com/datafusion-contrib/datafusion-distributed/issues/708>.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{FieldRef, Schema};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{JoinType, Result, internal_err};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr_common::physical_expr::proto_encode::PhysicalExprEncodeCtx;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::joins::{
    CrossJoinExec, HashJoinExec, NestedLoopJoinExec, NestedLoopJoinExecBuilder, SortMergeJoinExec,
};
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan, ExecutionPlanProperties as _, ReplaceChildrenOptions};
use datafusion_proto::protobuf::PhysicalExprNode;
use flightcache_datafusion::to_datafusion;
use tokio_util::sync::CancellationToken;

use super::error::cancelled;

/// Makes joins yield after some batches. By itself a plan yields where it reads, and a join may make a thousand batches of one input batch.
#[derive(Debug)]
pub(super) struct YieldInJoins;

impl PhysicalOptimizerRule for YieldInJoins {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        make_cooperative(plan, |plan| {
            plan.is::<HashJoinExec>()
                || plan.is::<NestedLoopJoinExec>()
                || plan.is::<CrossJoinExec>()
                || plan.is::<SortMergeJoinExec>()
        })
    }

    fn name(&self) -> &'static str {
        "yield_in_joins"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Hides limits from the planner of stages. It would move a limit on a join's left side behind the broadcast, where each node keeps other rows.
#[derive(Debug)]
pub(super) struct HideLimitsFromStages;

impl PhysicalOptimizerRule for HideLimitsFromStages {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        make_cooperative(plan, |plan| plan.is::<CoalescePartitionsExec>() && plan.fetch().is_some())
    }

    fn name(&self) -> &'static str {
        "hide_limits_from_stages"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn make_cooperative(plan: Arc<dyn ExecutionPlan>, is_chosen: fn(&dyn ExecutionPlan) -> bool) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(|plan| {
        Ok(if is_chosen(&*plan) { Transformed::yes(Arc::new(CooperativeExec::new(plan)) as _) } else { Transformed::no(plan) })
    })
    .data()
}

/// Gives a nested loop join its right side as one partition, if it emits left rows by whether they matched. Once it spills, each partition
/// knows only its own matches, and would emit the same left rows again.
#[derive(Debug)]
pub(super) struct CoalesceNestedLoopInput;

impl PhysicalOptimizerRule for CoalesceNestedLoopInput {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        plan.transform_up(|plan| match plan.downcast_ref::<NestedLoopJoinExec>() {
            Some(join) if tells_left_rows(*join.join_type()) && join.right().output_partitioning().partition_count() > 1 => {
                let right = Arc::new(CoalescePartitionsExec::new(Arc::clone(join.right())));
                let children = vec![Arc::clone(join.left()), right as Arc<dyn ExecutionPlan>];
                plan.replace_children(children, ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute))
                    .map(Transformed::yes)
            }
            _ => Ok(Transformed::no(plan)),
        })
        .data()
    }

    fn name(&self) -> &'static str {
        "coalesce_nested_loop_input"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Whether left rows are told once all of the right side is known.
fn tells_left_rows(join: JoinType) -> bool {
    matches!(join, JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark | JoinType::Full)
}

/// Has the joins of a plan fail once `ended` is cancelled.
///
/// Operators see that their statement has ended when they yield. A join yields between two batches. If no rows meet its condition, it makes none, and
/// compares whole batches with all rows that it holds: for minutes. Meanwhile it computes its condition over and over, for some thousand pairs of
/// rows at a time. So the condition looks.
pub(super) fn end_joins_with(ended: &CancellationToken, plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let until_ended = |filter: &JoinFilter| {
        let condition = UntilEnded { condition: Arc::clone(filter.expression()), ended: ended.clone() };
        Some(JoinFilter::new(Arc::new(condition), filter.column_indices().to_vec(), Arc::clone(filter.schema())))
    };
    plan.transform_up(|plan| {
        let join: Arc<dyn ExecutionPlan> = if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>()
            && let Some(filter) = join.filter()
        {
            Arc::new(NestedLoopJoinExecBuilder::from(join).with_filter(until_ended(filter)).build()?)
        } else if let Some(join) = plan.downcast_ref::<HashJoinExec>()
            && let Some(filter) = join.filter()
        {
            join.builder().with_filter(until_ended(filter)).build_exec()?
        } else if let Some(join) = plan.downcast_ref::<SortMergeJoinExec>()
            && let Some(filter) = join.filter()
        {
            let (left, right, filter) = (Arc::clone(join.left()), Arc::clone(join.right()), until_ended(filter));
            let (on, options) = (join.on().to_vec(), join.sort_options().to_vec());
            Arc::new(SortMergeJoinExec::try_new(left, right, on, filter, join.join_type(), options, join.null_equality())?)
        } else {
            return Ok(Transformed::no(plan));
        };
        Ok(Transformed::yes(join))
    })
    .data()
}

/// A join's condition, which fails once a statement has ended.
#[derive(Debug)]
struct UntilEnded {
    condition: Arc<dyn PhysicalExpr>,
    ended: CancellationToken,
}

impl PartialEq for UntilEnded {
    fn eq(&self, other: &Self) -> bool {
        self.condition.eq(&other.condition)
    }
}

impl Eq for UntilEnded {}

impl Hash for UntilEnded {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.condition.hash(state);
    }
}

impl fmt::Display for UntilEnded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.condition)
    }
}

impl PhysicalExpr for UntilEnded {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        if self.ended.is_cancelled() { Err(to_datafusion(cancelled())) } else { self.condition.evaluate(batch) }
    }

    fn return_field(&self, schema: &Schema) -> Result<FieldRef> {
        self.condition.return_field(schema)
    }

    fn children(&self) -> Vec<&Arc<dyn PhysicalExpr>> {
        vec![&self.condition]
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn PhysicalExpr>>) -> Result<Arc<dyn PhysicalExpr>> {
        match <[_; 1]>::try_from(children) {
            Ok([condition]) => Ok(Arc::new(Self { condition, ended: self.ended.clone() })),
            Err(children) => internal_err!("{} conditions for one", children.len()),
        }
    }

    /// Other nodes get the condition alone, and have it end with their task.
    fn try_to_proto(&self, context: &PhysicalExprEncodeCtx<'_>) -> Result<Option<PhysicalExprNode>> {
        context.encode_child(&self.condition).map(Some)
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.condition.fmt_sql(f)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::common::tree_node::TreeNodeRecursion;
    use datafusion::physical_plan::{collect, displayable};
    use datafusion::prelude::{SessionConfig, SessionContext};
    use flightcache_proto::ErrorKind;

    use super::super::error::from_datafusion;
    use super::*;

    #[tokio::test]
    async fn joins_without_a_match_end_with_their_statement() {
        let same_key = "a.column1 = b.column1 AND a.column2 + b.column2 < 0";
        for (prefers_hash_join, condition, join) in [
            (true, "a.column2 + b.column2 < 0", "NestedLoopJoinExec"),
            (true, same_key, "HashJoinExec"),
            (false, same_key, "SortMergeJoinExec"),
        ] {
            let config = SessionConfig::new().with_target_partitions(4);
            let config = config.set_bool("datafusion.optimizer.prefer_hash_join", prefers_hash_join);
            let context = SessionContext::new_with_config(config);
            context.sql("CREATE TABLE t AS VALUES (1, 1), (2, 2), (3, 3)").await.unwrap();
            let sql = format!("SELECT * FROM t a JOIN t b ON {condition}");
            for has_ended in [false, true] {
                let plan = context.sql(&sql).await.unwrap().create_physical_plan().await.unwrap();
                let ended = CancellationToken::new();
                let plan = end_joins_with(&ended, plan).unwrap();
                let shown = displayable(&*plan).indent(false).to_string();
                assert!(shown.contains(join), "{shown}");
                if has_ended {
                    ended.cancel();
                }
                let answer = collect(plan, context.task_ctx()).await;
                let rows = answer.map(|batches| batches.iter().map(RecordBatch::num_rows).sum::<usize>());
                let expected = if has_ended { Err(ErrorKind::Cancelled) } else { Ok(0) };
                assert_eq!(rows.map_err(|error| from_datafusion(&error).kind), expected, "{join}");
            }
        }
    }

    #[tokio::test]
    async fn left_rows_are_told_by_one_partition() {
        let context = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(4));
        context.sql("CREATE TABLE t AS VALUES (1), (2), (3)").await.unwrap();
        for (join, expected) in [("LEFT", 1), ("FULL", 1), ("INNER", 4)] {
            let sql = format!("SELECT * FROM t a {join} JOIN (SELECT column1 FROM t GROUP BY 1) b ON a.column1 < b.column1");
            let plan = context.sql(&sql).await.unwrap().create_physical_plan().await.unwrap();
            let plan = CoalesceNestedLoopInput.optimize(plan, &ConfigOptions::new()).unwrap();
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
