//! Plans VARIANT paths and operators. These cannot wait for the analyzer, because the SQL planner needs their types.
//!
//! Most functions drop the metadata that marks a variant, and `plans.rs` restores it only later. This module therefore treats a
//! struct with a variant's layout as a variant wherever a struct would be an error.

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Column, DFSchema, Result, ScalarValue, TableReference, plan_err};
use datafusion::functions::expr_fn::get_field;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawAggregateExpr, RawBinaryExpr, RawFieldAccessExpr};
use datafusion::logical_expr::{Expr, ExprSchemable as _, GetFieldAccess, cast};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_variant::{Step, Target, has_variant_layout, is_variant};

use super::arguments::takes_variants;
use super::calls::{as_call, call, extraction, subscript};
use super::expressions::{exact_number, refuse};

/// An internal operator that marks its left operand as being cast to JSON. Casts to JSON are planned as casts to text, so
/// without this marker a VARIANT would be formatted as plain text instead of JSON.
pub(crate) const AS_JSON: &str = "<json>";

/// Maximum number of steps in a VARIANT path. No readable variant is nested more deeply, and planning time is cubic in the number
/// of steps.
const MAX_STEPS: usize = 128;

#[derive(Debug)]
pub struct VariantPlanner;

/// Returns the field of `expr` if it is a struct. It skips operators without computing their type, which is slow for long chains.
fn struct_field(expr: &Expr, schema: &DFSchema) -> Option<FieldRef> {
    let may_be = !matches!(expr, Expr::BinaryExpr(_) | Expr::Literal(..) | Expr::Cast(_) | Expr::TryCast(_));
    (may_be && matches!(expr.get_type(schema), Ok(DataType::Struct(_)))).then(|| Some(expr.to_field(schema).ok()?.1))?
}

/// Returns whether `field.name` looks up a key in a variant, rather than a member of an ordinary struct.
fn has_key(field: &Field, name: Option<&str>) -> bool {
    let is_own = matches!((field.data_type(), name), (DataType::Struct(fields), Some(name)) if fields.find(name).is_some());
    is_variant(field) || has_variant_layout(field.data_type()) && !is_own
}

fn part(variant: Expr, step: Step) -> Result<Expr> {
    if std::iter::successors(Some(&variant), |expr| Some(as_call(expr)?.0)).nth(MAX_STEPS).is_some() {
        return plan_err!("a path of a VARIANT has more than {MAX_STEPS} steps").because(Cause::StatementLimit);
    }
    Ok(call(variant, &extraction(vec![step], Target::VARIANT)?))
}

fn whole(variant: Expr, target: Target) -> Result<Expr> {
    Ok(call(variant, &extraction(Vec::new(), target)?))
}

impl ExprPlanner for VariantPlanner {
    fn plan_compound_identifier(
        &self,
        column: &Field,
        table: Option<&TableReference>,
        names: &[String],
    ) -> Result<PlannerResult<Vec<Expr>>> {
        let mut expr = Expr::Column(Column::from((table, column)));
        let mut field = column;
        for (at, name) in names.iter().enumerate() {
            if has_key(field, Some(name)) {
                return names[at..]
                    .iter()
                    .try_fold(expr, |expr, key| part(expr, Step::Key(key.clone())))
                    .map(PlannerResult::Planned);
            }
            field = match field.data_type() {
                DataType::Struct(fields) => match fields.find(name) {
                    Some((_, member)) => member,
                    None => break,
                },
                DataType::Map(entries, _) => match entries.data_type() {
                    DataType::Struct(pair) if pair.len() == 2 => &pair[1],
                    _ => break,
                },
                _ => break,
            };
            expr = get_field(expr, name.as_str());
        }
        Ok(PlannerResult::Original(Vec::new()))
    }

    fn plan_field_access(&self, mut access: RawFieldAccessExpr, schema: &DFSchema) -> Result<PlannerResult<RawFieldAccessExpr>> {
        let Some(field) = struct_field(&access.expr, schema) else { return Ok(PlannerResult::Original(access)) };
        let constant = match &access.field_access {
            GetFieldAccess::NamedStructField { name } => Some(name),
            GetFieldAccess::ListIndex { key } => key.as_literal(),
            GetFieldAccess::ListRange { .. } => None,
        };
        let name = constant.and_then(|name| name.try_as_str()?);
        if has_key(&field, name) {
            return part(access.expr, subscript(constant)?).map(PlannerResult::Planned);
        }
        // A name after a subscript has not been normalised. Match it to a struct field case-insensitively, like other names.
        if let (DataType::Struct(fields), Some(name)) = (field.data_type(), name.map(str::to_lowercase))
            && let [only] = fields.iter().filter(|field| field.name().to_lowercase() == name).collect::<Vec<_>>()[..]
        {
            access.field_access = GetFieldAccess::NamedStructField { name: ScalarValue::from(only.name().as_str()) };
        }
        Ok(PlannerResult::Original(access))
    }

    fn plan_binary_op(&self, expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        use BinaryOperator as Op;
        let RawBinaryExpr { op, mut left, mut right } = expr;
        let variant = |operand: &Expr| struct_field(operand, schema).filter(|field| has_variant_layout(field.data_type()));
        match &op {
            Op::Custom(hook) if hook == AS_JSON => {
                return if variant(&left).is_some() { whole(left, Target::JSON) } else { Ok(left) }.map(PlannerResult::Planned);
            }
            Op::Arrow | Op::LongArrow if variant(&left).is_some() => left = whole(left, Target::JSON)?,
            Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq | Op::Spaceship => {
                let is_plain = |other: &Expr| other.get_type(schema).is_ok_and(|of| !of.is_nested() && !of.is_null());
                let is_compared = |operand, other| variant(operand).is_some_and(|field| is_variant(&field) || is_plain(other));
                if is_compared(&left, &right) || is_compared(&right, &left) {
                    left = whole(exact_number(left), Target::SortKey)?;
                    right = whole(exact_number(right), Target::SortKey)?;
                }
            }
            Op::StringConcat | Op::And | Op::Or => {
                let to = if op == Op::StringConcat { DataType::Utf8 } else { DataType::Boolean };
                for operand in [&mut left, &mut right] {
                    if variant(operand).is_some() {
                        *operand = cast(std::mem::take(operand), to.clone());
                    }
                }
            }
            Op::Plus | Op::Minus | Op::Multiply | Op::Divide | Op::Modulo if variant(&left).or(variant(&right)).is_some() => {
                return refuse(format_args!("the operator {op}"));
            }
            _ => {}
        }
        Ok(PlannerResult::Original(RawBinaryExpr { op, left, right }))
    }

    /// Rejects a VARIANT path as the argument of an aggregate that does not support it. `DataFusion`'s own error would show the
    /// variant's internal struct.
    fn plan_aggregate(&self, aggregate: RawAggregateExpr) -> Result<PlannerResult<RawAggregateExpr>> {
        let is_path = |arg| as_call(arg).is_some_and(|(_, part)| *part.target() == Target::VARIANT);
        if aggregate.args.iter().any(is_path) && !takes_variants(aggregate.func.name()) {
            return refuse(aggregate.func.name());
        }
        Ok(PlannerResult::Original(aggregate))
    }
}
