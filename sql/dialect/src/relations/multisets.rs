//! `INTERSECT ALL` and `EXCEPT ALL`. `DataFusion` plans them as a semi join and an anti join, which ignore how many times a row
//! occurs in the right input.
//!
//! This module numbers the duplicates of each row in both inputs, and includes the number in the join. For example,
//! `{a, a, a} EXCEPT ALL {a}` becomes `{(a, 1), (a, 2), (a, 3)}` minus `{(a, 1)}`.

use datafusion::common::{Result, plan_err};
use datafusion::functions_window::expr_fn::row_number;
use datafusion::logical_expr::{ExprFunctionExt as _, LogicalPlan, LogicalPlanBuilder};

use super::{column, columns_of};

pub(super) fn multiset(left: LogicalPlan, right: LogicalPlan, is_intersection: bool) -> Result<LogicalPlan> {
    let names: Vec<String> = left.schema().fields().iter().map(|field| field.name().clone()).collect();
    let right_columns = right.schema().fields().len();
    if names.len() != right_columns {
        return plan_err!("the operands of INTERSECT or EXCEPT have {} and {right_columns} columns", names.len());
    }
    let combine = if is_intersection { LogicalPlanBuilder::intersect } else { LogicalPlanBuilder::except };
    let combined = combine(numbered(left, "left")?, numbered(right, "right")?, true)?;
    let columns = columns_of(&combined).into_iter().zip(names).map(|(column, name)| column.alias(name));
    LogicalPlanBuilder::from(combined).project(columns)?.build()
}

fn numbered(input: LogicalPlan, side: &str) -> Result<LogicalPlan> {
    let columns = columns_of(&input);
    let names: Vec<String> = (0..columns.len()).map(|at| format!("{side}_{at}")).collect();
    let number = row_number().partition_by(names.iter().map(|name| column(name)).collect()).build()?;
    LogicalPlanBuilder::from(input)
        .project(columns.into_iter().zip(names).map(|(column, name)| column.alias(name)))?
        .window([number.alias(format!("{side}_number"))])?
        .build()
}
