//! Prevents a condition from evaluating arithmetic on rows that an earlier operand of `AND` or `OR` has already decided.
//!
//! `DataFusion` evaluates both operands for all rows, unless the first leaves very few. So `b <> 0 AND a / b > 1` would divide by
//! zero. `CASE WHEN b <> 0 THEN a / b > 1 ELSE false END` is true for the same rows, and does not divide by zero.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Literal, case, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::joins::{HashJoinExec, NestedLoopJoinExec, NestedLoopJoinExecBuilder, SortMergeJoinExec};
use flightcache_dialect::PhysicalRule;
use flightcache_variant::{EXTRACT_FUNCTION, Extraction};

use super::Operation;

type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;

/// Returns whether an expression calls an [`Operation`], or casts a variant.
pub(crate) fn may_fail(expr: &Expr) -> bool {
    // `exists` fails only if the closure fails, which this closure never does.
    expr.exists(|expr| Ok(Operation::of_physical(expr).is_some() || casts_variant(expr))).unwrap_or(true)
}

fn casts_variant(expr: &Expr) -> bool {
    let call = expr.downcast_ref::<ScalarFunctionExpr>();
    call.is_some_and(|call| is_variant_cast(call.name(), || Some(call.args().get(1)?.downcast_ref::<Literal>()?.value())))
}

/// Returns whether a call of `function` extracts a part of a variant in a way that fails for some values. `argument` returns the
/// call's second argument.
pub(super) fn is_variant_cast<'a>(function: &str, argument: impl FnOnce() -> Option<&'a ScalarValue>) -> bool {
    function == EXTRACT_FUNCTION
        && argument().and_then(|text| Extraction::parse(text.try_as_str()??)).is_some_and(|part| part.may_fail())
}

/// Rewrites a condition to evaluate checked arithmetic only for the rows that need it. The result is true for the same rows.
/// Returns `None` if no rewrite is needed.
pub fn guarded(condition: &Expr) -> Result<Option<Expr>> {
    fn logic(expr: &Expr) -> Option<&BinaryExpr> {
        expr.downcast_ref::<BinaryExpr>().filter(|binary| matches!(binary.op(), Operator::And | Operator::Or))
    }
    // Descend only through `AND` and `OR`. The rewrite does not preserve the difference between false and NULL, which other
    // operators can observe.
    let descend = |expr: Expr| {
        let next = if logic(&expr).is_some() { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Jump };
        Ok(Transformed::new(expr, false, next))
    };
    let guard = |expr: Expr| {
        let Some(binary) = logic(&expr).filter(|binary| may_fail(binary.right())) else { return Ok(Transformed::no(expr)) };
        let right = Arc::clone(binary.right());
        let (then, otherwise) = if *binary.op() == Operator::And { (right, lit(false)) } else { (lit(true), right) };
        case(None, vec![(Arc::clone(binary.left()), then)], Some(otherwise)).map(Transformed::yes)
    };
    let condition = Arc::clone(condition).transform_down_up(descend, guard)?;
    Ok(condition.transformed.then_some(condition.data))
}

/// Applies [`guarded`] to the conditions of filters and joins. This rule must run right after `FilterPushdown`, which needs the
/// conjuncts to be separate.
pub const GUARD_ARITHMETIC: PhysicalRule = PhysicalRule::BottomUp("flightcache_guard_arithmetic", |plan, _| with_guard(plan));

fn with_guard(plan: &Plan) -> Result<Option<Plan>> {
    let Some(filter) = plan.downcast_ref::<FilterExec>() else { return with_join_condition(plan, guarded) };
    let Some(predicate) = guarded(filter.predicate())? else { return Ok(None) };
    Ok(Some(Arc::new(FilterExecBuilder::from(filter).with_predicate(predicate).build()?)))
}

/// Rebuilds a join with the condition that `replace` returns for its own. Returns `None` if `plan` is not a join with a
/// condition, or if `replace` returns `None`.
pub fn with_join_condition(plan: &Plan, replace: impl Fn(&Expr) -> Result<Option<Expr>>) -> Result<Option<Plan>> {
    let replaced = |filter: Option<&JoinFilter>| -> Result<Option<JoinFilter>> {
        let Some(filter) = filter else { return Ok(None) };
        let with = |condition| JoinFilter::new(condition, filter.column_indices().to_vec(), Arc::clone(filter.schema()));
        Ok(replace(filter.expression())?.map(with))
    };
    Ok(Some(if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
        let Some(filter) = replaced(join.filter())? else { return Ok(None) };
        join.builder().with_filter(Some(filter)).build_exec()?
    } else if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() {
        let Some(filter) = replaced(join.filter())? else { return Ok(None) };
        Arc::new(NestedLoopJoinExecBuilder::from(join).with_filter(Some(filter)).build()?)
    } else if let Some(join) = plan.downcast_ref::<SortMergeJoinExec>() {
        let Some(filter) = replaced(join.filter().as_ref())? else { return Ok(None) };
        let (left, right) = (Arc::clone(join.left()), Arc::clone(join.right()));
        let (on, options) = (join.on().to_vec(), join.sort_options().to_vec());
        Arc::new(SortMergeJoinExec::try_new(left, right, on, Some(filter), join.join_type(), options, join.null_equality())?)
    } else {
        return Ok(None);
    }))
}
