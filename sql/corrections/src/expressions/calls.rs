//! Functions that return a wrong value, or fail, for some arguments.

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _};
use arrow::compute::{cast, is_null, min, nullif, or};
use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Int64Type};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{BinaryExpr, Case, Cast, ColumnarValue, Expr, ExprSchemable as _, ScalarFunctionArgs, ScalarUDF};
use flightcache_datafusion::amended::{amended, rounding_functions};
use flightcache_datafusion::markers::Marker;

use super::simplifier::{contains, is_comparison};

/// The function that takes the place of one of `DataFusion`'s, if it needs one.
pub(super) fn replacement(function: &Arc<ScalarUDF>) -> Option<Arc<ScalarUDF>> {
    let built_in = Arc::clone(function);
    Some(match function.name() {
        // It becomes `IN`, which is NULL if it finds nothing in a list with a NULL.
        "array_has" => amended(built_in, ScalarUDF::invoke_with_args, |arguments| arguments.first().is_some_and(has_only_values)),
        "array_has_all" | "array_has_any" => amended(built_in, null_of_null_list, |_| true),
        "array_resize" => amended(built_in, with_checked_size, |_| true),
        "regexp_replace" => amended(built_in, without_empty_flags, |_| true),
        name @ ("round" | "trunc") => rounding_functions().into_iter().find(|rounding| rounding.name() == name)?,
        _ => return None,
    })
}

fn has_only_values(list: &Expr) -> bool {
    matches!(list.as_literal(), Some(ScalarValue::List(list)) if !list.values().is_empty() && list.values().logical_null_count() == 0)
}

/// `DataFusion` overlooks NULL lists if all lists of the second argument are empty.
fn null_of_null_list(function: &ScalarUDF, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
    let rows = call.number_rows;
    let [left, right] = &call.args[..] else { return function.invoke_with_args(call) };
    let has_null = or(&is_null(&left.to_array(rows)?)?, &is_null(&right.to_array(rows)?)?)?;
    Ok(nullif(&function.invoke_with_args(call)?.to_array(rows)?, &has_null)?.into())
}

fn with_checked_size(function: &ScalarUDF, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
    if let Some(sizes) = call.args.get(1)
        && let Some(size @ ..0) = min(cast(&sizes.to_array(1)?, &DataType::Int64)?.as_primitive::<Int64Type>())
    {
        return exec_err!("a list cannot be resized to {size} elements");
    }
    function.invoke_with_args(call)
}

fn without_empty_flags(function: &ScalarUDF, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
    if matches!(&call.args[..], [_, _, _, ColumnarValue::Scalar(flags)] if flags.try_as_str() == Some(Some(""))) {
        call.args.pop();
        call.arg_fields.pop();
    }
    function.invoke_with_args(call)
}

/// Rewrites the expressions whose operands `DataFusion` would coerce to an unfit type.
#[derive(Debug)]
pub(super) struct ChooseTypes;

impl FunctionRewrite for ChooseTypes {
    fn name(&self) -> &'static str {
        "choose_types"
    }

    fn rewrite(&self, mut expr: Expr, schema: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        let convert = |operand: &mut Expr, to| *operand = Expr::Cast(Cast::new(Box::new(std::mem::take(operand)), to));
        let is_float = |operand: &Expr| operand.get_type(schema).is_ok_and(|data_type| data_type.is_floating());
        let is_decimal = |operand: &Expr| operand.get_type(schema).is_ok_and(|data_type| data_type.is_decimal());
        // Other floats come from literals, and are meant as decimals.
        let has_floats =
            |operand: &Expr| is_float(operand) && contains(operand, |part| part.try_as_col().is_some() && is_float(part));
        match &mut expr {
            Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
                // The result has the operand's type, in which 9.9 cannot be rounded up. The marker says that it is widened.
                ("ceil" | "floor", [number]) if Marker::of(number).is_none() => match number.get_type(schema) {
                    Ok(DataType::Decimal128(precision @ ..DECIMAL128_MAX_PRECISION, scale @ 1..)) => {
                        convert(number, DataType::Decimal128(precision + 1, scale));
                        Marker::Opaque.put(number);
                    }
                    _ => return Ok(Transformed::no(expr)),
                },
                // Its results would get the type of the tested value.
                ("nvl2", [tested, then, otherwise]) => {
                    let branch = (Box::new(tested.clone().is_not_null()), Box::new(then.clone()));
                    expr = Expr::Case(Case::new(None, vec![branch], Some(Box::new(otherwise.clone()))));
                }
                _ => return Ok(Transformed::no(expr)),
            },
            // The float would become a decimal of 15 places, which has no NaN, no infinity and no 1e-20.
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if is_comparison(*op) => match (is_decimal(left), is_decimal(right))
            {
                (true, false) if has_floats(right) => convert(left, DataType::Float64),
                (false, true) if has_floats(left) => convert(right, DataType::Float64),
                _ => return Ok(Transformed::no(expr)),
            },
            _ => return Ok(Transformed::no(expr)),
        }
        Ok(Transformed::yes(expr))
    }
}
