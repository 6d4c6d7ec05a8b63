//! Decides whether scalar subqueries can be rewritten as joins, so that a statement can run on several nodes.

use datafusion::logical_expr::{Expr, LogicalPlan};

use super::walk::{for_each_expr, for_each_part};

/// Returns whether all uncorrelated scalar subqueries can be rewritten as joins. Each must return at most one row, and be in a
/// kind of plan node that the optimizer rewrites.
///
/// If a subquery returned more rows, the join would duplicate the rows of its other input instead of reporting an error.
pub(super) fn can_be_joined(plan: &LogicalPlan) -> bool {
    let mut can_be = true;
    for_each_expr(plan, |node, expr| {
        let is_joined = matches!(node, LogicalPlan::Filter(_) | LogicalPlan::Projection(_));
        for_each_part(expr, |part| {
            if let Expr::ScalarSubquery(subquery) = part
                && subquery.outer_ref_columns.is_empty()
            {
                can_be &= is_joined && subquery.subquery.max_rows().is_some_and(|rows| rows <= 1);
            }
        });
    });
    can_be
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    #[tokio::test]
    async fn of_one_row_each() {
        let context = SessionContext::new();
        context.sql("CREATE TABLE t AS VALUES (1, 2), (3, 4)").await.unwrap();
        for (sql, expected) in [
            ("SELECT column1 FROM t WHERE column2 > (SELECT avg(column1) FROM t)", true),
            ("SELECT column1, (SELECT max(column1) + 1 FROM t) FROM t", true),
            ("SELECT column1 FROM t GROUP BY 1 HAVING sum(column2) > (SELECT b.column1 FROM t b ORDER BY 1 LIMIT 1)", true),
            ("SELECT column1 FROM t a WHERE column2 = (SELECT column2 FROM t b WHERE a.column1 = b.column1)", true),
            ("SELECT column1, (SELECT column1 FROM t) AS other FROM t", false),
            ("SELECT * FROM (SELECT 1 AS one WHERE 1 = (SELECT column1 FROM t WHERE column1 = 1))", false),
            ("SELECT column1 FROM t ORDER BY column1 + (SELECT max(column1) FROM t)", false),
        ] {
            let plan = context.state().create_logical_plan(sql).await.unwrap();
            assert_eq!(can_be_joined(&plan), expected, "{sql}\n{plan}");
        }
    }
}
