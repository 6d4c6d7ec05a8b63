//! Rewrites each use of a variant in an expression, before types are coerced.

use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;

use arrow::compute::kernels::cast_utils::parse_decimal;
use arrow::datatypes::{DataType, Decimal128Type, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, ScalarValue, plan_err};
use datafusion::logical_expr::expr::{BinaryExpr, Cast, InSubquery, SetComparison, TryCast};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator, Projection, cast, lit};
use flightcache_dialect::walk::{ExprWalks as _, contains};
use flightcache_frontend::error::{Because as _, Cause};
use flightcache_variant::{CastType, Target, holds_variant, is_variant, ranked_constant};

use super::calls::{as_call, extraction, is_call, merged_call};
use super::marks::VariantTypes;
use crate::forms::plain;
use crate::json::{Mark, SORT_KEY};
use crate::type_names::type_name;

pub(super) fn refuse<T>(what: impl Display) -> Result<T> {
    plan_err!("{what} does not take a VARIANT: cast its value first, as in v.price::DOUBLE").because(Cause::UnknownFunction)
}

/// Converts a floating-point literal to a decimal, if it fits. `DuckDB` compares a literal such as `1.5` with a variant as a
/// decimal, but the planner has parsed it as a double.
pub(super) fn exact_number(expr: Expr) -> Expr {
    let Expr::Literal(ScalarValue::Float64(Some(number)), _) = expr else { return expr };
    let text = number.to_string();
    let scale = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let digits = (text.len() < 38).then(|| parse_decimal::<Decimal128Type>(&text, 38, scale as i8).ok()).flatten();
    digits.map_or(expr, |digits| lit(ScalarValue::Decimal128(Some(digits), text.len() as u8, scale as i8)))
}

/// Rewrites the uses of variants in a filter over one table. Casts use the time zone UTC.
pub fn rewrite_variants(filter: Expr, table: &DFSchema) -> Result<Expr> {
    let mut types = VariantTypes::default();
    types.add(table.fields());
    if !types.has_variants() && !contains(&filter, is_call) {
        return Ok(filter);
    }
    Rewriter { schema: table, types: &types, zone: None }.rewrite(filter)
}

pub(super) struct Rewriter<'a> {
    pub(super) schema: &'a DFSchema,
    pub(super) types: &'a VariantTypes,
    /// The session's time zone, or `None` for UTC.
    pub(super) zone: Option<&'a str>,
}

/// Wraps `expr` in an extraction that treats the whole value as a variant, and converts it to `target`.
pub(super) fn wrap_in_extraction(expr: &mut Expr, target: Target) -> Result<()> {
    *expr = merged_call(std::mem::take(expr).unalias(), &extraction(Vec::new(), target)?);
    Ok(())
}

impl Rewriter<'_> {
    pub(super) fn rewrite(&self, expr: Expr) -> Result<Expr> {
        let rewritten = expr.transform_up_dyn(|mut expr| {
            self.rewrite_one(&mut expr)?;
            self.restore_marks(&mut expr)?;
            Ok(Transformed::yes(expr))
        });
        let expr = rewritten?.data;
        // Resolve lambda variables again, because the rewrite may have changed the type of the list items that they refer to.
        let has_lambda = expr.exists_dyn(|expr| Ok(matches!(expr, Expr::Lambda(_))))?;
        Ok(if has_lambda { expr.resolve_lambda_variables(self.schema)?.data } else { expr })
    }

    /// Returns the field of `expr` if its type is nested, such as a struct or a list.
    fn field(&self, expr: &Expr) -> Option<FieldRef> {
        let may_be = !matches!(expr, Expr::BinaryExpr(binary) if binary.op != Operator::StringConcat);
        (may_be && expr.get_type(self.schema).ok()?.is_nested()).then(|| Some(expr.to_field(self.schema).ok()?.1))?
    }

    pub(super) fn is_variant(&self, expr: &Expr) -> bool {
        self.field(expr).is_some_and(|field| is_variant(&self.types.restored(&field)))
    }

    pub(super) fn holds_variant(&self, expr: &Expr) -> bool {
        self.field(expr).is_some_and(|field| holds_variant(&self.types.restored(&field)))
    }

    pub(super) fn is_jsonb(&self, expr: &Expr) -> bool {
        let may_be = !matches!(expr, Expr::BinaryExpr(_) | Expr::GroupingSet(_));
        may_be && expr.to_field(self.schema).is_ok_and(|(_, field)| Mark::of(&field) == Some(Mark::Jsonb))
    }

    /// Returns whether `expr` must be compared by a sort key, because equal values may have different bytes.
    pub(super) fn needs_key(&self, expr: &Expr) -> bool {
        self.holds_variant(expr) || self.is_jsonb(expr)
    }

    fn restore_marks(&self, expr: &mut Expr) -> Result<()> {
        // Aggregate and window calls are skipped. The parent plan node restores the VARIANT metadata of their results.
        let is_value = matches!(
            expr,
            Expr::Column(_) | Expr::ScalarFunction(_) | Expr::HigherOrderFunction(_) | Expr::Case(_) | Expr::ScalarSubquery(_)
        );
        let Some(field) = is_value.then(|| self.field(expr)).flatten() else { return Ok(()) };
        let restored = self.types.restored(&field);
        if is_variant(&restored) && !is_variant(&field) {
            wrap_in_extraction(expr, Target::VARIANT)?;
        } else if restored.data_type() != field.data_type() {
            *expr = cast(std::mem::take(expr), restored.data_type().clone());
        }
        Ok(())
    }

    /// Replaces a variant or `jsonb` expression by its sort key, for use in sorting, grouping or `DISTINCT`.
    pub(super) fn key(&self, expr: &mut Expr) -> Result<()> {
        self.compare(&mut [expr])
    }

    /// Replaces all operands of a comparison by sort keys, if any operand is a variant or `jsonb`. Where possible, a variant path
    /// that is compared only with constants uses its typed values instead, so that statistics can prune.
    pub(super) fn compare(&self, operands: &mut [&mut Expr]) -> Result<()> {
        let is_text = |operand: &Expr| operand.get_type(self.schema).is_ok_and(|of| plain(&of).is_string() || of.is_null());
        if operands.iter().any(|operand| self.is_jsonb(operand)) && operands.iter().all(|operand| is_text(operand)) {
            for operand in operands {
                **operand = SORT_KEY.call(vec![std::mem::take(*operand).unalias()]);
            }
            return Ok(());
        }
        let is_key = |operand: &Expr| as_call(operand).is_some_and(|(_, part)| *part.target() == Target::SortKey);
        if !operands.iter().any(|operand| is_key(operand) || self.holds_variant(operand)) {
            return Ok(());
        }
        for operand in operands.iter_mut().filter(|operand| !is_key(operand)) {
            if !self.is_variant(operand) && self.holds_variant(operand) {
                return plan_err!("a list, a struct or a map that holds a VARIANT cannot be compared, sorted or grouped");
            }
            **operand = exact_number(std::mem::take(*operand));
            wrap_in_extraction(operand, Target::SortKey)?;
        }
        let ranked = |key: &Expr| ranked_constant(&as_call(key)?.0.as_literal()?.to_array().ok()?);
        let constants: Vec<_> = operands.iter().map(|key| ranked(key)).collect();
        let targets: HashSet<&Target> = constants.iter().flatten().map(|(target, _)| target).collect();
        if let (Some(&target), 1) = (targets.iter().next(), targets.len())
            && constants.iter().filter(|constant| constant.is_none()).count() == 1
        {
            for (key, constant) in operands.iter_mut().zip(&constants) {
                **key = match (constant, as_call(key)) {
                    (Some((_, constant)), _) => lit(ScalarValue::try_from_array(constant, 0)?),
                    (None, Some((variant, part))) => {
                        merged_call(variant.clone(), &extraction(part.steps().to_vec(), target.clone())?)
                    }
                    (None, None) => continue,
                };
            }
        }
        Ok(())
    }

    /// Converts all `values`, such as the branches of a `CASE`, to the same VARIANT type if any of them is a variant.
    pub(super) fn unify<'e>(&self, values: impl Iterator<Item = &'e mut Expr>) -> Result<()> {
        let mut values: Vec<_> = values.collect();
        if values.iter().any(|value| self.is_variant(value)) {
            for value in &mut values {
                **value = exact_number(std::mem::take(*value));
                wrap_in_extraction(value, Target::VARIANT)?;
            }
        }
        Ok(())
    }

    pub(super) fn in_zone(&self, target: Target) -> Target {
        match target {
            Target::Cast { to, is_try, .. } if to.depends_on_zone() => {
                Target::Cast { to, is_try, zone: self.zone.map(Into::into) }
            }
            other => other,
        }
    }

    fn cast_if_variant(&self, expr: &mut Expr, to: DataType) -> Result<()> {
        if self.is_variant(expr) { wrap_in_extraction(expr, self.in_zone(Target::cast(CastType::Flat(to)))) } else { Ok(()) }
    }

    /// Rewrites the use of variants in one expression node. Its operands must have been rewritten already.
    fn rewrite_one(&self, expr: &mut Expr) -> Result<()> {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        let is_try = matches!(expr, Expr::TryCast(_));
        match expr {
            Expr::Alias(_) | Expr::HigherOrderFunction(_) | Expr::Lambda(_) | Expr::Unnest(_) => return Ok(()),
            // Keep a cast from one VARIANT type to another. Type coercion adds such casts, and a plan may be analysed twice.
            Expr::Cast(Cast { field, .. }) if holds_variant(&self.types.restored(field)) => return Ok(()),
            Expr::Cast(Cast { expr: value, field }) | Expr::TryCast(TryCast { expr: value, field }) if self.is_variant(value) => {
                let Some(to) = CastType::of(field) else {
                    return plan_err!("a VARIANT cannot be cast to {}", type_name(field.data_type())).because(Cause::CannotCast);
                };
                // Keep the outer cast only if it must set the result's time zone or extension type. All string types count as
                // equal.
                let result = to.field("");
                let is_alike = result.data_type() == field.data_type() || field.data_type().is_string();
                let is_done = is_alike && result.extension_type_name() == field.extension_type_name();
                wrap_in_extraction(value, self.in_zone(Target::Cast { to, is_try, zone: None }))?;
                if is_done {
                    *expr = std::mem::take(value);
                }
                return Ok(());
            }
            Expr::IsNull(value) | Expr::IsNotNull(value) => {
                return if self.is_variant(value) { wrap_in_extraction(value, Target::Present) } else { Ok(()) };
            }
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
                right,
            }) => {
                self.compare(&mut [left, right])?;
            }
            Expr::Between(between) => self.compare(&mut [&mut between.expr, &mut between.low, &mut between.high])?,
            Expr::InList(list) => {
                self.compare(&mut std::iter::once(&mut *list.expr).chain(&mut list.list).collect::<Vec<_>>())?;
            }
            Expr::InSubquery(InSubquery { expr: value, subquery, .. })
            | Expr::SetComparison(SetComparison { expr: value, subquery, .. })
                if self.is_jsonb(value) =>
            {
                self.key(value)?;
                let keys = subquery.subquery.schema().columns().into_iter().map(|column| SORT_KEY.call(vec![column.into()]));
                let keys = Projection::try_new(keys.collect(), Arc::clone(&subquery.subquery))?;
                subquery.subquery = Arc::new(LogicalPlan::Projection(keys));
            }
            Expr::Like(like) => self.cast_if_variant(&mut like.expr, DataType::Utf8)?,
            Expr::Not(value) | Expr::IsTrue(value) | Expr::IsFalse(value) | Expr::IsNotTrue(value) | Expr::IsNotFalse(value) => {
                self.cast_if_variant(value, DataType::Boolean)?;
            }
            Expr::Case(case) => {
                let (mut tests, results): (Vec<_>, Vec<_>) =
                    case.when_then_expr.iter_mut().map(|(when, then)| (&mut **when, &mut **then)).unzip();
                if let Some(value) = case.expr.as_deref_mut() {
                    tests.push(value);
                    self.compare(&mut tests)?;
                } else {
                    tests.into_iter().try_for_each(|test| self.cast_if_variant(test, DataType::Boolean))?;
                }
                return self.unify(results.into_iter().chain(case.else_expr.as_deref_mut()));
            }
            Expr::ScalarFunction(call) => return self.scalar_call(call).map(|new| new.into_iter().for_each(|new| *expr = new)),
            Expr::AggregateFunction(call) => return self.aggregate_call(call),
            Expr::WindowFunction(call) => return self.window_call(call),
            _ => {}
        }
        let mut has_variant = false;
        expr.apply_children_dyn(|operand| {
            has_variant |= self.holds_variant(operand);
            Ok(TreeNodeRecursion::Continue)
        })?;
        match expr {
            _ if !has_variant => Ok(()),
            Expr::BinaryExpr(binary) => refuse(format_args!("the operator {}", binary.op)),
            Expr::Cast(_) | Expr::TryCast(_) => refuse("the cast of a list, a struct or a map"),
            Expr::GroupingSet(_) => refuse("ROLLUP, CUBE or GROUPING SETS"),
            _ => refuse("this expression"),
        }
    }
}
