//! Groups a formatted time by the coarsest values that determine its text.
//!
//! The key `strftime(seen, '%d %H')` becomes the same call on `day + hours`, where both are parts of `seen` on its local clock. A
//! scan can group by these parts, so the text is written once for each group. The final aggregate merges groups with equal texts.
//! Unlike `date_trunc`, the parts exist for every timestamp and in every time zone.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::functions::datetime::date_part;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, CastExpr, Column, Literal, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_dialect::PhysicalRule;

use super::{Item, Name, Number, Pattern, Style};

type Expr = Arc<dyn PhysicalExpr>;
type Plan = Arc<dyn ExecutionPlan>;

/// The parts of the clock that a key may be grouped by, with their lengths in seconds.
const PARTS: [(&str, i64); 2] = [("hour", 3_600), ("minute", 60)];

/// Returns the parts of the clock that determine the text of a pattern, together with the date. Returns `None` if the text also
/// depends on seconds or on the zone.
pub(super) fn clock_parts(style: Style, text: &str) -> Option<&'static [(&'static str, i64)]> {
    let pattern = Pattern::new(style, text).ok().filter(|_| style == Style::DuckDb || !text.contains('%'))?;
    let needed = |item: &Item| match item {
        Item::Number(Number::Second | Number::SecondOfDay | Number::OffsetMinutes, _)
        | Item::Fraction(_)
        | Item::Offset
        | Item::OffsetHours
        | Item::Zone(_) => None,
        Item::Number(Number::Minute, _) => Some(2),
        Item::Number(Number::Hour | Number::Hour12, _) | Item::Name { of: Name::Meridiem | Name::DottedMeridiem, .. } => Some(1),
        Item::Literal(_) | Item::Ordinal(_) | Item::Number(..) | Item::Name { .. } => Some(0),
    };
    Some(&PARTS[..pattern.items.iter().try_fold(0, |most: usize, item| Some(most.max(needed(item)?)))?])
}

/// Rewrites the formatted times in the keys of partial aggregates, and in a projection right below them.
///
/// Filters keep the original call, from which ranges of times are derived. The rule must run before aggregates move.
pub const COARSEN_TIME_KEYS: PhysicalRule =
    PhysicalRule::BottomUp("flightcache_coarsen_time_keys", |plan, config| Ok(coarser_aggregate(plan, config)));

fn coarser_aggregate(plan: &Plan, config: &ConfigOptions) -> Option<Plan> {
    let partial = plan.downcast_ref::<AggregateExec>()?;
    (*partial.mode() == AggregateMode::Partial && partial.group_expr().is_single()).then_some(())?;
    let mut has_changed = false;
    let mut rewrite = |expr: &Expr, name: &String, input: &Plan| {
        let coarser = |part| Ok(coarser_call(&part, &input.schema(), config).map_or(Transformed::no(part), Transformed::yes));
        let rewritten = Arc::clone(expr).transform_up(coarser).ok()?;
        has_changed |= rewritten.transformed;
        Some((rewritten.data, name.clone()))
    };
    let mut input = Arc::clone(partial.input());
    let keys = partial.group_expr().expr().iter().map(|(key, name)| rewrite(key, name, &input)).collect::<Option<_>>()?;
    if let Some(projection) = partial.input().downcast_ref::<ProjectionExec>() {
        let columns = projection.expr().iter().map(|column| rewrite(&column.expr, &column.alias, projection.input()));
        let columns = columns.collect::<Option<Vec<_>>>().filter(|_| has_changed)?;
        input = Arc::new(ProjectionExec::try_new(columns, Arc::clone(projection.input())).ok()?);
    }
    let keys = has_changed.then(|| PhysicalGroupBy::new_single(keys))?;
    let functions = partial.aggr_expr().to_vec();
    let filters = partial.filter_expr().to_vec();
    let coarser = AggregateExec::try_new(AggregateMode::Partial, keys, functions, filters, input, partial.input_schema()).ok()?;
    Some(Arc::new(coarser.with_limit_options(partial.limit_options())))
}

fn coarser_call(expr: &Expr, schema: &Schema, config: &ConfigOptions) -> Option<Expr> {
    let call = expr.downcast_ref::<ScalarFunctionExpr>()?;
    let style = match call.name() {
        "strftime" => Style::DuckDb,
        "to_char" => Style::PostgreSql,
        _ => return None,
    };
    let [time, pattern] = call.args() else { return None };
    // The time is evaluated once for each part, so it must be a column, at most in another zone.
    let column = time.downcast_ref().map_or(time, CastExpr::expr);
    let is_timestamp = |expr: &Expr| matches!(expr.data_type(schema), Ok(DataType::Timestamp(..)));
    (column.is::<Column>() && is_timestamp(column) && is_timestamp(time)).then_some(())?;
    let cast = |expr: Expr, to: DataType| Arc::new(CastExpr::new(expr, to, None)) as Expr;
    let mut local = cast(cast(Arc::clone(time), DataType::Date32), DataType::Timestamp(TimeUnit::Second, None));
    for &(name, seconds) in clock_parts(style, pattern.downcast_ref::<Literal>()?.value().try_as_str()??)? {
        let part = ScalarFunctionExpr::try_new(date_part(), vec![lit(name), Arc::clone(time)], schema, Arc::new(config.clone()));
        let seconds = BinaryExpr::new(cast(Arc::new(part.ok()?), DataType::Int64), Operator::Multiply, lit(seconds));
        local = Arc::new(BinaryExpr::new(local, Operator::Plus, cast(Arc::new(seconds), DataType::Duration(TimeUnit::Second))));
    }
    Arc::clone(expr).with_new_children(vec![local, Arc::clone(pattern)]).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_finest_field_of_a_pattern_decides() {
        let count = |style, text| clock_parts(style, text).map(<[_]>::len);
        for (text, parts) in [("%a %%H", Some(0)), ("%p", Some(1)), ("%M %Y", Some(2)), ("%H:%S", None), ("%H%z", None)] {
            assert_eq!(count(Style::DuckDb, text), parts, "{text}");
        }
        assert_eq!(count(Style::PostgreSql, "MM-DD HH24"), Some(1));
        assert_eq!(count(Style::PostgreSql, "%s"), None);
    }
}
