//! Plans `lag` and `lead` with a default that differs between rows. `DataFusion` accepts only a constant.

use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::{NullTreatment, WindowFunction, WindowFunctionParams};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawWindowExpr};
use datafusion::logical_expr::{Expr, lit, when};
use flightcache_dialect::walk::ExprWalks as _;

/// A planner extension that rewrites `lag(x, n, default)` as `CASE WHEN lag(true, n) THEN lag(x, n) ELSE default END`. The first
/// call says whether the row at that offset exists, so that its NULL is not replaced.
#[derive(Debug)]
pub struct ShiftDefaults;

impl ExprPlanner for ShiftDefaults {
    fn plan_window(&self, raw: RawWindowExpr) -> Result<PlannerResult<RawWindowExpr>> {
        let ("lag" | "lead", [value, offset, default]) = (raw.func_def.name(), &raw.args[..]) else {
            return Ok(PlannerResult::Original(raw));
        };
        if !differs_between_rows(default)? {
            return Ok(PlannerResult::Original(raw));
        }
        let call = |args| {
            let params = WindowFunctionParams {
                args,
                partition_by: raw.partition_by.clone(),
                order_by: raw.order_by.clone(),
                window_frame: raw.window_frame.clone(),
                filter: raw.filter.clone(),
                null_treatment: raw.null_treatment,
                distinct: raw.distinct,
            };
            Expr::from(WindowFunction { fun: raw.func_def.clone(), params })
        };
        let shifted = call(vec![value.clone(), offset.clone()]);
        let exists = match (raw.null_treatment, offset) {
            (_, Expr::Literal(ScalarValue::Int64(Some(0)), _)) => lit(true),
            (Some(NullTreatment::IgnoreNulls), _) => shifted.clone().is_not_null(),
            _ => call(vec![lit(true), offset.clone()]),
        };
        let name = call(raw.args.clone()).schema_name().to_string();
        Ok(PlannerResult::Planned(when(exists, shifted).otherwise(default.clone())?.alias(name)))
    }
}

fn differs_between_rows(expr: &Expr) -> Result<bool> {
    expr.exists_dyn(|part| {
        let is_subquery = matches!(part, Expr::ScalarSubquery(_) | Expr::Exists(_) | Expr::InSubquery(_));
        let reads_rows = matches!(part, Expr::Column(_) | Expr::OuterReferenceColumn(..) | Expr::AggregateFunction(_));
        Ok(is_subquery || reads_rows || part.is_volatile_node())
    })
}
