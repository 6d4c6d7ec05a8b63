//! Guards a column that is an integer in some files and a float in others. It is a double only if a request opens both kinds of
//! file, so an operation fails wherever doubles would give another value than integers.

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err, plan_err};
use datafusion::logical_expr::{BinaryExpr, Cast, Expr, ExprSchemable as _, Operator, TryCast, lit};
use flightcache_dialect::AnalyzerPass;
use flightcache_frontend::marks::{Mark, Marked, literal};
use flightcache_frontend::schema::MIXED_NUMBERS;

use crate::forms::Form::Of;
use crate::forms::{Gives, Takes};
use crate::function::Function;

const CAUSE: &str = "is an integer in some files and a float in others. Cast it to DOUBLE or to BIGINT, or declare its type";

pub(crate) const EXACT: Function =
    Function::new(&["_exact"], "double", "Fails from 2^53 on.", &[Of(&[Takes::Number], Gives::Like(0))]).kernel(|arguments| {
        let mut values = arguments.array(0).as_primitive_opt::<Float64Type>().into_iter().flatten().flatten();
        if values.any(|value| value.is_finite() && value.abs() >= 2_f64.powi(53)) {
            return exec_err!("a result would lose digits, because its column {CAUSE}");
        }
        Ok(arguments.array(0).clone())
    });

const MIXED: Mark = Mark {
    key: MIXED_NUMBERS,
    fits: DataType::is_floating,
    also_through: "- abs round floor ceil trunc sum",
    made_by: Some("_exact"),
};

/// This rule precedes type coercion, which turns all operands of such a column into doubles.
pub const GUARD_MIXED_NUMBERS: AnalyzerPass = AnalyzerPass("guard_mixed_numbers", |plan, _| {
    MIXED.rewrite(plan, |expr, columns| expr.transform_up(|part| guarded(part, columns)))
});

/// Returns the mixed operand of an operator, and the other operand.
fn operands<'a>(BinaryExpr { left, right, .. }: &'a BinaryExpr, columns: &Marked<'_>) -> Option<(&'a Expr, &'a Expr)> {
    [(&**left, &**right), (&**right, &**left)].into_iter().find(|(it, _)| columns.has(it))
}

/// Checks a sum, difference, product or remainder that would be exact for integers. Its operands must be guarded already.
fn guarded(expr: Expr, columns: &Marked<'_>) -> Result<Transformed<Expr>> {
    use Operator::{Minus, Modulo, Multiply, Plus};
    // An aggregate cannot be wrapped in a call, so its result is checked where it is first used, under the name of its call.
    let is_sum = matches!(&expr, Expr::Column(column) if column.name.starts_with("sum("));
    // A choice may return a large integer of another column, or a large literal.
    let is_choice = matches!(&expr, Expr::Case(_)) || matches!(&expr, Expr::ScalarFunction(call) if call.args.len() > 1);
    if (is_sum || is_choice) && columns.has(&expr) && expr.get_type(&*columns.schema).is_ok_and(|of| of == DataType::Float64) {
        return Ok(Transformed::yes(EXACT.call(vec![expr])));
    }
    let Expr::BinaryExpr(binary @ BinaryExpr { op: Plus | Minus | Multiply | Modulo, .. }) = &expr else {
        return Ok(Transformed::no(expr));
    };
    let Some((mixed, other)) = operands(binary, columns) else { return Ok(Transformed::no(expr)) };
    let is_rounded = match (literal(other).map(|it| it.cast_to(&DataType::Float64)), other.get_type(&*columns.schema)) {
        // A double holds `0.5` and `0.125`, but not `0.07`. The result must leave room for the ten bits of such a fraction.
        (Some(Ok(ScalarValue::Float64(Some(value)))), _) if value.fract() != 0.0 && (value * 1024.0).fract() == 0.0 => {
            return Ok(Transformed::yes(EXACT.call(vec![EXACT.call(vec![expr * lit(1024.0)]) / lit(1024.0)])));
        }
        (Some(Ok(ScalarValue::Float64(Some(value)))), _) => value.fract() != 0.0 || value.abs() >= 2_f64.powi(53),
        _ if columns.has(other) => false,
        (_, Ok(of)) if of.is_integer() || of.is_decimal() => of.is_decimal(),
        _ => return Ok(Transformed::no(expr)),
    };
    if is_rounded {
        return plan_err!("{expr} would be exact in some rows and rounded in others, because {mixed} {CAUSE}");
    }
    Ok(Transformed::yes(EXACT.call(vec![expr])))
}

/// Guards a scan's filter. Also fails if it divides such a column as an integer, or turns it into text. A statement instead opens
/// all files.
pub fn guard_mixed_numbers(filter: Expr, schema: &DFSchema) -> Result<Expr> {
    let columns = MIXED.in_table(schema);
    let is_whole = |it: &Expr| columns.has(it) || it.get_type(schema).is_ok_and(|of| of.is_integer());
    let checked = filter.transform_up(|part| {
        let mixed = match &part {
            Expr::BinaryExpr(binary) => operands(binary, &columns)
                .filter(|(_, other)| binary.op == Operator::StringConcat || binary.op == Operator::Divide && is_whole(other))
                .map(|(mixed, _)| mixed),
            Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field }) if field.data_type().is_string() => {
                Some(&**expr).filter(|it| columns.has(it))
            }
            Expr::ScalarFunction(call) if part.get_type(schema).is_ok_and(|of| DataType::is_string(&of)) => {
                call.args.iter().find(|it| columns.has(it) && it.get_type(schema).is_ok_and(|of| of.is_floating()))
            }
            _ => None,
        };
        match mixed {
            Some(mixed) => plan_err!("the value of {part} is not clear, because {mixed} {CAUSE}"),
            None => guarded(part, &columns),
        }
    });
    checked.data()
}
