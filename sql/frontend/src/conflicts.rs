//! Rejects statements that use a column with incompatible types in different files of its table, even if the optimiser would
//! remove that use.

use arrow::datatypes::Field;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, has_node};

use crate::{schema, to_datafusion};

/// Fails if an unoptimised plan uses a column that has incompatible types in different files. A subquery may pass such a column
/// through, as `SELECT *` does, as long as the outer query does not read it.
pub(crate) fn check(plan: &LogicalPlan) -> Result<()> {
    if !has_node(plan, |node| matches!(node, LogicalPlan::TableScan(_)) && check_all(node.schema()).is_err()) {
        return Ok(());
    }
    plan.apply_with_subqueries_dyn(|node| {
        let inputs = merge_schema(&node.inputs());
        node.apply_expressions_dyn(|expr| {
            if matches!(node, LogicalPlan::Projection(_)) && matches!(expr.clone().unalias(), Expr::Column(_)) {
                return Ok(TreeNodeRecursion::Continue);
            }
            expr.apply_dyn(|expr| {
                match expr {
                    Expr::Column(column) => {
                        inputs.qualified_field_from_column(column).map_or(Ok(()), |(_, field)| check_one(field))
                    }
                    Expr::OuterReferenceColumn(field, _) => check_one(field),
                    Expr::ScalarSubquery(subquery) => check_all(subquery.subquery.schema()),
                    Expr::InSubquery(within) => check_all(within.subquery.subquery.schema()),
                    Expr::SetComparison(comparison) => check_all(comparison.subquery.subquery.schema()),
                    _ => Ok(()),
                }?;
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    check_all(plan.schema())
}

fn check_all(columns: &DFSchema) -> Result<()> {
    columns.fields().iter().filter(|field| field.data_type().is_null()).try_for_each(|field| check_one(field))
}

fn check_one(field: &Field) -> Result<()> {
    schema::conflict(field).map_or(Ok(()), |conflict| Err(to_datafusion(conflict)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::RecordBatch;
    use arrow::datatypes::{DataType, Schema};
    use datafusion::prelude::SessionContext;

    use super::*;
    use crate::identifiers::plan_statement;

    #[tokio::test]
    async fn only_statements_that_use_the_column_fail() {
        let session = SessionContext::new();
        let fields = vec![Field::new("id", DataType::Int64, true), schema::conflicting_field("c", "no common type".to_owned())];
        session.register_batch("t", RecordBatch::new_empty(Arc::new(Schema::new(fields)))).unwrap();
        let state = session.state();
        let plan = async |sql| {
            let statement = state.sql_to_statement(sql, &state.config_options().sql_parser.dialect)?;
            plan_statement(&state, statement, sql).await
        };
        for sql in [
            "SELECT max(log(c)) FROM t",
            "SELECT sum(c) FROM t",
            "SELECT * FROM t WHERE false",
            "SELECT id FROM t WHERE c = NULL",
            "SELECT id FROM t ORDER BY c",
            "SELECT log(x) FROM (SELECT c AS x FROM t) a",
            "SELECT log((SELECT c FROM t LIMIT 1))",
            "SELECT id FROM t a WHERE EXISTS (SELECT 1 FROM t WHERE log(a.c) > 0)",
            "SELECT a.id FROM t a JOIN t b USING (c)",
        ] {
            assert!(plan(sql).await.expect_err(sql).to_string().contains("no common type"), "{sql}");
        }
        for sql in [
            "SELECT count(*) FROM t",
            "WITH a AS (SELECT * FROM t) SELECT id FROM a",
            "SELECT id AS c FROM t WHERE EXISTS (SELECT * FROM t)",
            "DESCRIBE t",
        ] {
            plan(sql).await.expect(sql);
        }
    }
}
