//! Keeps the indices of lambda parameters from colliding with column indices when a projection or a filter moves.
//!
//! `DataFusion` numbers a parameter after the columns of the operator's input, and keeps that number when the operator merges
//! with a projection below it. If the new input is wider, the lambda then mistakes a column for its parameter, and fails.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::LambdaVariable;
use datafusion::physical_expr::projection::ProjectionExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_dialect::PhysicalRule;

type Plan = Arc<dyn ExecutionPlan>;

/// Offset that is added to the index of each lambda parameter. No input has this many columns, and a lambda depends only on the
/// relative order of its indices.
const FIRST_PARAMETER: usize = 1 << 30;

/// Renumbers lambda parameters to indices beyond all columns. This rule must run before the first rule that moves projections.
pub const NUMBER_PARAMETERS: PhysicalRule = PhysicalRule::BottomUp("flightcache_number_parameters", |node, _| renumbered(node));

fn renumbered(node: &Plan) -> Result<Option<Plan>> {
    let is_stale = |variable: &&LambdaVariable| variable.index() < FIRST_PARAMETER;
    let has_parameter = |expr: &Arc<dyn PhysicalExpr>| {
        expr.exists(|expr| Ok(expr.downcast_ref().as_ref().is_some_and(is_stale))).is_ok_and(|is_found| is_found)
    };
    let renumber = |expr: &Arc<dyn PhysicalExpr>| {
        let renumbered = Arc::clone(expr).transform_up(|expr| {
            let Some(variable) = expr.downcast_ref().filter(is_stale) else { return Ok(Transformed::no(expr)) };
            Ok(Transformed::yes(Arc::new(LambdaVariable::new(FIRST_PARAMETER + variable.index(), Arc::clone(variable.field())))))
        });
        renumbered.data()
    };
    if let Some(filter) = node.downcast_ref::<FilterExec>().filter(|filter| has_parameter(filter.predicate())) {
        return Ok(Some(Arc::new(FilterExecBuilder::from(filter).with_predicate(renumber(filter.predicate())?).build()?)));
    }
    let projection = node.downcast_ref::<ProjectionExec>();
    let Some(projection) = projection.filter(|node| node.expr().iter().any(|item| has_parameter(&item.expr))) else {
        return Ok(None);
    };
    let items = projection.expr().iter().map(|item| Ok(ProjectionExpr::new(renumber(&item.expr)?, &item.alias)));
    let items = items.collect::<Result<Vec<_>>>()?;
    Ok(Some(Arc::new(ProjectionExec::try_new_with_schema_metadata(items, Arc::clone(projection.input()), &node.schema())?)))
}
