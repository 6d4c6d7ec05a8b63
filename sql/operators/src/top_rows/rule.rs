//! Finds the windows whose rank has an upper bound in a filter, such as `rank <= 3`.

use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, Literal};
use datafusion::physical_expr::split_conjunction;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use flightcache_dialect::PhysicalRule;

use super::{TopRows, TopRowsExec};
use crate::window::{sorted_calls, window_function};
use crate::{Expr, Plan, with_input};

/// An optimizer rule that inserts a [`TopRowsExec`] below each window whose rank has an upper bound in a filter.
pub const KEEP_TOP_ROWS: PhysicalRule = PhysicalRule::BottomUp("keep_top_rows", |plan, _| {
    let Some(filter) = plan.downcast_ref::<FilterExec>() else { return Ok(None) };
    let mut bounds = split_conjunction(filter.predicate()).into_iter().filter_map(upper_bound);
    let input = bounds.find_map(|(column, places)| below_window(filter.input(), column, places));
    input.map(|input| replace_children_if_necessary(Arc::clone(plan), vec![input])).transpose()
});

fn column_of(expr: &Expr) -> Option<usize> {
    expr.downcast_ref::<Column>().map(Column::index)
}

/// Returns the index of the column that `condition` bounds from above, and the greatest value allowed. Relies on the simplifier
/// having moved the constant to the right.
fn upper_bound(condition: &Expr) -> Option<(usize, usize)> {
    let comparison = condition.downcast_ref::<BinaryExpr>()?;
    let &ScalarValue::UInt64(Some(bound)) = comparison.right().downcast_ref::<Literal>()?.value() else { return None };
    let greatest = match comparison.op() {
        Operator::Eq | Operator::LtEq => bound,
        Operator::Lt => bound.checked_sub(1)?,
        _ => return None,
    };
    Some((column_of(comparison.left())?, greatest.try_into().ok()?))
}

/// Returns `plan` with a [`TopRowsExec`] inserted, if `column` is a rank computed by a window at the top of the plan.
fn below_window(plan: &Plan, column: usize, places: usize) -> Option<Plan> {
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        return with_input(plan, below_window(projection.input(), column_of(&projection.expr()[column].expr)?, places)?);
    }
    let calls = sorted_calls(&**plan)?;
    let input = plan.children()[0];
    let bounded = calls.get(column.checked_sub(input.schema().fields().len())?)?;
    let key = bounded.order_by().first()?;
    let name =
        |call: &Arc<dyn datafusion::physical_expr::window::WindowExpr>| Some(window_function(&**call)?.fun().name().to_owned());
    // All calls must be ranking functions, because other functions may depend on the later rows that would be dropped.
    let is_rank = |call| {
        matches!(name(call).as_deref(), Some("row_number" | "rank" | "dense_rank")) && call.order_by().first() == Some(key)
    };
    let rows = TopRows {
        partition: bounded.partition_by().iter().map(column_of).collect::<Option<_>>()?,
        key: column_of(&key.expr)?,
        options: key.options,
        places,
        is_dense: name(bounded)? == "dense_rank",
    };
    with_input(plan, below_sort(input, rows, false).filter(|_| calls.iter().all(is_rank))?)
}

/// Inserts a `TopRowsExec` below the window's sort and repartitioning. Returns `None` if there is no sort, because the window
/// then streams its input.
fn below_sort(plan: &Plan, rows: TopRows, has_passed_sort: bool) -> Option<Plan> {
    let is_sort = plan.is::<SortExec>();
    let only_moves_rows =
        is_sort || plan.is::<SortPreservingMergeExec>() || plan.is::<RepartitionExec>() || plan.is::<CoalescePartitionsExec>();
    if only_moves_rows && plan.fetch().is_none() {
        return with_input(plan, below_sort(plan.children()[0], rows, has_passed_sort || is_sort)?);
    }
    Some(Arc::new(TopRowsExec::try_new(Arc::clone(plan), rows).ok().filter(|_| has_passed_sort)?))
}
