//! Guards a column that is an integer in some files and a float in others. It is a double only if a request opens both kinds of
//! file, so an operation fails wherever doubles would give another value than integers.

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Float64Type};
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err, plan_err};
use datafusion::logical_expr::{BinaryExpr, Cast, Expr, ExprSchemable as _, Operator, TryCast};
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

fn is_mixed(expr: &Expr, schema: &DFSchema) -> bool {
    match expr {
        Expr::Column(column) => {
            schema.qualified_field_from_column(column).is_ok_and(|it| it.1.metadata().contains_key(MIXED_NUMBERS))
        }
        Expr::Negative(value) => is_mixed(value, schema),
        Expr::ScalarFunction(call)
            if matches!(call.name(), "corrected" | "abs" | "coalesce" | "nullif" | "greatest" | "least") =>
        {
            call.args.iter().any(|argument| is_mixed(argument, schema))
        }
        other => matches!(other, Expr::ScalarFunction(call) if call.name() == "_exact"),
    }
}

/// Returns the mixed operand of an operator, and the other operand.
fn operands<'a>(BinaryExpr { left, right, .. }: &'a BinaryExpr, schema: &DFSchema) -> Option<(&'a Expr, &'a Expr)> {
    [(&**left, &**right), (&**right, &**left)].into_iter().find(|(it, _)| is_mixed(it, schema))
}

/// Checks a sum, difference or product that would be exact for integers. The operands must have been rewritten already.
pub(crate) fn rewrite(expr: &Expr, schema: &DFSchema) -> Result<Option<Expr>> {
    let Expr::BinaryExpr(binary @ BinaryExpr { op: Operator::Plus | Operator::Minus | Operator::Multiply, .. }) = expr else {
        return Ok(None);
    };
    let Some((mixed, other)) = operands(binary, schema) else { return Ok(None) };
    let is_rounded = match other {
        // A double holds `0.5` and `0.125`, but not `0.07`.
        Expr::Literal(ScalarValue::Float64(Some(value)), _) => (value * 1024.0).fract() != 0.0,
        _ if is_mixed(other, schema) => false,
        _ => match other.get_type(schema) {
            Ok(of) if of.is_integer() || of.is_decimal() => of.is_decimal(),
            _ => return Ok(None),
        },
    };
    if is_rounded {
        return plan_err!("{expr} would be exact in some rows and rounded in others, because {mixed} {CAUSE}");
    }
    Ok(Some(EXACT.call(vec![expr.clone()])))
}

/// Fails if a scan's filter divides such a column as an integer, or turns it into text. A statement instead opens all files.
pub fn check_mixed_numbers(filter: &Expr, schema: &DFSchema) -> Result<()> {
    let is_whole = |it: &Expr| is_mixed(it, schema) || it.get_type(schema).is_ok_and(|of| of.is_integer());
    let checked = filter.apply(|part| {
        let mixed = match part {
            Expr::BinaryExpr(binary) => operands(binary, schema)
                .filter(|(_, other)| binary.op == Operator::StringConcat || binary.op == Operator::Divide && is_whole(other))
                .map(|(mixed, _)| mixed),
            Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field }) if field.data_type().is_string() => {
                Some(&**expr).filter(|it| is_mixed(it, schema))
            }
            Expr::ScalarFunction(call) if part.get_type(schema).is_ok_and(|of| DataType::is_string(&of)) => {
                call.args.iter().find(|it| is_mixed(it, schema))
            }
            _ => None,
        };
        mixed.map_or(Ok(TreeNodeRecursion::Continue), |mixed| {
            plan_err!("the value of {part} is not clear, because {mixed} {CAUSE}")
        })
    });
    checked.map(drop)
}
