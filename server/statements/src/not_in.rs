//! `NOT IN (subquery)` as a join that spills.
//!
//! Where NULLs may occur, `DataFusion` has only a hash join for it, which holds the whole outer table. So `k NOT IN (SELECT v FROM s)` becomes:
//!
//! 1. A plain anti join on `k = v`.
//! 2. One row beside each of its rows: `SELECT count(*) AS rows, count(v) AS values FROM s`.
//! 3. The filter `rows = 0 OR (k IS NOT NULL AND rows = values)`.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::functions_aggregate::count::count;
use datafusion::logical_expr::{Expr, Join, JoinType, LogicalPlan, LogicalPlanBuilder, col, lit};

const ROWS: &str = "__not_in_rows";
const VALUES: &str = "__not_in_values";

/// Rewrites the joins of an optimised plan whose outer table `is_too_large`. Subqueries that refer to the outer table stay as they are.
pub(super) fn as_plain_joins(plan: LogicalPlan, is_too_large: impl Fn(&LogicalPlan) -> bool) -> Result<LogicalPlan> {
    plan.transform_up_with_subqueries(|plan| match plan {
        LogicalPlan::Join(join @ Join { null_aware: true, join_type: JoinType::LeftAnti, filter: None, .. })
            if join.on.len() == 1 && is_too_large(&join.left) && !may_vary(&join.right)? =>
        {
            as_plain_join(join).map(Transformed::yes)
        }
        plan => Ok(Transformed::no(plan)),
    })
    .data()
}

/// Whether a second run of a subquery may have other rows.
fn may_vary(subquery: &LogicalPlan) -> Result<bool> {
    subquery.exists(|plan| {
        let picks_rows = match plan {
            LogicalPlan::Sort(sort) => sort.fetch.is_some(),
            plan => matches!(plan, LogicalPlan::Limit(_) | LogicalPlan::Window(_)),
        };
        Ok(picks_rows || plan.expressions().iter().any(Expr::is_volatile))
    })
}

fn as_plain_join(join: Join) -> Result<LogicalPlan> {
    let (key, value) = join.on[0].clone();
    let columns = join.schema.columns().into_iter().map(Expr::Column);
    LogicalPlanBuilder::from(Arc::clone(&join.right))
        .aggregate(Vec::<Expr>::new(), [count(lit(1)).alias(ROWS), count(value).alias(VALUES)])?
        .cross_join(LogicalPlan::Join(Join { null_aware: false, ..join }))?
        .filter(col(ROWS).eq(lit(0_i64)).or(key.is_not_null().and(col(ROWS).eq(col(VALUES)))))?
        .project(columns)?
        .build()
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray as _;
    use arrow::datatypes::Int64Type;
    use datafusion::prelude::SessionContext;

    use super::*;

    #[tokio::test]
    async fn nulls_mean_the_same() {
        let context = SessionContext::new();
        context.sql("CREATE TABLE t (id BIGINT, k BIGINT) AS VALUES (1, 1), (2, 2), (3, NULL)").await.unwrap();
        for (inner, expected) in [("id = 0", &[1, 2, 3][..]), ("id = 1", &[2]), ("id > 1", &[])] {
            let sql = format!("SELECT id FROM t WHERE k NOT IN (SELECT k FROM t WHERE {inner}) ORDER BY id");
            let plan = as_plain_joins(context.sql(&sql).await.unwrap().into_optimized_plan().unwrap(), |_| true).unwrap();
            assert!(plan.to_string().contains(ROWS), "{plan}");
            let batches = context.execute_logical_plan(plan).await.unwrap().collect().await.unwrap();
            let ids = batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values());
            assert!(ids.eq(expected), "{sql}");
        }
    }

    #[tokio::test]
    async fn a_subquery_that_may_vary_runs_once() {
        let context = SessionContext::new();
        context.sql("CREATE TABLE t (k BIGINT) AS VALUES (1), (NULL)").await.unwrap();
        for inner in ["LIMIT 1", "WHERE random() < 0.5"] {
            let sql = format!("SELECT k FROM t WHERE k NOT IN (SELECT k FROM t {inner})");
            let plan = context.sql(&sql).await.unwrap().into_optimized_plan().unwrap();
            assert_eq!(as_plain_joins(plan.clone(), |_| true).unwrap(), plan);
        }
    }
}
