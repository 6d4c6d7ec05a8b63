//! The differences that depend on the types of operands.
//!
//! The planner asks its extensions about each binary operator, and only there with the schema at hand. So `syntax/` writes casts and calls
//! as operators of its own, the *hooks*: `x::int` reaches [`Planner`] as `x <cast> 'int4'`, and leaves as the cast that `x`'s type needs.

mod calls;
mod casts;
mod json;
mod json_order;
mod operators;
mod periods;
mod subqueries;
mod uuids;

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::metadata::FieldMetadata;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, lit};
use datafusion::sql::sqlparser::ast::BinaryOperator;

pub(crate) use self::calls::{CHOICES, HOOKED, PASSING};
pub(crate) use self::periods::overlaps;
use crate::kernels::SCALE;
use crate::types::Type;
use crate::values::IntervalStyle;

/// The right operand names the type.
pub(crate) const CAST: &str = "<cast>";
/// The left operand is a call, as the engine would make it.
pub(crate) const CALL: &str = "<call>";
/// The operands of the left expression meet in one type.
pub(crate) const UNIFY: &str = "<unify>";
/// The left operand gets the form that the right one names.
pub(crate) const AS: &str = "<as>";
/// An argument of `generate_series`, and its first one.
pub(crate) const BOUND: &str = "<bound>";
/// `= ANY (array)`
pub(crate) const AMONG: &str = "<among>";
/// JSON's `->` and `->>`.
pub(crate) const ARROW: &str = "<arrow>";
pub(crate) const LONG_ARROW: &str = "<long arrow>";

#[derive(Debug)]
pub(crate) struct Planner {
    pub(crate) zone: Arc<str>,
    pub(crate) interval_style: IntervalStyle,
}

/// Where an expression is planned.
struct Place<'a> {
    schema: &'a DFSchema,
    zone: &'a Arc<str>,
    interval_style: IntervalStyle,
}

impl ExprPlanner for Planner {
    fn plan_binary_op(&self, expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let place = Place { schema, zone: &self.zone, interval_style: self.interval_style };
        let BinaryOperator::Custom(hook) = &expr.op else { return place.operator(expr) };
        let name = text(&expr.right).unwrap_or_default();
        Ok(PlannerResult::Planned(match (hook.as_str(), Type::of_name(name)) {
            (CAST, Some(to)) => place.cast(expr.left, to)?,
            (CALL, _) => place.keep_mark(place.call(expr.left)?)?,
            (UNIFY, _) => place.keep_mark(place.unify(expr.left)?)?,
            (ARROW | LONG_ARROW, _) => place.arrow(expr.left, expr.right, hook == LONG_ARROW)?,
            (AS, _) => place.form(expr.left, name)?,
            (BOUND, _) => place.bound(expr.left, &expr.right)?,
            (AMONG, _) => place.among(expr.left, expr.right)?,
            _ => return Ok(PlannerResult::Original(expr)),
        }))
    }
}

/// Makes the changes for which the planner has no hook.
pub(crate) fn rewrite_plan(plan: LogicalPlan) -> Result<LogicalPlan> {
    subqueries::keep_types_of_subqueries(json_order::compare_json_by_value(plan)?)
}

impl Place<'_> {
    fn field(&self, expr: &Expr) -> Option<FieldRef> {
        expr.to_field(self.schema).ok().map(|(_, field)| field)
    }

    /// `Null` if it is not known. Then the planner has its own say.
    fn data_type(&self, expr: &Expr) -> DataType {
        match expr.get_type(self.schema) {
            Ok(DataType::Dictionary(_, values)) => *values,
            known => known.unwrap_or(DataType::Null),
        }
    }

    fn literal(&self, value: ScalarValue, of_type: Type) -> Expr {
        let field = of_type.field(self.zone);
        Expr::Literal(value, Some(FieldMetadata::from(field.metadata())).filter(|metadata| !metadata.is_empty()))
    }

    fn null(&self, of_type: Type) -> Result<Expr> {
        Ok(self.literal(ScalarValue::try_new_null(of_type.field(self.zone).data_type())?, of_type))
    }
}

/// A string constant. It has no type of its own, and is read as what it meets.
fn text(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Literal(ScalarValue::Utf8(Some(text)), None) => Some(text),
        _ => None,
    }
}

/// A difference of two times as days and a time of day. Scans compute differences only without this.
fn as_interval(duration: Expr) -> Expr {
    SCALE.call(vec![duration, lit(1.0), lit(1.0)])
}
