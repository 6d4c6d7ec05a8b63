//! Rewrites or rejects the window calls on which `DataFusion` would panic, overflow or report an internal error.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, ScalarValue, not_impl_err, plan_err};
use datafusion::logical_expr::expr::{WindowFunction, WindowFunctionParams};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Window, WindowFrame, WindowFrameBound, WindowFrameUnits};
use flightcache_dialect::AnalyzerPass;
use flightcache_dialect::walk::PlanWalks as _;

use super::calls::rewrite_calls;
use super::range_keys;

/// Upper limit for the row offset of a window frame. No partition has more rows, and adding a row index to it cannot overflow.
const MAX_OFFSET: u64 = 1 << 60;

/// An analyzer rule that validates window calls and corrects their frames. It runs before type coercion, which fails on the keys
/// of some `RANGE` frames.
pub const CHECK_WINDOWS: AnalyzerPass = AnalyzerPass("check_windows", |plan, config| {
    if !plan.exists_with_subqueries(|node| Ok(matches!(node, LogicalPlan::Window(_))))? {
        return Ok(plan);
    }
    let checked = plan.transform_up_with_subqueries_dyn(|node| {
        let LogicalPlan::Window(window) = &node else { return Ok(Transformed::no(node)) };
        let input = Arc::clone(&window.input);
        rewrite_calls(node, &mut |expr| {
            if let Expr::WindowFunction(call) = expr { check(call, &input, config) } else { Ok(false) }
        })?
        .map_data(separate_keys)
    });
    Ok(checked?.data)
});

/// Splits a window node into one node for each run of calls with the same sort key. The calls of a node must share their keys,
/// but widening a `RANGE` key can make them differ.
fn separate_keys(node: LogicalPlan) -> Result<LogicalPlan> {
    let LogicalPlan::Window(window) = &node else { return Ok(node) };
    let key = |call: &Expr| match call.clone().unalias() {
        Expr::WindowFunction(call) => call.params.order_by.into_iter().next(),
        _ => None,
    };
    let runs: Vec<_> = window.window_expr.chunk_by(|call, next| key(call) == key(next)).collect();
    if runs.len() == 1 {
        return Ok(node);
    }
    let stack = |input, calls: &[Expr]| Window::try_new(calls.to_vec(), Arc::new(input)).map(LogicalPlan::Window);
    runs.into_iter().try_fold(LogicalPlan::clone(&window.input), stack)
}

/// Validates a window call's arguments, and rewrites its frame and sort key into a form that `DataFusion` supports. Returns
/// whether the call changed.
fn check(call: &mut WindowFunction, input: &Arc<LogicalPlan>, config: &ConfigOptions) -> Result<bool> {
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
        let mut types = order_by.iter().filter_map(|key| key.expr.get_type(input.schema()).ok());
        let has_offset = |bound: &WindowFrameBound| !bound.is_unbounded() && *bound != WindowFrameBound::CurrentRow;
        let has_offset = has_offset(&frame.start_bound) || has_offset(&frame.end_bound);
        let Some(key) = types.find(|key| !has_ranges(key, has_offset)) else {
            return order_by.first_mut().map_or(Ok(false), |key| range_keys::widen(&mut key.expr, frame, input, config));
        };
        if has_offset {
            return not_impl_err!(
                "RANGE with an offset is not supported for a key of type {key}: order by a number or a timestamp"
            );
        }
        // Without offsets, `RANGE` and `GROUPS` are equivalent, and `GROUPS` only tests keys for equality.
        units = WindowFrameUnits::Groups;
    }
    let checked = WindowFrame::new_bounds(units, limited(&frame.start_bound), limited(&frame.end_bound));
    Ok(std::mem::replace(frame, checked) != *frame)
}

fn has_ranges(key: &DataType, has_offset: bool) -> bool {
    use DataType as T;
    match key {
        T::Dictionary(_, values) => has_ranges(values, has_offset),
        // If the frame has an offset, `range_keys::widen` converts the time to a number.
        T::Time32(_) | T::Time64(_) => has_offset,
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
