//! Traces an operator's output column to the input columns to which a join filter can be pushed.
//!
//! A join filter may remove any subset of the rows whose key is absent from the build side. It can be pushed below an operator if
//! that affects only output rows whose key is absent from the build side too.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema};
use datafusion::common::config::ConfigOptions;
use datafusion::common::{JoinSide, JoinType};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CastExpr, Column};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateOutputMode};
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::filter_pushdown::{FilterPushdownPhase, PushedDown};
use datafusion::physical_plan::joins::utils::build_join_schema;
use datafusion::physical_plan::joins::{CrossJoinExec, HashJoinExec, NestedLoopJoinExec};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::union::{InterleaveExec, UnionExec};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use flightcache_frontend::schema::plain;

/// A column of one of an operator's inputs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) child: usize,
    pub(super) column: usize,
    /// Whether the join filter must be applied again above the operator. If the scan removes only some rows of a key, the
    /// operator may emit a wrong row for that key, such as an incomplete sum.
    pub(super) needs_recheck: bool,
}

impl Origin {
    fn new(child: usize, column: usize) -> Self {
        Self { child, column, needs_recheck: false }
    }
}

/// Returns the input columns to which a filter on the output column `column` can be pushed.
pub(super) fn origins(plan: &dyn ExecutionPlan, column: usize, config: &ConfigOptions) -> Vec<Origin> {
    // Do not push a filter below a limit, because that would change which rows the limit returns.
    if plan.fetch().is_some() {
        return Vec::new();
    }
    if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
        let Some(origin) = join_origin(plan, *join.join_type(), join.projection.as_deref(), column) else { return Vec::new() };
        return [origin].into_iter().chain(equal_keys(join, origin)).collect();
    }
    if plan.is::<UnionExec>() || plan.is::<InterleaveExec>() {
        let data_type = plan.schema().field(column).data_type().clone();
        let children = plan.children().into_iter().enumerate();
        let of_same_type = children.filter(|(_, child)| *child.schema().field(column).data_type() == data_type);
        return of_same_type.map(|(child, _)| Origin::new(child, column)).collect();
    }
    only_origin(plan, column, config).into_iter().collect()
}

/// Returns the input and its column from which all values of the output column `column` come, if a filter can be pushed there.
pub fn source_of(plan: &dyn ExecutionPlan, column: usize, config: &ConfigOptions) -> Option<(usize, usize)> {
    let is_union = plan.is::<UnionExec>() || plan.is::<InterleaveExec>();
    origins(plan, column, config).first().filter(|_| !is_union).map(|origin| (origin.child, origin.column))
}

fn only_origin(plan: &dyn ExecutionPlan, column: usize, config: &ConfigOptions) -> Option<Origin> {
    let input = plan.children().first()?.schema();
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        Some(Origin::new(0, column_of(&projection.expr().get(column)?.expr, &input)?))
    } else if let Some(filter) = plan.downcast_ref::<FilterExec>() {
        Some(Origin::new(0, projected(filter.projection().as_deref(), column)?))
    } else if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
        let groups = aggregate.group_expr();
        if groups.has_grouping_set() || aggregate.limit_options().is_some() {
            return None;
        }
        let needs_recheck = aggregate.mode().output_mode() == AggregateOutputMode::Final && !aggregate.aggr_expr().is_empty();
        Some(Origin { child: 0, column: column_of(&groups.expr().get(column)?.0, &input)?, needs_recheck })
    } else if let Some(window) = plan.downcast_ref::<WindowAggExec>() {
        partition_key(window.window_expr(), column)
    } else if let Some(window) = plan.downcast_ref::<BoundedWindowAggExec>() {
        partition_key(window.window_expr(), column)
    } else if let Some(join) = plan.downcast_ref::<NestedLoopJoinExec>() {
        join_origin(plan, *join.join_type(), join.projection().as_deref(), column)
    } else if plan.is::<CrossJoinExec>() {
        join_origin(plan, JoinType::Inner, None, column)
    } else {
        passes_rows_on(plan, column, config).then_some(Origin::new(0, column))
    }
}

fn projected(projection: Option<&[usize]>, column: usize) -> Option<usize> {
    projection.map_or(Some(column), |projection| projection.get(column).copied())
}

fn partition_key(windows: &[Arc<dyn WindowExpr>], column: usize) -> Option<Origin> {
    let is_column = |key: &Arc<dyn PhysicalExpr>| key.downcast_ref::<Column>().is_some_and(|key| key.index() == column);
    let is_key = windows.iter().all(|window| window.partition_by().iter().any(is_column));
    is_key.then_some(Origin { child: 0, column, needs_recheck: true })
}

/// Returns whether an operator passes the rows of its single input through unchanged. An unknown operator qualifies if it allows
/// filter pushdown.
fn passes_rows_on(plan: &dyn ExecutionPlan, column: usize, config: &ConfigOptions) -> bool {
    if plan.is::<RepartitionExec>()
        || plan.is::<CoalescePartitionsExec>()
        || plan.is::<SortExec>()
        || plan.is::<SortPreservingMergeExec>()
    {
        return true;
    }
    let schema = plan.schema();
    if !matches!(plan.children()[..], [input] if input.schema().fields() == schema.fields()) {
        return false;
    }
    let filter: Arc<dyn PhysicalExpr> = Arc::new(Column::new(schema.field(column).name(), column));
    plan.gather_filters_for_pushdown(FilterPushdownPhase::Post, vec![Arc::clone(&filter)], config).is_ok_and(|described| {
        let passed = described.parent_filters().concat();
        matches!(&passed[..], [passed] if matches!(passed.discriminant, PushedDown::Yes) && passed.predicate.eq(&filter))
    })
}

/// Returns the input column of a join's output column, or `None` if the join pads that side with NULLs.
fn join_origin(join: &dyn ExecutionPlan, join_type: JoinType, projection: Option<&[usize]>, column: usize) -> Option<Origin> {
    let [left, right] = join.children()[..] else { return None };
    let (_, columns) = build_join_schema(&left.schema(), &right.schema(), &join_type);
    let origin = columns.get(projected(projection, column)?)?;
    match (origin.side, join_type) {
        (JoinSide::None, _) | (_, JoinType::Full) | (JoinSide::Left, JoinType::Right) | (JoinSide::Right, JoinType::Left) => None,
        (JoinSide::Left, _) => Some(Origin::new(0, origin.index)),
        (JoinSide::Right, _) => Some(Origin::new(1, origin.index)),
    }
}

/// Returns the columns on a join's other side that are equated with `key`. Their rows match only rows with the same key.
fn equal_keys(join: &HashJoinExec, key: Origin) -> Vec<Origin> {
    // Do not filter the other side of `NOT IN`, because a single NULL there changes the result for all rows.
    if join.null_aware {
        return Vec::new();
    }
    // If the filter removes a row's match, an outer, anti or mark join wrongly emits the row as unmatched. The filter must then
    // be applied again above the join.
    let needs_recheck = !matches!(join.join_type(), JoinType::Inner | JoinType::LeftSemi | JoinType::RightSemi);
    let left = join.left().schema();
    let right = join.right().schema();
    let pairs = join.on().iter().filter_map(|(build, probe)| Some([column_of(build, &left)?, column_of(probe, &right)?]));
    let child = 1 - key.child;
    pairs.filter(|pair| pair[key.child] == key.column).map(|pair| Origin { child, column: pair[child], needs_recheck }).collect()
}

/// Returns the index of the column that an expression refers to, looking through casts that keep each value's raw integer or
/// bytes.
pub fn column_of(expr: &Arc<dyn PhysicalExpr>, input: &Schema) -> Option<usize> {
    if let Some(cast) = expr.downcast_ref::<CastExpr>() {
        let from = cast.expr().data_type(input).ok()?;
        return if keeps_values(plain(&from), plain(cast.cast_type())) { column_of(cast.expr(), input) } else { None };
    }
    expr.downcast_ref::<Column>().map(Column::index)
}

fn keeps_values(from: &DataType, to: &DataType) -> bool {
    match (from, to) {
        (DataType::Decimal128(from_digits, from_scale), DataType::Decimal128(to_digits, to_scale)) => {
            from_scale == to_scale && from_digits <= to_digits
        }
        _ if from.is_integer() && to.is_integer() && from != to => {
            from.primitive_width() < to.primitive_width() && (from.is_unsigned_integer() || to.is_signed_integer())
        }
        _ => from == to || (from.is_string() && to.is_string()),
    }
}
