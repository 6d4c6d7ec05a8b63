//! Rewrites timestamp arithmetic and casts when the session has no time zone. The zone in a timestamp's Arrow type, its *label*,
//! then applies. `now()`, `TIMESTAMPTZ` and `to_timestamp` have the label UTC.
//!
//! Arrow's own kernels fail for a local time that daylight saving skips or repeats.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::{Cast, ScalarFunction, TryCast};
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast, lit};
use flightcache_frontend::schema::MIXED_ZONES;
use flightcache_frontend::stand_in::stand_in;

use super::casts::{self, is_instant, is_local};
use super::clock::{ADD, is_fixed};
use super::rule::{SPANS, calendar_sum, leading_label, relabel};
use crate::forms::plain;

/// Functions that choose among their arguments.
const CHOICES: [&str; 7] = ["coalesce", "nvl", "nullif", "greatest", "least", "if", "make_array"];
/// Other functions whose results do not depend on the zones of their arguments.
const OF_INSTANTS: [&str; 12] = [
    "timezone",
    "cast_in_zone",
    "to_unixtime",
    "corrected",
    "array_element",
    "array_length",
    "cardinality",
    "struct",
    "named_struct",
    "typeof",
    "arrow_typeof",
    "arrow_cast",
];

/// Rewrites a cast, a call or an interval addition to use the zone in the timestamp's type. Returns `None` if no rewrite is
/// needed. The operands must have been rewritten already.
pub(crate) fn rewrite(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let (value, to, is_try) = match expr {
        Expr::Cast(Cast { expr, field }) => (expr, field.data_type(), false),
        Expr::TryCast(TryCast { expr, field }) => (expr, field.data_type(), true),
        Expr::BinaryExpr(binary) => {
            let (time, interval) = calendar_sum(binary, schema)?;
            let is_named = label(time, schema).is_some_and(|zone| !is_fixed(&zone));
            return is_named.then(|| stand_in(expr, ADD.call(vec![time.clone(), interval])));
        }
        Expr::ScalarFunction(call) => return of_call(call, schema).map(|call| stand_in(expr, call)),
        _ => return None,
    };
    let zone = match to {
        DataType::Timestamp(_, Some(zone)) if !is_fixed(zone) => {
            value.get_type(schema).ok().filter(|from| is_local(from) || plain(from).is_string()).map(|_| zone.to_string())
        }
        text if text.is_string() => label(value, schema),
        _ => None,
    };
    Some(casts::call(Expr::clone(value), to, &zone?, is_try))
}

/// Fails if an expression needs the local times of a column whose files have different zones. The result would depend on which
/// files the statement opens.
pub(crate) fn check_zones(expr: &Expr, schema: &DFSchema) -> Result<()> {
    let mut operands = Vec::new();
    // An operand that is read as a local time, or that counts days.
    let is_local_operand = |operand: &Expr| match operand.as_literal() {
        Some(ScalarValue::IntervalMonthDayNano(Some(span))) => span.months != 0 || span.days != 0,
        Some(text) if let Some(Some(text)) = text.try_as_str() => casts::parse(text).is_none_or(|(_, zone)| zone.is_none()),
        _ => operand
            .get_type(schema)
            .is_ok_and(|of| is_local(&of) || plain(&of).is_string() || matches!(of, DataType::Interval(_))),
    };
    let needs_zone = match expr {
        Expr::Cast(Cast { field, .. }) | Expr::TryCast(TryCast { field, .. }) => {
            !is_instant(item_of(field.data_type())) && !field.data_type().is_numeric()
        }
        Expr::ScalarFunction(call) if call.name() == "date_part" => {
            call.args.first() != Some(&lit("epoch")) && call.args.first() != Some(&lit("EPOCH"))
        }
        Expr::ScalarFunction(call) if CHOICES.contains(&call.name()) => false,
        Expr::ScalarFunction(call) => {
            !call.name().starts_with("epoch") && !OF_INSTANTS.contains(&call.name()) && !call.name().starts_with('_')
        }
        Expr::BinaryExpr(_) | Expr::Between(_) | Expr::InList(_) | Expr::Case(_) => false,
        Expr::InSubquery(query) => is_local(query.subquery.subquery.schema().field(0).data_type()),
        _ => return Ok(()),
    };
    expr.apply_children(|operand| {
        operands.push(operand);
        Ok(TreeNodeRecursion::Continue)
    })?;
    let has_partners = !matches!(expr, Expr::ScalarFunction(call) if !CHOICES.contains(&call.name()));
    // A choice among instants may take the label of any of them, so it would lose the mark of mixed zones.
    let is_choice = has_partners && matches!(expr, Expr::ScalarFunction(_) | Expr::Case(_));
    let needs_label = |operand: &&Expr| {
        is_local_operand(operand) || is_choice && label(operand, schema).is_some_and(|zone| zone != MIXED_ZONES)
    };
    match operands.iter().find(|operand| is_mixed(operand, schema)) {
        Some(time) if needs_zone || has_partners && operands.iter().any(needs_label) => plan_err!(
            "{time} has no local times, because its files have different time zones. Set TimeZone, write AT TIME ZONE, or declare \
             the column as TIMESTAMP WITH TIME ZONE"
        ),
        _ => Ok(()),
    }
}

fn is_mixed(time: &Expr, schema: &DFSchema) -> bool {
    // The type of a long sum is costly to find, and its last operand shows that it is no time.
    !matches!(time, Expr::BinaryExpr(binary) if binary.right.get_type(schema).is_ok_and(|of| of.is_numeric()))
        && time
            .get_type(schema)
            .is_ok_and(|of| matches!(item_of(&of), DataType::Timestamp(_, Some(zone)) if &**zone == MIXED_ZONES))
}

/// Returns the type of a list's items, or the type itself if it is no list.
fn item_of(data_type: &DataType) -> &DataType {
    match plain(data_type) {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => item_of(item.data_type()),
        other => other,
    }
}

fn of_call(call: &ScalarFunction, schema: &DFSchema) -> Option<Expr> {
    if call.name().starts_with("to_timestamp") {
        // Other nodes and scans know the function by its name, which there stands for the version without a zone.
        let to = call.func.return_type(&[]).ok().filter(is_instant)?;
        return Some(cast(call.func.inner().with_updated_config(&ConfigOptions::default())?.call(call.args.clone()), to));
    }
    if !SPANS.contains(&call.name()) {
        return None;
    }
    // These functions compare local times, so their instants need one zone.
    let types: Vec<_> = call.args.iter().map(|arg| arg.get_type(schema).unwrap_or(DataType::Null)).collect();
    let zone = leading_label(call.args.iter(), &types)?;
    let mut args = call.args.clone();
    args.iter_mut().fold(false, |is_changed, arg| relabel(arg, zone, schema) | is_changed).then(|| call.func.call(args))
}

fn label(time: &Expr, schema: &DFSchema) -> Option<String> {
    if let DataType::Timestamp(_, zone) = plain(&time.get_type(schema).ok()?) { zone.as_deref().map(str::to_owned) } else { None }
}
