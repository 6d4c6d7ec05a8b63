//! Rewrites `DISTINCT` aggregates as nested `GROUP BY`s, for a statement that has run out of memory. Groups can spill to disk,
//! but a group's set of distinct values cannot.
//!
//! Take `SELECT k, count(DISTINCT a), count(DISTINCT b), sum(c) … GROUP BY k`.
//!
//! 1. Each row is repeated for each distinct aggregate, and once for all others. A copy has NULL for the arguments of the other
//!    copies.
//! 2. The copies are grouped by `k, a, b`, with `sum(c)`. Each value of `a` or `b` is then in one row for each `k`.
//! 3. These rows are grouped by `k`, with `count(a)` and `count(b)`. Only one of them has a sum, which `max` finds.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result, ScalarValue};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, LogicalPlanBuilder, Projection, ident, lit, when};
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use flightcache_datafusion::aggregate::extremes::max_udaf;

const COPY: &str = "__distinct_copy";

#[derive(Debug)]
pub(crate) struct GroupDistinctValues;

impl OptimizerRule for GroupDistinctValues {
    flightcache_dialect::bottom_up_rule!("group_distinct_values");

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Aggregate(aggregate) = &plan
            && !aggregate.group_expr.iter().any(|key| key.is_volatile() || matches!(key, Expr::GroupingSet(_)))
            && let Some(calls) = aggregate.aggr_expr.iter().map(simple_call).collect::<Option<Vec<_>>>()
            && calls.iter().any(|call| call.params.distinct)
        {
            return in_two_steps(aggregate, &calls).map(Transformed::yes);
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns the aggregate call in `expr` if the function ignores NULL and needs little state without `DISTINCT`.
fn simple_call(expr: &Expr) -> Option<&AggregateFunction> {
    match expr {
        Expr::Alias(alias) => simple_call(&alias.expr),
        Expr::AggregateFunction(call) if call.params.args.len() == 1 => {
            matches!(call.func.name(), "count" | "sum" | "avg" | "min" | "max").then_some(call)
        }
        _ => None,
    }
}

fn in_two_steps(aggregate: &Aggregate, calls: &[&AggregateFunction]) -> Result<LogicalPlan> {
    let apply = |function, argument| {
        Expr::AggregateFunction(AggregateFunction::new_udf(function, vec![argument], false, None, vec![], None))
    };
    let key_name = |at: usize| format!("__key_{at}");
    let keys: Vec<Expr> = (0..aggregate.group_expr.len()).map(|at| ident(key_name(at))).collect();
    let mut inner_keys: Vec<Expr> =
        aggregate.group_expr.iter().enumerate().map(|(at, key)| key.clone().unalias().alias(key_name(at))).collect();
    let mut inner_calls = Vec::new();
    let mut outer_calls = Vec::new();
    let mut results = keys.clone();
    let mut copies = Vec::new();
    for (at, AggregateFunction { func, params }) in (1_u64..).zip(calls) {
        let copy = ScalarValue::from(if params.distinct { at } else { 0 });
        let counts = params.filter.iter().fold(ident(COPY).eq(lit(copy.clone())), |counts, filter| counts.and(*filter.clone()));
        let argument = when(counts, params.args[0].clone()).end()?;
        if !copies.contains(&copy) {
            copies.push(copy);
        }
        let [value, result] = ["value", "result"].map(|name| format!("__{name}_{at}"));
        if params.distinct {
            inner_keys.push(argument.alias(&value));
        } else {
            inner_calls.push(apply(Arc::clone(func), argument).alias(&value));
        }
        outer_calls.push(apply(if params.distinct { Arc::clone(func) } else { max_udaf() }, ident(value)).alias(&result));
        let result = ident(result);
        // Without grouping keys, an empty input gives NULL here, but a count must be zero.
        let is_count = func.name() == "count";
        results.push(if is_count { when(result.clone().is_not_null(), result).otherwise(lit(0_i64))? } else { result });
    }
    let copies = lit(ScalarValue::List(ScalarValue::new_list_nullable(&copies, &DataType::UInt64))).alias(COPY);
    let columns = aggregate.input.schema().columns().into_iter().map(Expr::Column).chain([copies]).collect();
    let rows = LogicalPlan::Projection(Projection::try_new(columns, Arc::clone(&aggregate.input))?);
    let rows = LogicalPlanBuilder::from(rows).unnest_column(Column::new_unqualified(COPY))?.build()?;
    let inner = LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(rows), inner_keys, inner_calls)?);
    let outer = LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(inner), keys, outer_calls)?);
    let named = |(result, column): (Expr, Column)| result.alias_qualified(column.relation, column.name);
    let results = results.into_iter().zip(aggregate.schema.columns()).map(named).collect();
    Projection::try_new(results, Arc::new(outer)).map(LogicalPlan::Projection)
}
