//! Sorts and compares `json` by value, like `jsonb`. `PostgreSQL` rejects these operations, and comparing the text would put 10
//! before 9.
//!
//! The planner has no hook for sort keys, so they are rewritten in the finished plan.
//!
//! Tests: `sql/pipeline/cases/postgres/json_order.slt`.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::expr_fn::split_part;
use datafusion::logical_expr::expr::{BinaryExpr, InSubquery, SetComparison};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, LogicalPlan, Operator, binary_expr, lit};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _};
use flightcache_functions::json::{Mark, call};

use super::Place;
use crate::values::IntervalStyle;

/// The separator between a JSON value's sort key and its text, when both are combined in one string. Valid JSON never contains
/// this character.
const SEPARATOR: &str = "\u{1}";

/// Casts each `json` value that the plan sorts or compares to `jsonb`. `json.rs` has already done so for operators such as `=`
/// and `<`.
pub(crate) fn compare_json_by_value(plan: LogicalPlan) -> Result<LogicalPlan> {
    let zone = Arc::from("UTC");
    let rewritten = plan.transform_up_with_subqueries_dyn(|mut node| {
        let schema: Arc<DFSchema> = match node.inputs()[..] {
            [input] => Arc::clone(input.schema()),
            [left, right] if matches!(node, LogicalPlan::Join(_)) => Arc::new(merge_schema(&[left, right])),
            _ => return Ok(Transformed::no(node)),
        };
        let place = Place { schema: &schema, zone: &zone, interval_style: IntervalStyle::Postgres };
        let keys: Vec<&mut Expr> = match &mut node {
            LogicalPlan::Sort(sort) => sort.expr.iter_mut().map(|key| &mut key.expr).collect(),
            LogicalPlan::Distinct(Distinct::On(distinct)) => {
                distinct.sort_expr.iter_mut().flatten().map(|key| &mut key.expr).chain(&mut distinct.on_expr).collect()
            }
            _ => Vec::new(),
        };
        let has_json_key = place.by_value(keys)?;
        let names = NamePreserver::new(&node);
        let mut node = node.map_expressions_dyn(|expr| {
            let name = names.save(&expr);
            let expr = expr.transform_up_dyn(|mut part| {
                let is_changed = place.by_value(place.compared(&mut part))?;
                Ok(Transformed::new_transformed(part, is_changed))
            })?;
            Ok(if expr.transformed { expr.update_data(|expr| name.restore(expr)) } else { expr })
        })?;
        node.transformed |= has_json_key;
        Ok(node)
    });
    Ok(rewritten?.data)
}

/// Prefixes JSON with its sort key, so that `min`, `max`, `greatest` and `least` of the texts choose by value.
pub(super) fn with_sort_key(json: Expr) -> Result<Expr> {
    let json = call("_json", vec![json])?;
    let key = binary_expr(call("_jsonb_key", vec![json.clone()])?, Operator::StringConcat, lit(SEPARATOR));
    Ok(binary_expr(key, Operator::StringConcat, json))
}

/// Removes the sort key prefix that [`with_sort_key`] added, leaving the JSON text.
pub(super) fn without_sort_key(text: Expr) -> Expr {
    split_part(text, lit(SEPARATOR), lit(-1_i64))
}

impl Place<'_> {
    /// Returns the sort keys of `expr`, or the operand that `expr` compares with other JSON values.
    fn compared<'e>(&self, expr: &'e mut Expr) -> Vec<&'e mut Expr> {
        let is_json = |other: &Expr| self.data_type(other).is_null() || self.may_be_json(other);
        let (value, is_tested) = match expr {
            Expr::WindowFunction(call) => return call.params.order_by.iter_mut().map(|key| &mut key.expr).collect(),
            // Skip aggregates with `DISTINCT`, for which DataFusion can sort only by the argument itself.
            Expr::AggregateFunction(call) if !call.params.distinct => {
                return call.params.order_by.iter_mut().map(|key| &mut key.expr).collect();
            }
            Expr::Between(range) if self.is_json(&range.expr) => (&mut *range.expr, is_json(&range.low) && is_json(&range.high)),
            // A `json` column is tested for equality as text, so that the filter can prune row groups.
            Expr::InList(list) if list.expr.try_as_col().is_none() && self.is_json(&list.expr) => {
                (&mut *list.expr, list.list.iter().all(is_json))
            }
            Expr::BinaryExpr(BinaryExpr { left, op, right })
                if matches!(op, Operator::IsDistinctFrom | Operator::IsNotDistinctFrom) && left.try_as_col().is_none() =>
            {
                (&mut **left, is_json(right))
            }
            Expr::InSubquery(InSubquery { expr: value, subquery, .. })
            | Expr::SetComparison(SetComparison { expr: value, subquery, .. }) => {
                (&mut **value, subquery.subquery.schema().fields().iter().all(|field| Mark::of(field).is_some()))
            }
            Expr::Case(case) => match &mut case.expr {
                Some(value) => (&mut **value, case.when_then_expr.iter().all(|(when, _)| is_json(when))),
                None => return Vec::new(),
            },
            _ => return Vec::new(),
        };
        is_tested.then_some(value).into_iter().collect()
    }

    fn is_json(&self, expr: &Expr) -> bool {
        self.data_type(expr).is_string() && self.mark(expr) == Some(Mark::Json)
    }

    /// Casts each `json` expression in `values` to `jsonb`, and returns whether there were any. Invalid JSON in a file is treated
    /// as a JSON string.
    fn by_value(&self, values: Vec<&mut Expr>) -> Result<bool> {
        let mut is_changed = false;
        for value in values.into_iter().filter(|value| self.is_json(value)) {
            *value = call("_jsonb", vec![call("_json", vec![std::mem::take(value)])?])?;
            is_changed = true;
        }
        Ok(is_changed)
    }
}
