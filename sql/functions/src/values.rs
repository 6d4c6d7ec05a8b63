//! Conditional functions such as `if` and `ifnull`, the function `typeof`, and numeric functions.

use arrow::datatypes::DataType;
use datafusion::functions::expr_fn::{abs, ceil, coalesce, nanvl, signum};
use datafusion::logical_expr::binary::BinaryTypeCoercer;
use datafusion::logical_expr::expr::Case;
use datafusion::logical_expr::type_coercion::other::get_coerce_type_for_case_expression;
use datafusion::logical_expr::{Expr, Operator, binary_expr, cast, lit};

use crate::forms::Form::{Computed, Of};
use crate::forms::Gives::{BigInt, Boolean, Like, Text};
use crate::forms::Takes::{Any, Integer, Number};
use crate::forms::{Resolved, plain};
use crate::function::{Function, becomes};
use crate::type_names::type_name;

pub(crate) const CHOICES: &[Function] = &[
    Function::new(&["if", "iff"], "condition, then[, else]", "One of two values.", &[Computed(of_branches)]).lazy().rewrite(
        |mut call| {
            let otherwise = (call.args.len() == 3).then(|| Box::new(call.take(2)));
            becomes(Expr::Case(Case::new(None, vec![(Box::new(call.take(0)), Box::new(call.take(1)))], otherwise)))
        },
    ),
    // This replaces DataFusion's `nvl`, which returns text for dates, and floats for decimals.
    Function::new(
        &["nvl", "ifnull"],
        "value, otherwise",
        "The first value, or the second if that is NULL.",
        &[Computed(of_pair)],
    )
    .lazy()
    .rewrite(|call| becomes(coalesce(call.args))),
    Function::new(&["typeof"], "value", "The name of a value's type, as DuckDB has it.", &[Of(&[Any], Text)])
        .rewrite(|call| becomes(lit(type_name(&call.types[0])))),
];

pub(crate) const NUMBERS: &[Function] = &[
    Function::new(&["sign"], "number", "-1, 0 or 1.", &[Of(&[Number], BigInt)])
        .rewrite(|mut call| becomes(nanvl(signum(as_double(call.take(0))), lit(0.0)))),
    Function::new(&["ceiling"], "number", "The number, rounded up.", &[Of(&[Number], Like(0))])
        .rewrite(|mut call| becomes(if call.types[0].is_integer() { call.take(0) } else { ceil(call.take(0)) })),
    Function::new(&["mod"], "dividend, divisor", "The remainder, as of %.", &[Computed(of_remainder)])
        .rewrite(|mut call| becomes(call.take(0) % call.take(1))),
    Function::new(&["xor"], "integer, integer", "The exclusive or of bits.", &[Of(&[Integer, Integer], BigInt)])
        .rewrite(|mut call| becomes(binary_expr(call.take(0), Operator::BitwiseXor, call.take(1)))),
    Function::new(&["isinf"], "number", "Whether a number is infinite.", &[Of(&[Number], Boolean)])
        .rewrite(|mut call| becomes(abs(as_double(call.take(0))).eq(lit(f64::INFINITY)))),
    // NaN compares as greater than infinity, so one comparison excludes both.
    Function::new(&["isfinite"], "number", "Whether a number is neither infinite nor NaN.", &[Of(&[Number], Boolean)])
        .rewrite(|mut call| becomes(abs(as_double(call.take(0))).lt(lit(f64::INFINITY)))),
];

fn as_double(number: Expr) -> Expr {
    cast(number, DataType::Float64)
}

/// Returns the common type to which `CASE` would coerce branches of these types.
fn common(types: &[DataType]) -> Option<DataType> {
    let types: Vec<DataType> = types.iter().map(plain).cloned().collect();
    get_coerce_type_for_case_expression(&types, None)
}

fn of_branches(types: &[DataType]) -> Resolved {
    let (condition, values) = types.split_first().filter(|(_, values)| (1..=2).contains(&values.len()))?;
    (*condition == DataType::Boolean || condition.is_null() || condition.is_integer()).then_some(())?;
    let result = common(values)?;
    Some((std::iter::once(DataType::Boolean).chain(values.iter().map(|_| result.clone())).collect(), result))
}

/// Resolves the types of `ifnull`. If one argument is text and the other is a number or a boolean, the result is text, as in
/// `ifnull(count, 'none')`.
fn of_pair(types: &[DataType]) -> Resolved {
    let [first, second] = types else { return None };
    let result = match (plain(first), plain(second)) {
        (text, other) | (other, text) if text.is_string() && (other.is_numeric() || *other == DataType::Boolean) => text.clone(),
        _ => common(types)?,
    };
    Some((vec![result.clone(); 2], result))
}

fn of_remainder(types: &[DataType]) -> Resolved {
    let [dividend, divisor] = types else { return None };
    let known = |given| Some(plain(given)).filter(|given| !given.is_null()).unwrap_or(&DataType::Int64);
    let coercer = BinaryTypeCoercer::new(known(dividend), &Operator::Modulo, known(divisor));
    Some((<[DataType; 2]>::from(coercer.get_input_types().ok()?).into(), coercer.get_result_type().ok()?))
}
