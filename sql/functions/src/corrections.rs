//! Adds operators that `DataFusion` lacks, and corrects calls whose results would silently differ from both `DuckDB` and
//! `PostgreSQL`.
//!
//! `DataFusion`'s own functions stay registered, because scan pushdown recognises them by identity. Only the calls that would
//! give a wrong result are rewritten.
//!
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` no longer needs a correction. Upstream:
//!
//! - A date plus an interval: <https://github.com/apache/datafusion/issues/19527>.
//! - Parts of intervals, which is related to those of durations: <https://github.com/apache/datafusion/issues/14817>.
//! - No issue is known for the others.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn::date_part;
use datafusion::functions_nested::expr_fn::{array_compact, array_length};
use datafusion::logical_expr::expr::{BinaryExpr, Like, ScalarFunction};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, binary_expr, cast, lit};
use datafusion::sql::sqlparser::ast::{self, BinaryOperator, UnaryOperator, Value};
use flightcache_dialect::is_postgres;
use flightcache_dialect::nodes::{binary, take_expr};
use flightcache_dialect::walk::ExprWalks as _;

use crate::format::functions::PARSE_TIME;
use crate::forms::{INTERVAL, TIMESTAMP};
use crate::regexp_position::POSITION;
use crate::time::{arithmetic, intervals, parts, zone};
use crate::{json, list_casts};
use flightcache_frontend::literals::session_zone;
use flightcache_frontend::stand_in::stand_in;

/// The functions that parse a date or time from their first argument, and take format patterns as further arguments.
const READS_TIMES: [&str; 8] = [
    "to_date",
    "to_time",
    "to_timestamp",
    "to_timestamp_micros",
    "to_timestamp_millis",
    "to_timestamp_nanos",
    "to_timestamp_seconds",
    "to_unixtime",
];

/// The name of an internal operator that casts an unsigned integer to `BIGINT`, and leaves any other value unchanged.
const AS_SIGNED: &str = "<signed>";

/// Rewrites unary minus and `ANY` in the syntax tree, because the planner has no extension point for these operators.
pub(crate) fn respell(expr: &mut ast::Expr) {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
    use ast::Expr::{AllOp, AnyOp, CompoundIdentifier, Function, Identifier, Nested, Subquery, UnaryOp};
    match expr {
        // The planner cannot negate an unsigned integer, such as the result of `rank()`.
        UnaryOp { op: UnaryOperator::Minus, expr: value }
            if matches!(**value, Identifier(_) | CompoundIdentifier(_) | Function(_) | Nested(_)) =>
        {
            let signed = binary(take_expr(value), BinaryOperator::Custom(AS_SIGNED.to_owned()), ast::Expr::value(Value::Null));
            **value = Nested(signed.into());
        }
        // The planner mishandles NULL list items in `ANY` but not in `ALL`, so rewrite `x < ANY (list)` as
        // `NOT (x >= ALL (list))`. `= ANY` is corrected later instead, so that it can still prune row groups.
        AnyOp { left, compare_op, right, .. } if !matches!(**right, Subquery(_)) => {
            let opposites = [(NotEq, Eq), (Lt, GtEq), (LtEq, Gt), (Gt, LtEq), (GtEq, Lt)];
            if let Some((_, compare_op)) = opposites.into_iter().find(|(own, _)| own == compare_op) {
                let all = AllOp { left: take_expr(left).into(), compare_op, right: take_expr(right).into() };
                *expr = Nested(UnaryOp { op: UnaryOperator::Not, expr: all.into() }.into());
            }
        }
        _ => {}
    }
}

/// A planner extension for binary operators. It plans the JSON operators `->` and `->>` and the multiplication and division of
/// intervals, and preserves the time of day when an interval is added to a date.
#[derive(Debug)]
pub struct Operators;

impl ExprPlanner for Operators {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let is_date = |operand: &Expr| matches!(operand.get_type(schema), Ok(DataType::Date32));
        match expr.op {
            BinaryOperator::Arrow => return Ok(PlannerResult::Planned(json::EXTRACT.call(vec![expr.left, expr.right]))),
            BinaryOperator::LongArrow => {
                return Ok(PlannerResult::Planned(json::EXTRACT_STRING.call(vec![expr.left, expr.right])));
            }
            BinaryOperator::Custom(ref hook) if hook == AS_SIGNED => {
                let is_unsigned = expr.left.get_type(schema).is_ok_and(|of| of.is_unsigned_integer());
                return Ok(PlannerResult::Planned(if is_unsigned { cast(expr.left, DataType::Int64) } else { expr.left }));
            }
            BinaryOperator::Multiply | BinaryOperator::Divide => {
                return Ok(intervals::scaled(&expr, schema).map_or(PlannerResult::Original(expr), PlannerResult::Planned));
            }
            // Check the right operand first, because the left one may be a long chain of operators whose type is slow to compute.
            BinaryOperator::Plus | BinaryOperator::Minus if may_have_time(&expr.right, schema) && is_date(&expr.left) => {
                expr.left = cast(expr.left, TIMESTAMP);
            }
            BinaryOperator::Plus if is_date(&expr.right) && may_have_time(&expr.left, schema) => {
                expr.right = cast(expr.right, TIMESTAMP);
            }
            _ => {}
        }
        Ok(crate::operators::plan(expr, schema))
    }
}

/// Returns whether an expression is an interval that may include a fraction of a day.
fn may_have_time(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr.get_type(schema), Ok(DataType::Interval(_) | DataType::Duration(_))) && !is_whole_days(expr)
}

fn is_whole_days(interval: &Expr) -> bool {
    let may_have_time = interval.exists_dyn(|part| {
        Ok(match part {
            Expr::Literal(value, _) => {
                !matches!(value.cast_to(&INTERVAL), Ok(ScalarValue::IntervalMonthDayNano(value)) if value.is_none_or(|value| value.nanoseconds == 0))
            }
            Expr::Cast(_) | Expr::Negative(_) | Expr::BinaryExpr(BinaryExpr { op: Operator::Plus | Operator::Minus, .. }) => false,
            _ => true,
        })
    });
    match interval {
        Expr::Case(case) => {
            case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).all(|result| is_whole_days(result))
        }
        _ => may_have_time.is_ok_and(|may| !may),
    }
}

/// Rewrites the calls and casts for which `DataFusion` would return a wrong result. It runs after parameters are bound, and
/// before type coercion.
#[derive(Debug)]
pub struct Corrections;

impl FunctionRewrite for Corrections {
    fn name(&self) -> &'static str {
        "flightcache_corrections"
    }

    fn rewrite(&self, expr: Expr, schema: &DFSchema, config: &ConfigOptions) -> Result<Transformed<Expr>> {
        if session_zone(config).is_none() {
            zone::labels::check_zones(&expr, schema)?;
        }
        let in_own_zone = |expr: &Expr| session_zone(config).is_none().then(|| zone::labels::rewrite(expr, schema)).flatten();
        let corrected = match &expr {
            Expr::SimilarTo(like) => Some(full_match(like)),
            Expr::ScalarFunction(call) if call.name() == "reverse" && call.args.iter().any(|arg| is_list(arg, schema)) => {
                return plan_err!("reverse takes text: use list_reverse for a list");
            }
            Expr::ScalarFunction(call) => corrected(call, schema, config),
            other => list_casts::of_split_text(other, schema).or_else(|| list_casts::of_printed_list(other, schema)),
        };
        let corrected = corrected.map(|corrected| stand_in(&expr, in_own_zone(&corrected).unwrap_or(corrected)));
        Ok(corrected.or_else(|| in_own_zone(&expr)).map_or(Transformed::no(expr), Transformed::yes))
    }
}

/// Rewrites `SIMILAR TO` as an anchored regular expression, because its pattern must match the whole text.
fn full_match(like: &Like) -> Expr {
    let concat = |left, right| binary_expr(left, Operator::StringConcat, right);
    let pattern = concat(concat(lit("^(?:"), (*like.pattern).clone()), lit(")$"));
    binary_expr((*like.expr).clone(), if like.negated { Operator::RegexNotMatch } else { Operator::RegexMatch }, pattern)
}

fn constant_text(expr: &Expr) -> Option<&str> {
    expr.as_literal()?.try_as_str()?
}

fn is_list(expr: &Expr, schema: &DFSchema) -> bool {
    matches!(expr.get_type(schema), Ok(DataType::List(_) | DataType::LargeList(_) | DataType::FixedSizeList(..)))
}

fn corrected(call: &ScalarFunction, schema: &DFSchema, config: &ConfigOptions) -> Option<Expr> {
    match (call.name(), &call.args[..]) {
        // DataFusion would count the characters of the list's printed form.
        ("character_length", [list]) if is_list(list, schema) => Some(cast(array_length(list.clone()), DataType::Int32)),
        // NULLs come last, as in ORDER BY.
        ("array_sort", [list]) => Some(call.func.call(vec![list.clone(), lit("ASC"), lit("NULLS LAST")])),
        ("array_sort", [list, order]) => Some(call.func.call(vec![list.clone(), order.clone(), lit("NULLS LAST")])),
        // Remove the NULLs from one list, because DataFusion would treat a NULL in both lists as a match.
        ("array_has_any", [list, other]) if is_list(other, schema) => {
            Some(call.func.call(vec![list.clone(), array_compact(other.clone())]))
        }
        // `DuckDB` does not look for a NULL, and `PostgreSQL` never finds one.
        ("array_has_all", [list, other]) if is_list(other, schema) && !is_postgres(config) => {
            Some(call.func.call(vec![list.clone(), array_compact(other.clone())]))
        }
        ("regexp_instr", [before @ .., flags, group]) if before.len() == 4 => {
            Some(POSITION.call([before, &[lit(0_i64), flags.clone(), group.clone()]].concat()))
        }
        ("date_part", [name, time]) => part(constant_text(name)?, time, schema),
        (name, [text, pattern]) if READS_TIMES.contains(&name) => {
            Some(call.func.call(reading_arguments(text, constant_text(pattern)?)?))
        }
        _ => None,
    }
}

fn part(name: &str, time: &Expr, schema: &DFSchema) -> Option<Expr> {
    const BUILT_IN: [&str; 12] = [
        "year",
        "isoyear",
        "quarter",
        "month",
        "week",
        "day",
        "isodow",
        "hour",
        "minute",
        "second",
        "millisecond",
        "microsecond",
    ];
    let folded = name.to_lowercase();
    let is_fraction_of_span = ["millisecond", "microsecond"].contains(&folded.trim_end_matches('s'))
        && matches!(time.get_type(schema), Ok(DataType::Interval(_) | DataType::Duration(_)));
    let own_name = if is_fraction_of_span { folded.trim_end_matches('s') } else { &folded };
    let function = parts::NUMBERS.iter().chain(zone::clock::PARTS).find(|function| function.names.contains(&own_name));
    if let Some(function) = function.filter(|_| is_fraction_of_span || !BUILT_IN.contains(&own_name)) {
        return Some(cast(function.call(vec![time.clone()]), DataType::Int32));
    }
    match time.get_type(schema) {
        Ok(DataType::Duration(_)) => {}
        Ok(DataType::Interval(_)) if folded == "epoch" => {}
        _ => return None,
    }
    // For a duration, DataFusion's `date_part` returns the total in the unit, such as 90 minutes rather than 30 for 1:30.
    match folded.as_str() {
        "week" | "weeks" | "day" | "days" => None,
        "epoch" => Some(parts::FUNCTIONS.iter().find(|function| function.names == ["epoch"])?.call(vec![time.clone()])),
        _ => Some(date_part(lit(name), arithmetic::justified(time.clone()))),
    }
}

/// Returns replacement arguments for a function such as `to_timestamp`, if `DataFusion` would reject or misread `pattern`.
fn reading_arguments(text: &Expr, pattern: &str) -> Option<Vec<Expr>> {
    let has = |codes: &[&str]| codes.iter().any(|code| pattern.contains(code));
    // DataFusion supports only `%` patterns, and ignores the hour if the pattern has no minute.
    if !has(&["%"]) || (has(&["%H", "%I"]) && !has(&["%M", "%-M", "%_M"])) {
        return Some(vec![PARSE_TIME.call(vec![text.clone(), lit(pattern)])]);
    }
    // DataFusion's `%f` is a count of nanoseconds, so it would parse `.5` as 5 ns.
    has(&[".%f"]).then(|| vec![text.clone(), lit(pattern.replace(".%f", "%.f"))])
}
