//! Moves a subquery's references to the outer query up through its operators.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result, not_impl_err};
use datafusion::logical_expr::{Distinct, Expr, JoinType, LogicalPlan, Operator, SortExpr, SubqueryAlias};
use flightcache_dialect::walk::{PlanWalks as _, with_stack};

use super::outer::Outer;
use super::plans::{
    add_outer_columns, columns, conjuncts, distinct, filter, inline, join, named, outer_columns, project, replace,
};

/// A decorrelated subquery, whose references to the outer query have been pulled up into `conditions`. For a given outer row, the
/// subquery's result is the rows of `plan` that satisfy those conditions.
pub(super) struct Lifted {
    /// The decorrelated plan. It outputs the subquery's columns under their original names, and the columns that `conditions` and
    /// `order` need.
    pub(super) plan: LogicalPlan,
    pub(super) conditions: Vec<Expr>,
    /// The subquery's `ORDER BY` keys, which are kept in case a `LIMIT` higher in the plan needs them.
    pub(super) order: Vec<SortExpr>,
}

impl Lifted {
    pub(super) fn new(plan: LogicalPlan, conditions: Vec<Expr>) -> Self {
        Self { plan, conditions, order: Vec::new() }
    }

    /// Returns the column of this decorrelated subquery that holds the values of the outer query's column `outer`. Returns
    /// `None` if those values have not been joined into the subquery.
    pub(super) fn bound(&self, outer: &Column) -> Option<Expr> {
        self.conditions.iter().find_map(|condition| match condition {
            Expr::BinaryExpr(same) if same.op == Operator::IsNotDistinctFrom => match (&*same.left, &*same.right) {
                (Expr::Column(inner), Expr::OuterReferenceColumn(_, column)) if column == outer && is_domain(inner) => {
                    Some(Expr::Column(inner.clone()))
                }
                _ => None,
            },
            _ => None,
        })
    }

    /// Replaces the outer references in `expr` with the plan's columns that [hold their values](Self::bound).
    pub(super) fn resolve(&self, expr: Expr) -> Result<Expr> {
        replace(expr, |expr| if let Expr::OuterReferenceColumn(_, column) = expr { self.bound(column) } else { None })
    }

    fn map(self, plan: LogicalPlan, mut new: impl FnMut(Expr) -> Result<Expr>) -> Result<Self> {
        let conditions = self.conditions.into_iter().map(&mut new).collect::<Result<_>>()?;
        let order = self.order.iter().map(|key| Ok(key.with_expr(new(key.expr.clone())?))).collect::<Result<_>>()?;
        Ok(Self { plan, conditions, order })
    }
}

const DOMAIN: &str = "_domain";

/// Returns whether decorrelation generated `column` to hold the distinct values of an outer query's column. Only such a column
/// can replace the outer column. A user's column might have a different type, even if it is compared with
/// `IS NOT DISTINCT FROM`.
pub(super) fn is_domain(column: &Column) -> bool {
    column.name.starts_with("__subquery_") && column.name.ends_with(DOMAIN)
}

impl Outer<'_> {
    pub(super) fn lift(&self, plan: &LogicalPlan) -> Result<Lifted> {
        if self.columns_in(plan)?.is_empty() {
            Ok(Lifted::new(plan.clone(), Vec::new()))
        } else {
            with_stack(|| self.lift_correlated(plan))
        }
    }

    fn lift_correlated(&self, plan: &LogicalPlan) -> Result<Lifted> {
        match plan {
            LogicalPlan::Filter(node) => self.restrict(self.lift(&node.input)?, conjuncts(&node.predicate)),
            LogicalPlan::Projection(node) => self.project(self.lift(&node.input)?, &node.expr, &node.schema),
            LogicalPlan::SubqueryAlias(node) => {
                let input = self.project(self.lift(&node.input)?, &columns(node.input.schema()), node.input.schema())?;
                let before = Arc::clone(input.plan.schema());
                let plan = LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(Arc::new(input.plan.clone()), node.alias.clone())?);
                let after = columns(plan.schema());
                input.map(plan, |expr| inline(expr, &before, &after))
            }
            LogicalPlan::Sort(node) if node.fetch.is_none() => self.sort(self.lift(&node.input)?, &node.expr),
            LogicalPlan::Unnest(node) => {
                let input = self.lift(&node.input)?;
                let plan = plan.clone().map_children_dyn(|_| Ok(Transformed::yes(input.plan.clone())))?.data;
                Ok(Lifted { plan: plan.recompute_schema()?, ..input })
            }
            LogicalPlan::Aggregate(node) => self.aggregate(node),
            LogicalPlan::Window(node) => self.window(node),
            LogicalPlan::Limit(node) => self.limit(node),
            LogicalPlan::Distinct(Distinct::All(input)) => self.distinct(input),
            LogicalPlan::Distinct(Distinct::On(node)) => self.distinct_on(node),
            LogicalPlan::Join(node) => self.join(node),
            LogicalPlan::Union(node) => self.union(node, &self.columns_in(plan)?),
            LogicalPlan::RecursiveQuery(_) => {
                not_impl_err!("a column of the outer query in a recursive query. Filter its result instead")
            }
            other => not_impl_err!("a column of the outer query below {}", other.display()),
        }
    }

    /// Returns the columns of this outer query that `plan` refers to. Columns of queries further out are treated as constants.
    pub(super) fn columns_in(&self, plan: &LogicalPlan) -> Result<Vec<Column>> {
        Ok(outer_columns(plan)?.into_iter().filter(|column| self.has(column)).collect())
    }

    pub(super) fn columns_of<'e>(&self, exprs: impl IntoIterator<Item = &'e Expr>) -> Result<Vec<Column>> {
        let mut found = Vec::new();
        for expr in exprs {
            add_outer_columns(expr, &mut found)?;
        }
        found.retain(|column| self.has(column));
        Ok(found)
    }

    pub(super) fn restrict(&self, mut input: Lifted, conditions: Vec<Expr>) -> Result<Lifted> {
        let mut here = Vec::new();
        for condition in conditions {
            if condition.is_volatile() {
                input = self.bind(input, self.columns_of([&condition])?)?;
            }
            let condition = input.resolve(condition)?;
            if self.columns_of([&condition])?.is_empty() { here.push(condition) } else { input.conditions.push(condition) }
        }
        Ok(Lifted { plan: filter(input.plan, here)?, ..input })
    }

    /// Adds a projection of `exprs`, named as in `schema`, to a decorrelated subquery. The columns that its pending conditions
    /// and sort keys need are passed through.
    pub(super) fn project(&self, input: Lifted, exprs: &[Expr], schema: &DFSchema) -> Result<Lifted> {
        let input = self.bind(input, self.columns_of(exprs)?)?;
        let outputs = exprs.iter().zip(schema.columns()).map(|(expr, column)| Ok(named(input.resolve(expr.clone())?, &column)));
        let mut outputs = outputs.collect::<Result<Vec<_>>>()?;
        let mut passed: Vec<(Column, Expr)> = Vec::new();
        let plan = input.plan.clone();
        let lifted = input.map(plan, |expr| {
            replace(expr, |expr| {
                let column = expr.try_as_col()?;
                if !passed.iter().any(|(known, _)| known == column) {
                    let (output, renamed) =
                        if is_domain(column) { self.define_domain(expr.clone()) } else { self.names.define(expr.clone()) };
                    outputs.push(output);
                    passed.push((column.clone(), renamed));
                }
                passed.iter().find(|(known, _)| known == column).map(|(_, renamed)| renamed.clone())
            })
        })?;
        Ok(Lifted { plan: project(lifted.plan, outputs)?, ..lifted })
    }

    pub(super) fn sort(&self, input: Lifted, keys: &[SortExpr]) -> Result<Lifted> {
        let input = self.bind(input, self.columns_of(keys.iter().map(|key| &key.expr))?)?;
        let order = keys.iter().map(|key| Ok(key.with_expr(input.resolve(key.expr.clone())?))).collect::<Result<_>>()?;
        Ok(Lifted { order, ..input })
    }

    pub(super) fn define_domain(&self, expr: Expr) -> (Expr, Expr) {
        let name = self.names.next() + DOMAIN;
        (expr.alias(&name), Expr::Column(Column::new_unqualified(name)))
    }

    /// Builds a plan that returns the distinct values of the outer query's columns `outer`. Decorrelation calls this their
    /// *domain*.
    pub(super) fn domain(&self, outer: &[Column]) -> Result<Lifted> {
        let (outputs, inner): (Vec<_>, Vec<_>) = outer.iter().map(|column| self.define_domain(column.clone().into())).unzip();
        Ok(Lifted::new(distinct(project(self.rows_again(), outputs)?), self.tie(inner, outer)?))
    }

    /// Makes the `outer` columns available inside a subquery by joining it with their distinct values. The subquery's pending
    /// correlated conditions become the conditions of that join.
    pub(super) fn bind(&self, input: Lifted, mut outer: Vec<Column>) -> Result<Lifted> {
        outer.retain(|column| input.bound(column).is_none());
        if outer.is_empty() {
            return Ok(input);
        }
        // Also include the outer columns that the correlated conditions use. The distinct outer values then contain only
        // combinations that really occur, and the conditions can serve as join keys.
        for column in self.columns_of(&input.conditions)? {
            if !outer.contains(&column) {
                outer.push(column);
            }
        }
        let domain = self.domain(&outer)?;
        let on = input.conditions.into_iter().map(|condition| domain.resolve(condition)).collect::<Result<_>>()?;
        Ok(Lifted {
            plan: join(input.plan, JoinType::Inner, domain.plan, on)?,
            conditions: domain.conditions,
            order: input.order,
        })
    }
}
