//! Preserves a subquery's row order for order-sensitive functions in the outer query that have no `ORDER BY` of their own.
//! Examples are `SELECT string_agg(s, ',') FROM (SELECT s FROM t ORDER BY a)` and `row_number() OVER ()`.
//!
//! `DuckDB` and `PostgreSQL` keep that order. `DataFusion` removes a sort that no operator asks for. So the sort's keys are passed up as further
//! columns, and become the functions' own `ORDER BY`.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{Column, Result, internal_err};
use datafusion::logical_expr::{
    Aggregate, Expr, Filter, Limit, LogicalPlan, Projection, SortExpr, SubqueryAlias, Window, WindowFrameUnits,
    WindowFunctionDefinition,
};

use crate::walk::PlanWalks as _;

const ORDERED_AGGREGATES: [&str; 5] = ["array_agg", "string_agg", "first_value", "last_value", "nth_value"];
/// Ranking functions, which give the same result to rows that tie in `ORDER BY`. Adding sort keys would change which rows tie.
const RANKS: [&str; 4] = ["rank", "dense_rank", "percent_rank", "cume_dist"];

/// Copies the `ORDER BY` of a subquery to the order-sensitive aggregates and window functions that read it, unless they have
/// their own.
pub fn keep_inner_order(plan: LogicalPlan) -> Result<LogicalPlan> {
    if !plan.exists_with_subqueries(|node| Ok(needs_order(node)))? {
        return Ok(plan);
    }
    let mut sorts = 0;
    plan.transform_up_with_subqueries_dyn(|node| {
        if !needs_order(&node) {
            return Ok(Transformed::no(node));
        }
        sorts += 1;
        let columns = node.schema().columns().into_iter().map(Expr::Column).collect();
        let (input, keys) = with_keys(node.inputs()[0], sorts)?;
        let ordered = |exprs: Vec<Expr>| exprs.into_iter().map(|expr| with_order(expr, &keys)).collect();
        Ok(Transformed::yes(match node {
            LogicalPlan::Aggregate(Aggregate { group_expr, aggr_expr, .. }) => {
                LogicalPlan::Aggregate(Aggregate::try_new(input, group_expr, ordered(aggr_expr))?)
            }
            LogicalPlan::Window(Window { window_expr, .. }) => {
                let window = LogicalPlan::Window(Window::try_new(ordered(window_expr), input)?);
                LogicalPlan::Projection(Projection::try_new(columns, Arc::new(window))?)
            }
            other => other,
        }))
    })
    .data()
}

fn without_aliases(mut expr: &Expr) -> &Expr {
    while let Expr::Alias(alias) = expr {
        expr = &alias.expr;
    }
    expr
}

/// Returns whether a call's result depends on the order of its input rows. An aggregate with its own `ORDER BY` does not.
fn depends_on_order(call: &Expr) -> bool {
    match without_aliases(call) {
        Expr::AggregateFunction(call) => {
            ORDERED_AGGREGATES.contains(&call.func.name()) && call.params.order_by.is_empty() && !call.params.distinct
        }
        Expr::WindowFunction(call) => {
            let frame = &call.params.window_frame;
            matches!(call.fun, WindowFunctionDefinition::WindowUDF(_))
                || ORDERED_AGGREGATES.contains(&call.fun.name())
                || !(frame.start_bound.is_unbounded() && frame.end_bound.is_unbounded())
        }
        _ => false,
    }
}

fn needs_order(node: &LogicalPlan) -> bool {
    // All window functions of a node share one sort order. So the subquery's `ORDER BY` is copied to them only if every
    // function can accept it.
    let takes_order = |call: &Expr| {
        matches!(without_aliases(call), Expr::WindowFunction(call)
            if call.params.order_by.is_empty() && call.params.window_frame.units == WindowFrameUnits::Rows && !RANKS.contains(&call.fun.name()))
    };
    match node {
        LogicalPlan::Aggregate(node) => node.aggr_expr.iter().any(depends_on_order) && is_sorted(&node.input),
        LogicalPlan::Window(node) => {
            node.window_expr.iter().any(depends_on_order) && node.window_expr.iter().all(takes_order) && is_sorted(&node.input)
        }
        _ => false,
    }
}

fn is_sorted(mut plan: &LogicalPlan) -> bool {
    use LogicalPlan as P;
    while matches!(plan, P::Projection(_) | P::SubqueryAlias(_) | P::Filter(_) | P::Limit(_) | P::Window(_)) {
        plan = plan.inputs()[0];
    }
    matches!(plan, P::Sort(_))
}

/// Adds the sort keys of a [sorted](is_sorted) plan to its output as extra columns. Returns the new plan, and the sort order in
/// terms of those columns. `id` makes the columns' names unique.
fn with_keys(plan: &LogicalPlan, id: usize) -> Result<(Arc<LogicalPlan>, Vec<SortExpr>)> {
    let mut above = Vec::new();
    let mut node = plan;
    let sort = loop {
        if let LogicalPlan::Sort(sort) = node {
            break sort;
        }
        above.push(node);
        node = node.inputs()[0];
    };
    let mut keys: Vec<Column> =
        (0..sort.expr.len()).map(|at| Column::new_unqualified(format!("flightcache.order{id}.{at}"))).collect();
    let computed = sort.expr.iter().zip(&keys).map(|(key, column)| key.expr.clone().alias(column.name()));
    let columns = node.schema().columns().into_iter().map(Expr::Column).chain(computed).collect();
    let mut input = Arc::new(LogicalPlan::Projection(Projection::try_new(columns, Arc::new(node.clone()))?));
    for node in above.into_iter().rev() {
        input = Arc::new(match node {
            LogicalPlan::Projection(node) => {
                let columns = node.expr.iter().cloned().chain(keys.iter().cloned().map(Expr::Column)).collect();
                LogicalPlan::Projection(Projection::try_new(columns, input)?)
            }
            LogicalPlan::SubqueryAlias(node) => {
                keys = keys.iter().map(|key| key.with_relation(node.alias.clone())).collect();
                LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(input, node.alias.clone())?)
            }
            LogicalPlan::Filter(node) => LogicalPlan::Filter(Filter::try_new(node.predicate.clone(), input)?),
            LogicalPlan::Limit(node) => LogicalPlan::Limit(Limit { input, ..node.clone() }),
            LogicalPlan::Window(node) => LogicalPlan::Window(Window::try_new(node.window_expr.clone(), input)?),
            other => return internal_err!("{} does not keep an order", other.display()),
        });
    }
    Ok((input, sort.expr.iter().zip(keys).map(|(key, column)| key.with_expr(Expr::Column(column))).collect()))
}

/// Sets the `ORDER BY` of a window function or an order-sensitive aggregate to `keys`, and keeps the call's output name.
fn with_order(call: Expr, keys: &[SortExpr]) -> Expr {
    let name = call.schema_name().to_string();
    let mut ordered = without_aliases(&call).clone();
    match &mut ordered {
        Expr::AggregateFunction(aggregate) if depends_on_order(&call) => aggregate.params.order_by = keys.to_vec(),
        Expr::WindowFunction(window) => window.params.order_by = keys.to_vec(),
        _ => return call,
    }
    ordered.alias(name)
}
