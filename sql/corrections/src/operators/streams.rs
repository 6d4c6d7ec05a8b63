//! Replaces physical operators that would run a faulty specialized implementation with their general form.

use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::common::JoinSide;
use datafusion::logical_expr::{WindowFrameBound, WindowFrameUnits};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::InputOrderMode;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::joins::SortMergeJoinExec;
use datafusion::physical_plan::joins::utils::{ColumnIndex, JoinFilter};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use flightcache_dialect::PhysicalRule;

pub const AVOID_FAULTY_STREAMS: PhysicalRule = PhysicalRule::BottomUp("avoid_faulty_streams", |plan, _| {
    // If the input of a `DISTINCT` with a limit turns out to be sorted, `DataFusion` would mistake it for a top-k
    // aggregation.
    if let Some(aggregate) = plan.downcast_ref::<AggregateExec>()
        && aggregate.limit_options().is_some()
        && !aggregate.is_unordered_unfiltered_group_by_distinct()
    {
        return Ok(Some(Arc::new(aggregate.with_new_limit_options(None)) as _));
    }
    if let Some(window) = plan.downcast_ref::<BoundedWindowAggExec>()
        && window.input_order_mode == InputOrderMode::Sorted
        && window.window_expr().iter().any(ends_before_its_row)
    {
        let is_partitioned = !window.partition_keys().is_empty();
        let whole = WindowAggExec::try_new(window.window_expr().to_vec(), Arc::clone(window.input()), is_partitioned)?;
        return Ok(Some(Arc::new(whole) as _));
    }
    // `DataFusion`'s sort-merge join wrongly ignores a filter that refers to no column.
    if let Some(join) = plan.downcast_ref::<SortMergeJoinExec>()
        && let Some(filter) = join.filter().as_ref().filter(|filter| filter.column_indices().is_empty())
    {
        let schema = Schema::new(vec![join.left().schema().field(0).clone().with_nullable(true)]);
        let first = vec![ColumnIndex { index: 0, side: JoinSide::Left }];
        let filter = Some(JoinFilter::new(Arc::clone(filter.expression()), first, Arc::new(schema)));
        let (left, right) = (Arc::clone(join.left()), Arc::clone(join.right()));
        let (on, options) = (join.on().to_vec(), join.sort_options().to_vec());
        let join = SortMergeJoinExec::try_new(left, right, on, filter, join.join_type(), options, join.null_equality())?;
        return Ok(Some(Arc::new(join) as _));
    }
    Ok(None)
});

/// Returns whether a window has a `RANGE` frame that ends at `n PRECEDING`. For a NULL key, such a frame covers all rows with a
/// NULL key, but the streaming operator does not wait for those in later batches.
fn ends_before_its_row(call: &Arc<dyn WindowExpr>) -> bool {
    let frame = call.get_window_frame();
    frame.units == WindowFrameUnits::Range && matches!(frame.end_bound, WindowFrameBound::Preceding(_))
}
