//! Plans `FETCH FIRST n ROWS WITH TIES` as a filter for the rows whose `rank()` is at most `n` plus the offset.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, plan_datafusion_err};
use datafusion::logical_expr::expr::WindowFunction;
use datafusion::logical_expr::{Expr, ExprFunctionExt as _, LogicalPlan, LogicalPlanBuilder, cast, lit};
use datafusion::sql::sqlparser::ast::Expr as SqlExpr;

use super::{Planning, column, columns_of};
use crate::refuse;
use crate::walk::PlanWalks as _;

const RANK: &str = "flightcache.rank";

impl Planning<'_> {
    /// Keeps the rows of a sorted plan whose rank is at most `count + offset`, by filtering the sort's input. The enclosing query
    /// then skips the first `offset` rows.
    pub(super) fn with_ties(&mut self, sorted: LogicalPlan, count: &SqlExpr, offset: &SqlExpr) -> Result<LogicalPlan> {
        let count = cast(self.context.sql_to_expr(count.clone(), &DFSchema::empty())?, DataType::Int64);
        let offset = cast(self.context.sql_to_expr(offset.clone(), &DFSchema::empty())?, DataType::Int64);
        let last = count.clone() + self.scalar("coalesce", vec![offset, lit(0_i64)])?;
        self.ranked(sorted, &count.gt(lit(0_i64)).and(cast(column(RANK), DataType::Int64).lt_eq(last)))
    }

    fn ranked(&self, plan: LogicalPlan, condition: &Expr) -> Result<LogicalPlan> {
        let mut sort = match plan {
            LogicalPlan::Sort(sort) => sort,
            LogicalPlan::Projection(_) | LogicalPlan::SubqueryAlias(_) => {
                return Ok(plan.map_children_dyn(|input| self.ranked(input, condition).map(Transformed::yes))?.data);
            }
            _ => return refuse("FETCH … WITH TIES after DISTINCT ON"),
        };
        let rank = self.context.context_provider().get_window_meta("rank");
        let rank = rank.ok_or_else(|| plan_datafusion_err!("the statement needs the function rank"))?;
        let rank = Expr::from(WindowFunction::new(rank, Vec::new())).order_by(sort.expr.clone()).build()?;
        let columns = columns_of(&sort.input);
        let input = LogicalPlanBuilder::from(sort.input).window([rank.alias(RANK)])?;
        sort.input = Arc::new(input.filter(condition.clone())?.project(columns)?.build()?);
        Ok(LogicalPlan::Sort(sort))
    }
}
