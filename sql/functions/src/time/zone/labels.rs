//! Rewrites timestamp arithmetic and casts when the session has no time zone. The zone in a timestamp's Arrow type, its *label*,
//! then applies.
//!
//! Arrow's own kernels fail for a local time that daylight saving skips or repeats, and always return UTC when they cast to a
//! timestamp without a zone.

use arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::expr::{BinaryExpr, Cast, TryCast};
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan, Operator};
use flightcache_frontend::stand_in::stand_in;

use super::casts::{self, is_instant, is_local};
use super::clock::{ADD, is_fixed};
use super::rule::calendar_sum;
use crate::forms::plain;

/// Rewrites a cast or an interval addition to use the zone in the timestamp's type. Returns `None` if no rewrite is needed. The
/// operands must have been rewritten already.
///
/// `inputs` are the plans that produce the expression's columns, as far as they are known. Pass `None` after type coercion,
/// because its casts cannot be distinguished from `AT TIME ZONE`.
pub(crate) fn rewrite(expr: &Expr, schema: &DFSchema, inputs: Option<&[&LogicalPlan]>) -> Option<Expr> {
    let (value, to, is_try) = match expr {
        Expr::Cast(Cast { expr, field }) => (expr, field.data_type(), false),
        Expr::TryCast(TryCast { expr, field }) => (expr, field.data_type(), true),
        Expr::BinaryExpr(binary) => {
            let (time, interval) = calendar_sum(binary, schema)?;
            let is_named = label(time, schema).is_some_and(|zone| !is_fixed(&zone));
            return is_named.then(|| stand_in(expr, ADD.call(vec![time.clone(), interval])));
        }
        _ => return None,
    };
    let zone = match to {
        DataType::Timestamp(_, Some(zone)) if !is_fixed(zone) => {
            value.get_type(schema).ok().filter(|from| is_local(from) || plain(from).is_string()).map(|_| zone.to_string())
        }
        DataType::Timestamp(_, None) => {
            label(value, schema).filter(|zone| zone != "UTC" && inputs.is_some_and(|inputs| is_converted(value, schema, inputs)))
        }
        _ => None,
    };
    Some(casts::call(Expr::clone(value), to, &zone?, is_try))
}

fn label(time: &Expr, schema: &DFSchema) -> Option<String> {
    if let DataType::Timestamp(_, zone) = plain(&time.get_type(schema).ok()?) { zone.as_deref().map(str::to_owned) } else { None }
}

/// Returns whether a timestamp got its zone from `instant AT TIME ZONE 'z'`, and so represents the local time in that zone.
fn is_converted(mut time: &Expr, schema: &DFSchema, inputs: &[&LogicalPlan]) -> bool {
    let is_zoned = |operand: &&Expr| operand.get_type(schema).is_ok_and(|of| is_instant(&of));
    loop {
        let operand = match time {
            Expr::Cast(cast) => return is_zoned(&&*cast.expr),
            Expr::Column(column) => return inputs.iter().any(|input| is_converted_column(column, input)),
            Expr::Alias(alias) => Some(&*alias.expr),
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Plus | Operator::Minus, .. }) => Some(&**left),
            Expr::ScalarFunction(call) => call.args.iter().find(is_zoned),
            Expr::AggregateFunction(call) => call.params.args.first(),
            Expr::WindowFunction(call) => call.params.args.first(),
            Expr::Case(case) => {
                case.when_then_expr.iter().map(|(_, then)| &**then).chain(case.else_expr.as_deref()).find(is_zoned)
            }
            Expr::ScalarSubquery(query) => {
                return query.subquery.schema().columns().iter().any(|column| is_converted_column(column, &query.subquery));
            }
            _ => None,
        };
        let Some(operand) = operand else { return false };
        time = operand;
    }
}

fn is_converted_column(column: &Column, plan: &LogicalPlan) -> bool {
    let Some(at) = plan.schema().maybe_index_of_column(column) else { return false };
    let inputs = plan.inputs();
    let expr = match plan {
        LogicalPlan::Projection(projection) => projection.expr.get(at),
        LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.iter().chain(&aggregate.aggr_expr).nth(at),
        LogicalPlan::Window(window) if let Some(at) = at.checked_sub(window.input.schema().fields().len()) => {
            window.window_expr.get(at)
        }
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) | LogicalPlan::Distinct(Distinct::All(_)) => {
            return is_converted_column(&inputs[0].schema().qualified_field(at).into(), inputs[0]);
        }
        _ => return inputs.iter().any(|input| is_converted_column(column, input)),
    };
    expr.is_some_and(|expr| is_converted(expr, inputs[0].schema(), &inputs))
}
