//! Joins that can be cancelled. This works around <https://github.com/apache/datafusion/issues/19358>, and a test in
//! `faults/other_crates.rs` says when to delete it.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{FieldRef, Schema};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::ColumnarValue;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr_common::physical_expr::proto_encode::PhysicalExprEncodeCtx;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_proto::protobuf::PhysicalExprNode;
use flightcache_datafusion::checked::with_join_condition;
use flightcache_datafusion::to_datafusion;
use flightcache_proto::{Error, ErrorKind};
use tokio_util::sync::CancellationToken;

/// Makes the joins of a plan fail once `ended` is cancelled.
///
/// Operators notice cancellation only when they yield, and a join yields only between output batches. A join whose condition
/// matches nothing produces no batches, so it can run for minutes without yielding. It does evaluate its condition for every few
/// thousand pairs of rows, so the condition is wrapped to check for cancellation.
pub fn end_joins_with(ended: &CancellationToken, plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let until_ended = |condition: &Arc<dyn PhysicalExpr>| -> Result<Option<Arc<dyn PhysicalExpr>>> {
        Ok(Some(Arc::new(UntilEnded { condition: Arc::clone(condition), ended: ended.clone() })))
    };
    plan.transform_up(|plan| Ok(with_join_condition(&plan, until_ended)?.map_or(Transformed::no(plan), Transformed::yes))).data()
}

/// Wraps a join condition so that evaluating it fails once the statement has ended.
#[derive(Debug)]
struct UntilEnded {
    condition: Arc<dyn PhysicalExpr>,
    ended: CancellationToken,
}

flightcache_dialect::identified_by!(UntilEnded, |expr| &expr.condition);

impl fmt::Display for UntilEnded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.condition)
    }
}

impl PhysicalExpr for UntilEnded {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        flightcache_guard::checkpoint();
        if self.ended.is_cancelled() {
            return Err(to_datafusion(Error::new(ErrorKind::Cancelled, "the statement was cancelled")));
        }
        self.condition.evaluate(batch)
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

    /// Serialises only the inner condition. The receiving node wraps it again, so that it is cancelled with that node's task.
    fn try_to_proto(&self, context: &PhysicalExprEncodeCtx<'_>) -> Result<Option<PhysicalExprNode>> {
        context.encode_child(&self.condition).map(Some)
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.condition.fmt_sql(f)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::physical_plan::{collect, displayable};
    use datafusion::prelude::{SessionConfig, SessionContext};
    use flightcache_frontend::error::from_datafusion;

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
}
