//! Drops the rows of groups that cannot be among the first of `GROUP BY … ORDER BY aggregate LIMIT n`.
//!
//! Grouping by many keys misses the CPU caches for each row, but a small array of counters does not (Fang et al., "Computing
//! Iceberg Queries Efficiently", 1998).
//!
//! 1. The rows are buffered. Each row's key is hashed to a bucket, which keeps an upper bound for all of its groups: the sum of
//!    its positive values, or its best value for `min` and `max`.
//! 2. The groups of the best buckets are aggregated exactly. The n-th best of them is the threshold.
//! 3. Only the rows of the buckets whose bound reaches the threshold are passed on to the aggregate.
//!
//! All rows are passed on if memory is short, or if the bounds rule out few buckets. This file places the operator of `exec.rs`
//! in a plan, and `bounds.rs` decides which rows it keeps. `failures.rs` ensures that dropping a group hides no error.

mod bounds;
mod exec;
mod failures;

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{PhysicalSortExpr, ScalarFunctionExpr};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode, aggregate_expressions};
use datafusion::physical_plan::limit::LocalLimitExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{ExecutionPlanProperties as _, InputOrderMode, Partitioning};
use flightcache_grouping::arrays::has_words;
use flightcache_grouping::keys::KeyTable;

use self::bounds::{Measure, Ranking};
use self::exec::TopGroupsExec;
use self::failures::{Checks, may_fail};
use crate::codes::{as_partial, column, is_exchange, result_before_decoding};
use crate::{Expr, Plan, TopRows, TopRowsExec, with_input};

/// Largest `LIMIT` for which groups outside the top k are pruned before aggregation.
const MAX_PLACES: usize = 1 << 10;

/// Inserts a pruning operator below each aggregate whose output is sorted and limited to the top k groups. The operator compares
/// the rows of all partitions, so it is inserted only where this process sees all rows of each group.
pub fn keep_top_groups(plan: Plan) -> Result<Plan> {
    plan.transform_down(|plan| {
        if plan.is::<RecursiveQueryExec>() {
            return Ok(Transformed::new(plan, false, TreeNodeRecursion::Jump));
        }
        let order = match plan.downcast_ref::<SortPreservingMergeExec>() {
            Some(merge) => Some(merge.expr()),
            None => plan.downcast_ref().map(SortExec::expr).filter(|_| plan.output_partitioning().partition_count() == 1),
        };
        let order = order.filter(|order| !order.iter().any(|key| may_fail(&key.expr, &plan.schema())));
        let top = order.zip(plan.fetch().filter(|places| (1..=MAX_PLACES).contains(places)));
        let rewritten = top.and_then(|(order, places)| with_input(&plan, below(plan.children()[0], order.first(), places)?));
        Ok(rewritten.map_or(Transformed::no(plan), Transformed::yes))
    })
    .data()
}

/// Returns `plan` with the top-k pruning operator inserted, if the sort `key` is the result of an aggregate at the top of the
/// plan.
fn below(plan: &Plan, key: &PhysicalSortExpr, places: usize) -> Option<Plan> {
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        if projection.expr().iter().any(|column| may_fail(&column.expr, &projection.input().schema())) {
            return None;
        }
        let key = PhysicalSortExpr::new(projection.projection_expr().unproject_expr(&key.expr).ok()?, key.options);
        return with_input(plan, below(projection.input(), &key, places)?);
    }
    if let Some(limit) = plan.downcast_ref::<LocalLimitExec>().filter(|limit| limit.fetch() >= places) {
        return with_input(plan, below(limit.input(), key, places)?);
    }
    if let Some(sort) = plan.downcast_ref::<SortExec>().filter(|sort| sort.expr().first() == key) {
        return with_input(plan, below(sort.input(), key, places)?);
    }
    let column = sorted_column(&key.expr)?.index();
    if let Some(column) = result_before_decoding(plan, column) {
        return with_input(plan, first_rows(plan.children()[0], column, key, places)?);
    }
    let last = plan.downcast_ref::<AggregateExec>()?;
    let is_final = matches!(last.mode(), AggregateMode::Final | AggregateMode::FinalPartitioned);
    let function = column.checked_sub(last.group_expr().expr().len()).filter(|_| is_final)?;
    // The pruning operator makes partitions wait for each other, so they must be polled concurrently. An exchange operator does
    // that, and so does every reader of a shuffle, whose partitions share their connections.
    if is_shuffled(last.input()) {
        return with_input(plan, TopGroupsExec::plan(last.input(), ranking(last, function, key, places)?));
    }
    let exchange = Some(last.input()).filter(|input| is_exchange(input) && input.fetch().is_none())?;
    let states = exchange.children()[0];
    let states = match as_partial(states) {
        Some(partial) => with_input(states, TopGroupsExec::plan(partial.input(), ranking(partial, function, key, places)?))?,
        None => TopGroupsExec::plan(states, ranking(last, function, key, places)?),
    };
    with_input(plan, with_input(exchange, states)?)
}

/// Returns whether the rows of `plan` arrive from other tasks, which have partitioned them by a hash.
fn is_shuffled(plan: &Plan) -> bool {
    matches!(plan.output_partitioning(), Partitioning::Hash(..))
        && !is_exchange(plan)
        && plan.children().into_iter().all(is_shuffled)
}

/// Returns the column that a sort key reads. A float is sorted by its canonical value, which has one zero and one NaN.
fn sorted_column(key: &Expr) -> Option<&Column> {
    let canonical = key.downcast_ref::<ScalarFunctionExpr>().filter(|call| call.name() == "_canonical");
    canonical.map_or(Some(key), |call| call.args().first())?.downcast_ref()
}

/// Returns the sort key with `value` in place of its [column](sorted_column).
fn key_over(key: &Expr, value: Expr) -> Option<Expr> {
    if key.is::<Column>() { Some(value) } else { Arc::clone(key).with_new_children(vec![value]).ok() }
}

/// Drops most of the aggregated `groups` that are not in the top `places` by the column `at`, so that fewer dictionary-encoded
/// keys have to be decoded.
fn first_rows(groups: &Plan, at: usize, key: &PhysicalSortExpr, places: usize) -> Option<Plan> {
    let columns: Vec<_> = (0..groups.schema().fields().len()).map(|at| column(groups, at)).collect();
    let sort_key = (key_over(&key.expr, Arc::clone(&columns[at].0))?, "__sort_key".to_owned());
    let with_key = ProjectionExec::try_new(columns.iter().cloned().chain([sort_key]), Arc::clone(groups)).ok()?;
    let rows = TopRows { partition: Vec::new(), key: columns.len(), options: key.options, places, is_dense: false };
    Some(Arc::new(ProjectionExec::try_new(columns, Arc::new(TopRowsExec::try_new(Arc::new(with_key), rows).ok()?)).ok()?))
}

/// Describes how to rank the groups of `aggregate` by its function at index `at`. Returns `None` if the function's result cannot
/// be bounded in the sort direction of `key`.
fn ranking(aggregate: &AggregateExec, at: usize, key: &PhysicalSortExpr, places: usize) -> Option<Ranking> {
    let schema = aggregate.input().schema();
    let is_partial = *aggregate.mode() == AggregateMode::Partial;
    let function = aggregate.aggr_expr().get(at)?;
    let keys = aggregate.group_expr().input_exprs();
    let key_types = keys.iter().map(|key| key.data_type(&schema).ok()).collect::<Option<Vec<_>>>()?;
    let inputs = aggregate_expressions(aggregate.aggr_expr(), aggregate.mode(), keys.len()).ok()?;
    let [value] = &inputs[at][..] else { return None };
    let value_type = value.data_type(&schema).ok()?;
    let is_exact = has_words(&value_type) && !value_type.is_floating();
    let measure = match (function.fun().name(), key.options.descending) {
        ("count", true) if is_partial => Measure::Count,
        ("count" | "sum", true) if is_exact && (value_type.is_signed_integer() || value_type.is_decimal()) => Measure::Sum,
        ("sum", true) if value_type == DataType::Float64 => Measure::Sum,
        ("max", true) | ("min", false) if is_exact || (has_words(&value_type) && !key.expr.is::<Column>()) => Measure::Extreme,
        _ => return None,
    };
    // The keys are evaluated several times, so they must be cheap.
    let qualifies = keys.iter().all(|key| key.is::<Column>())
        && KeyTable::supports(&key_types)
        && !aggregate.group_expr().has_grouping_set()
        && *aggregate.input_order_mode() == InputOrderMode::Linear
        && !function.is_distinct()
        && !is_volatile(value)
        && (!is_partial || aggregate.filter_expr()[at].is_none());
    let value = key_over(&key.expr, Arc::clone(value))?;
    qualifies.then_some(Ranking {
        keys,
        key_types,
        value,
        measure,
        options: key.options,
        places,
        checks: Checks::of(aggregate, &inputs),
    })
}

#[cfg(test)]
mod tests;
