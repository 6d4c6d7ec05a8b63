//! Plans `//`, `IN list`, `&&`, and `||` of non-text operands, by rewriting them to expressions that scans can evaluate.

use arrow::datatypes::DataType;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::functions::expr_fn::contains;
use datafusion::functions_nested::expr_fn::{array_has_any, map_keys};
use datafusion::logical_expr::planner::{PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, binary_expr, cast, lit};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use flightcache_datafusion::amended::list_contains;
use flightcache_dialect::{IN_LIST, NOT_IN_LIST};

use crate::forms::plain;

pub(crate) fn plan(RawBinaryExpr { op, left, right }: RawBinaryExpr, schema: &DFSchema) -> PlannerResult<RawBinaryExpr> {
    let type_of = |operand: &Expr| operand.get_type(schema).map_or(DataType::Null, |of| plain(&of).clone());
    let is_printed = |operand: &Expr| {
        let of = type_of(operand);
        of.is_primitive() || of == DataType::Boolean
    };
    PlannerResult::Planned(match &op {
        // Plan `//` as `/`, which already truncates integers. A `BIGINT UNSIGNED` and a signed integer would be divided as
        // decimals, so give them a common integer type first.
        BinaryOperator::DuckIntegerDivide => match (type_of(&left), type_of(&right), right.as_literal()) {
            (DataType::UInt64, _, Some(&ScalarValue::Int64(Some(divisor @ 0..)))) => left / lit(divisor.unsigned_abs()),
            (DataType::UInt64, other, _) if other.is_signed_integer() => cast(left, DataType::Int64) / right,
            (other, DataType::UInt64, _) if other.is_signed_integer() => left / cast(right, DataType::Int64),
            _ => left / right,
        },
        BinaryOperator::Custom(name) if name == IN_LIST || name == NOT_IN_LIST => {
            let test = match type_of(&right) {
                text if text.is_string() => contains(right, left),
                DataType::Map(..) => list_contains().call(vec![map_keys(right), left]),
                _ => list_contains().call(vec![right, left]),
            };
            if name == IN_LIST { test } else { !test }
        }
        BinaryOperator::StringConcat if is_printed(&right) && is_printed(&left) => {
            binary_expr(cast(left, DataType::Utf8), Operator::StringConcat, cast(right, DataType::Utf8))
        }
        BinaryOperator::PGOverlap => array_has_any(left, right),
        _ => return PlannerResult::Original(RawBinaryExpr { op, left, right }),
    })
}
