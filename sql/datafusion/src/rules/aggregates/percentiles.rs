//! The rule that keeps approximate percentiles from sorting all rows.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::functions_aggregate::approx_percentile_cont::approx_percentile_cont_udaf;
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion::physical_expr::expressions::lit;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use flightcache_dialect::PhysicalRule;

use super::expressions::number;
use super::{Expr, Plan};

/// Removes the order from the partial step of `approx_percentile_cont(p) WITHIN GROUP (ORDER BY x)`.
///
/// `DataFusion` sorts all rows for that order, although a t-digest accepts rows in any order. A descending order becomes the
/// percentile `1 - p`, because the partial step's arguments are used if the two steps are later combined into one.
///
/// This rule must run before sorts are planned. [`with_rules`](crate::rules::with_rules) puts it there.
pub const UNORDER_PERCENTILES: PhysicalRule = PhysicalRule::BottomUp("flightcache_unorder_percentiles", |node, _| {
    let partial = node.downcast_ref::<AggregateExec>().filter(|aggregate| *aggregate.mode() == AggregateMode::Partial);
    match partial.filter(|partial| partial.aggr_expr().iter().any(|aggregate| ascending_arguments(aggregate).is_some())) {
        Some(partial) => Ok(Some(Arc::new(unordered(partial)?) as Plan)),
        None => Ok(None),
    }
});

/// For an approximate percentile with an order, returns arguments that give the same result without the order.
fn ascending_arguments(aggregate: &AggregateFunctionExpr) -> Option<Vec<Expr>> {
    let order = aggregate.order_bys().first().filter(|_| *aggregate.fun() == *approx_percentile_cont_udaf())?;
    let mut arguments = aggregate.expressions();
    if order.options.descending {
        let percentile = arguments.get_mut(1)?;
        *percentile = lit(1.0 - number(percentile)?);
    }
    Some(arguments)
}

fn unordered(partial: &AggregateExec) -> Result<AggregateExec> {
    let unordered = |aggregate: &Arc<AggregateFunctionExpr>| {
        let Some(arguments) = ascending_arguments(aggregate) else { return Ok(Arc::clone(aggregate)) };
        let builder = AggregateExprBuilder::new(approx_percentile_cont_udaf(), arguments);
        let builder = builder.with_distinct(aggregate.is_distinct()).with_ignore_nulls(aggregate.ignore_nulls());
        builder.schema(partial.input_schema()).alias(aggregate.name()).build().map(Arc::new)
    };
    let aggregates = partial.aggr_expr().iter().map(unordered).collect::<Result<_>>()?;
    let keys = partial.group_expr().clone();
    let filters = partial.filter_expr().to_vec();
    AggregateExec::try_new(AggregateMode::Partial, keys, aggregates, filters, Arc::clone(partial.input()), partial.input_schema())
}
