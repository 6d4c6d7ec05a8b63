//! Rewrites that run before type coercion. Most are for operands that `DataFusion` would coerce to an unsuitable type, or fail to
//! coerce.

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::functions::expr_fn::{concat, encode, octet_length, regexp_replace, substr, substring};
use datafusion::functions_nested::expr_fn::{array_empty, array_position};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{BinaryExpr, Case, Cast, Expr, ExprSchemable as _, TryCast, cast, lit};
use flightcache_datafusion::amended::list_contains;
use flightcache_dialect::walk::contains;
use flightcache_frontend::literals::{is_comparison, item_type};
use flightcache_frontend::markers::Marker;
use flightcache_frontend::stand_in::stand_in;

use super::calls::{is_blob, plain, replacement};

#[derive(Debug)]
pub struct ChooseTypes;

impl FunctionRewrite for ChooseTypes {
    fn name(&self) -> &'static str {
        "choose_types"
    }

    fn rewrite(&self, mut expr: Expr, schema: &DFSchema, config: &ConfigOptions) -> Result<Transformed<Expr>> {
        let written =
            matches!(&expr, Expr::ScalarFunction(call) if matches!(call.name(), "round" | "nvl2" | "octet_length" | "array_has"))
                .then(|| expr.clone());
        let is_changed = match &mut expr {
            Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
                ("ceil" | "floor", [number]) => make_room_to_round_up(number, schema),
                ("round", [number, places]) if number.get_type(schema).is_ok_and(|of| of.is_decimal()) => fix_places(places),
                // `DataFusion` would coerce the results of `nvl2` to the type of the tested value.
                ("nvl2", [tested, then, otherwise]) => {
                    let branch = (Box::new(tested.clone().is_not_null()), Box::new(then.clone()));
                    expr = Expr::Case(Case::new(None, vec![branch], Some(Box::new(otherwise.clone()))));
                    true
                }
                ("octet_length", [blob]) if blob.get_type(schema).is_ok_and(|of| is_blob(&of)) => {
                    let digits = encode(cast(blob.clone(), DataType::LargeBinary), lit("hex"));
                    expr = cast(octet_length(digits), DataType::Int64) / lit(2_i64);
                    true
                }
                // A call of `DataFusion`'s uncorrected `array_has` can only come from the planner's translation of
                // `= ANY (list)`.
                ("array_has", [list, value]) if replacement(&call.func).is_some() => {
                    expr = equals_any(std::mem::take(value), std::mem::take(list), schema)?;
                    true
                }
                ("coalesce" | "greatest" | "least", values) => complete_times(&mut values.iter_mut().collect::<Vec<_>>(), schema),
                // For `a.b`, `[a]` and `a || b` the planner calls `DataFusion`'s own function, whatever the session has under that name.
                _ => replacement(&call.func).map(|amended| call.func = amended).is_some(),
            },
            Expr::Cast(Cast { expr: text, field }) | Expr::TryCast(TryCast { expr: text, field }) => match field.data_type() {
                // If the session has a time zone, a separate parser handles casts of strings to timestamps.
                DataType::Timestamp(..)
                    if flightcache_frontend::literals::session_zone(config).is_some()
                        && text.get_type(schema).is_ok_and(|of| of.is_string()) =>
                {
                    false
                }
                DataType::Timestamp(..) | DataType::Date32 | DataType::Date64 => add_seconds(text, schema),
                _ => false,
            },
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => compared(&mut [left, right], schema),
            Expr::Between(between) => compared(&mut [&mut between.expr, &mut between.low, &mut between.high], schema),
            Expr::InList(list) => compared(&mut [&mut *list.expr].into_iter().chain(&mut list.list).collect::<Vec<_>>(), schema),
            Expr::Case(case) => {
                let (mut tests, mut results): (Vec<_>, Vec<_>) =
                    case.when_then_expr.iter_mut().map(|(when, then)| (&mut **when, &mut **then)).unzip();
                tests.extend(case.expr.as_deref_mut());
                results.extend(case.else_expr.as_deref_mut());
                compared(&mut tests, schema) | unify_times(&mut results, schema)
            }
            _ => false,
        };
        Ok(match written {
            Some(written) if is_changed => Transformed::yes(stand_in(&written, expr)),
            _ => Transformed::new_transformed(expr, is_changed),
        })
    }
}

/// Unifies the units of compared times during SQL planning, because the planner checks a comparison's types before any rule runs.
impl ExprPlanner for ChooseTypes {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        use datafusion::sql::sqlparser::ast::BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        if matches!(expr.op, Eq | NotEq | Lt | LtEq | Gt | GtEq) {
            unify_times(&mut [&mut expr.left, &mut expr.right], schema);
        }
        Ok(PlannerResult::Original(expr))
    }
}

fn convert(operand: &mut Expr, to: DataType) {
    *operand = cast(std::mem::take(operand), to);
}

/// Builds `value = ANY (list)` with SQL's semantics: the result is NULL if nothing matches and the list contains a NULL.
fn equals_any(mut value: Expr, list: Expr, schema: &DFSchema) -> Result<Expr> {
    let seeks_null = |part: &Expr| match part {
        Expr::ScalarFunction(call) => {
            call.name() == "array_position" && call.args.iter().filter_map(Expr::as_literal).any(ScalarValue::is_null)
        }
        _ => false,
    };
    Ok(match list {
        Expr::ScalarFunction(mut list) if list.name() == "make_array" && !list.args.is_empty() => {
            compared(&mut [&mut value].into_iter().chain(&mut list.args).collect::<Vec<_>>(), schema);
            value.in_list(list.args, false)
        }
        // The expansion repeats the list several times, so nested uses of `ANY` would grow exponentially.
        list if contains(&list, seeks_null) => return not_impl_err!("ANY within the list of ANY. Write list_contains"),
        list => {
            let null = || lit(ScalarValue::Boolean(None));
            // Coercion can convert an untyped NULL to any type except a fixed-size binary.
            let null_item = match item_type(&list.get_type(schema)?) {
                &DataType::FixedSizeBinary(size) => ScalarValue::FixedSizeBinary(size, None),
                _ => ScalarValue::Null,
            };
            let has_null = array_position(list.clone(), lit(null_item), lit(1_i64)).is_not_null();
            let is_found = list_contains().call(vec![list.clone(), value]);
            is_found.or(has_null.and(null())).and(!array_empty(list))
        }
    })
}

/// Wraps a string expression so that it adds the missing seconds to values like `2031-04-05 12:30+02`, which Arrow cannot parse.
/// Returns whether it did. `operands.rs` handles literals.
fn add_seconds(text: &mut Expr, schema: &DFSchema) -> bool {
    const CHEAP: [&str; 9] = ["btrim", "coalesce", "concat", "get_field", "left", "nullif", "replace", "split_part", "substr"];
    if text.as_literal().is_some() || !text.get_type(schema).is_ok_and(|of| plain(&of).is_string()) {
        return false;
    }
    let whole = cast(text.clone(), DataType::Utf8View);
    let is_costly = |part: &Expr| match part {
        Expr::ScalarFunction(call) => !CHEAP.contains(&call.name()),
        other => matches!(other, Expr::ScalarSubquery(_) | Expr::Exists(_) | Expr::InSubquery(_)),
    };
    if contains(text, is_costly) {
        *text = stand_in(text, regexp_replace(whole, lit(r"^(.{11}\d\d:\d\d)($|[^:])"), lit("${1}:00${2}"), None));
        return true;
    }
    // This form evaluates the text several times, but uses only functions that can be pushed down to scans.
    let letter = |at: i64| substring(whole.clone(), lit(at), lit(1_i64));
    let has_time = octet_length(whole.clone()).gt_eq(lit(16));
    let lacks_seconds = has_time.and(letter(17).not_eq(lit(":"))).and(letter(14).eq(lit(":")));
    let complete =
        concat(vec![substring(whole.clone(), lit(1_i64), lit(16_i64)), lit(":00"), substr(whole.clone(), lit(17_i64))]);
    *text = stand_in(text, Expr::Case(Case::new(None, vec![(lacks_seconds.into(), complete.into())], Some(whole.into()))));
    true
}

/// Adds missing seconds to string operands that will be coerced to another operand's date or timestamp type. Returns whether any
/// changed.
fn complete_times(operands: &mut [&mut Expr], schema: &DFSchema) -> bool {
    let is_time = |of: DataType| matches!(plain(&of), DataType::Timestamp(..) | DataType::Date32 | DataType::Date64);
    operands.iter().any(|operand| operand.get_type(schema).is_ok_and(is_time))
        && operands.iter_mut().fold(false, |is_changed, operand| add_seconds(operand, schema) | is_changed)
}

/// Adds a digit of precision to the decimal argument of `ceil` or `floor`, and returns whether `number` changed. The result has
/// the argument's type, so rounding 9.9 up would otherwise overflow. The argument is marked, so that it is widened only once.
fn make_room_to_round_up(number: &mut Expr, schema: &DFSchema) -> bool {
    let Ok(DataType::Decimal128(precision @ ..DECIMAL128_MAX_PRECISION, scale @ 1..)) = number.get_type(schema) else {
        return false;
    };
    let is_narrow = Marker::of(number).is_none();
    if is_narrow {
        convert(number, DataType::Decimal128(precision + 1, scale));
        Marker::Opaque.put(number);
    }
    is_narrow
}

/// Converts a constant `places` argument of `round` to an `Int32` literal, and returns whether it changed.
///
/// The result type of rounding a decimal depends on whether `places` is a literal. Type coercion would wrap the literal in a
/// cast, so the result type would change later, when the cast is folded.
fn fix_places(places: &mut Expr) -> bool {
    let literal = if let Expr::Cast(cast) = places { cast.expr.as_literal() } else { places.as_literal() };
    let whole = literal.filter(|value| value.data_type().is_integer()).and_then(|value| value.cast_to(&DataType::Int32).ok());
    whole.is_some_and(|whole| std::mem::replace(places, lit(whole)) != *places)
}

/// Adjusts the types of operands that are compared with each other, and returns whether any changed.
///
/// Decimals that are compared with floats become doubles. `DataFusion` would instead cast the floats to a decimal of scale 15,
/// which cannot hold NaN, infinity or 1e-20.
fn compared(operands: &mut [&mut Expr], schema: &DFSchema) -> bool {
    let is_float = |operand: &Expr| operand.get_type(schema).is_ok_and(|data_type| data_type.is_floating());
    // Count an operand as a float only if it comes from a float column or subquery. A literal such as `1.5` is parsed as a
    // float, but the user means a decimal.
    let has_floats = |operand: &Expr| {
        is_float(operand) && contains(operand, |part| matches!(part, Expr::Column(_) | Expr::ScalarSubquery(_)) && is_float(part))
    };
    let mut is_changed = unify_times(operands, schema) | complete_times(operands, schema);
    if operands.iter().any(|operand| has_floats(operand)) {
        for operand in operands.iter_mut().filter(|operand| operand.get_type(schema).is_ok_and(|of| of.is_decimal())) {
            convert(operand, DataType::Float64);
            is_changed = true;
        }
    }
    is_changed
}

/// Casts `TIME` operands to the finest unit among them, and returns whether any changed. Parquet columns have microseconds, while
/// SQL's `TIME` has nanoseconds.
fn unify_times(operands: &mut [&mut Expr], schema: &DFSchema) -> bool {
    let time_type =
        |operand: &Expr| operand.get_type(schema).ok().filter(|of| matches!(of, DataType::Time32(_) | DataType::Time64(_)));
    let Some(finest) = operands.iter().filter_map(|operand| time_type(operand)).max() else { return false };
    let mut is_changed = false;
    for operand in operands.iter_mut().filter(|operand| time_type(operand).is_some_and(|own| own != finest)) {
        convert(operand, finest.clone());
        is_changed = true;
    }
    is_changed
}
