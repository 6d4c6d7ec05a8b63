//! Finds and unnests the subqueries of each plan node: in conditions, in other expressions, and in `LATERAL` joins.

use std::sync::Arc;

use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result, Spans, not_impl_err};
use datafusion::logical_expr::expr::GroupingSet;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{
    Expr, Join, JoinType, LogicalPlan, Operator, Sort, Subquery, Union, Values, binary_expr, cast, lit,
};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, contains, with_stack};
use flightcache_frontend::stand_in::stand_in;

use super::outer::Outer;
use super::plans::{
    Names, add_outer_columns, columns, conjuncts, filter, has, has_joined, is_joined, join, join_conditions, one_row,
    outer_columns, project, replace, subquery_of,
};
use super::quantified::{Need, Test};
use super::scalar::nullable_if_empty;

#[derive(Default)]
pub(super) struct Unnester {
    names: Names,
}

/// Returns whether a side of a join may refer to the tables before it.
fn is_lateral(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::SubqueryAlias(node) => matches!(*node.input, LogicalPlan::Subquery(_)),
        LogicalPlan::Join(node) => is_lateral(&node.left) || is_lateral(&node.right),
        other => matches!(other, LogicalPlan::Subquery(_)),
    }
}

/// Returns whether an item of `VALUES` contains an outer reference or a subquery. It must then be computed in a projection,
/// because `DataFusion` evaluates `VALUES` before any subquery.
fn needs_a_row(value: &Expr) -> bool {
    value.contains_outer() || contains(value, |part| subquery_of(part).is_some())
}

fn outer_columns_of(expr: &Expr) -> Result<Vec<Column>> {
    let mut found = Vec::new();
    add_outer_columns(expr, &mut found)?;
    Ok(found)
}

impl Unnester {
    /// Unnests all subqueries of a plan. References to enclosing queries remain until those queries are unnested.
    pub(super) fn plan(&self, plan: LogicalPlan, is_nested: bool) -> Result<LogicalPlan> {
        if let LogicalPlan::Subquery(lateral) = plan {
            return self.plan(Arc::unwrap_or_clone(lateral.subquery), true);
        }
        // Treat every join of a top-level query as possibly `LATERAL`. The planner omits that mark if a table refers to its
        // neighbour only inside a nested subquery. At the top level, an outer reference cannot mean anything else.
        let may_be_lateral = matches!(&plan, LogicalPlan::Join(join) if !is_nested || is_lateral(&join.right));
        let plan = plan.map_children_dyn(|input| with_stack(|| self.plan(input, is_nested)).map(Transformed::yes))?.data;
        let plan = plan.map_subqueries_dyn(|subquery| self.subquery(subquery).map(Transformed::yes))?.data;
        let plan = plan.map_expressions_dyn(|expr| self.with_nullable_subqueries(expr))?.data.recompute_schema()?;
        let has_subqueries = plan.exists_expression(|expr| Ok(has_joined(expr)))?;
        match plan {
            LogicalPlan::Join(node)
                if may_be_lateral && outer_columns(&node.right)?.iter().any(|column| has(node.left.schema(), column)) =>
            {
                self.lateral(&node, join_conditions(&node))
            }
            LogicalPlan::Values(node) if node.values.iter().flatten().any(needs_a_row) => self.values(node),
            plan if !has_subqueries => Ok(plan),
            LogicalPlan::Filter(node) => self.filter(Arc::unwrap_or_clone(node.input), conjuncts(&node.predicate)),
            LogicalPlan::Join(node) => self.join(&node),
            LogicalPlan::Sort(node) => self.sort(node),
            plan => self.expressions(&plan),
        }
    }

    fn subquery(&self, subquery: LogicalPlan) -> Result<LogicalPlan> {
        let plan = self.plan(subquery, true)?;
        // Recompute the outer references, since the planner omits those of nested subqueries. Later code checks only whether the
        // list is empty.
        let outer_ref_columns = outer_columns(&plan)?.into_iter().map(Expr::Column).collect();
        Ok(LogicalPlan::Subquery(Subquery { subquery: Arc::new(plan), outer_ref_columns, spans: Spans::new() }))
    }

    fn with_nullable_subqueries(&self, expr: Expr) -> Result<Transformed<Expr>> {
        expr.transform_up_dyn(|expr| match expr {
            Expr::ScalarSubquery(mut scalar) if scalar.outer_ref_columns.is_empty() => {
                scalar.subquery = Arc::new(nullable_if_empty(Arc::unwrap_or_clone(scalar.subquery), &self.names)?);
                Ok(Transformed::yes(Expr::ScalarSubquery(scalar)))
            }
            other => Ok(Transformed::no(other)),
        })
    }

    /// Filters `input` by `conditions`, and turns their subqueries into joins. Simple conditions are applied first, so that the
    /// joins process fewer rows.
    fn filter(&self, input: LogicalPlan, conditions: Vec<Expr>) -> Result<LogicalPlan> {
        let schema = Arc::clone(input.schema());
        let (late, early): (Vec<_>, Vec<_>) = conditions
            .into_iter()
            .partition(|condition| has_joined(condition) || condition.contains_outer() || condition.is_volatile());
        let (plan, left) = Outer::extend(&self.names, filter(input, early)?, |outer| {
            late.iter().map(|condition| outer.condition(condition.clone(), Need::Rows)).collect::<Result<Vec<_>>>()
        })?;
        let plan = filter(plan, left.into_iter().filter(|condition| *condition != lit(true)))?;
        if plan.schema().fields().len() == schema.fields().len() { Ok(plan) } else { project(plan, columns(&schema)) }
    }

    /// Turns the subqueries in a node's expressions into joins with its input. The node must have a single input, and evaluate
    /// its expressions for each row.
    fn expressions(&self, node: &LogicalPlan) -> Result<LogicalPlan> {
        let [input] = node.inputs()[..] else { return not_impl_err!("a subquery in {}", node.display()) };
        if matches!(node, LogicalPlan::Limit(_)) {
            return not_impl_err!("a subquery in LIMIT or OFFSET");
        }
        let names = NamePreserver::new(node);
        let (input, rewritten) = Outer::extend(&self.names, input.clone(), |outer| {
            // Cache the rewritten expressions, because the same expression may occur in several grouping sets.
            let mut known: Vec<(Expr, Expr)> = Vec::new();
            let mut rewrite = |expr: Expr| {
                if let Some((_, value)) = known.iter().find(|(other, _)| *other == expr && !expr.is_volatile()) {
                    return Ok(value.clone());
                }
                let value = outer.value(expr.clone())?;
                let is_unnamed_item = matches!(node, LogicalPlan::Projection(_)) && !matches!(expr, Expr::Alias(_));
                let value = if is_unnamed_item { stand_in(&expr, value) } else { names.save(&expr).restore(value) };
                known.push((expr, value.clone()));
                Ok(value)
            };
            node.clone().map_expressions_dyn(|expr| {
                let mut each = |exprs: Vec<Expr>| exprs.into_iter().map(&mut rewrite).collect::<Result<Vec<_>>>();
                Ok(Transformed::yes(match expr {
                    plain if !has_joined(&plain) => plain,
                    Expr::GroupingSet(GroupingSet::Rollup(keys)) => Expr::GroupingSet(GroupingSet::Rollup(each(keys)?)),
                    Expr::GroupingSet(GroupingSet::Cube(keys)) => Expr::GroupingSet(GroupingSet::Cube(each(keys)?)),
                    Expr::GroupingSet(GroupingSet::GroupingSets(sets)) => {
                        Expr::GroupingSet(GroupingSet::GroupingSets(sets.into_iter().map(each).collect::<Result<_>>()?))
                    }
                    other => rewrite(other)?,
                }))
            })
        })?;
        let plan = rewritten.data.map_children_dyn(|_| Ok(Transformed::yes(input.clone())))?.data.recompute_schema()?;
        if plan.schema().fields().len() == node.schema().fields().len() {
            Ok(plan)
        } else {
            project(plan, columns(node.schema()))
        }
    }

    /// Unnests the subqueries in `ORDER BY`. First adds the columns that only those subqueries use to the projection below the
    /// sort, because the planner omits them.
    fn sort(&self, mut node: Sort) -> Result<LogicalPlan> {
        let outputs = columns(node.input.schema());
        if let LogicalPlan::Projection(select) = &*node.input {
            let mut needed = Vec::new();
            for key in &node.expr {
                add_outer_columns(&key.expr, &mut needed)?;
            }
            needed.retain(|column| !has(&select.schema, column) && has(select.input.schema(), column));
            let exprs = select.expr.iter().cloned().chain(needed.into_iter().map(Expr::Column)).collect();
            node.input = Arc::new(project(LogicalPlan::clone(&select.input), exprs)?);
        }
        project(self.expressions(&LogicalPlan::Sort(node))?, outputs)
    }

    fn values(&self, node: Values) -> Result<LogicalPlan> {
        let rows = node.values.into_iter().map(|row| {
            let fields = row.into_iter().zip(node.schema.fields());
            let exprs = fields.map(|(value, field)| cast(value, field.data_type().clone()).alias(field.name()));
            self.expressions(&project(one_row(), exprs.collect())?).map(Arc::new)
        });
        let mut rows = rows.collect::<Result<Vec<_>>>()?;
        if rows.len() == 1 {
            Ok(Arc::unwrap_or_clone(rows.remove(0)))
        } else {
            Union::try_new_with_loose_types(rows).map(LogicalPlan::Union)
        }
    }

    fn lateral(&self, node: &Join, on: Vec<Expr>) -> Result<LogicalPlan> {
        if !matches!(node.join_type, JoinType::Inner | JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti) {
            return not_impl_err!(
                "a {} join whose right side refers to its left side. Write an inner or a left join",
                node.join_type
            );
        }
        let (late, on): (Vec<_>, Vec<_>) = on.into_iter().partition(has_joined);
        // A join condition with a subquery becomes a filter on the right side, where the left side's columns are outer
        // references.
        let late = late.into_iter().map(|condition| {
            replace(condition, |expr| {
                let column = expr.try_as_col().filter(|column| has(node.left.schema(), column))?;
                let (_, field) = node.left.schema().qualified_field_from_column(column).ok()?;
                Some(Expr::OuterReferenceColumn(Arc::clone(field), column.clone()))
            })
        });
        let right = self.filter(LogicalPlan::clone(&node.right), late.collect::<Result<_>>()?)?;
        let (plan, ()) = Outer::extend(&self.names, LogicalPlan::clone(&node.left), |outer| {
            let lifted = outer.lift(&right)?;
            let conditions = lifted.conditions.into_iter().map(|condition| outer.localize(condition));
            let conditions = conditions.chain(on.iter().cloned().map(Ok)).collect::<Result<_>>()?;
            outer.attach(node.join_type, lifted.plan, conditions)
        })?;
        project(plan, columns(&node.schema))
    }

    fn join(&self, node: &Join) -> Result<LogicalPlan> {
        let mut on = join_conditions(node);
        let mut sides = [LogicalPlan::clone(&node.left), LogicalPlan::clone(&node.right)];
        if node.join_type == JoinType::Inner {
            let [left, right] = sides;
            return self.filter(join(left, JoinType::Inner, right, Vec::new())?, on);
        }
        // If a subquery in the join condition refers to only one input, compute it as an extra column of that input.
        for (side, other) in sides.iter_mut().zip([node.right.schema(), node.left.schema()]) {
            (*side, on) = Outer::extend(&self.names, side.clone(), |outer| {
                let mut as_column = |expr: Expr| {
                    if !is_joined(&expr)
                        || outer_columns_of(&expr)?.iter().chain(expr.column_refs()).any(|column| has(other, column))
                    {
                        return Ok(Transformed::no(expr));
                    }
                    let value = outer.value(expr)?;
                    let (joined, mut column) = self.names.append(std::mem::take(&mut outer.joined), [value])?;
                    outer.joined = joined;
                    Ok(Transformed::yes(column.remove(0)))
                };
                on.iter()
                    .map(|condition| Ok(condition.clone().transform_up_dyn(&mut as_column)?.data))
                    .collect::<Result<Vec<_>>>()
            })?;
        }
        let [left, right] = sides;
        let plan = match node.join_type {
            kind if !on.iter().any(has_joined) => join(left, kind, right, on)?,
            JoinType::Full => {
                return not_impl_err!(
                    "a subquery that refers to both sides of a full join. Write a left join, and UNION ALL the rest"
                );
            }
            kind => {
                let is_left = matches!(kind, JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti);
                let kept_first =
                    if is_left { join(left, kind, right, Vec::new())? } else { join(right, kind.swap(), left, Vec::new())? };
                let LogicalPlan::Join(kept_first) = kept_first else { return Ok(kept_first) };
                self.lateral(&kept_first, on)?
            }
        };
        project(plan, columns(&node.schema))
    }
}

impl Outer<'_> {
    /// Joins the subqueries of `expr` to the outer rows, and returns an equivalent expression over the joined columns.
    fn value(&mut self, expr: Expr) -> Result<Expr> {
        let joined = expr.transform_up_dyn(|expr| match &expr {
            _ if !is_joined(&expr) => Ok(Transformed::no(expr)),
            Expr::ScalarSubquery(scalar) => self.scalar(&scalar.subquery).map(Transformed::yes),
            _ => self.tested(expr, Need::Value).map(Transformed::yes),
        });
        Ok(joined?.data)
    }

    /// Joins the subqueries of a filter condition to the outer rows. The returned expression is true for the same rows, but may
    /// not distinguish false from NULL.
    fn condition(&mut self, expr: Expr, need: Need) -> Result<Expr> {
        match expr {
            plain if !has_joined(&plain) => Ok(plain),
            Expr::BinaryExpr(both) if matches!(both.op, Operator::And | Operator::Or) => {
                Ok(binary_expr(self.condition(*both.left, Need::Truth)?, both.op, self.condition(*both.right, Need::Truth)?))
            }
            other => self.tested(other, need),
        }
    }

    fn tested(&mut self, expr: Expr, need: Need) -> Result<Expr> {
        let Some(mut test) = Test::of(&expr)? else { return self.value(expr) };
        test.left = test.left.into_iter().map(|left| self.value(left)).collect::<Result<_>>()?;
        self.test(test, need)
    }
}
