//! Building and searching plans, without the name resolution of `LogicalPlanBuilder`: all columns here are resolved already.

use std::cell::Cell;
use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, NullEquality, Result};
use datafusion::logical_expr::utils::{conjunction, split_conjunction};
use datafusion::logical_expr::{
    Aggregate, Distinct, EmptyRelation, Expr, Filter, Join, JoinConstraint, JoinType, LogicalPlan, Operator, Projection,
    binary_expr, lit,
};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, contains};

/// Names for the columns and tables that the unnesting adds, unique in a statement.
#[derive(Default)]
pub(super) struct Names(Cell<usize>);

impl Names {
    pub(super) fn next(&self) -> String {
        format!("__subquery_{}", self.0.replace(self.0.get() + 1))
    }

    /// Gives `expr` a unique alias. Returns the aliased expression and a reference to its output column.
    pub(super) fn define(&self, expr: Expr) -> (Expr, Expr) {
        let name = self.next();
        (expr.unalias().alias(&name), Expr::Column(Column::new_unqualified(name)))
    }

    /// Appends `exprs` to a plan's output under unique names. Returns the new plan and references to the added columns.
    pub(super) fn append(&self, plan: LogicalPlan, exprs: impl IntoIterator<Item = Expr>) -> Result<(LogicalPlan, Vec<Expr>)> {
        let (defined, added): (Vec<_>, Vec<_>) = exprs.into_iter().map(|expr| self.define(expr)).unzip();
        let all = [columns(plan.schema()), defined].concat();
        Ok((if added.is_empty() { plan } else { project(plan, all)? }, added))
    }
}

pub(super) fn columns(schema: &DFSchema) -> Vec<Expr> {
    schema.columns().into_iter().map(Expr::Column).collect()
}

/// Returns whether `schema` has exactly this column. Unlike in `DFSchema::has_column`, an unqualified `a` does not match `t.a`.
pub(super) fn has(schema: &DFSchema, column: &Column) -> bool {
    schema.iter().any(|(table, field)| *field.name() == column.name && table == column.relation.as_ref())
}

/// Aliases `expr` with the name and qualifier of `column`, unless it already is that column.
pub(super) fn named(expr: Expr, column: &Column) -> Expr {
    match expr {
        Expr::Column(same) if same == *column => Expr::Column(same),
        other => other.unalias().alias_qualified(column.relation.clone(), &column.name),
    }
}

/// Projects `exprs` from `plan`. Omits the internal grouping set ID column, which a later rule removes from the aggregate's
/// output.
pub(super) fn project(plan: LogicalPlan, mut exprs: Vec<Expr>) -> Result<LogicalPlan> {
    exprs.retain(|expr| expr.try_as_col().is_none_or(|column| column.name != Aggregate::INTERNAL_GROUPING_ID));
    Projection::try_new(exprs, Arc::new(plan)).map(LogicalPlan::Projection)
}

pub(super) fn filter(plan: LogicalPlan, conditions: impl IntoIterator<Item = Expr>) -> Result<LogicalPlan> {
    match conjunction(conditions) {
        Some(condition) => Filter::try_new(condition, Arc::new(plan)).map(LogicalPlan::Filter),
        None => Ok(plan),
    }
}

pub(super) fn join(left: LogicalPlan, kind: JoinType, right: LogicalPlan, conditions: Vec<Expr>) -> Result<LogicalPlan> {
    let (on, nulls) = (JoinConstraint::On, NullEquality::NullEqualsNothing);
    // All joins except inner joins require a condition, so use `true` if there is none.
    let condition = conjunction(conditions).or_else(|| (kind != JoinType::Inner).then(|| lit(true)));
    Join::try_new(Arc::new(left), Arc::new(right), Vec::new(), condition, kind, on, nulls, false).map(LogicalPlan::Join)
}

/// Returns the keys and the filter of a join as one list of conjuncts.
pub(super) fn join_conditions(join: &Join) -> Vec<Expr> {
    let op = if join.null_equality == NullEquality::NullEqualsNull { Operator::IsNotDistinctFrom } else { Operator::Eq };
    let keys = join.on.iter().map(|(left, right)| binary_expr(left.clone(), op, right.clone()));
    keys.chain(join.filter.iter().flat_map(conjuncts)).collect()
}

pub(super) fn conjuncts(condition: &Expr) -> Vec<Expr> {
    split_conjunction(condition).into_iter().cloned().collect()
}

pub(super) fn distinct(plan: LogicalPlan) -> LogicalPlan {
    LogicalPlan::Distinct(Distinct::All(Arc::new(plan)))
}

pub(super) fn one_row() -> LogicalPlan {
    LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: true, schema: Arc::new(DFSchema::empty()) })
}

pub(super) fn same(left: Expr, right: Expr) -> Expr {
    binary_expr(left, Operator::IsNotDistinctFrom, right)
}

/// Replaces each subexpression for which `other` returns a replacement, bottom-up.
pub(super) fn replace(expr: Expr, mut other: impl FnMut(&Expr) -> Option<Expr>) -> Result<Expr> {
    Ok(expr.transform_up_dyn(|expr| Ok(other(&expr).map_or(Transformed::no(expr), Transformed::yes)))?.data)
}

/// Replaces each column of `schema` in `expr` with the entry of `values` at the same index.
pub(super) fn inline(expr: Expr, schema: &DFSchema, values: &[Expr]) -> Result<Expr> {
    replace(expr, |expr| Some(values[schema.maybe_index_of_column(expr.try_as_col()?)?].clone()))
}

/// Adds the outer columns that `expr` refers to, directly or within its subqueries, to `found`.
pub(super) fn add_outer_columns(expr: &Expr, found: &mut Vec<Column>) -> Result<TreeNodeRecursion> {
    expr.apply_dyn(|expr| {
        let columns = match (expr, subquery_of(expr)) {
            (Expr::OuterReferenceColumn(_, column), _) => vec![column.clone()],
            (_, Some(subquery)) => outer_columns(subquery)?,
            _ => Vec::new(),
        };
        for column in columns {
            if !found.contains(&column) {
                found.push(column);
            }
        }
        Ok(TreeNodeRecursion::Continue)
    })
}

/// Returns the outer columns that `plan` refers to. The plan's own subqueries must be unnested already.
pub(super) fn outer_columns(plan: &LogicalPlan) -> Result<Vec<Column>> {
    let mut found = Vec::new();
    plan.apply_dyn(|node| node.apply_expressions_dyn(|expr| add_outer_columns(expr, &mut found)))?;
    Ok(found)
}

pub(super) fn subquery_of(expr: &Expr) -> Option<&LogicalPlan> {
    match expr {
        Expr::ScalarSubquery(subquery) => Some(&subquery.subquery),
        Expr::Exists(exists) => Some(&exists.subquery.subquery),
        Expr::InSubquery(test) => Some(&test.subquery.subquery),
        Expr::SetComparison(test) => Some(&test.subquery.subquery),
        _ => None,
    }
}

/// Returns whether an expression is a subquery that has to become a join.
pub(super) fn is_joined(expr: &Expr) -> bool {
    match expr {
        Expr::ScalarSubquery(subquery) => !subquery.outer_ref_columns.is_empty(),
        other => subquery_of(other).is_some(),
    }
}

pub(super) fn has_joined(expr: &Expr) -> bool {
    contains(expr, is_joined)
}
