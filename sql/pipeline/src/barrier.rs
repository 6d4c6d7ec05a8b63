//! Security barriers, which prevent a caller's expressions from being evaluated on the rows that a view hides.
//!
//! 1. [`with_barriers`] puts a barrier above the operators of a view that may remove rows.
//! 2. `PushHarmlessFilters` moves the conditions that cannot fail below it. From there they reach the scans like any other.
//! 3. `BarrierPlanner` makes it a [`BarrierExec`], which stops the rules for physical plans.
//!
//! Take the view `SELECT id, code::INT AS n FROM t WHERE tenant = 'a'`, and the filter `id > 7 AND n = 5`. The barrier lies
//! between the view's projection and its filter. `id > 7` passes it. `n = 5` arrives as `code::INT = 5`, and stays above.
//!
//! Tests: `ci/tests/test_two_lakes.py`, `ci/tests/test_grants.py`.

use std::fmt;
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::catalog::Session;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Distinct, Expr, ExprSchemable as _, Extension, Filter, LogicalPlan, Operator, UserDefinedLogicalNode,
    UserDefinedLogicalNodeCore, lit,
};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{ExtensionPlanner, PhysicalPlanner};
use flightcache_datafusion::barrier::{BarrierExec, cast_never_fails};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};
use flightcache_frontend::literals::unit_ns;
use flightcache_frontend::markers::Marker;
use flightcache_macros::async_impl;

/// Functions that cannot fail for any string input.
const TOTAL_FUNCTIONS: [&str; 6] = ["character_length", "contains", "ends_with", "lower", "starts_with", "upper"];
/// Maximum length of a `LIKE` pattern that may be pushed below a view's security barrier. A longer pattern might fail to compile,
/// and the error would reveal that a row reached it.
const MAX_PATTERN_BYTES: usize = 256;

/// Inserts security barriers into a view's analysed plan, so that a caller's expressions never see the rows that the view hides.
/// `is_exposed` is true if the optimizer may push arbitrary expressions down to this node.
///
/// A view that only computes columns needs no barrier.
pub fn with_barriers(plan: LogicalPlan, is_exposed: bool) -> Result<LogicalPlan> {
    let keeps_rows = matches!(
        plan,
        LogicalPlan::TableScan(_)
            | LogicalPlan::Projection(_)
            | LogicalPlan::SubqueryAlias(_)
            | LogicalPlan::Sort(_)
            | LogicalPlan::Union(_)
    );
    // Even a condition that cannot fail becomes unsafe when it is pushed below a computed column, because the column's expression
    // is inlined and may fail.
    let may_fail = |exprs: &[Expr], input: &LogicalPlan| !exprs.iter().all(|expr| is_harmless(expr, input.schema()));
    let exposes = match &plan {
        LogicalPlan::Projection(projection) => may_fail(&projection.expr, &projection.input),
        LogicalPlan::Aggregate(aggregate) => may_fail(&aggregate.group_expr, &aggregate.input),
        LogicalPlan::Distinct(Distinct::On(_)) => true,
        _ => false,
    };
    let exposes = exposes || (is_exposed && keeps_rows);
    let plan = plan.map_children_dyn(|input| with_barriers(input, exposes).map(Transformed::yes))?.data;
    // Wrap each of the view's subqueries in a barrier, so that it never compares equal to a subquery of the caller. Equal
    // subqueries share one result. That would be wrong here, because a table name may mean different tables to the view and the
    // caller.
    let plan = plan.map_subqueries_dyn(|subquery| subquery.map_children_dyn(|query| Ok(Transformed::yes(barrier(query)))))?.data;
    Ok(if is_exposed && !keeps_rows { barrier(plan) } else { plan })
}

/// Returns whether an expression is safe to evaluate on hidden rows, because it cannot fail and is not volatile.
pub fn is_harmless(expr: &Expr, schema: &DFSchema) -> bool {
    expr.exists_dyn(|part| Ok(!is_harmless_operation(part, schema).unwrap_or(false))).is_ok_and(|is_found| !is_found)
}

fn is_harmless_operation(expr: &Expr, schema: &DFSchema) -> Result<bool> {
    use Operator::{And, Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq, Or};
    let can_compare = |left: &Expr, right: &Expr| -> Result<bool> {
        let data_type = left.get_type(schema)?;
        Ok(!data_type.is_nested() && data_type == right.get_type(schema)?)
    };
    let is_text = |expr: &Expr| expr.get_type(schema).is_ok_and(|data_type| data_type.is_string());
    Ok(match expr {
        Expr::Column(_)
        | Expr::Literal(..)
        | Expr::Alias(_)
        | Expr::Not(_)
        | Expr::IsNull(_)
        | Expr::IsNotNull(_)
        | Expr::IsTrue(_)
        | Expr::IsNotTrue(_)
        | Expr::IsFalse(_)
        | Expr::IsNotFalse(_)
        | Expr::BinaryExpr(BinaryExpr { op: And | Or, .. }) => true,
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
            right,
        }) => can_compare(left, right)?,
        Expr::InList(list) => list.list.iter().all(|item| can_compare(&list.expr, item).unwrap_or(false)),
        Expr::Case(case) => case.expr.is_none(),
        Expr::Like(like) => {
            let pattern = like.pattern.as_literal().and_then(|pattern| pattern.try_as_str()?);
            pattern.is_some_and(|pattern| pattern.len() <= MAX_PATTERN_BYTES)
                && like.escape_char.is_none_or(|escape| escape == '\\')
                && can_compare(&like.expr, &like.pattern)?
        }
        Expr::Cast(cast) => cast_never_fails(&cast.expr.get_type(schema)?, &expr.get_type(schema)?),
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("get_field", [of, _]) => matches!(of.get_type(schema)?, DataType::Struct(_)),
            (name, arguments) if TOTAL_FUNCTIONS.contains(&name) => arguments.iter().all(is_text),
            _ => matches!(Marker::of(expr), Some((Marker::Opaque | Marker::Canonical, _))),
        },
        _ => false,
    })
}

/// Rewrites a comparison of `CAST(timestamp AS DATE)` with a date as bounds on the timestamp, if that is in UTC or has no zone.
/// Unlike the bounds, the cast can fail for timestamps outside the calendar's range.
pub fn without_cast_to_day(condition: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else { return None };
    let (Expr::Cast(cast), ScalarValue::Date32(Some(day))) = (&**left, right.as_literal()?) else { return None };
    let DataType::Timestamp(unit, zone) = cast.expr.get_type(schema).ok()? else { return None };
    zone.as_deref().is_none_or(|zone| ["UTC", "+00:00"].contains(&zone)).then_some(())?;
    let per_second = 1_000_000_000 / unit_ns(unit);
    let midnight = |days_later: i64| {
        let ticks = ScalarValue::from((i64::from(*day) + days_later).checked_mul(86_400 * per_second)?);
        ticks.cast_to(&DataType::Timestamp(unit, zone.clone())).ok().map(lit)
    };
    let time = Expr::clone(&cast.expr);
    Some(match op {
        Operator::Eq => time.clone().gt_eq(midnight(0)?).and(time.lt(midnight(1)?)),
        Operator::GtEq => time.gt_eq(midnight(0)?),
        Operator::Gt => time.gt_eq(midnight(1)?),
        Operator::Lt => time.lt(midnight(0)?),
        Operator::LtEq => time.lt(midnight(1)?),
        _ => return None,
    })
}

fn barrier(input: LogicalPlan) -> LogicalPlan {
    LogicalPlan::Extension(Extension { node: Arc::new(Barrier(input)) })
}

pub fn is_barrier(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Extension(extension) if extension.node.as_any().is::<Barrier>())
}

fn filtered(input: LogicalPlan, conditions: Vec<Expr>) -> Result<LogicalPlan> {
    match conjunction(conditions) {
        Some(predicate) => Filter::try_new(predicate, Arc::new(input)).map(LogicalPlan::Filter),
        None => Ok(input),
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Hash)]
struct Barrier(LogicalPlan);

impl UserDefinedLogicalNodeCore for Barrier {
    flightcache_dialect::single_input_node!("Barrier", self.0, |_, input| Self(input));

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Barrier")
    }

    fn necessary_children_exprs(&self, columns: &[usize]) -> Option<Vec<Vec<usize>>> {
        Some(vec![columns.to_vec()])
    }

    fn supports_limit_pushdown(&self) -> bool {
        true
    }
}

/// Wraps `DataFusion`'s filter pushdown so that only conditions that cannot fail pass a view's security barrier. The wrapped rule
/// never sees a barrier, because it would push any condition without columns through it.
#[derive(Debug)]
pub(crate) struct PushHarmlessFilters(pub(crate) Arc<dyn OptimizerRule + Send + Sync>);

impl OptimizerRule for PushHarmlessFilters {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let mut predicates = Vec::new();
        let mut node = &plan;
        while let LogicalPlan::Filter(filter) = node {
            predicates.push(&filter.predicate);
            node = &filter.input;
        }
        let found = if let LogicalPlan::Extension(extension) = node { extension.node.as_any().downcast_ref() } else { None };
        let Some(Barrier(input)) = found else { return self.0.rewrite(plan, config) };
        let conditions = predicates.into_iter().rev().flat_map(split_conjunction);
        let conditions =
            conditions.map(|condition| without_cast_to_day(condition, input.schema()).unwrap_or_else(|| condition.clone()));
        let (harmless, others): (Vec<_>, Vec<_>) = conditions.partition(|condition| is_harmless(condition, input.schema()));
        if harmless.is_empty() {
            return Ok(Transformed::no(plan));
        }
        filtered(barrier(filtered(input.clone(), harmless)?), others).map(Transformed::yes)
    }
}

pub(crate) struct BarrierPlanner;

#[async_impl]
impl ExtensionPlanner for BarrierPlanner {
    async fn plan_extension(
        &self,
        _: &dyn PhysicalPlanner,
        node: &dyn UserDefinedLogicalNode,
        _: &[&LogicalPlan],
        inputs: &[Arc<dyn ExecutionPlan>],
        _: &dyn Session,
        _: &PhysicalPlanningContext,
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        Ok(inputs.first().filter(|_| node.as_any().is::<Barrier>()).cloned().map(BarrierExec::over))
    }
}
