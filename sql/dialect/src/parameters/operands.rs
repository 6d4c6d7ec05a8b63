//! Infers the type of a binary operator's untyped operand. `DataFusion` assumes the type of the other operand, which is wrong for
//! `ts + ?` and `id || ?`.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::parameter::{INTERVAL, Parameter, TIMESTAMP, item_type};

/// The operand of a binary operator whose type is known. The other operand's type is inferred from it.
pub(super) struct KnownOperand<'a> {
    pub(super) expr: &'a Expr,
    pub(super) data_type: &'a DataType,
    pub(super) is_left: bool,
}

impl KnownOperand<'_> {
    /// Infers the type of the other operand of `op`. `result` is the expected type of the whole operation, if it is known.
    pub(super) fn opposite(&self, op: Operator, result: Option<&DataType>) -> Parameter {
        use DataType::{Date32, Date64, Duration, Int64, Interval, Time32, Time64, Timestamp, Utf8};
        let is_point = |data_type: &&DataType| matches!(data_type, Timestamp(..) | Date32 | Date64 | Time32(_) | Time64(_));
        let point = result.filter(is_point);
        // In `now() - ?` the parameter is an interval. In `ts - ?` it is a timestamp, unless the result is used as a point in
        // time.
        let is_moved = match op {
            Operator::Plus => true,
            Operator::Minus => self.is_left && (point.is_some() || (result.is_none() && !self.expr.any_column_refs())),
            _ => false,
        };
        let is_factor = matches!(op, Operator::Multiply | Operator::Divide);
        match self.data_type {
            other if op == Operator::StringConcat && item_type(other).is_none() && !other.is_binary() => Utf8.into(),
            Date32 | Date64 if is_moved => Int64.into(),
            Timestamp(..) | Time32(_) | Time64(_) if is_moved => INTERVAL.into(),
            Interval(_) | Duration(_) if is_factor => Int64.into(),
            Interval(_) | Duration(_) if op == Operator::Plus || !self.is_left => match result {
                Some(span @ (Interval(_) | Duration(_))) => span.clone().into(),
                _ => point.cloned().unwrap_or(TIMESTAMP).into(),
            },
            number if number.is_numeric() => Parameter { data_type: wider(number, result).clone(), takes_any_number: is_factor },
            other => other.clone().into(),
        }
    }
}

/// Chooses a parameter's type from the type of a neighbouring operand and the type that the context expects (`wanted`).
///
/// `neighbour` wins, except in two cases: it is an integer and `wanted` is a float or decimal, as in `fare > coalesce(?, 0)`;
/// or it is a string and `wanted` is temporal.
pub(super) fn wider<'a>(neighbour: &'a DataType, wanted: Option<&'a DataType>) -> &'a DataType {
    match wanted {
        Some(wanted) if neighbour.is_integer() && (wanted.is_floating() || wanted.is_decimal()) => wanted,
        Some(wanted) if neighbour.is_string() && wanted.is_temporal() => wanted,
        _ => neighbour,
    }
}

/// Assigns types to parameters in temporal arithmetic and in `||`, so that a statement can be planned before values are bound.
#[derive(Debug)]
pub struct OperandPlanner;

impl ExprPlanner for OperandPlanner {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let op = match expr.op {
            BinaryOperator::Plus => Operator::Plus,
            BinaryOperator::Minus => Operator::Minus,
            BinaryOperator::Multiply => Operator::Multiply,
            BinaryOperator::StringConcat => Operator::StringConcat,
            _ => return Ok(PlannerResult::Original(expr)),
        };
        settle(&mut expr.right, op, &expr.left, true, schema);
        settle(&mut expr.left, op, &expr.right, false, schema);
        Ok(PlannerResult::Original(expr))
    }
}

fn settle(operand: &mut Expr, op: Operator, other: &Expr, is_other_left: bool, schema: &DFSchema) {
    if let Expr::Placeholder(placeholder) = operand
        && placeholder.field.is_none()
        && let Ok(data_type) = other.get_type(schema)
        && (op == Operator::StringConcat || data_type.is_temporal())
    {
        let known = KnownOperand { expr: other, data_type: &data_type, is_left: is_other_left };
        placeholder.field = Some(Arc::new(Field::new("", known.opposite(op, None).data_type, true)));
    }
}
