//! Window calls on which `DataFusion` would panic, overflow or report an internal error.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err, plan_err};
use datafusion::logical_expr::expr::{WindowFunction, WindowFunctionParams};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, WindowFrame, WindowFrameBound, WindowFrameUnits};
use datafusion::optimizer::AnalyzerRule;
use flightcache_dialect::walk::PlanWalks as _;

use super::calls::rewrite_calls;
use super::dependencies::exists_with_subqueries;

/// No partition has more rows, and adding a position to it cannot overflow.
const MAX_OFFSET: u64 = 1 << 60;

/// Runs before types are coerced, since that fails on the keys of some `RANGE` frames.
#[derive(Debug)]
pub struct CheckWindows;

impl AnalyzerRule for CheckWindows {
    fn name(&self) -> &'static str {
        "check_windows"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        if !exists_with_subqueries(&plan, |node| matches!(node, LogicalPlan::Window(_)))? {
            return Ok(plan);
        }
        let checked = plan.transform_up_with_subqueries_dyn(|node| {
            let LogicalPlan::Window(window) = &node else { return Ok(Transformed::no(node)) };
            let input = Arc::clone(window.input.schema());
            rewrite_calls(node, &mut |expr| if let Expr::WindowFunction(call) = expr { check(call, &input) } else { Ok(false) })
        });
        Ok(checked?.data)
    }
}

/// Returns whether the call has changed.
fn check(call: &mut WindowFunction, input: &DFSchema) -> Result<bool> {
    let WindowFunctionParams { args, order_by, window_frame: frame, .. } = &mut call.params;
    match (call.fun.name(), &args[..]) {
        (name @ ("first_value" | "last_value" | "nth_value"), []) => return plan_err!("{name} needs a value as its argument"),
        (name @ ("lag" | "lead"), [_, Expr::Literal(offset, _), ..]) if offset.is_null() => {
            return plan_err!("the offset of {name} cannot be NULL");
        }
        _ => {}
    }
    let mut units = frame.units;
    if units == WindowFrameUnits::Range {
        let mut types = order_by.iter().filter_map(|key| key.expr.get_type(input).ok());
        let Some(key) = types.find(|key| !has_ranges(key)) else { return Ok(false) };
        let has_offset = |bound: &WindowFrameBound| !bound.is_unbounded() && *bound != WindowFrameBound::CurrentRow;
        if has_offset(&frame.start_bound) || has_offset(&frame.end_bound) {
            return not_impl_err!(
                "RANGE with an offset is not supported for a key of type {key}: order by a number or a timestamp"
            );
        }
        // Without offsets the two mean the same, and `GROUPS` only tests keys for equality.
        units = WindowFrameUnits::Groups;
    }
    let checked = WindowFrame::new_bounds(units, limited(&frame.start_bound), limited(&frame.end_bound));
    Ok(std::mem::replace(frame, checked) != *frame)
}

fn has_ranges(key: &DataType) -> bool {
    use DataType as T;
    match key {
        T::Dictionary(_, values) => has_ranges(values),
        _ => {
            key.is_numeric() || key.is_string() || matches!(key, T::Null | T::Boolean | T::Date32 | T::Date64 | T::Timestamp(..))
        }
    }
}

fn limited(bound: &WindowFrameBound) -> WindowFrameBound {
    let mut bound = bound.clone();
    if let WindowFrameBound::Preceding(ScalarValue::UInt64(Some(offset)))
    | WindowFrameBound::Following(ScalarValue::UInt64(Some(offset))) = &mut bound
    {
        *offset = MAX_OFFSET.min(*offset);
    }
    bound
}
