//! Turns `EXISTS`, `IN`, `ANY` and `ALL` subqueries into joins.
//!
//! Each predicate is normalized to `x op ANY (rows)` or its negation. The result is true if the comparison is true for some
//! row. Otherwise it is NULL if the comparison is NULL for some row, and false if not. One join finds the true comparisons. If
//! NULL must be distinguished from false, further joins find the NULL comparisons, using only the rows that contain a NULL.

use std::sync::Arc;

use datafusion::common::{Result, ScalarValue, internal_err, not_impl_err};
use datafusion::functions_aggregate::expr_fn::{bool_or, count, max, min};
use datafusion::logical_expr::expr::SetQuantifier;
use datafusion::logical_expr::utils::{conjunction, disjunction};
use datafusion::logical_expr::{
    Aggregate, Distinct, Expr, ExprSchemable as _, JoinType, Limit, LogicalPlan, Operator, binary_expr, lit, scalar_subquery,
    when,
};
use flightcache_dialect::ROW_COLUMN;

use super::lift::Lifted;
use super::outer::Outer;
use super::plans::{columns, filter, outer_columns, project};
use super::repeatable::computed_once;
use super::scalar::keeps_first_row;

/// A subquery predicate in the normal form `left op ANY (rows)`, or `EXISTS (rows)` if `left` is empty.
pub(super) struct Test {
    pub(super) left: Vec<Expr>,
    op: Operator,
    rows: LogicalPlan,
    pub(super) is_negated: bool,
}

impl Test {
    pub(super) fn of(expr: &Expr) -> Result<Option<Self>> {
        let (left, op, rows, is_negated) = match expr {
            Expr::Not(inner) => return Ok(Self::of(inner)?.map(|test| Self { is_negated: !test.is_negated, ..test })),
            Expr::Exists(exists) => {
                let rows = project(without_values(&exists.subquery.subquery).clone(), Vec::new())?;
                return Ok(Some(Self { left: Vec::new(), op: Operator::Eq, rows, is_negated: exists.negated }));
            }
            Expr::InSubquery(test) => (&test.expr, Operator::Eq, &test.subquery.subquery, test.negated),
            Expr::SetComparison(test) => match (test.quantifier, test.op.negate()) {
                (SetQuantifier::Any, Some(_)) => (&test.expr, test.op, &test.subquery.subquery, false),
                (SetQuantifier::All, Some(negated)) => (&test.expr, negated, &test.subquery.subquery, true),
                (_, None) => return not_impl_err!("{} with ANY or ALL", test.op),
            },
            _ => return Ok(None),
        };
        // The planner supports only single-column subqueries, so an earlier rewrite has packed both sides of
        // `(a, b) IN (subquery)` into structs. Unpack them here.
        if let (Expr::ScalarFunction(row), LogicalPlan::Projection(packed)) = (&**left, &**rows)
            && packed.schema.field(0).name() == ROW_COLUMN
        {
            let rows = project(LogicalPlan::clone(&packed.input), columns(packed.input.schema()))?;
            return Ok(Some(Self { left: row.args.clone(), op, rows, is_negated }));
        }
        Ok(Some(Self { left: vec![Expr::clone(left)], op, rows: LogicalPlan::clone(rows), is_negated }))
    }

    /// Builds the comparison of `self.left` with the row `right`. As in standard SQL, the first fields that differ decide.
    /// Returns `None` for `EXISTS`, which compares nothing.
    fn compare(&self, right: &[Expr]) -> Option<Expr> {
        let pairs = self.left.iter().cloned().zip(right.iter().cloned());
        let strictly = match self.op {
            Operator::Eq => return conjunction(pairs.map(|(left, right)| left.eq(right))),
            Operator::NotEq => return disjunction(pairs.map(|(left, right)| left.not_eq(right))),
            Operator::LtEq => Operator::Lt,
            Operator::GtEq => Operator::Gt,
            other => other,
        };
        pairs.rev().fold(None, |rest, (left, right)| {
            Some(match rest {
                None => binary_expr(left, self.op, right),
                Some(rest) => binary_expr(left.clone(), strictly, right.clone()).or(left.eq(right).and(rest)),
            })
        })
    }
}

/// Strips the top operators that do not affect whether a plan returns any row, such as projections and sorts.
fn without_values(plan: &LogicalPlan) -> &LogicalPlan {
    match plan {
        LogicalPlan::Limit(limit) if keeps_first_row(limit) => without_values(&limit.input),
        LogicalPlan::Projection(_) | LogicalPlan::Sort(_) | LogicalPlan::Distinct(Distinct::All(_)) => {
            without_values(plan.inputs()[0])
        }
        other => other,
    }
}

/// Builds the uncorrelated scalar subquery `SELECT call FROM rows`, which `DataFusion` computes once.
fn total(rows: LogicalPlan, call: Expr, name: String) -> Result<Expr> {
    let plan = LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(rows), Vec::new(), vec![call.alias(name)])?);
    let value = columns(plan.schema());
    Ok(scalar_subquery(Arc::new(project(plan, value)?)))
}

/// How much of a subquery predicate's result the surrounding expression needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The exact result is needed: true, false or NULL.
    Value,
    /// It matters only whether the predicate is true, so false and NULL are interchangeable.
    Truth,
    /// Only the rows for which the predicate is true are needed, so a semi or anti join may drop the others.
    Rows,
}

impl Outer<'_> {
    /// Joins the subquery of an `EXISTS`, `IN`, `ANY` or `ALL` predicate to the outer rows. Returns the expression that replaces
    /// the predicate.
    pub(super) fn test(&mut self, mut test: Test, need: Need) -> Result<Expr> {
        if test.left.iter().any(Expr::is_volatile) {
            (self.joined, test.left) = self.names.append(std::mem::take(&mut self.joined), test.left)?;
        }
        let is_correlated = !outer_columns(&test.rows)?.is_empty();
        let signed = |value: Expr| if test.is_negated { !value } else { value };
        if is_correlated && let Some(row) = self.only_row(&test.rows)? {
            let value = test.compare(&row.values).unwrap_or(lit(true));
            return Ok(signed(row.choose(value, Some(lit(false)))?));
        }
        if test.left.is_empty() && !is_correlated {
            let first = Limit { skip: None, fetch: Some(Box::new(lit(1_i64))), input: Arc::new(test.rows.clone()) };
            return Ok(signed(total(LogicalPlan::Limit(first), count(lit(1_i64)), self.names.next())?.gt(lit(0_i64))));
        }
        let mut has_nulls = test.rows.schema().fields().iter().any(|field| field.is_nullable());
        for left in &test.left {
            has_nulls |= left.try_as_col().is_none() || left.nullable(self.joined.schema())?;
        }
        let needs_nulls = has_nulls && (test.is_negated || need == Need::Value);
        let Lifted { mut plan, conditions, .. } = self.lift(&test.rows)?;
        if needs_nulls {
            plan = computed_once(plan, self.names)?.data;
        }
        let rows = Lifted::new(plan, conditions);
        let matches = match self.by_extremes(&test, &rows, is_correlated)? {
            Some(matches) => matches,
            None => self.exists(&test, &rows, need == Need::Rows, |_, right| Ok(test.compare(right)))?,
        };
        if !needs_nulls {
            return Ok(signed(matches));
        }
        let is_unknown = self.is_unknown(&test, &rows, is_correlated, need == Need::Rows)?;
        if need != Need::Value {
            return Ok((!matches).and(!is_unknown));
        }
        Ok(signed(matches.or(when(is_unknown, lit(ScalarValue::Boolean(None))).otherwise(lit(false))?)))
    }

    /// Rewrites an uncorrelated `x > ANY (rows)` as `x > min(rows)`, and likewise for other inequalities. A join would compare
    /// all pairs.
    fn by_extremes(&self, test: &Test, rows: &Lifted, is_correlated: bool) -> Result<Option<Expr>> {
        let ([left], [right], false) = (&test.left[..], &columns(test.rows.schema())[..], is_correlated) else { return Ok(None) };
        let (outer, inner) = (left.get_type(self.joined.schema())?, right.get_type(test.rows.schema())?);
        let keeps_order =
            (outer.is_numeric() && inner.is_numeric()) || (outer == inner && (inner.is_temporal() || inner.is_string()));
        let extreme = match test.op {
            Operator::Gt | Operator::GtEq if keeps_order => min(right.clone()),
            Operator::Lt | Operator::LtEq if keeps_order => max(right.clone()),
            _ => return Ok(None),
        };
        Ok(Some(binary_expr(left.clone(), test.op, total(rows.plan.clone(), extreme, self.names.next())?).is_true()))
    }

    /// Builds an expression that is true if the comparison of `test` is NULL for some row of the subquery.
    fn is_unknown(&mut self, test: &Test, rows: &Lifted, is_correlated: bool, may_drop: bool) -> Result<Expr> {
        let right = columns(test.rows.schema());
        let has_null = |values: &[Expr]| disjunction(values.iter().cloned().map(Expr::is_null)).unwrap_or(lit(false));
        if test.left.len() == 1 && !is_correlated {
            // `found` tells whether the subquery contains a NULL. It is itself NULL if the subquery is empty.
            let found = total(rows.plan.clone(), bool_or(has_null(&right)), self.names.next())?;
            return Ok(found.clone().is_true().or(found.is_not_null().and(has_null(&test.left))));
        }
        let with_null = Lifted::new(filter(rows.plan.clone(), [has_null(&right)])?, rows.conditions.clone());
        let by_right = self.exists(test, &with_null, may_drop, |_, right| Ok(test.compare(right).map(Expr::is_null)))?;
        // Add a constant `true` column to the subquery, so that the join can use the hash key
        // `(outer_value IS NULL) = that_column`. Outer rows without a NULL then find no match at once, instead of being
        // compared with every subquery row.
        let (plan, _) = self.names.append(rows.plan.clone(), [lit(true)])?;
        let by_left = self.exists(test, &Lifted::new(plan, rows.conditions.clone()), may_drop, |inner, right| {
            let flag = columns(inner.schema()).pop().map(|flag| has_null(&test.left).eq(flag));
            Ok(conjunction(flag.into_iter().chain(test.compare(right).map(Expr::is_null))))
        })?;
        Ok(by_right.or(by_left))
    }

    /// Joins `rows` to the outer query, and returns an expression that tells whether any of them satisfies `condition`. If
    /// `may_drop` is set, a semi or anti join removes the outer rows that fail `test`, and the expression is a constant.
    fn exists(
        &mut self,
        test: &Test,
        rows: &Lifted,
        may_drop: bool,
        condition: impl Fn(&LogicalPlan, &[Expr]) -> Result<Option<Expr>>,
    ) -> Result<Expr> {
        let inner = self.inner(Lifted::new(rows.plan.clone(), rows.conditions.clone()), test.rows.schema())?;
        let conditions = condition(&inner.plan, &inner.values)?.into_iter().chain(inner.conditions).collect();
        if may_drop {
            self.attach(if test.is_negated { JoinType::LeftAnti } else { JoinType::LeftSemi }, inner.plan, conditions)?;
            return Ok(lit(!test.is_negated));
        }
        // A mark join takes the qualifier of its mark from a column of the right input, so that input needs at least one column.
        let plan = if inner.plan.schema().fields().is_empty() { self.with_a_column(inner.plan)? } else { inner.plan };
        self.attach(JoinType::LeftMark, plan, conditions)?;
        columns(self.joined.schema()).pop().map_or_else(|| internal_err!("a mark join without its mark"), Ok)
    }

    fn with_a_column(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let (plan, _) = self.names.append(plan, [lit(true)])?;
        let schema = Arc::clone(plan.schema());
        Ok(self.inner(Lifted::new(plan, Vec::new()), &schema)?.plan)
    }
}
